//! What Docker asks of the plugin: the network driver and the IPAM driver behind one socket.
//!
//! [`plugin_socket`] listens, [`calls`] tells calls apart and bounds their time, `driver` and
//! `ipam_driver` translate them for the domain, [`scope`] says whether networks are the swarm's.

pub mod calls;
pub(super) mod driver;
mod error;
mod ipam_driver;
pub(crate) mod network_spec;
pub mod plugin_socket;
pub mod scope;
pub mod wire;
