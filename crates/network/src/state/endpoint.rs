//! An endpoint on this host.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use weave_common::types::{EndpointId, HOST, Mac, SegmentId};

use crate::record::EndpointRecord;
use crate::{EXPOSED, EndpointSpec};

/// An endpoint on this host, as it is persisted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Endpoint {
    #[serde(flatten)]
    pub(super) spec: EndpointSpec,
    pub(super) assigned_mac: Mac,
    /// The network namespace that has joined the endpoint. The path is empty for the host's own.
    pub(super) sandbox: Option<PathBuf>,
    /// The container's name, once Docker has reported it.
    pub(super) container: Option<String>,
    /// See [`EndpointRecord::claim`].
    pub(super) claim: u64,
    /// The container's MTU in bytes, set when it joins.
    pub(super) mtu: Option<u16>,
    /// The on-link routes that the container was given for this endpoint.
    pub(super) routes: BTreeSet<IpNet>,
}

impl Endpoint {
    /// Creates an endpoint that no container has joined yet.
    pub(super) fn new(spec: EndpointSpec, assigned_mac: Mac, claim: u64) -> Self {
        Self {
            spec,
            assigned_mac,
            sandbox: None,
            container: None,
            claim,
            mtu: None,
            routes: BTreeSet::new(),
        }
    }

    pub(super) fn id(&self) -> &EndpointId {
        &self.spec.endpoint
    }

    /// Returns whether the endpoint has a bridge port, which it does from its join to its leave.
    pub(super) fn has_port(&self) -> bool {
        self.sandbox.is_some()
    }

    /// Returns the namespace that has joined the endpoint, unless it is the host's.
    pub(super) fn container_sandbox(&self) -> Option<&Path> {
        let sandbox = self.sandbox.as_deref();
        sandbox.filter(|path| !path.as_os_str().is_empty())
    }

    pub(super) fn addresses(&self) -> Vec<IpAddr> {
        self.spec.addresses().collect()
    }

    /// Returns the subnets of the endpoint's addresses.
    pub(super) fn subnets(&self) -> Vec<IpNet> {
        let addresses = self.spec.ipv4.iter().chain(&self.spec.ipv6);
        addresses.map(IpNet::trunc).collect()
    }

    pub(super) fn has_address(&self, address: IpAddr) -> bool {
        self.spec.addresses().any(|own| own == address)
    }

    /// Describes the endpoint for messages.
    pub(super) fn description(&self) -> String {
        describe_endpoint(self.id().short().as_bytes(), self.container.as_deref())
    }

    /// Returns the record that advertises the endpoint to other hosts.
    pub(super) fn record<'a>(&'a self, segment: &'a SegmentId) -> EndpointRecord<'a> {
        let ipv4 = match self.spec.ipv4 {
            Some(IpNet::V4(net)) => Some(net.addr()),
            _ => None,
        };
        let ipv6 = match self.spec.ipv6 {
            Some(IpNet::V6(net)) => Some(net.addr()),
            _ => None,
        };

        EndpointRecord {
            segment: segment.as_str(),
            mac: self.assigned_mac,
            ipv4,
            ipv6,
            container: self.container.as_deref(),
            claim: self.claim,
        }
    }
}

/// Generates a locally administered unicast MAC address that is unique to an endpoint.
///
/// It must not be derived from the IP address. Watchtower and Portainer recreate a container with
/// the MAC address that `docker inspect` reported, so a derived one would collide with the next
/// container that gets the old IP address.
pub(super) fn mac_of_endpoint(id: &EndpointId) -> Mac {
    const MULTICAST: u8 = 0x01;
    const LOCALLY_ADMINISTERED: u8 = 0x02;

    let hash = Sha256::digest(id.as_str());
    let first = (hash[0] & !MULTICAST) | LOCALLY_ADMINISTERED;
    Mac::new([first, hash[1], hash[2], hash[3], hash[4], hash[5]])
}

/// Describes an endpoint for messages: by container name if known, otherwise by ID.
pub(super) fn describe_endpoint(id: &[u8], container: Option<&str>) -> String {
    match container {
        Some(HOST) => EXPOSED.to_owned(),
        Some(name) => format!("container {name}"),
        None => format!("endpoint {}", String::from_utf8_lossy(id)),
    }
}
