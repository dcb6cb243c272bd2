//! Integration with the Docker Engine.
//!
//! - [`plugin`] serves Docker's calls to the network and IPAM drivers.
//! - [`engine`] is the Engine API client. Driver calls rarely depend on it.
//! - [`mirror`] caches the Engine's state and keeps it current from the event stream.
//! - [`watch`] derives DNS names, addresses in use and other state from that cache.
//! - [`proxy`] is the Docker API proxy. It connects containers that specify no network to the
//!   `weave` network.

pub mod engine;
mod json;
pub mod mirror;
pub mod plugin;
pub mod proxy;
pub(crate) mod socket_file;
#[cfg(test)]
mod tests;
pub mod watch;
