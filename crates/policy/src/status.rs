//! Status types for network policy.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use weave_common::types::SegmentId;
use weave_common::warnings::Warning;

use super::counters::Reason;
use super::party::{Guard, Verdict};
use super::rule::Traffic;
use super::workload::Identity;

/// The state of network policy on this host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PolicyStatus {
    /// The local containers that have a policy.
    pub protected: Vec<Protected>,
    /// The ways in which local containers can be reached in spite of their policy.
    pub gaps: Vec<Gap>,
    /// The local containers that have outbound policy.
    ///
    /// Status reports fill it in.
    pub egress: Vec<EgressStatus>,
    /// The number of packets and lookups that outbound policy has denied, by service. Other
    /// containers share the empty name.
    pub outbound_denials: BTreeMap<String, u64>,
    /// The packets that violated a policy.
    pub violations: Vec<Violations>,
    /// Problems that need an operator's attention. Status reports move them to their warnings.
    #[serde(skip)]
    pub warnings: Vec<Warning>,
}

/// A local container with a policy, on one network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Protected {
    /// The container's name, or the ID of its endpoint until the name is known.
    pub container: String,
    /// The endpoint's segment.
    pub segment: SegmentId,
    /// The container's rules.
    #[serde(flatten)]
    pub guard: Guard,
    /// The sources in the rules that match no container on the network.
    pub missing_sources: Vec<String>,
    /// Whether the container has gaps.
    pub has_gaps: bool,
}

/// A way to reach a container that its policy does not cover.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Gap {
    /// The container's name.
    pub container: String,
    /// Why the policy cannot be enforced.
    pub reason: String,
}

/// A local container whose gateways enforce its label `works.weave.egress`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct EgressStatus {
    /// The container's name.
    pub container: String,
    /// The destinations that it may connect to.
    pub label: String,
    /// The ways out that the label does not cover.
    pub gaps: Vec<String>,
}

/// The unicast packets that violated a policy at the local containers of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Violations {
    /// The segment on which they were seen.
    pub segment: SegmentId,
    /// The service that received them, or that sent spoofed ones. Empty for other containers, whose
    /// names are often random.
    pub service: String,
    /// The number of packets for each reason.
    pub packets: BTreeMap<Reason, u64>,
}

/// The two parties of a flow and its verdict.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct FlowKey {
    /// The party that opened the connections.
    pub client: Identity,
    /// The party that they were sent to.
    pub server: Identity,
    /// The protocol and the server's port.
    pub port: Traffic,
    /// The verdict of the server's policy.
    pub verdict: Verdict,
    /// The segment that carried them.
    pub segment: SegmentId,
}

/// The traffic from one client to one port of a server, of which at least one is on this host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Flow {
    /// The parties and the verdict.
    #[serde(flatten)]
    pub key: FlowKey,
    /// The name of the network.
    ///
    /// Filled in by the caller.
    pub network: String,
    /// The packets in both directions. A GSO super-packet counts as one.
    pub packets: u64,
    /// The total length of their IP packets.
    pub bytes: u64,
    /// The time since the last packet was noticed, in seconds.
    pub idle_seconds: u64,
}

impl PolicyStatus {
    /// Adds gaps, and marks the protected containers that have them.
    pub(super) fn add_gaps(&mut self, gaps: Vec<Gap>) {
        let containers: BTreeSet<_> = gaps.iter().map(|gap| &gap.container).collect();
        for protected in &mut self.protected {
            protected.has_gaps |= containers.contains(&protected.container);
        }
        self.gaps.extend(gaps);
    }

    /// Adds a gap to every protected container.
    pub(super) fn add_common_gap(&mut self, reason: &str) {
        let containers: BTreeSet<_> = self.protected.iter().map(|p| p.container.clone()).collect();
        let gaps = containers.into_iter().map(|container| Gap {
            container,
            reason: reason.to_owned(),
        });
        self.add_gaps(gaps.collect());
    }
}
