//! Access control by source address.
//!
//! The host can resolve all names, and a container can resolve the names on its own segments. Other
//! clients get no response.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;

use super::local::LocalContainer;
use super::sandbox::Sandbox;

/// An identified client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Client<'a> {
    /// A process on this host.
    Host,
    /// A container, or several containers that share the source address.
    Container(&'a [Arc<LocalContainer>]),
    /// A container whose query was intercepted in its network namespace.
    Sandbox(&'a Sandbox),
}

/// The classification of a query's source address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin<'a> {
    /// An identified client.
    Known(Client<'a>),
    /// An address on a Docker bridge, presumably of a container that Docker has not reported yet.
    Unknown,
    /// An external address.
    Foreign,
}

/// Maps source addresses to clients.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Acl {
    /// This host's own addresses.
    pub(super) own: BTreeSet<IpAddr>,
    /// The subnets of this host's bridges.
    pub(super) bridges: Vec<IpNet>,
    /// The containers by source address, on Docker's bridges and on our networks.
    pub(super) containers: BTreeMap<IpAddr, Vec<Arc<LocalContainer>>>,
}

impl Acl {
    /// Adds a running container.
    pub(super) fn insert(&mut self, container: &Arc<LocalContainer>) {
        for address in &container.source_addresses {
            let containers = self.containers.entry(*address).or_default();
            containers.push(Arc::clone(container));
        }
    }

    /// Removes a container. `container` must be the same `Arc` that was inserted.
    pub(super) fn remove(&mut self, container: &Arc<LocalContainer>) {
        for address in &container.source_addresses {
            let Some(containers) = self.containers.get_mut(address) else {
                continue;
            };
            containers.retain(|other| !Arc::ptr_eq(other, container));
            if containers.is_empty() {
                self.containers.remove(address);
            }
        }
    }

    /// Returns the source addresses of the containers that are on one of our networks, and have
    /// `server` among their DNS servers.
    pub(super) fn clients_of(&self, server: IpAddr) -> BTreeSet<IpAddr> {
        let is_client = |container: &Arc<LocalContainer>| {
            !container.segments.is_empty() && container.nameservers.contains(&server)
        };
        self.containers
            .iter()
            .filter(|(_, containers)| containers.iter().any(is_client))
            .map(|(address, _)| *address)
            .collect()
    }

    /// Classifies the source address of a query.
    pub(super) fn origin(&self, source: IpAddr) -> Origin<'_> {
        // An IPv6 socket reports IPv4 clients with mapped addresses.
        let source = source.to_canonical();

        if source.is_loopback() || self.own.contains(&source) {
            return Origin::Known(Client::Host);
        }
        if let Some(containers) = self.containers.get(&source) {
            return Origin::Known(Client::Container(containers));
        }
        if self.bridges.iter().any(|bridge| bridge.contains(&source)) {
            Origin::Unknown
        } else {
            Origin::Foreign
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_are_identified_by_source_address() {
        let address = |text: &str| text.parse::<IpAddr>().unwrap();
        let container = Arc::new(LocalContainer {
            source_addresses: [address("172.17.0.2")].into(),
            ..LocalContainer::default()
        });
        let mut acl = Acl {
            own: [address("172.17.0.1")].into(),
            bridges: vec!["172.17.0.0/16".parse().unwrap()],
            containers: BTreeMap::new(),
        };
        acl.insert(&container);
        let containers = [container];
        for (source, expected) in [
            ("172.17.0.1", Origin::Known(Client::Host)),
            ("127.0.0.1", Origin::Known(Client::Host)),
            ("172.17.0.2", Origin::Known(Client::Container(&containers))),
            (
                "::ffff:172.17.0.2",
                Origin::Known(Client::Container(&containers)),
            ),
            ("172.17.0.3", Origin::Unknown),
            ("192.0.2.1", Origin::Foreign),
        ] {
            assert_eq!(acl.origin(address(source)), expected, "{source}");
        }
    }

    #[test]
    fn containers_can_share_an_address() {
        let address = IpAddr::from([172, 18, 0, 2]);
        let container = || {
            Arc::new(LocalContainer {
                source_addresses: [address].into(),
                ..LocalContainer::default()
            })
        };
        let (one, two) = (container(), container());
        let mut acl = Acl::default();
        acl.insert(&one);
        acl.insert(&two);
        acl.remove(&one);
        assert!(Arc::ptr_eq(&acl.containers[&address][0], &two));
        acl.remove(&two);
        assert_eq!(acl, Acl::default());
    }
}
