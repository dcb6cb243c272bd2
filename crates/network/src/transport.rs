//! The result of transport selection, and the encryption settings that constrain it.

use std::fmt;
use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use weave_common::subnet::is_within;

/// The transport that carries frames to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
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
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SelectedTransport {
    /// The transport that carries frames to the peer.
    pub transport: Transport,
    /// Why this transport was chosen.
    pub reason: String,
    /// Why frames cannot take the direct path over UDP, if they cannot.
    pub fault: Option<PathFault>,
}

/// A fault of the path between two hosts. The order of variants is part of the protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum PathFault {
    /// No transport works.
    Down,
    /// The path works, but loses many packets.
    Lossy,
    /// UDP is blocked, so the tunnel uses TCP.
    Tcp,
    /// A third host relays the traffic.
    Relayed,
}

impl fmt::Display for PathFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Down => "down",
            Self::Lossy => "lossy",
            Self::Tcp => "tcp",
            Self::Relayed => "relayed",
        })
    }
}

/// The settings that decide where frames may be sent in plaintext.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EncryptionSettings {
    /// The subnets on which this host allows plaintext, provided that the other host does too.
    pub trusted: Vec<IpNet>,
}

impl EncryptionSettings {
    /// Returns whether VXLAN can be used at all, and segments therefore need VXLAN devices.
    pub fn allows_vxlan(&self) -> bool {
        !self.trusted.is_empty()
    }

    /// Returns whether this host allows plaintext to `address`. The peer must allow it too.
    pub fn allows_vxlan_to(&self, address: IpAddr) -> bool {
        is_within(&self.trusted, address)
    }
}

impl SelectedTransport {
    /// Returns the transport to use for a peer until probe results are available.
    pub(super) fn initial() -> Self {
        Self {
            transport: Transport::Tunnel,
            reason: "no probe response yet".to_owned(),
            fault: None,
        }
    }
}
