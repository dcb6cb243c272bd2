//! Tunnel status types, as serialised in the status report.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use weave_common::types::PeerId;
use weave_linux::link::Traffic;

/// Status of the tunnel.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TunnelStatus {
    /// The UDP address that the tunnel listens on.
    pub listening: Option<SocketAddr>,
    /// Kernel offloads in use: `udp_segment`, `udp_gro`, `tap_checksum`, `tap_tcp`, `tap_udp`.
    pub offloads: Vec<String>,
    /// Peers for which keys are established or being negotiated.
    pub peers: Vec<TunnelPeerStatus>,
    /// Dropped packets that cannot be attributed to a peer, by reason.
    pub drops: BTreeMap<String, u64>,
    /// Frames dropped from queues that fill faster than the workers or the link can empty them.
    pub congestion_drops: u64,
    /// The error that prevents the tunnel from working, if any.
    pub problem: Option<String>,
}

/// Status of the tunnel to one peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TunnelPeerStatus {
    /// The peer's ID.
    pub peer: PeerId,
    /// The peer's nickname.
    ///
    /// The tunnel leaves this empty for the caller to fill in.
    pub nickname: String,
    /// `direct`, `relayed`, `tcp` or `down`.
    pub path: String,
    /// Destination address of packets to the peer.
    pub address: Option<SocketAddr>,
    /// Peer ID of the relay, if any. The status report replaces it with the nickname.
    pub via: Option<String>,
    /// Largest container IP packet that is carried without fragmentation, in bytes.
    #[serde(rename = "mtu_bytes")]
    pub mtu: Option<u16>,
    /// Whether path MTU discovery has finished.
    #[serde(skip)]
    pub settled: bool,
    /// The share of recent probes that got no reply, or of time without any path, in percent.
    pub loss_percent: Option<u8>,
    /// Whether that loss is large and persistent enough to harm applications.
    #[serde(skip)]
    pub has_heavy_loss: bool,
    /// Negotiated cipher, once keys are established.
    pub cipher: Option<String>,
    /// Age of the current keys, in seconds.
    pub key_age_seconds: Option<u64>,
    /// Number of completed handshakes.
    pub handshakes: u64,
    /// Number of retransmitted handshake messages.
    pub handshakes_retransmitted: u64,
    /// Number of rejected handshake messages.
    pub handshakes_refused: u64,
    /// Traffic to the peer.
    pub sent: Traffic,
    /// Traffic from the peer.
    pub received: Traffic,
    /// Traffic relayed to the peer on behalf of other peers.
    pub relayed: Traffic,
    /// Number of dropped packets and frames, by reason.
    pub drops: BTreeMap<String, u64>,
}
