//! Load balancing for the virtual IP addresses (VIPs) of swarm services.
//!
//! Docker assigns each service a VIP on each of its networks, but only sets up load balancers for
//! its own overlay driver. This module balances on the client side instead, with DNAT rules in each
//! container's network namespace. Managers gossip the VIPs of each service, and every node gossips
//! its running tasks.

mod balancer;
mod counter;
#[cfg(test)]
mod golden;
mod installation;
mod reconciler;
mod record;
mod sandbox;
mod status;
mod support;

pub(crate) use self::reconciler::Services;
pub(crate) use self::record::Backend;

pub(crate) use self::status::{BackendStatus, Certainty, ServiceStatus, ServicesStatus};
