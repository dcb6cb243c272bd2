//! Connects subsystems that do not depend on each other: each adapter implements the trait of one
//! with the handle of another.

use std::error::Error;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use ipnet::IpNet;
use weave_common::types::{DnsName, SegmentId};
use weave_dns::{ContainerPolicy, Endpoints, OutboundPolicy};
use weave_gateway::{Egress, Restricted};
use weave_ipam::Segments;
use weave_network::Networks;

/// Shows IPAM and DNS which addresses the endpoints use.
#[derive(Debug)]
pub(super) struct NetworkSegments(pub Networks);

impl Segments for NetworkSegments {
    fn is_used(&self, address: IpNet) -> bool {
        self.0.is_used(address)
    }

    fn is_used_on(&self, segment: &SegmentId, address: IpAddr) -> bool {
        self.0.is_used_on(segment, address)
    }

    fn segment_for_attachments(&self, subnet: IpNet) -> SegmentId {
        self.0.segment_for_attachments(subnet)
    }
}

impl Endpoints for NetworkSegments {
    fn containers_at(&self, segment: &SegmentId, address: IpAddr) -> Vec<Option<String>> {
        let users = self.0.users(segment, address);
        users.into_iter().map(|user| user.container).collect()
    }
}

/// Gives DNS the outbound policy that the gateways enforce.
#[derive(Debug)]
pub(super) struct GatewayPolicy(pub Egress);

impl OutboundPolicy for GatewayPolicy {
    fn container(&self, sandbox: &Path) -> Option<Box<dyn ContainerPolicy>> {
        let container = self.0.container(sandbox)?;
        Some(Box::new(RestrictedContainer(container)))
    }
}

struct RestrictedContainer(Arc<Restricted>);

impl ContainerPolicy for RestrictedContainer {
    fn allows_lookup(&self, name: &DnsName) -> bool {
        self.0.allowlist().resolves(name)
    }

    fn is_open(&self, address: IpAddr) -> BoxFuture<'_, bool> {
        Box::pin(self.0.is_open(address))
    }

    fn is_traced(&self, name: &DnsName) -> bool {
        self.0.is_traced(name)
    }

    fn is_neighbour(&self, address: IpAddr) -> bool {
        self.0.is_neighbour(address)
    }

    fn name_servers(&self) -> Vec<SocketAddr> {
        self.0.name_servers()
    }

    fn record_allowed(&self, name: &DnsName) {
        self.0.record_allowed(name);
    }

    fn record_reverse(&self, address: IpAddr) -> BoxFuture<'_, ()> {
        Box::pin(self.0.record_reverse(address))
    }

    fn record_denied(&self, description: String) {
        self.0.record_denied(description);
    }

    fn record_traced(&self, name: &DnsName, addresses: &[IpAddr]) {
        self.0.record_traced(name, addresses);
    }

    fn open(
        &self,
        name: DnsName,
        addresses: Vec<IpAddr>,
    ) -> BoxFuture<'_, Result<(), Box<dyn Error + Send + Sync>>> {
        Box::pin(async move { Ok(self.0.open(name, addresses).await?) })
    }
}
