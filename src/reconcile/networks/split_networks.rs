//! Publishes this host's networks by name, and warns if the containers on one of them cannot
//! reach those on another host's network of the same name, or can reach those on one of another name.
//! A network without a policy gets that of the other hosts.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::sync::oneshot;
use weave_common::tick;
use weave_common::types::{NetworkId, PeerId, SegmentId};
use weave_common::warnings::{Code, Warning, Warnings};
use weave_docker::engine::{Engine, Network};
use weave_docker::mirror::Mirror;
use weave_health::Health;
use weave_ipam::Ipam;
use weave_mesh::{Kind, Mesh, MeshEvent};
use weave_network::{AccessOptions, NetworkRecord, Networks};
use weave_plugin::default_network::is_automatic;
use weave_plugin::sharing::SharingResolver;
use weave_plugin::{network_spec, shared_policy};
use weave_policy::ALLOW;

/// Interval for looking at the services on networks that are separate from their namesakes.
const SERVICES_INTERVAL: Duration = Duration::from_secs(4);

/// A label that Compose sets on its networks.
const COMPOSE_NETWORK: &str = "com.docker.compose.network";

/// This host's networks with their records, by name.
type LocalNetworks = BTreeMap<String, (Network, NetworkRecord)>;

/// Another host's network that has the name of a local one, but is not connected to it.
#[derive(Debug)]
struct Namesake {
    name: String,
    peer: PeerId,
    record: NetworkRecord,
}

/// The dependencies of [`watch`].
#[derive(Debug)]
pub(super) struct Dependencies {
    pub docker: Mirror,
    pub engine: Engine,
    pub health: Health,
    pub ipam: Ipam,
    pub mesh: Mesh,
    pub networks: Networks,
    pub nickname: String,
    pub warnings: Warnings,
}

/// Keeps the records and the warning up to date, until shutdown.
///
/// Signals `loaded` once the directory has the records that the previous daemon knew.
pub(super) async fn watch(deps: Dependencies, loaded: oneshot::Sender<()>) {
    let directory = deps.networks.directory();
    let mut docker = deps.docker.networks.clone();
    let mut joined = deps.networks.joined();
    let mut updates = deps.mesh.subscribe_to(&[Kind::NETWORK]);
    let mut local = LocalNetworks::new();
    let mut separate = Vec::new();
    let merged_source = deps.warnings.source("networks of the same subnet");
    let policy_source = deps.warnings.source("");
    let split_source = deps.warnings.source("");

    while let Some(event) = updates.recv().await
        && event != MeshEvent::Current
    {
        directory.handle_mesh_event(event);
    }
    // The receiver is gone only during shutdown.
    let _ = loaded.send(());

    loop {
        let is_local_change = tokio::select! {
            Ok(()) = docker.changed() => true,
            // A network's first endpoint can change its segment.
            Ok(()) = joined.changed() => true,
            () = tick::sleep(SERVICES_INTERVAL), if !separate.is_empty() => {
                split_source.replace(warnings(&deps, &local, &separate));
                continue;
            }
            event = updates.recv() => {
                let Some(event) = event else {
                    return;
                };
                directory.handle_mesh_event(event);

                // Apply a burst of records before checking them.
                while let Ok(event) = updates.try_recv() {
                    directory.handle_mesh_event(event);
                }
                false
            }
        };

        if is_local_change && let Some(listed) = { docker.borrow_and_update().clone() } {
            local = local_networks(&deps, listed).await;

            // All nodes of a swarm have the same networks, and they compare them with those of the other
            // hosts. Only Compose may create the same one in two swarms by mistake.
            let published = local.iter().filter(|(_, (network, _))| {
                network.scope != "swarm" || network.labels.contains_key(COMPOSE_NETWORK)
            });
            let records = published.map(|(name, (_, record))| (name, record.encode()));
            deps.mesh.set_records(Kind::NETWORK, &records.collect());
        }
        policy_source.replace(inherit_policies(&deps, &local).await);
        merged_source.replace(merged(&deps, &local));
        separate = separate_namesakes(&deps, &local);
        split_source.replace(warnings(&deps, &local, &separate));
    }
}

impl Dependencies {
    fn sharing(&self) -> SharingResolver<'_> {
        SharingResolver {
            engine: &self.engine,
            ipam: &self.ipam,
            networks: &self.networks,
        }
    }
}

/// Returns the networks of our driver that the user has created.
async fn local_networks(deps: &Dependencies, listed: Vec<Network>) -> LocalNetworks {
    let mut local = LocalNetworks::new();

    for network in listed {
        if is_automatic(&network) {
            continue;
        }
        if let Err(error) = deps.sharing().decide_if_shared(&network).await {
            tracing::warn!(%error, network = network.name, "failed to select a network's segment");
        }

        // Other drivers' networks have no spec.
        let id = network.id.parse::<NetworkId>().ok();
        let mut spec = id.and_then(|id| deps.networks.spec(&id));
        if network.scope == "swarm" {
            spec = network_spec::from_definition(&network).ok();
            spec = spec.filter(|spec| spec.options.vni.is_some());
        }
        let Some(spec) = spec else {
            continue;
        };
        let mut subnets: Vec<_> = spec.pools.iter().map(|pool| pool.subnet).collect();
        subnets.sort();

        let record = NetworkRecord {
            host: deps.nickname.clone(),
            segment: spec.segment(),
            subnets,
            access: network_spec::from_definition(&network)
                .ok()
                .map(|own| own.options.access),
        };
        local.insert(network.name.clone(), (network, record));
    }
    local
}

/// Applies the other hosts' policy to each local network that was created without one, and warns
/// about it, because Docker does not show that.
async fn inherit_policies(deps: &Dependencies, local: &LocalNetworks) -> Vec<Warning> {
    let mut warnings = Vec::new();
    for (name, (network, own)) in local {
        let Ok(id) = network.id.parse::<NetworkId>() else {
            continue;
        };
        let Some(AccessOptions { allow: None, .. }) = own.access else {
            continue;
        };
        if own.segment.is_swarm() || own.segment.is_host_only() {
            continue;
        }

        if let Some(access) = shared_policy::of_others(&deps.networks, &own.segment)
            && let Err(error) = deps.networks.set_access(&id, access).await
        {
            tracing::warn!(%error, network = name, "failed to apply the other hosts' policy");
        }

        let rules = deps
            .networks
            .spec(&id)
            .and_then(|spec| spec.options.access.allow);
        if let Some(rules) = rules.filter(|rules| **rules != *shared_policy::OPEN) {
            let message = format!(
                "network {name} lacks the option {ALLOW} on host {}, which applies that of the other \
                 hosts: `{rules}`",
                deps.nickname
            );
            let remedy = "recreate it there with the same option; to remove the policy, recreate it \
                          on all hosts with the value `*`";
            warnings.push(Warning::new(Code::POLICY_DIFFERS, message, remedy).about(name));
        }
    }
    warnings
}

/// Warns about each network that only its subnets join to one of another name. An earlier version
/// has created both, or each has joined attached addresses before their hosts were connected.
fn merged(deps: &Dependencies, local: &LocalNetworks) -> Vec<Warning> {
    let mut names = BTreeMap::new();
    let mut others = Vec::new();
    for (name, (_, own)) in local {
        if own.segment == SegmentId::of_subnets(own.subnets.iter().copied()) {
            names.entry(&own.segment).or_insert(name);
            others.push((name.clone(), own.clone()));
        }
    }
    if names.is_empty() {
        return Vec::new();
    }

    let directory = deps.networks.directory();
    others.extend(directory.filter(|other| names.contains_key(&other.segment)));

    let mut warnings = BTreeMap::new();
    for (other, record) in &others {
        let name = names[&record.segment];
        if name == other {
            continue;
        }

        let message = format!(
            "network {name} has the same subnet as network {other} on host {}, so they are not \
             isolated from each other",
            record.host
        );
        let remedy = "recreate one with another subnet or, to join them, recreate both with the \
                      same `-o works.weave.network=NAME`";
        let warning = Warning::new(Code::NETWORK_MERGED, message, remedy).about(name);
        warnings.entry(name).or_insert(warning);
    }
    warnings.into_values().collect()
}

fn separate_namesakes(deps: &Dependencies, local: &LocalNetworks) -> Vec<Namesake> {
    let mut separate = Vec::new();
    for (name, (_, own)) in local {
        for (peer, record) in deps.networks.directory().named(name) {
            if record.segment != own.segment || is_cut_off(name, own, &record) {
                let name = name.clone();
                separate.push(Namesake { name, peer, record });
            }
        }
    }
    separate
}

/// Returns a warning about each network that splits a project or is cut off.
fn warnings(deps: &Dependencies, local: &LocalNetworks, separate: &[Namesake]) -> Vec<Warning> {
    let mut by_network = BTreeMap::new();
    for namesake in separate {
        let Some((network, own)) = local.get(&namesake.name) else {
            continue;
        };

        let other = &namesake.record;
        let warning = || describe(deps, network, own, other).about(&network.name);
        if splits_project(deps, namesake) {
            by_network.insert(&network.name, warning().outage());
        } else if is_cut_off(&network.name, own, other) {
            by_network.entry(&network.name).or_insert_with(warning);
        }
    }
    by_network.into_values().collect()
}

/// Returns whether this is the default network of a Compose project that is spread over both hosts.
fn splits_project(deps: &Dependencies, namesake: &Namesake) -> bool {
    let Some(project) = namesake.name.strip_suffix("_default") else {
        return false;
    };

    let ours = deps.health.services_of(deps.mesh.id(), project);
    let theirs = deps.health.services_of(namesake.peer, project);
    are_complementary(&ours, &theirs)
}

/// Returns whether two sets of services look like parts of one deployment. Independent copies, such
/// as staging and production, have at least half of their services in common.
fn are_complementary(ours: &BTreeSet<String>, theirs: &BTreeSet<String>) -> bool {
    let common = ours.intersection(theirs).count();
    common < ours.len().min(theirs.len()) && common * 2 < ours.union(theirs).count()
}

fn describe(
    deps: &Dependencies,
    network: &Network,
    own: &NetworkRecord,
    other: &NetworkRecord,
) -> Warning {
    if own.segment.is_swarm() || other.segment.is_swarm() {
        let message = format!(
            "network {} is separate from the network of the same name on host {}, because a swarm's \
             network ends at that swarm",
            network.name, other.host
        );
        let remedy = "on swarm nodes, recreate it with the driver weavemesh, which makes it a local \
                      network; or rename it if the two are unrelated";
        return Warning::new(Code::NETWORK_SPLIT, message, remedy);
    }

    if own.segment.is_host_only() || other.segment.is_host_only() {
        let message = format!(
            "network {} is separate from the network of the same name on host {}, because the \
             subnet of at least one is assigned automatically",
            network.name, other.host
        );
        return Warning::new(Code::NETWORK_SPLIT, message, deps.sharing().remedy(network));
    }

    if own.segment.is_named() != other.segment.is_named() {
        let message = format!(
            "network {} is separate from the network of the same name on host {}, because only \
             one of them has the option works.weave.network",
            network.name, other.host
        );
        let remedy = "recreate the other with that option; Compose 2.0 to 5.1 ignores it in \
                      `ipam.options`, so copy it to `driver_opts`";
        return Warning::new(Code::NETWORK_SPLIT, message, remedy);
    }

    if differs_only_by_name(own, other) {
        let is_newer = own.segment.is_of_network_with(own.subnets.iter().copied());
        let message = format!(
            "network {} is separate from the network of the same name on host {}, because one was \
             created while its host did not know of the other, which an earlier version has created",
            network.name, other.host
        );
        let host = if is_newer { &own.host } else { &other.host };
        let remedy =
            format!("remove it on host {host}, and create it again while both are connected");
        return Warning::new(Code::NETWORK_SPLIT, message, remedy);
    }

    let mut both = [own, other];
    both.sort_by_key(|record| &record.host);
    let [one, other] = both;
    let (difference, remedy) = if one.segment != other.segment {
        (
            format!(
                "is on segment {} on {} and on {}",
                one.segment, one.host, other.segment
            ),
            "recreate it with the same works.weave.network on both hosts",
        )
    } else {
        (
            format!(
                "has subnets {:?} on {} and {:?}",
                one.subnets, one.host, other.subnets
            ),
            "remove the network on both hosts and recreate it with the same --subnet, for IPv6 too \
             if that is enabled",
        )
    };

    let message = format!(
        "network {} {difference} on {}, so its containers cannot reach each other",
        network.name, other.host
    );
    let remedy = format!("{remedy}, or rename it if the two are unrelated");
    Warning::new(Code::NETWORK_SPLIT, message, remedy)
}

/// Returns whether two networks have the same subnets, but only one's segment includes its name.
fn differs_only_by_name(own: &NetworkRecord, other: &NetworkRecord) -> bool {
    let bare = SegmentId::of_subnets(own.subnets.iter().copied());
    let is_named =
        |one: &NetworkRecord| one.segment.is_of_network_with(own.subnets.iter().copied());
    (own.segment == bare && is_named(other)) || (other.segment == bare && is_named(own))
}

/// Returns whether two projects have each given a network with a `name` of its own the segment for
/// their default network, by copying the guide's lines.
fn has_project_segments(name: &str, own: &NetworkRecord, other: &NetworkRecord) -> bool {
    let is_of_project = |record: &NetworkRecord| {
        record.segment.as_str().ends_with("_default") && record.segment != SegmentId::of_name(name)
    };
    own.segment != other.segment && (is_of_project(own) || is_of_project(other))
}

/// Returns whether two networks of the same name cannot communicate, although the user did not
/// separate them with different subnets or segment names.
fn is_cut_off(name: &str, own: &NetworkRecord, other: &NetworkRecord) -> bool {
    if own.segment.is_swarm() || other.segment.is_swarm() || has_project_segments(name, own, other)
    {
        return own.segment != other.segment;
    }
    if own.segment.is_host_only()
        || other.segment.is_host_only()
        || differs_only_by_name(own, other)
    {
        return true;
    }
    if own.segment.is_named() != other.segment.is_named() {
        return own.subnets == other.subnets;
    }
    own.segment == other.segment && own.subnets != other.subnets
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_of_a_project_may_differ_in_some_services() {
        let set = |names: &str| BTreeSet::from_iter(names.split(' ').map(str::to_owned));
        assert!(are_complementary(&set("web logs"), &set("db logs")));
        assert!(!are_complementary(
            &set("web db mail"),
            &set("web db backup")
        ));
        assert!(!are_complementary(&set("web"), &set("web db backup")));
    }
}
