//! The allocator's status, as shown by `weave status` and `weave report`.

use std::collections::BTreeMap;
use std::fmt;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use weave_common::types::PeerId;
use weave_common::warnings::Warning;

/// The state of address allocation on this host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct IpamStatus {
    /// Whether addresses can be allocated.
    pub state: IpamState,
    /// A human-readable explanation of `state`.
    pub reason: String,
    /// The main range (`IPALLOC_RANGE`).
    #[cfg_attr(feature = "schema", schemars(with = "String"))]
    pub range: IpNet,
    /// The subnet of the default network.
    #[cfg_attr(feature = "schema", schemars(with = "String"))]
    pub default_subnet: IpNet,
    /// The ring ID, once the ring has been bootstrapped.
    pub ring: Option<String>,
    /// The main range, followed by every other subnet from which any peer allocates.
    pub subnets: Vec<SubnetStatus>,
    /// Number of pending requests, by kind.
    pub pending: BTreeMap<String, usize>,
    /// Problems that need an operator's attention.
    pub conflicts: Vec<String>,
    /// The limits that this host has reached or is about to reach.
    pub warnings: Vec<Warning>,
}

/// Whether this host can allocate addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum IpamState {
    /// There is no ring yet, and no request is waiting for one.
    Idle,
    /// A request is waiting for the ring bootstrap.
    AwaitingConsensus,
    /// Addresses can be allocated.
    Ready,
    /// This host has been without a majority for so long that its ranges may have been taken over.
    #[serde(rename = "cut_off")]
    Fenced,
    /// The journal cannot be written.
    DiskFull,
}

impl fmt::Display for IpamState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Idle => "idle",
            Self::AwaitingConsensus => "awaiting consensus",
            Self::Ready => "ready",
            Self::Fenced => "cut off",
            Self::DiskFull => "no space on the disk",
        })
    }
}

/// The state of one subnet from which addresses are allocated.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SubnetStatus {
    /// The subnet.
    #[cfg_attr(feature = "schema", schemars(with = "String"))]
    pub subnet: IpNet,
    /// The named segment that has these addresses to itself, or a hash of its name if this host has
    /// no network on it.
    pub segment: Option<String>,
    /// The peers' shares, largest first.
    pub peers: Vec<PeerShare>,
    /// Number of addresses owned by unreachable peers.
    #[serde(rename = "unreachable_addresses")]
    pub unreachable: u128,
    /// Number of addresses with no known owner.
    #[serde(rename = "unaccounted_addresses")]
    pub unaccounted: u128,
}

impl fmt::Display for SubnetStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.segment {
            Some(segment) => write!(f, "{} ({segment})", self.subnet),
            None => write!(f, "{}", self.subnet),
        }
    }
}

/// The share of one peer in a subnet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PeerShare {
    /// The peer.
    pub peer: PeerId,
    /// The peer's nickname.
    pub nickname: String,
    /// Whether the peer is reachable; this host always is.
    pub reachable: bool,
    /// The number of addresses that the peer owns.
    #[serde(rename = "owned_addresses")]
    pub addresses: u128,
    /// The peer's share of the subnet in thousandths (0 to 1000), rounded down.
    #[serde(rename = "share_permille")]
    pub share: u32,
    /// Number of owned addresses in use. For other peers, this is the last published value.
    #[serde(rename = "used_addresses")]
    pub active: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_names_are_stable() {
        for (state, text, json) in [
            (IpamState::Idle, "idle", "idle"),
            (
                IpamState::AwaitingConsensus,
                "awaiting consensus",
                "awaiting_consensus",
            ),
            (IpamState::Ready, "ready", "ready"),
            (IpamState::Fenced, "cut off", "cut_off"),
            (IpamState::DiskFull, "no space on the disk", "disk_full"),
        ] {
            assert_eq!(state.to_string(), text);
            assert_eq!(serde_json::to_value(state).unwrap(), json);
        }
    }
}
