//! Access control by arrival interface and source address.
//!
//! The host can resolve all names, and a container can resolve the names on its own segments. Other
//! clients get no response. Neither does anything that arrives on the bridge of an internal
//! network, whatever its source address, because a forwarded query is a way out of that network.
//! The interface is checked first, because a client can choose its address but not its interface.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use ipnet::IpNet;
use weave_common::types::SegmentId;
use weave_linux::interfaces::{DOCKER_BRIDGES, UPLINK_BRIDGE, is_docker_bridge, is_exposed};

use super::host::Interfaces;
use super::local::LocalContainer;
use super::sandbox::Sandbox;

/// Whether each of Docker's bridges and each interface of `weave expose` belongs to an internal
/// network, by the name of the device.
pub type Bridges = BTreeMap<String, bool>;

/// The kind of clients behind one of the host's interfaces.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Behind {
    Containers,
    InternalNetwork,
    /// Other machines. The host's own queries for an address of the interface arrive on it too.
    Others,
}

/// The source address and ingress interface of a query.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Source {
    pub(super) address: IpAddr,
    /// The index of the interface on which it has arrived.
    pub(super) interface: u32,
}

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

impl<'a> Client<'a> {
    /// Returns the segments that a container is on.
    pub(super) fn segments(self) -> impl Iterator<Item = &'a SegmentId> {
        let (containers, networks) = match self {
            Self::Host => (&[][..], &[][..]),
            Self::Container(containers) => (containers, &[][..]),
            Self::Sandbox(sandbox) => (&[][..], &sandbox.networks[..]),
        };
        let own = containers.iter().flat_map(|container| &container.segments);
        own.chain(networks.iter().map(|network| &network.segment))
    }

    /// Returns whether the client can resolve the names on `segment`.
    pub(super) fn is_on(self, segment: &str) -> bool {
        match self {
            Self::Host => true,
            Self::Container(containers) => containers
                .iter()
                .any(|container| container.segments.contains(segment)),
            Self::Sandbox(sandbox) => sandbox.is_on(segment),
        }
    }
}

/// The classification of a query's source.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin<'a> {
    /// An identified client.
    Known(Client<'a>),
    /// An address on a Docker bridge, presumably of a container that Docker has not reported yet.
    Unknown,
    /// An external address, or an interface that is not known yet.
    Foreign,
    /// The bridge of an internal network.
    Internal,
}

/// Maps sources to clients.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Acl {
    /// This host's own addresses.
    pub(super) own: BTreeSet<IpAddr>,
    /// The subnets of this host's bridges.
    pub(super) bridges: Vec<IpNet>,
    /// The containers by source address, on Docker's bridges and on our networks.
    pub(super) containers: BTreeMap<IpAddr, Vec<Arc<LocalContainer>>>,
    /// The known interfaces by their index.
    pub(super) interfaces: BTreeMap<u32, Behind>,
}

impl Acl {
    /// Replaces the host's interfaces. Returns whether they have changed.
    pub(super) fn set_interfaces(&mut self, interfaces: Interfaces, bridges: &Bridges) -> bool {
        self.own = interfaces.own;
        self.bridges = interfaces.bridges;

        let former = std::mem::take(&mut self.interfaces);
        for (index, name) in interfaces.names {
            let behind = match bridges.get(&name) {
                Some(true) => Behind::InternalNetwork,
                Some(false) => Behind::Containers,
                None if DOCKER_BRIDGES.contains(&&*name) || name == UPLINK_BRIDGE => {
                    Behind::Containers
                }
                // Treat an unknown Docker bridge as possibly internal until Docker reports its
                // network.
                None if is_docker_bridge(&name) || is_exposed(&name) => continue,
                None => Behind::Others,
            };
            self.interfaces.insert(index, behind);
        }
        self.interfaces != former
    }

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

    /// Returns the containers on our networks that have `server` among their DNS servers.
    pub(super) fn clients(&self, server: IpAddr) -> impl Iterator<Item = &Arc<LocalContainer>> {
        self.containers.values().flatten().filter(move |container| {
            !container.segments.is_empty() && container.nameservers.contains(&server)
        })
    }

    /// Returns the address whose quotas a query counts against. The host shares one quota across
    /// its addresses. So do all unidentified clients, which could otherwise switch addresses.
    pub(super) fn account(&self, source: Source) -> IpAddr {
        match self.origin(source) {
            Origin::Known(Client::Host) => Ipv4Addr::LOCALHOST.into(),
            Origin::Known(_) => source.address,
            Origin::Unknown | Origin::Foreign | Origin::Internal => Ipv4Addr::UNSPECIFIED.into(),
        }
    }

    /// Returns whether `source` is this host or one of its running containers.
    pub(super) fn identifies(&self, source: Source) -> bool {
        matches!(self.origin(source), Origin::Known(_))
    }

    /// Classifies the source of a query.
    pub(super) fn origin(&self, source: Source) -> Origin<'_> {
        let behind = match self.interfaces.get(&source.interface) {
            Some(Behind::InternalNetwork) => return Origin::Internal,
            Some(behind) => *behind,
            None => return Origin::Foreign,
        };

        // An IPv6 socket reports IPv4 clients with mapped addresses.
        let source = source.address.to_canonical();

        if source.is_loopback() || self.own.contains(&source) {
            return Origin::Known(Client::Host);
        }
        if behind == Behind::Others {
            return Origin::Foreign;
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

#[cfg(any(test, feature = "test-utils"))]
impl Source {
    /// The interface of [`Source::for_test`].
    pub(super) const TEST_INTERFACE: u32 = 1;

    pub(super) fn for_test(address: impl Into<IpAddr>) -> Self {
        Self {
            address: address.into(),
            interface: Self::TEST_INTERFACE,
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
            interfaces: [(Source::TEST_INTERFACE, Behind::Containers)].into(),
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
            let origin = acl.origin(Source::for_test(address(source)));
            assert_eq!(origin, expected, "{source}");
        }

        acl.interfaces
            .insert(Source::TEST_INTERFACE, Behind::Others);
        for forged in ["172.17.0.2", "172.17.0.3"] {
            assert_eq!(
                acl.origin(Source::for_test(address(forged))),
                Origin::Foreign
            );
        }
    }

    #[test]
    fn the_interface_counts_before_the_address() {
        let host = Origin::Known(Client::Host);
        for (name, reported, expected) in [
            ("docker0", None, host),
            ("br-0123456789ab", None, Origin::Foreign),
            ("br-0123456789ab", Some(false), host),
            ("br-0123456789ab", Some(true), Origin::Internal),
            ("sealed", Some(true), Origin::Internal),
            ("vethweave", None, Origin::Foreign),
            ("vethweave", Some(true), Origin::Internal),
        ] {
            let interfaces = Interfaces {
                names: [(Source::TEST_INTERFACE, name.to_owned())].into(),
                ..Interfaces::default()
            };
            let bridge = reported.map(|is_internal| (name.to_owned(), is_internal));
            let mut acl = Acl::default();
            acl.set_interfaces(interfaces, &Bridges::from_iter(bridge));

            let origin = acl.origin(Source::for_test([127, 0, 0, 1]));
            assert_eq!(origin, expected, "{name} {reported:?}");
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
