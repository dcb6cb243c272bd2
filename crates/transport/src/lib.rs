//! Transport selection: decides for each peer whether frames use VXLAN or the tunnel, and why.
//!
//! If one transport cannot be set up, the other is still used where the encryption settings allow
//! it. Containers then stay connected, although throughput may be lower.
//!
//! - `selector` is the sans-IO state machine. It turns mesh events and probe results into actions,
//!   which `shell` executes. Its submodules implement the fallbacks for peers that cannot be
//!   reached directly: NAT traversal, relaying through a third peer, and TCP.
//! - `choice` selects the transport for a single peer.
//! - `probe_schedule` decides which peers are probed each second.
//! - `heartbeat` notices quickly when the selected transport fails, for the choice among replicas.
//! - [`vxlan_probe`] and `offload_probe` test whether VXLAN works, and `path_mtu` tracks the
//!   underlay's MTU.
//!
//! ```text
//! mesh events -----\                        /--> tunnel peers
//! tunnel paths -----+--> PathSelector: ----+---> VXLAN probe targets
//! VXLAN probes -----+    one choice        +---> TCP fallback connections
//! shared segments -/     per peer           \--> transport of each peer
//! ```
//!
//! Start reading at `choice.rs` for the rules, or at [`run`] for the task that applies them.

mod choice;
mod heartbeat;
#[cfg(test)]
mod heartbeat_cost;
mod offload_probe;
pub mod path_mtu;
mod probe_schedule;
mod selector;
mod shell;
#[cfg(test)]
mod tests;
pub mod vxlan_probe;
pub mod vxlan_rules;
pub mod vxlan_senders;

use std::collections::BTreeSet;
use std::net::IpAddr;

use weave_firewall::vxlan_egress::Exits;
use weave_network::EncryptionSettings;

pub use self::shell::run;

/// Settings for transport selection.
#[derive(Debug, Clone)]
pub struct Config {
    /// The address to listen on, or `None` for all addresses.
    pub address: Option<IpAddr>,
    /// The port that all peers use for TCP and for the tunnel's UDP.
    pub port: u16,
    /// The VXLAN UDP port.
    pub vxlan_port: u16,
    /// The settings that decide which transports may carry frames.
    pub encryption: EncryptionSettings,
    /// The hosts that the VXLAN filter allowed when the daemon started.
    pub former_senders: BTreeSet<IpAddr>,
    /// The ways by which VXLAN could leave when the daemon started.
    pub former_exits: Exits,
}
