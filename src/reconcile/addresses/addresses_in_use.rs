//! Snapshots of the addresses that Docker uses, on this host and in its swarm.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use weave_common::types::SegmentId;
use weave_docker::engine::{Engine, EngineError, IpamConfig, Network, found, parse_address};
use weave_docker::mirror::{Containers, Swarm};
use weave_ipam::pools::{DEFAULT_NETWORK, NAME_OPTION};
use weave_ipam::{AddressSpace, InUse, Pool, SwarmUsage};

/// The names of Docker's own IPAM drivers.
const BUILT_IN_IPAM: [&str; 3] = ["", "default", "null"];

/// Takes a snapshot of the networks whose IPAM driver is one of `drivers`.
///
/// Only inspecting a network shows the endpoints of containers that are not running, such as those
/// that are still starting. That takes a request for each network, so it is left out if the rest of
/// the snapshot `is_enough`.
///
/// # Errors
/// If the Engine does not list its networks or their endpoints. If only the swarm cannot be
/// queried, the snapshot has [`SwarmUsage::Unknown`].
pub(super) async fn snapshot(
    engine: &Engine,
    containers: &Containers,
    swarm: &Swarm,
    drivers: &BTreeSet<String>,
    is_enough: impl FnOnce(&InUse) -> bool,
) -> Result<InUse, EngineError> {
    let mut in_use = InUse::default();
    let mut running = BTreeMap::<&str, Vec<IpAddr>>::new();
    for container in containers.running() {
        in_use.containers.insert(container.id.clone());
        for attachment in &container.attachments {
            let addresses = running.entry(&attachment.network_id).or_default();
            addresses.extend(attachment.addresses());
        }
    }

    let mut ours = Vec::new();
    for network in engine.all_networks().await? {
        in_use.network_ids.insert(network.id.clone());

        if drivers.contains(&network.ipam.driver) {
            let segment = named_segment(&network, drivers);
            let addresses = running.remove(network.id.as_str()).unwrap_or_default();
            add_endpoints(&mut in_use, &network, segment.clone(), addresses);
            add_network(&mut in_use, &network, segment);
            ours.push(network);
        } else if !BUILT_IN_IPAM.contains(&network.ipam.driver.as_str()) {
            // This may be our driver under a name that it no longer has.
            for space in [AddressSpace::Local, AddressSpace::Global] {
                let subnets = network.subnets().map(|subnet| (subnet, space));
                in_use.unlisted.extend(subnets);
            }
        }
    }

    match swarm_usage(engine, swarm, &ours).await {
        Ok(usage) => in_use.swarm = usage,
        Err(error) => tracing::debug!(%error, "failed to list the swarm's addresses"),
    }

    if !is_enough(&in_use) {
        for network in &ours {
            let details = found(engine.network(&network.id).await)?.unwrap_or_default();
            let endpoints = details.containers.values();
            let addresses = endpoints.flat_map(|endpoint| endpoint.addresses());
            let segment = named_segment(network, drivers);
            add_endpoints(&mut in_use, network, segment, addresses);
        }
    }
    Ok(in_use)
}

/// Adds the addresses of this host's endpoints on `network`.
fn add_endpoints(
    in_use: &mut InUse,
    network: &Network,
    segment: Option<SegmentId>,
    addresses: impl IntoIterator<Item = IpAddr>,
) {
    let addresses = addresses
        .into_iter()
        .filter_map(|address| with_subnet(network, address));
    let listed = match (segment, address_space(network)) {
        (Some(segment), _) => &mut in_use.segments.entry(segment).or_default().local,
        (None, AddressSpace::Global) => &mut in_use.global,
        (None, AddressSpace::Local) => &mut in_use.local,
    };
    listed.extend(addresses);
}

/// Adds a network's pools and reserved addresses.
fn add_network(in_use: &mut InUse, network: &Network, segment: Option<SegmentId>) {
    let space = address_space(network);
    in_use.pools.extend(network.subnets());

    if space == AddressSpace::Local
        && let Some(name) = network.ipam.options.get(NAME_OPTION)
    {
        let named = network.subnets().map(|subnet| (name.clone(), subnet));
        in_use.names.extend(named);
    }

    let configs = &network.ipam.config;
    let pools = configs.iter().filter_map(|config| pool(config, space));
    in_use.networks.push(pools.collect());

    for address in configs.iter().flat_map(reserved_addresses) {
        if let Some((subnet, address)) = with_subnet(network, address) {
            in_use.reserved.insert((subnet, address, space));

            if let Some(segment) = segment.clone() {
                let usage = in_use.segments.entry(segment).or_default();
                usage.reserved.insert((subnet, address));
            }
        }
    }

    // On an overlay network the swarm also allocates a load balancer address for each node. The API
    // shows it only on that node.
    if network.driver == "overlay" {
        let subnets = network.subnets().map(|subnet| (subnet, space));
        in_use.unlisted.extend(subnets);
    }
}

/// Lists what the swarm has allocated on `networks`.
async fn swarm_usage(
    engine: &Engine,
    swarm: &Swarm,
    networks: &[Network],
) -> Result<SwarmUsage, EngineError> {
    match swarm.info.local_node_state.as_str() {
        "active" if swarm.info.control_available => {}
        "active" => return Ok(SwarmUsage::Worker),
        "inactive" => {
            return Ok(SwarmUsage::Listed {
                addresses: BTreeSet::new(),
                is_leader: false,
            });
        }
        _ => return Ok(SwarmUsage::Unknown),
    }

    // This also checks the quorum, without which the Engine silently omits the swarm's networks.
    let swarm = Swarm {
        nodes: Some(engine.nodes().await?),
        ..swarm.clone()
    };

    // Listing all tasks is expensive, and only swarm networks have any.
    let is_global = |network: &Network| address_space(network) == AddressSpace::Global;
    let addresses = if networks.iter().any(is_global) {
        swarm_addresses(engine, networks).await?
    } else {
        BTreeSet::new()
    };

    Ok(SwarmUsage::Listed {
        addresses,
        is_leader: swarm.leads() == Some(true),
    })
}

/// Lists the addresses of the swarm's services and live tasks on `networks`, with their subnets.
async fn swarm_addresses(
    engine: &Engine,
    networks: &[Network],
) -> Result<BTreeSet<(IpNet, IpAddr)>, EngineError> {
    let locate = |network_id: &str, address: &str| {
        let network = networks.iter().find(|network| network.id == network_id)?;
        with_subnet(network, parse_address(address)?)
    };
    let mut addresses = BTreeSet::new();

    for service in engine.services().await? {
        for vip in &service.endpoint.virtual_ips {
            addresses.extend(locate(&vip.network_id, &vip.addr));
        }
    }

    for task in engine.tasks().await? {
        if task.is_terminal() {
            continue;
        }
        for attachment in &task.networks_attachments {
            for address in &attachment.addresses {
                addresses.extend(locate(&attachment.network.id, address));
            }
        }
    }
    Ok(addresses)
}

/// Returns the segment of a local network of our driver, if the user has named it.
fn named_segment(network: &Network, drivers: &BTreeSet<String>) -> Option<SegmentId> {
    if address_space(network) == AddressSpace::Global || !drivers.contains(&network.driver) {
        return None;
    }

    let for_ipam = network.ipam.options.get(NAME_OPTION);
    let for_ipam = for_ipam.filter(|name| !name.is_empty() && *name != DEFAULT_NETWORK);
    let name = network.options.get(NAME_OPTION).or(for_ipam)?;
    Some(SegmentId::of_name(name))
}

fn address_space(network: &Network) -> AddressSpace {
    match network.scope.as_str() {
        "swarm" => AddressSpace::Global,
        _ => AddressSpace::Local,
    }
}

/// Pairs an address with the subnet of `network` that contains it.
fn with_subnet(network: &Network, address: IpAddr) -> Option<(IpNet, IpAddr)> {
    let subnet = network.subnets().find(|subnet| subnet.contains(&address))?;
    Some((subnet, address))
}

/// Returns the pool that corresponds to one subnet of a network.
fn pool(config: &IpamConfig, space: AddressSpace) -> Option<Pool> {
    let subnet = config.subnet.parse().ok()?;
    let range = config.ip_range.parse().ok();
    Pool::new(space, subnet, range).ok()
}

/// Returns the gateway and auxiliary addresses. A gateway equal to the network address is skipped,
/// because it does not occupy a host address.
fn reserved_addresses(config: &IpamConfig) -> Vec<IpAddr> {
    let auxiliary = config.auxiliary_addresses.values();
    let mut reserved: Vec<_> = auxiliary.filter_map(|text| parse_address(text)).collect();

    if let Some(gateway) = parse_address(&config.gateway)
        && Some(gateway) != parse_address(&config.subnet)
    {
        reserved.push(gateway);
    }
    reserved
}

#[cfg(test)]
mod tests {
    use weave_docker::testing::FakeEngine;

    use super::*;

    const CONTAINERS: &str = r#"[{"Id":"c","NetworkSettings":{"Networks":{
        "a":{"NetworkID":"n1","IPAddress":"10.5.0.2","GlobalIPv6Address":"fd00::2"},
        "b":{"NetworkID":"n2","IPAddress":"10.6.0.2"},
        "s":{"NetworkID":"n3","IPAddress":"10.7.0.2"}}}}]"#;
    const NETWORKS: &str = r#"[
        {"Id":"n1","Scope":"local","IPAM":{"Driver":"x","Options":{"works.weave.network":"app"},
            "Config":[{"Subnet":"fd00::/64","Gateway":"fd00::"},{"Subnet":"10.5.0.0/16",
                "Gateway":"10.5.0.1","AuxiliaryAddresses":{"printer":"10.5.0.9"}}]}},
        {"Id":"n2","Scope":"local","IPAM":{"Driver":"default","Config":[{"Subnet":"10.6.0.0/16"}]}},
        {"Id":"n3","Scope":"swarm","IPAM":{"Driver":"x","Config":[
            {"Subnet":"10.7.0.0/16","Gateway":"10.7.0.1"},
            {"Subnet":"fd07::/64","IPRange":"fd07::/96"}]}},
        {"Id":"n4","Scope":"swarm","Driver":"overlay",
            "IPAM":{"Driver":"x","Config":[{"Subnet":"10.8.0.0/16"}]}},
        {"Id":"n5","Scope":"local","IPAM":{"Driver":"y","Config":[{"Subnet":"10.9.0.0/16"}]}}]"#;
    const STARTING: &str = r#"{"Containers":{"ep-e":{"IPv4Address":"10.5.0.3/16"}}}"#;
    const NODES: &str = r#"[{"ID":"m","ManagerStatus":{"Leader":true}}]"#;
    const SERVICES: &str = r#"[{"ID":"s","Endpoint":{"VirtualIPs":[
        {"NetworkID":"n3","Addr":"10.7.0.9/16"},{"NetworkID":"n2","Addr":"10.6.0.9/16"}]}}]"#;
    const TASKS: &str = r#"[
        {"Status":{"State":"pending"},
            "NetworksAttachments":[{"Network":{"ID":"n3"},"Addresses":["fd07::4/64"]}]},
        {"Status":{"State":"shutdown"},
            "NetworksAttachments":[{"Network":{"ID":"n3"},"Addresses":["10.7.0.5/16"]}]}]"#;
    const MANAGER: &str = r#"{"NodeID":"m","LocalNodeState":"active","ControlAvailable":true}"#;

    /// Takes a snapshot of an Engine that fails requests for the path `failing`.
    async fn take(containers: &str, swarm: &str, failing: &str) -> InUse {
        let responses = [
            ("/networks", NETWORKS),
            ("/networks/n1", STARTING),
            ("/nodes", NODES),
            ("/services", SERVICES),
            ("/tasks", TASKS),
        ];
        let responses = responses.into_iter().filter(|(path, _)| *path != failing);
        let fake = FakeEngine::start(None, responses);
        let engine = fake.engine().with_timeout(std::time::Duration::MAX);
        let swarm = Swarm {
            info: serde_json::from_str(swarm).unwrap(),
            ..Swarm::default()
        };
        let (containers, drivers) = (Containers::of_list(containers), ["x".to_owned()].into());
        let in_use = snapshot(&engine, &containers, &swarm, &drivers, |_| false).await;
        in_use.unwrap()
    }

    fn pairs<const N: usize>(addresses: [&str; N]) -> BTreeSet<(IpNet, IpAddr)> {
        let nets = addresses.map(|text| text.parse::<IpNet>().unwrap());
        nets.map(|net| (net.trunc(), net.addr())).into()
    }

    #[tokio::test]
    async fn snapshot_covers_running_and_starting_containers_on_our_networks() {
        let in_use = take(CONTAINERS, "{}", "").await;
        let local = pairs(["10.5.0.2/16", "10.5.0.3/16", "fd00::2/64"]);
        assert_eq!(in_use.local, local);
        assert_eq!(in_use.global, pairs(["10.7.0.2/16"]));
        let named = ("app".to_owned(), "10.5.0.0/16".parse().unwrap());
        assert!(in_use.names.contains(&named));
        let reserved = in_use.reserved.iter();
        let reserved = reserved.map(|(_, address, space)| format!("{address} {space:?}"));
        assert!(reserved.eq(["10.5.0.1 Local", "10.5.0.9 Local", "10.7.0.1 Global"]));
        let unlisted = in_use.unlisted.iter();
        assert!(
            unlisted
                .map(|(subnet, space)| format!("{subnet} {space:?}"))
                .eq([
                    "10.8.0.0/16 Global",
                    "10.9.0.0/16 Local",
                    "10.9.0.0/16 Global"
                ])
        );
        let pools = [
            "weave-global-10.7.0.0/16",
            "weave-global-fd07::/64-fd07::/96",
        ];
        let pools = pools.map(|pool| pool.parse().unwrap());
        assert!(in_use.networks.contains(&pools.into()));
    }

    #[tokio::test]
    async fn no_network_is_inspected_if_the_running_containers_are_enough() {
        let fake = FakeEngine::start(None, [("/networks", NETWORKS)]);
        let engine = fake.engine().with_timeout(std::time::Duration::MAX);
        let (containers, drivers) = (Containers::of_list(CONTAINERS), ["x".to_owned()].into());
        let is_enough = |in_use: &InUse| in_use.local == pairs(["10.5.0.2/16", "fd00::2/64"]);

        let swarm = Swarm::default();
        let in_use = snapshot(&engine, &containers, &swarm, &drivers, is_enough).await;
        in_use.unwrap();
        let mut requests = fake.requests();
        requests.retain(|path| path.contains("/networks/"));
        assert_eq!(requests, [""; 0]);
    }

    #[tokio::test]
    async fn managers_list_virtual_ips_and_live_tasks() {
        let follower = MANAGER.replace(r#""m""#, r#""other""#);
        for (swarm, is_leader) in [(MANAGER, true), (&follower, false)] {
            let expected = SwarmUsage::Listed {
                addresses: pairs(["10.7.0.9/16", "fd07::4/64"]),
                is_leader,
            };
            assert_eq!(take("[]", swarm, "").await.swarm, expected);
        }
    }

    #[tokio::test]
    async fn incomplete_swarm_state_is_unknown() {
        for failing in ["/nodes", "/services", "/tasks"] {
            let in_use = take("[]", MANAGER, failing).await;
            assert_eq!(in_use.swarm, SwarmUsage::Unknown, "{failing}");
        }
        for state in ["pending", "locked", "error"] {
            let swarm = format!(r#"{{"LocalNodeState":"{state}"}}"#);
            assert_eq!(take("[]", &swarm, "").await.swarm, SwarmUsage::Unknown);
        }
    }

    #[tokio::test]
    async fn containers_are_known_by_id() {
        let id = "3f70e96fa3bd".repeat(5) + "0123";
        let list = format!(r#"[{{"Id":"{id}","Names":["/web"]}}]"#);
        assert_eq!(take(&list, "{}", "").await.containers, [id].into());
    }
}
