//! Reports the protected containers, and warns about policies that may not work as intended.

use std::collections::{BTreeMap, BTreeSet};

use weave_common::nicknames::short_list;
use weave_common::types::{PeerId, SegmentId};
use weave_common::warnings::{Code, Warning};

use super::{Local, PolicyState};
use crate::parties::{Query, decode_on};
use crate::party::Party;
use crate::record::Support;
use crate::rule::{Name, Rules, Source};
use crate::status::{PolicyStatus, Protected};
use crate::workload::{ALLOW, Labels};

/// The details of a segment that policy warnings need.
#[derive(Debug, Clone)]
pub struct NetworkView {
    /// The segment.
    pub segment: SegmentId,
    /// The name under which the user knows it.
    pub name: String,
    /// The other hosts that have endpoints on it, with their nicknames.
    pub hosts: BTreeMap<PeerId, String>,
}

impl PolicyState {
    /// Returns the protected containers and the warnings.
    pub(crate) fn status(&self, networks: &[NetworkView]) -> PolicyStatus {
        let mut status = PolicyStatus::default();
        if let Some(failure) = self.failure() {
            status.warnings.push(Warning::new(
                Code::POLICY_NOT_ENFORCED,
                format!("network policy is NOT enforced on this host: {failure}"),
                "use a kernel with CONFIG_NF_TABLES_BRIDGE; until then, protected containers do \
                 not start",
            ).outage());
        }

        for segment in self.segments.keys().filter(|id| self.has_policy(id)) {
            let mut guarded = Vec::new();
            for local in self.local.values() {
                if local.port.segment == *segment && local.party.guard.is_some() {
                    status.warnings.extend(label_warning(local));
                    guarded.push(local);
                }
            }

            let missing = self.missing_names(segment, &guarded);
            for local in guarded {
                status.protected.extend(protected(local, &missing));
            }
        }

        for network in networks {
            if self.has_policy(&network.segment) {
                status.warnings.extend(self.host_warnings(network));
                status.warnings.extend(self.option_warning(network));
            }
        }

        if self.failure().is_some() {
            status.add_common_gap("this host cannot install the rules");
        }
        status
    }

    /// Returns the names in the rules of local endpoints that no endpoint on the segment has.
    fn missing_names(&self, segment: &SegmentId, guarded: &[&Local]) -> BTreeSet<Name> {
        let mut missing = BTreeSet::new();
        for Local { party, .. } in guarded {
            for entry in party.entries() {
                missing.extend(party.resolve(&entry.source));
            }
        }

        if !missing.is_empty() {
            let parties = self.parties_of(segment);
            missing.retain(|name| parties.find(Query::Name(name.clone())).next().is_none());
        }
        missing
    }

    /// Warns about the other hosts on a network that may not enforce its policy.
    fn host_warnings(&self, network: &NetworkView) -> Vec<Warning> {
        let mut by_cause = BTreeMap::<&str, Vec<&str>>::new();
        for (id, nickname) in &network.hosts {
            let cause = match self.hosts.get(id).and_then(|host| host.support.as_ref()) {
                None => "it has not reported that its rules are installed",
                Some(Support { failure: None }) => continue,
                Some(Support {
                    failure: Some(failure),
                }) => failure,
            };
            by_cause.entry(cause).or_default().push(nickname);
        }

        let mut warnings = Vec::new();
        for (cause, hosts) in by_cause {
            let message = format!(
                "the policy of network {} is NOT enforced on {}: {cause}",
                network.name,
                short_list(hosts)
            );
            let remedy = "run `weave status` there";
            warnings.push(
                Warning::new(Code::POLICY_NOT_ENFORCED, message, remedy)
                    .about(&network.name)
                    .local()
                    .symptom(),
            );
        }
        warnings
    }

    /// Returns the option that protects another host's containers on a segment, if any.
    pub(crate) fn option_elsewhere(&self, segment: &SegmentId) -> Option<Rules> {
        let mut containers = self.remote_containers(segment);
        containers.find_map(|(_, party)| party.guard?.option)
    }

    /// Returns one container of each other host on a segment, which can have 100,000.
    fn remote_containers(&self, segment: &SegmentId) -> impl Iterator<Item = (PeerId, Party)> {
        self.hosts.iter().filter_map(|(id, host)| {
            let values = host.parties.iter();
            let mut parties = values.filter_map(|(_, value)| decode_on(segment, value));
            Some((*id, parties.find(is_container)?))
        })
    }

    /// Warns if standalone hosts have created a network with different options.
    fn option_warning(&self, network: &NetworkView) -> Option<Warning> {
        let local = self.local.values().map(|local| &local.party);
        let local = local.filter(|party| party.segment == network.segment && is_container(party));
        let local = local.map(|party| (self.me, Party::clone(party)));
        let remote = self.remote_containers(&network.segment);
        let mut options = local
            .chain(remote)
            .map(|(host, party)| (host, party.guard.and_then(|guard| guard.option)));

        // The order of the entries does not matter.
        let entries =
            |option: &Option<Rules>| option.clone().map(|rules| BTreeSet::from_iter(rules.0));
        let first = options.next()?;
        let expected = entries(&first.1);
        let other = options.find(|(_, option)| entries(option) != expected)?;

        let [first, other] = [first, other].map(|(host, option)| {
            let host = network.hosts.get(&host).map_or("this host", String::as_str);
            match option {
                Some(rules) => format!("`{rules}` on {host}"),
                None => format!("not set on {host}"),
            }
        });
        let message = format!(
            "the option {ALLOW} of network {} is {first}, but {other}",
            network.name
        );
        let remedy = "each host enforces its own option; recreate the network with the same one on \
                      all hosts";
        Some(Warning::new(Code::POLICY_DIFFERS, message, remedy).about(&network.name))
    }
}

/// The host's own endpoints have no identity, and the network's option does not apply to them.
fn is_container(party: &Party) -> bool {
    party.identity.is_some()
}

/// Describes a local endpoint, or returns `None` if it has no policy.
fn protected(local: &Local, missing: &BTreeSet<Name>) -> Option<Protected> {
    let party = &local.party;

    // A source can stand for several names, and one container with any of them is enough.
    let mut missing_sources = BTreeSet::new();
    for entry in party.entries() {
        if let Source::Named(name) = &entry.source
            && party
                .resolve(&entry.source)
                .all(|name| missing.contains(&name))
        {
            missing_sources.insert(name.to_string());
        }
    }

    Some(Protected {
        container: local.name(),
        segment: local.port.segment.clone(),
        guard: party.guard.clone()?,
        missing_sources: missing_sources.into_iter().collect(),
        has_gaps: false,
    })
}

fn label_warning(local: &Local) -> Option<Warning> {
    let (cause, remedy) = match &local.workload.labels {
        Labels::Valid { .. } => return None,
        Labels::Invalid(error) => (
            error.as_str(),
            "correct the label and recreate the container",
        ),
        Labels::Unknown => (
            "Docker has not reported its labels yet",
            "wait until Docker responds",
        ),
    };

    let message = format!(
        "network policy denies connections to {}: {cause}",
        local.name()
    );
    let is_invalid = matches!(local.workload.labels, Labels::Invalid(_));
    Some(
        Warning::new(Code::POLICY_LABELS, message, remedy)
            .about(local.name())
            .outage_if(is_invalid),
    )
}
