//! The `works.weave.*` keys of Docker's labels and options, and where each one has an effect.
//!
//! A key's one declaration below also makes it known to the checks for mistyped keys, and keeps an
//! image from granting a container anything with it.

use std::fmt;

macro_rules! keys {
    ($($(#[$doc:meta])* $name:ident = $key:literal in [$($place:ident),+];)*) => {
        $($(#[$doc])* pub const $name: &str = $key;)*

        /// Every key, with the places in which it has an effect.
        pub const KEYS: &[(&str, &[Place])] = &[$(($name, &[$(Place::$place),+])),*];
    };
}

keys! {
    /// The container label that lists further addresses from which the container may send.
    ADDRESSES = "works.weave.addresses" in [ContainerLabel];
    /// The label and network option that lists the allowed sources.
    ALLOW = "works.weave.allow" in [ContainerLabel, ServiceLabel, NetworkOption];
    /// The label and network option that records denials instead of enforcing them.
    AUDIT = "works.weave.audit" in [ContainerLabel, ServiceLabel, NetworkOption];
    /// The network option that lists the prefixes of the labels to publish.
    CATALOG = "works.weave.catalog" in [NetworkOption];
    /// The option that, if false, leaves the DNS queries of a network's containers to Docker.
    DNS_OPTION = "works.weave.dns" in [NetworkOption];
    /// The container label that lists the destinations outside its networks that it may connect to.
    EGRESS = "works.weave.egress" in [ContainerLabel];
    /// The label with a task's addresses, one for each network on which it has a fixed one.
    FIXED_IP = "works.weave.fixed-ip" in [ContainerLabel];
    /// The container label and network option that routes containers through a gateway.
    GATEWAY = "works.weave.gateway" in [ContainerLabel, NetworkOption];
    /// The option that enables or disables multicast for a network or a single endpoint.
    MULTICAST_OPTION = "works.weave.multicast" in [NetworkOption, EndpointOption];
    /// The IPAM option that gives a network its cluster-wide name.
    NAME_OPTION = "works.weave.network" in [NetworkOption, IpamOption];
    /// The option that, if false, sends multicast and ARP requests to all hosts.
    PRUNE_OPTION = "works.weave.prune" in [NetworkOption];
    /// The container label that lists the ports to publish.
    PUBLISH = "works.weave.publish" in [ContainerLabel];
    /// The label with which containers that hold data can share their names across hosts.
    REPLICAS = "works.weave.replicas" in [ContainerLabel];
    /// The label with which the user accepts that a privileged container can evade its outbound policy.
    TRUSTED = "works.weave.trusted" in [ContainerLabel];
    /// The option that carries a network's VNI from the swarm manager to all nodes.
    VNI_OPTION = "works.weave.vni" in [NetworkOption];
}

/// A place in which Docker accepts arbitrary keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Place {
    /// `docker run --label`.
    ContainerLabel,
    /// `docker network connect --driver-opt`.
    EndpointOption,
    /// `docker network create --opt`, with our driver.
    NetworkOption,
    /// `docker network create --opt`, with one of Docker's drivers.
    ForeignOption,
    /// `docker network create --ipam-opt`.
    IpamOption,
    /// `docker network create --label`.
    NetworkLabel,
    /// `docker service create --label`.
    ServiceLabel,
}

impl Place {
    /// Returns the kind of Docker object that has keys in this place.
    pub fn owner(self) -> &'static str {
        match self {
            Self::ContainerLabel | Self::EndpointOption => "container",
            Self::NetworkOption | Self::ForeignOption | Self::IpamOption | Self::NetworkLabel => {
                "network"
            }
            Self::ServiceLabel => "service",
        }
    }

    /// Returns how to put a key in this place.
    pub fn usage(self) -> &'static str {
        match self {
            Self::ContainerLabel => {
                "on containers, with `labels` (not `deploy.labels`) or a service's \
                 `--container-label`"
            }
            Self::EndpointOption => "on an endpoint, with `driver-opt`",
            Self::NetworkOption => "on a Weave Net network, with `--opt`",
            Self::IpamOption => "with `--ipam-opt`",
            Self::ServiceLabel => "on a service, with `deploy.labels` or `--label`",
            Self::ForeignOption | Self::NetworkLabel => {
                unreachable!("no key has an effect as a {self:?}")
            }
        }
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::ContainerLabel | Self::NetworkLabel | Self::ServiceLabel => "label",
            Self::EndpointOption => "endpoint option",
            Self::NetworkOption | Self::ForeignOption => "network option",
            Self::IpamOption => "IPAM option",
        })
    }
}
