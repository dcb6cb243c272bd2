//! The public result of transport selection, and the policy that constrains it.

use std::fmt;
use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

/// The transport that carries frames to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Transport {
    /// Unencrypted kernel VXLAN.
    Vxlan,
    /// The encrypted tunnel.
    Tunnel,
    /// No transport, because the peer has no usable address.
    None,
}

impl fmt::Display for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Vxlan => "vxlan",
            Self::Tunnel => "tunnel",
            Self::None => "none",
        })
    }
}

/// The transport selected for a peer, with a human-readable reason.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Route {
    /// The transport that carries frames to the peer.
    pub transport: Transport,
    /// Why this transport was chosen.
    pub reason: String,
}

/// The configured encryption policy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Policy {
    /// Whether a password is set. If so, all traffic is encrypted, except between hosts that both
    /// trust the subnet between them.
    pub encrypt: bool,
    /// The subnets on which this host allows plaintext even though a password is set.
    pub trusted: Vec<IpNet>,
}

impl Policy {
    /// Returns whether VXLAN can be used at all, and segments therefore need VXLAN devices.
    pub fn allows_vxlan(&self) -> bool {
        !self.encrypt || !self.trusted.is_empty()
    }

    /// Returns whether this host allows plaintext to `address`. The peer must allow it too.
    pub fn allows_vxlan_to(&self, address: IpAddr) -> bool {
        !self.encrypt || is_within(&self.trusted, address)
    }

    /// Returns the route to use for a peer until probe results are available.
    pub fn first_route(&self) -> Route {
        let (transport, reason) = if self.encrypt {
            (Transport::Tunnel, "a password is set")
        } else {
            (
                Transport::Vxlan,
                "no password is set; no probe response yet",
            )
        };
        Route {
            transport,
            reason: reason.to_owned(),
        }
    }
}

/// Returns whether any of `subnets` contains `address`.
pub(crate) fn is_within(subnets: &[IpNet], address: IpAddr) -> bool {
    subnets.iter().any(|subnet| subnet.contains(&address))
}
