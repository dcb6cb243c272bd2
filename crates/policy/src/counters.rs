//! The sets in which the kernel counts flows and denials, and the decoding of their keys.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use weave_common::types::Mac;
use weave_linux::nftables;

use super::rule::{Protocol, Traffic};

/// The set that counts packets by port and [`Reason`]. Unlike in a [`FlowSet`], a sender cannot
/// create more elements by varying its addresses or ports.
pub(super) const TOTALS: &str = "totals";

/// The number of elements at which a [`FlowSet`] is full. This is the kernel's default.
pub(super) const FLOW_SET_SIZE: usize = 65_535;

/// A set that counts flows by local port, peer MAC address, peer IP address, protocol and server
/// port. Clients behind the network's gateway all have the unspecified address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum FlowSet {
    /// Allowed flows to a local container.
    Inbound,
    /// Flows from a local container, whatever their destination does with them.
    Outbound,
    Denied,
    Audited,
}

/// Why a packet violated the policy, or reached one of its limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Reason {
    /// No rule allowed the packet, and it was dropped.
    Denied,
    /// No rule allowed the packet, but it was let through in audit mode.
    Audited,
    /// The packet was dropped, because its sender does not own the source address.
    Spoofed,
    /// The packet was dropped on arrival, because its addresses contradict the endpoints' records.
    Unverified,
    /// The packet was dropped, because its headers were unreliable, as in a tiny first fragment.
    Malformed,
    /// The packet was a request that could not be recorded, so its replies need a grant.
    Unrecorded,
    /// The packet was denied, and looks like the reply to a request whose record has expired.
    Late,
}

/// The traffic that a kernel counter measures.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Subject {
    Flow {
        set: FlowSet,
        port: String,
        mac: Mac,
        address: IpAddr,
        traffic: Traffic,
    },
    Total {
        port: String,
        reason: Reason,
    },
    /// The spoofed frames from a port that had this source address.
    Spoofed {
        port: String,
        address: IpAddr,
    },
}

/// One of the sets with counters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum CounterSet {
    /// A flow set for this IP version.
    Flows(FlowSet, u8),
    /// The source addresses of spoofed frames, for this IP version.
    Spoofed(u8),
    Totals,
}

impl FlowSet {
    pub(super) const ALL: [Self; 4] = [Self::Inbound, Self::Outbound, Self::Denied, Self::Audited];

    /// Returns the name of the chain that adds to the set, which is also the prefix of the set's.
    pub(super) const fn chain(self) -> &'static str {
        match self {
            Self::Inbound => "inbound",
            Self::Outbound => "outbound",
            Self::Denied => "denied",
            Self::Audited => "audited",
        }
    }

    pub(super) fn name(self, ip_version: u8) -> String {
        format!("{}{ip_version}", self.chain())
    }
}

impl Reason {
    /// All reasons.
    pub(crate) const ALL: [Self; 7] = [
        Self::Denied,
        Self::Audited,
        Self::Spoofed,
        Self::Unverified,
        Self::Malformed,
        Self::Unrecorded,
        Self::Late,
    ];
}

impl std::fmt::Display for Reason {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.serialize(f)
    }
}

impl CounterSet {
    pub(super) fn all() -> impl Iterator<Item = Self> {
        let flows = FlowSet::ALL
            .into_iter()
            .flat_map(|set| [Self::Flows(set, 4), Self::Flows(set, 6)]);
        // The totals are read first, so that the address of every spoofed packet in them is known.
        flows.chain([Self::Totals, Self::Spoofed(4), Self::Spoofed(6)])
    }

    pub(super) fn name(self) -> String {
        match self {
            Self::Flows(set, version) => set.name(version),
            Self::Spoofed(version) => format!("spoofed{version}"),
            Self::Totals => TOTALS.to_owned(),
        }
    }

    /// Decodes a key, whose fields are padded to multiples of 4 bytes.
    pub(super) fn decode(self, key: &[u8]) -> Option<Subject> {
        let (port, rest) = key.split_first_chunk::<{ libc::IFNAMSIZ }>()?;
        let port = str::from_utf8(port).ok()?.trim_end_matches('\0').to_owned();

        match self {
            Self::Flows(set, _) => Self::decode_flow(set, port, rest),
            Self::Spoofed(_) => {
                let address = nftables::address(rest)?;
                Some(Subject::Spoofed { port, address })
            }
            Self::Totals => {
                let number = u32::from_ne_bytes(rest.try_into().ok()?);
                let reason = *Reason::ALL.get(number as usize)?;
                Some(Subject::Total { port, reason })
            }
        }
    }

    fn decode_flow(set: FlowSet, port: String, rest: &[u8]) -> Option<Subject> {
        let (mac, rest) = rest.split_first_chunk::<8>()?;
        let (address, &[protocol, _, _, _, high, low, _, _]) = rest.split_last_chunk()?;
        let number = u16::from_be_bytes([high, low]);

        Some(Subject::Flow {
            set,
            port,
            mac: Mac::new(*mac.first_chunk()?),
            address: nftables::address(address)?,
            traffic: match i32::from(protocol) {
                libc::IPPROTO_TCP => Traffic::Port(Protocol::Tcp, number),
                libc::IPPROTO_UDP => Traffic::Port(Protocol::Udp, number),
                libc::IPPROTO_ICMP | libc::IPPROTO_ICMPV6 => Traffic::Ping,
                _ => Traffic::Other(protocol),
            },
        })
    }
}
