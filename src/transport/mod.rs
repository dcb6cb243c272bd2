//! Transport selection: decides for each peer whether frames use VXLAN or the tunnel, and why.
//!
//! - `selector` is the sans-IO state machine. It turns mesh events and probe results into actions,
//!   which `shell` executes.
//! - `choice` selects the transport for a single peer.
//! - `probe_schedule` decides which peers are probed each second.
//! - [`vxlan_probe`] and [`offload_probe`] test whether VXLAN works, and [`path_mtu`] tracks the
//!   underlay's MTU.
//! - `nat`, `relay` and `connect` implement the fallbacks for peers that cannot be reached
//!   directly: NAT traversal, relaying through a third peer, and TCP.
//!
//! ```text
//! mesh events -----\                        /--> tunnel routes
//! tunnel paths -----+--> PathSelector: ----+---> VXLAN probe targets
//! VXLAN probes -----+    one choice        +---> TCP fallback connections
//! shared segments -/     per peer           \--> transport of each peer
//! ```

mod choice;
mod connect;
mod nat;
pub mod offload_probe;
pub mod path_mtu;
mod probe_schedule;
mod relay;
mod selector;
mod shell;
#[cfg(test)]
mod tests;
pub mod vxlan_probe;
pub mod vxlan_senders;

pub use self::selector::Config;
pub use self::shell::run;
