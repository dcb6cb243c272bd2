//! Docker's remote network driver and remote IPAM driver, served on one socket.
//!
//! [`plugin_socket`] accepts requests and [`calls`] dispatches them with a timeout. `driver` and
//! `ipam_driver` translate them into calls to the network and IPAM subsystems. [`scope`] selects
//! local or global (swarm) scope.

mod admission;
pub mod bridge_options;
pub mod calls;
pub mod default_network;
pub mod driver;
mod error;
pub mod failed_starts;
mod first_use;
mod fixed_ip;
pub mod fixed_owners;
mod gwbridge;
pub mod handover;
mod ipam_driver;
mod large_frames;
pub mod name_owners;
pub mod network_spec;
pub mod next_start;
pub mod plugin_socket;
pub mod repeated_starts;
mod reused_address;
pub mod scope;
pub mod shared_policy;
pub mod sharing;
pub mod socket_file;
pub mod sockets;
pub mod spans;
#[cfg(test)]
mod tests;
pub mod verdict;
mod wire;
