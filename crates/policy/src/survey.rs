//! The flows that the hosts of the mesh have observed, and the known gaps in those observations.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use weave_mesh::codec;

use super::egress::Usage;
use super::party::Verdict;
use super::rule::Traffic;
use super::workload::Identity;

/// The findings of all hosts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Survey {
    pub(super) observations: BTreeSet<Observation>,
    pub(super) usage: BTreeSet<Usage>,
    pub(super) images: Images,
    /// Each blind spot with the nickname of a host that has reported it.
    pub(super) blind_spots: Vec<(BlindSpot, String)>,
    /// The nicknames of the hosts that have not responded.
    pub(super) silent_hosts: Vec<String>,
    /// The nicknames of the hosts whose findings did not fit into a message.
    pub(super) truncated_hosts: Vec<String>,
    /// The names of the swarm's services, which take their policy as a label of their own.
    #[serde(default)]
    pub swarm_services: BTreeSet<String>,
}

/// The findings of one host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Findings {
    pub observations: BTreeSet<Observation>,
    pub blind_spots: BTreeSet<BlindSpot>,
    pub is_truncated: bool,
    /// The destinations that the containers with outbound policy have used.
    pub usage: BTreeSet<Usage>,
    pub images: Images,
}

/// The running servers, each with the ID and with the name of its image. One image has different
/// IDs in the two image stores.
type Images = BTreeSet<(Identity, String)>;

/// A server, and one of its clients if it has any. Replicas of a service are not distinguished.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Observation {
    pub server: Identity,
    pub flow: Option<(Identity, Traffic, Verdict)>,
}

/// A server whose flows have not all been observed.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct BlindSpot {
    pub server: Identity,
    pub cause: Cause,
}

/// Why flows are missing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Cause {
    /// The server has no policy, so its flows are not counted all the time.
    Uncounted,
    /// The flow log was full.
    Evicted,
    /// The flows were idle for too long, and the server was not running.
    Expired,
    /// One of the kernel's sets of counters was full.
    CountersFull,
    /// The daemon has started after the server.
    Restarted,
    /// The kernel's table was missing, damaged or unreadable.
    Interrupted,
}

impl Survey {
    /// Adds the findings of the host with this nickname.
    pub(super) fn add(&mut self, host: &str, findings: Findings) {
        self.observations.extend(findings.observations);
        self.usage.extend(findings.usage);
        self.images.extend(findings.images);
        for spot in findings.blind_spots {
            self.blind_spots.push((spot, host.to_owned()));
        }
        if findings.is_truncated {
            self.truncated_hosts.push(host.to_owned());
        }
    }

    /// Explains what is missing about the servers for which `is_relevant` is true.
    pub(super) fn explain_blind_spots(
        &self,
        is_relevant: impl Fn(&Identity) -> bool,
    ) -> Vec<String> {
        let mut explanations = Vec::new();
        for host in &self.silent_hosts {
            explanations.push(format!(
                "{host} did not respond; try again when its daemon is running and connected"
            ));
        }
        for host in &self.truncated_hosts {
            explanations.push(format!(
                "{host} has more flows than it can send; run the command there too"
            ));
        }

        let mut hosts_by_spot = BTreeMap::<_, Vec<_>>::new();
        for (spot, host) in &self.blind_spots {
            if is_relevant(&spot.server) {
                hosts_by_spot.entry(spot).or_default().push(host.as_str());
            }
        }
        for (spot, hosts) in hosts_by_spot {
            explanations.push(spot.explain(&hosts.join(", ")));
        }

        explanations
    }
}

impl Findings {
    /// Drops elements until their encodings fit into `limit` bytes.
    pub(super) fn truncate(&mut self, limit: usize) {
        let total = self.len();

        let mut size = 0;
        let mut fits = |element: Bytes| {
            size += element.len();
            size <= limit
        };
        self.blind_spots.retain(|spot| fits(codec::encode(0, spot)));
        self.observations
            .retain(|observation| fits(codec::encode(0, observation)));
        self.usage.retain(|usage| fits(codec::encode(0, usage)));
        self.images.retain(|image| fits(codec::encode(0, image)));

        self.is_truncated = self.len() < total;
    }

    fn len(&self) -> usize {
        self.blind_spots.len() + self.observations.len() + self.usage.len() + self.images.len()
    }
}

impl Observation {
    pub(super) fn new(server: &Identity, flow: Option<(&Identity, Traffic, Verdict)>) -> Self {
        Self {
            server: server.without_replica(),
            flow: flow
                .map(|(client, traffic, verdict)| (client.without_replica(), traffic, verdict)),
        }
    }
}

impl BlindSpot {
    pub(super) fn new(server: &Identity, cause: Cause) -> Self {
        Self {
            server: server.without_replica(),
            cause,
        }
    }

    fn explain(&self, hosts: &str) -> String {
        let server = &self.server;
        let cause = match self.cause {
            Cause::Uncounted => {
                return format!(
                    "{server} has no policy, so its flows are not counted all the time; set the \
                     label works.weave.audit=true on it"
                );
            }
            Cause::Evicted => "the flow log was full",
            Cause::Expired => "they have expired since it stopped",
            Cause::CountersFull => "the kernel had no room for more counters",
            Cause::Restarted => "the daemon has restarted",
            Cause::Interrupted => "the kernel's counters were unavailable",
        };
        format!(
            "flows to {server} were lost on {hosts}, because {cause}; restart its containers to \
             observe them afresh"
        )
    }
}

#[cfg(test)]
mod tests {
    use weave_mesh::gossip::message::MAX_PAYLOAD;

    use super::*;
    use crate::record::{Body, MAX_FINDINGS_LEN, Message, encode};
    use crate::workload::tests::workload;

    #[test]
    fn findings_that_do_not_fit_are_truncated_and_reported() {
        let server = |number| workload(&format!("shop/db{number}"), &[]).identity.unwrap();
        let mut findings = Findings::default();
        findings
            .blind_spots
            .insert(BlindSpot::new(&server(0), Cause::Evicted));
        findings.truncate(MAX_FINDINGS_LEN);
        assert!(!findings.is_truncated);

        let observations = (0..5000).map(|number| Observation::new(&server(number), None));
        findings.observations.extend(observations);
        findings.truncate(MAX_FINDINGS_LEN);
        let message = Message {
            id: u64::MAX,
            body: Body::Observed(findings.clone()),
        };
        assert!(encode(&message).len() <= MAX_PAYLOAD);

        let mut survey = Survey::default();
        survey.add("host2", findings);
        let explanations = survey.explain_blind_spots(|_| true);
        assert!(explanations[0].starts_with("host2 has more flows"));
        assert!(explanations[1].starts_with("flows to shop/db0 were lost on host2"));
    }
}
