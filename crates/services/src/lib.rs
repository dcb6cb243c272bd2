//! Load balancing for the virtual IP addresses (VIPs) of swarm services.
//!
//! Docker assigns each service a VIP on each of its networks, but only sets up load balancers for
//! its own overlay driver. This crate balances on the client side instead, with DNAT rules in each
//! container's network namespace, and in that of a host that has exposed the network. Managers
//! gossip the VIPs of each service, and every node gossips its running tasks.
//!
//! Start reading at [`Services`], and then at `balancer.rs`, which selects the backends.

mod balancer;
mod counter;
#[cfg(test)]
mod golden;
mod host;
mod installation;
mod reconciler;
mod record;
mod sandbox;
mod status;
mod support;

pub use self::balancer::AssignedVips;
pub use self::reconciler::Services;
pub use self::record::Backend;
pub use self::status::{BackendStatus, Certainty, ServiceStatus, ServicesStatus};
