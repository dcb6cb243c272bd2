//! Publishes this host's local networks by name, and warns if the containers on one of them cannot
//! reach those on another host's network of the same name.

use std::collections::BTreeMap;

use tokio::sync::oneshot;
use weave_common::types::NetworkId;
use weave_common::warnings::{Warning, Warnings};
use weave_docker::engine::{Engine, Network};
use weave_docker::mirror::Mirror;
use weave_ipam::Ipam;
use weave_mesh::{Kind, Mesh, MeshEvent};
use weave_network::{NetworkRecord, Networks};

use crate::plugin::default_network::is_automatic;
use crate::plugin::sharing::SharingResolver;

/// The topic of the warning.
const TOPIC: &str = "networks of the same name";

/// This host's local networks with their records, by name.
type LocalNetworks = BTreeMap<String, (Network, NetworkRecord)>;

/// The dependencies of [`watch`].
#[derive(Debug)]
pub(super) struct Dependencies {
    pub docker: Mirror,
    pub engine: Engine,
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
            let records = local
                .iter()
                .map(|(name, (_, record))| (name, record.encode()));
            deps.mesh.set_records(Kind::NETWORK, &records.collect());
        }
        deps.warnings.note(TOPIC, warning(&deps, &local));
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

/// Returns the local networks of our driver that the user has created.
async fn local_networks(deps: &Dependencies, listed: Vec<Network>) -> LocalNetworks {
    let mut local = LocalNetworks::new();

    for network in listed {
        if network.scope == "swarm" || is_automatic(&network) {
            continue;
        }
        if let Err(error) = deps.sharing().decide_if_shared(&network).await {
            tracing::warn!(%error, network = network.name, "failed to select a network's segment");
        }

        // Other drivers' networks have no spec.
        let id = network.id.parse::<NetworkId>().ok();
        let Some(spec) = id.and_then(|id| deps.networks.spec(&id)) else {
            continue;
        };
        let mut subnets: Vec<_> = spec.pools.iter().map(|pool| pool.subnet).collect();
        subnets.sort();

        let record = NetworkRecord {
            host: deps.nickname.clone(),
            segment: spec.segment(),
            subnets,
        };
        local.insert(network.name.clone(), (network, record));
    }
    local
}

/// Returns a warning about the first network that is cut off from another of the same name.
fn warning(deps: &Dependencies, local: &LocalNetworks) -> Option<Warning> {
    let directory = deps.networks.directory();
    let mut cut_off = local.values().filter_map(|(network, own)| {
        let other = directory.find(&network.name, |other| is_cut_off(own, other))?;
        Some((network, own, other))
    });

    let (network, own, other) = cut_off.next()?;
    let more = match cut_off.count() {
        0 => String::new(),
        more => format!(" (and {more} more such networks)"),
    };

    if own.segment.is_host_only() || other.segment.is_host_only() {
        let message = format!(
            "network {} is separate from the network of the same name on host {}, because the \
             subnet of at least one is assigned automatically{more}",
            network.name, other.host
        );
        return Some(
            Warning::new(message, deps.sharing().remedy(network))
                .see("is-separate-from-the-network-of-the-same-name"),
        );
    }

    if own.segment != other.segment {
        let message = format!(
            "network {} is separate from the network of the same name on host {}, because only \
             one of them has the option works.weave.network{more}",
            network.name, other.host
        );
        let remedy = "recreate the other with that option; Compose 2.0 to 5.1 ignores it in \
                      `ipam.options`, so copy it to `driver_opts`";
        return Some(Warning::new(message, remedy));
    }

    let message = format!(
        "network {} has subnets {:?} here and {:?} on host {}, so its containers cannot reach \
         each other{more}",
        network.name, own.subnets, other.subnets, other.host
    );
    let remedy = "remove the network on both hosts and recreate it with the same --subnet, for \
                  IPv6 too if that is enabled";
    Some(
        Warning::new(message, remedy)
            .see("containers-on-the-same-network-cant-communicate-across-hosts"),
    )
}

/// Returns whether two networks of the same name cannot communicate, although the user did not
/// separate them with different subnets or segment names.
fn is_cut_off(own: &NetworkRecord, other: &NetworkRecord) -> bool {
    if own.segment.is_host_only() || other.segment.is_host_only() {
        return true;
    }
    if own.segment.is_named() != other.segment.is_named() {
        return own.subnets == other.subnets;
    }
    own.segment == other.segment && own.subnets != other.subnets
}
