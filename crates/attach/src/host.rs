//! `weave expose` and `weave hide`: finds the addresses that the host gets on a network.

use std::net::IpAddr;

use ipnet::IpNet;
use weave_common::lookup;
use weave_common::subnet::overlap;
use weave_common::text::shell_quote;
use weave_common::types::SegmentId;
use weave_docker::address_pools::BUILTIN_IPAM_DRIVER;
use weave_docker::engine::{Network, found, parse_address};
use weave_linux::interfaces;
use weave_network::{AddressSpec, NetworkSpec, Pool};
use weave_plugin::sharing::SharingResolver;

use super::record::{Attachment, DockerNetwork, HOST};
use super::target::Target;
use super::{AttachError, Shared, refused};

impl Shared {
    pub(super) fn sharing(&self) -> SharingResolver<'_> {
        SharingResolver {
            engine: &self.deps.engine,
            ipam: &self.deps.ipam,
            networks: &self.deps.networks,
        }
    }

    /// Gives the host an address for each target, or one in the default subnet if there is none.
    pub(super) async fn expose(
        &self,
        request: &Attachment,
        targets: Vec<Target>,
    ) -> Result<Vec<IpNet>, AttachError> {
        let (names, specs) = split(targets);

        // Only an address asks the host to route. Docker's bridges would get in too.
        if specs.is_empty() && names.is_empty() {
            let request = Attachment {
                masquerade: false,
                is_for_host_only: true,
                ..request.clone()
            };
            return self.add(&request, specs).await;
        }

        let mut addresses = Vec::new();
        if !specs.is_empty() {
            addresses = self.add(request, specs).await?;
        }
        for name in names {
            addresses.extend(self.expose_network(request, &name).await?);
        }
        Ok(addresses)
    }

    /// Removes the host's addresses that match a target, or all of them if there is none.
    pub(super) async fn hide(&self, targets: Vec<Target>) -> Result<Vec<IpNet>, AttachError> {
        let (names, mut specs) = split(targets);

        for name in &names {
            // The network may be gone, or the host may have joined it by its subnet.
            let mut exposed = self.exposed(|known| known.has_network_name(name));
            if exposed.is_empty() {
                let (_, spec) = self.find_network(name).await?;
                exposed = self.exposed(|known| known.segment == Some(spec.segment()));
            }
            specs.extend(exact_addresses(&exposed));
        }

        if specs.is_empty() && !names.is_empty() {
            return Ok(Vec::new());
        }
        self.remove_addresses(HOST, &specs).await
    }

    /// Gives the host one address of each family on a Docker network.
    async fn expose_network(
        &self,
        request: &Attachment,
        name: &str,
    ) -> Result<Vec<IpNet>, AttachError> {
        let (network, spec) = self.find_network(name).await?;
        let segment = spec.segment();

        // A network that was removed and created again may be another segment.
        let is_on_segment = |known: &Attachment| known.segment.as_ref() == Some(&segment);
        let stale = self.exposed(|known| known.has_network_name(name) && !is_on_segment(known));
        if !stale.is_empty() {
            self.remove_addresses(HOST, &exact_addresses(&stale))
                .await?;
        }

        let current = self.exposed(is_on_segment);
        let mut specs = Vec::new();
        for is_ipv4 in [true, false] {
            let is_of_family = |net: IpNet| net.addr().is_ipv4() == is_ipv4;
            if let Some(known) = current.iter().find(|known| is_of_family(known.address)) {
                specs.push(AddressSpec::Exact(known.address));
            } else if let Some(pool) = spec.pools.iter().find(|pool| is_of_family(pool.subnet)) {
                self.check_overlap(name, pool.subnet)?;
                specs.push(self.choose_address(&network, pool, &segment)?);
            }
        }
        if specs.is_empty() {
            return Err(refused(format!("cannot expose {name}: it has no subnet")));
        }

        let selectable = self.deps.ipam.subnet_pool();
        let has_selected_subnet =
            selectable.is_ok_and(|pool| network.subnets().any(|subnet| pool.offers(&subnet)));

        let request = Attachment {
            // The network is for the host alone, and nothing is forwarded to it. NAT stays on
            // only where an earlier command has asked for it by address.
            masquerade: request.masquerade && current.iter().any(|known| known.masquerade),
            is_for_host_only: current.iter().any(|known| known.is_for_host_only),
            docker_network: Some(DockerNetwork {
                name: network.name,
                spec,
                has_selected_subnet,
            }),
            ..request.clone()
        };
        self.add(&request, specs).await
    }

    /// Returns Docker's definition of a Weave Net network, and ours.
    async fn find_network(&self, name: &str) -> Result<(Network, NetworkSpec), AttachError> {
        let deps = &self.deps;
        let network = found(deps.engine.network(name).await).map_err(refused)?;

        // Docker would also take a name such as `db` for the prefix of an ID.
        let is_meant =
            |network: &Network| lookup::compare(name, &network.id, &network.name).is_some();
        let Some(network) = network.filter(is_meant) else {
            return Err(refused(format!(
                "Docker on this host has no network named {name}; see `docker network ls`; a \
                 swarm worker has a network only while it runs a container on it"
            )));
        };

        match self
            .sharing()
            .spec_for_use(&network, &deps.policy)
            .await
            .map_err(refused)?
        {
            Some(spec) => Ok((network, spec)),
            None => Err(refused(format!(
                "{name} is not a Weave Net network: its driver is {}",
                network.driver
            ))),
        }
    }

    /// Rejects a subnet whose route would compete with that of another interface of the host.
    fn check_overlap(&self, name: &str, subnet: IpNet) -> Result<(), AttachError> {
        let addresses = interfaces::addresses().map_err(|error| {
            refused(format!(
                "cannot expose {name}: failed to list this host's addresses: {error}; try again"
            ))
        })?;
        let Some(other) = addresses
            .into_iter()
            .find(|other| overlap(&subnet, &other.net.trunc()))
        else {
            return Ok(());
        };

        let remedy = match self.exposed(|known| known.address == other.net).first() {
            Some(known) => format!("run `weave hide {}` first", shell_quote(&known.target())),
            None => "create the network with another subnet".to_owned(),
        };
        Err(refused(format!(
            "cannot expose {name}: its subnet {subnet} overlaps {} on this host's interface {}; \
             {remedy}",
            other.net, other.interface
        )))
    }

    /// Returns the request for the host's address in one of a network's pools.
    fn choose_address(
        &self,
        network: &Network,
        pool: &Pool,
        segment: &SegmentId,
    ) -> Result<AddressSpec, AttachError> {
        // Our IPAM driver reports the subnet's own address as the gateway, and others a real one.
        let subnet = pool.subnet;
        let has_gateway = pool.gateway.is_some_and(|net| net.addr() != subnet.addr());
        if network.ipam.driver != BUILTIN_IPAM_DRIVER && !has_gateway {
            if subnet == self.deps.default_subnet.trunc() {
                return Ok(AddressSpec::Default);
            }
            return Ok(AddressSpec::Subnet(subnet));
        }

        let is_free = |address: &IpNet| !self.deps.networks.has_address(segment, address.addr());
        match spare_addresses(network, pool).find(is_free) {
            Some(address) => Ok(AddressSpec::Exact(address)),
            None => Err(refused(format!(
                "cannot expose {}: its subnet {subnet} has no free address",
                network.name
            ))),
        }
    }

    /// Returns the host's attachments for which `is_selected` holds.
    fn exposed(&self, is_selected: impl Fn(&Attachment) -> bool) -> Vec<Attachment> {
        let saved = self.saved.borrow();
        let on_host = saved.iter().filter(|known| known.is_host());
        on_host
            .filter(|known| is_selected(known))
            .cloned()
            .collect()
    }
}

/// Returns the candidates for the host's address in a pool of another allocator, best first.
///
/// Docker allocates only for containers. However, it reserves a gateway address, which this driver
/// does not use. Further hosts take the addresses that Docker reaches last.
fn spare_addresses(network: &Network, pool: &Pool) -> impl Iterator<Item = IpNet> {
    let subnet = pool.subnet;
    let configs = network.ipam.config.iter();
    let auxiliary = configs.flat_map(|config| config.auxiliary_addresses.values());
    let reserved: Vec<IpAddr> = auxiliary.filter_map(|text| parse_address(text)).collect();

    let gateway = pool.gateway.map(|gateway| gateway.addr());
    let candidates = gateway.into_iter().chain(subnet.hosts().rev());
    candidates
        .filter(move |address| ![subnet.network(), subnet.broadcast()].contains(address))
        .filter(move |address| !reserved.contains(address))
        .filter_map(move |address| IpNet::new(address, subnet.prefix_len()).ok())
}

/// Separates the names of networks from addresses.
fn split(targets: Vec<Target>) -> (Vec<String>, Vec<AddressSpec>) {
    let (mut names, mut specs) = (Vec::new(), Vec::new());
    for target in targets {
        match target {
            Target::Network(name) => names.push(name),
            Target::Address(spec) => specs.push(spec),
        }
    }
    (names, specs)
}

fn exact_addresses(attachments: &[Attachment]) -> Vec<AddressSpec> {
    let addresses = attachments.iter().map(|attachment| attachment.address);
    addresses.map(AddressSpec::Exact).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_gateway_comes_first_and_then_the_highest_addresses() {
        let definition =
            json!({"IPAM": {"Config": [{"AuxiliaryAddresses": {"router": "10.5.0.253"}}]}});
        let network: Network = serde_json::from_value(definition).unwrap();
        let pool = Pool {
            subnet: "10.5.0.0/24".parse().unwrap(),
            gateway: "10.5.0.1/24".parse().ok(),
        };

        let spare = spare_addresses(&network, &pool).take(3);
        let spare: Vec<_> = spare.map(|address| address.to_string()).collect();
        assert_eq!(spare, ["10.5.0.1/24", "10.5.0.254/24", "10.5.0.252/24"]);
    }
}
