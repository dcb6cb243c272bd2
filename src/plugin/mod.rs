//! Docker's remote network driver and remote IPAM driver, served on one socket.
//!
//! [`plugin_socket`] accepts requests and [`calls`] dispatches them with a timeout. `driver` and
//! `ipam_driver` translate them into calls to the network and IPAM subsystems. [`scope`] selects
//! local or global (swarm) scope.

pub(crate) mod calls;
pub(crate) mod default_network;
pub(crate) mod driver;
mod egress;
mod error;
pub(crate) mod failed_starts;
mod fixed_ip;
mod handover;
mod ipam_driver;
pub(crate) mod network_spec;
pub(crate) mod plugin_socket;
mod reused_address;
pub(crate) mod scope;
pub(crate) mod sharing;
pub(crate) mod sockets;
#[cfg(test)]
mod tests;
mod wire;
