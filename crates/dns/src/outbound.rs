//! The interface through which outbound policy decides on a container's external lookups.

use std::error::Error;
use std::fmt::Debug;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use futures_util::future::BoxFuture;
use weave_common::types::DnsName;

/// Finds the containers that have outbound policy.
pub trait OutboundPolicy: Debug + Send + Sync {
    /// Returns the policy of the container whose network namespace is at `sandbox`, if it has one.
    fn container(&self, sandbox: &Path) -> Option<Box<dyn ContainerPolicy>>;
}

/// The outbound policy of one container. No method may block, because containers share a thread.
pub trait ContainerPolicy: Send + Sync {
    /// Returns whether the container may look up the external `name`.
    fn allows_lookup(&self, name: &DnsName) -> bool;

    /// Returns whether the container may connect to any port of the external `address`.
    fn is_open(&self, address: IpAddr) -> BoxFuture<'_, bool>;

    /// Returns whether `weave trace` has announced a lookup of `name`.
    fn is_traced(&self, name: &DnsName) -> bool;

    /// Returns whether `address` is on one of the container's networks.
    fn is_neighbour(&self, address: IpAddr) -> bool;

    /// Returns the DNS servers that Docker would forward the container's queries to.
    fn name_servers(&self) -> Vec<SocketAddr>;

    /// Records an allowed lookup of a name that exists.
    fn record_allowed(&self, name: &DnsName);

    /// Records an allowed reverse lookup of an address that has a name.
    fn record_reverse(&self, address: IpAddr) -> BoxFuture<'_, ()>;

    /// Records a denied lookup, given its description for the user.
    fn record_denied(&self, description: String);

    /// Records the `addresses` that `weave trace` has got for `name`, without opening them.
    fn record_traced(&self, name: &DnsName, addresses: &[IpAddr]);

    /// Lets the container connect to the `addresses` of `name`, as far as its policy allows.
    /// Completes once the kernel passes that traffic, or has rejected the change.
    fn open(
        &self,
        name: DnsName,
        addresses: Vec<IpAddr>,
    ) -> BoxFuture<'_, Result<(), Box<dyn Error + Send + Sync>>>;
}
