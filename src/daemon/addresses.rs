//! Starts the IP address allocator and keeps it in sync with Docker, the swarm and the host's
//! routes.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use ipnet::{IpNet, Ipv4Net};
use tokio::time::{Instant, sleep};

use super::Daemon;
use super::context::DaemonContext;
use super::swarm_nodes::SwarmNodes;
use crate::config::{AllocationInit, Host, PeerAddress, Scope, Settings};
use crate::control::Warning;
use crate::docker::engine::{Engine, EngineError};
use crate::docker::mirror::{Containers, Swarm};
use crate::docker::watch::{allocation, in_use};
use crate::gather::Gather;
use crate::ipam::gc::SNAPSHOT_INTERVAL;
use crate::ipam::{Config, InUse, Init, Ipam, MeshCommand, SwarmUsage};
use crate::linux::interfaces;
use crate::linux::link::Link;
use crate::linux::route::Route;
use crate::mesh::{Key, Kind, Mesh};

/// Directory of the allocator's journal, relative to the state directory.
const DIRECTORY: &str = "ipam";

/// Delay before retrying a failed Docker request or takeover.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Time between snapshots of Docker's addresses while nothing is waiting to be freed. Together with
/// the allocator's grace period, a leaked address is reclaimed within 70 s.
const IDLE_SNAPSHOT_INTERVAL: Duration = Duration::from_secs(30);

/// How long the mesh gets to reconnect after a restart. Until then every peer looks unreachable.
const RECONNECT_GRACE: Duration = Duration::from_secs(10);

/// How long a removed node is remembered if no peer has its address, as when it never ran the
/// plugin. Gossip delivers the list of peers within seconds of connecting.
const UNKNOWN_NODE_TIMEOUT: Duration = Duration::from_secs(600);

/// Name of the bridge that Weave Net 2.x created on the host.
const OLD_BRIDGE: &str = "weave";

/// Interval at which the host's routes are polled for overlaps with the allocation range.
const ROUTES_INTERVAL: Duration = Duration::from_secs(30);

/// Starts the allocator. On failure, sets a warning and returns one that rejects all requests.
pub(super) fn start(context: &DaemonContext, mesh: &Mesh) -> Ipam {
    let settings = &context.settings;
    let config = Config {
        me: mesh.id(),
        nickname: settings.nickname.clone(),
        range: IpNet::V4(settings.ipalloc_range),
        default_subnet: settings.default_subnet(),
        // The default depends on the swarm, which is not known yet. See `sync_quorum`.
        init: init(settings).unwrap_or(Init::Observer),
        takeover_after: settings.ipalloc_takeover_after,
    };
    let directory = context.paths.state().join(DIRECTORY);
    let handle = mesh.clone();
    let execute = move |command| execute_mesh_command(&handle, command);
    let events = mesh.subscribe_to(&[Kind::RING]);
    Ipam::start(config, &directory, execute, events).unwrap_or_else(|error| {
        let remedy = "repair or remove the directory, then restart the daemon; until then \
                      `--ipam-driver` with this plugin does not work";
        let warning = Warning::new(error.to_string(), remedy);
        context.warnings.set("ipam", warning);
        Ipam::unavailable(error.to_string())
    })
}

/// Configures the quorum for ring bootstrap, unless the operator has done so.
///
/// In a swarm the managers vote, because every node knows how many there are and because they
/// allocate addresses for the other nodes. A standalone host forms a quorum by itself.
pub(super) async fn sync_quorum(daemon: Arc<Daemon>) {
    let context = &daemon.context;
    if init(&context.settings).is_some() {
        return;
    }
    let (mut scope, mut swarm) = (context.scope.subscribe(), context.docker.swarm.clone());
    let Ok(Some(scope)) = scope.wait_for(Option::is_some).await.map(|scope| *scope) else {
        return;
    };
    loop {
        let init = match (scope, swarm.borrow_and_update().as_ref()) {
            (Scope::Global, Some(swarm)) if swarm.info.control_available => {
                let managers = swarm.info.remote_managers.len();
                Init::Consensus {
                    expected: u16::try_from(managers).unwrap_or(u16::MAX).max(1),
                }
            }
            (Scope::Global, _) => Init::Observer,
            _ => Init::Consensus { expected: 1 },
        };
        if daemon.ipam.init(init).is_err() || swarm.changed().await.is_err() {
            return;
        }
    }
}

/// Takes over the IP ranges of nodes that were removed from the swarm, once they are unreachable.
///
/// Only managers can list nodes, so this has no effect on a worker.
pub(super) async fn retire_nodes(daemon: Arc<Daemon>) {
    let (store, mesh) = (&daemon.context.store, &daemon.mesh);
    let mut swarm = daemon.context.docker.swarm.clone();
    let mut nodes = SwarmNodes::load(store.clone());
    // A node that was removed while the daemon was down will be missing from the next list.
    mesh.set_swarm_nodes(nodes.ids());
    if !nodes.removed().is_empty() {
        sleep(RECONNECT_GRACE).await;
    }
    let mut last_removal = Instant::now();
    loop {
        tokio::select! {
            changed = swarm.changed() => if changed.is_err() { return },
            () = sleep(RETRY_DELAY), if !nodes.removed().is_empty() => {}
        }
        let current = swarm
            .borrow_and_update()
            .as_ref()
            .and_then(Swarm::node_addresses);
        if current.is_some_and(|current| nodes.update(current)) {
            last_removal = Instant::now();
        }
        if nodes.removed().is_empty() {
            continue;
        }
        let mut pending = BTreeSet::new();
        for peer in mesh.status().peers {
            let addresses: BTreeSet<IpAddr> = peer.addresses.iter().map(|a| a.ip()).collect();
            if nodes.removed().is_disjoint(&addresses) {
                continue;
            }
            if !peer.reachable && daemon.ipam.remove_peer(peer.id).await.is_ok() {
                mesh.forget(peer.id);
                nodes.retain_removed(|address| !addresses.contains(address));
            } else {
                pending.extend(addresses);
            }
        }
        if last_removal.elapsed() > UNKNOWN_NODE_TIMEOUT {
            nodes.retain_removed(|address| pending.contains(address));
        }
    }
}

/// Periodically reconciles the allocator with the addresses that Docker uses.
pub(super) async fn reconcile(daemon: Arc<Daemon>) {
    let (context, ipam) = (&daemon.context, &daemon.ipam);
    if !ipam.is_available() {
        return;
    }
    let legacy = context.toggles.sockets().iter();
    let mut drivers: BTreeSet<_> = legacy.map(|legacy| legacy.name().to_owned()).gather();
    if let Some(plugin) = &context.plugin {
        let managed = plugin_name(&context.engine, plugin).await;
        drivers.extend(managed.strip_suffix(":latest").map(str::to_owned));
        drivers.insert(managed);
    }
    loop {
        let in_use = match snapshot(&daemon, &drivers).await {
            Ok(in_use) => in_use,
            Err(error) => {
                tracing::debug!(%error, "failed to list the addresses that Docker uses");
                sleep(RETRY_DELAY).await;
                continue;
            }
        };
        let Ok(outcome) = ipam.reconcile(&in_use) else {
            return;
        };
        if outcome.freed > 0 {
            tracing::info!(
                count = outcome.freed,
                "reclaimed addresses and pools that Docker no longer uses"
            );
        }
        let interval = if outcome.suspected > 0 || in_use.swarm == SwarmUsage::Unknown {
            SNAPSHOT_INTERVAL
        } else {
            IDLE_SNAPSHOT_INTERVAL
        };
        drop(in_use);
        sleep(interval).await;
    }
}

/// Takes a snapshot of the addresses that Docker, attachments and endpoints use.
async fn snapshot(daemon: &Daemon, drivers: &BTreeSet<String>) -> Result<InUse, EngineError> {
    let mut docker = daemon.context.docker.clone();
    let swarm = docker.swarm.wait_for(Option::is_some).await.ok();
    let swarm = swarm.and_then(|swarm| swarm.clone()).unwrap_or_default();
    let known = docker.containers.wait_for(Containers::is_known).await;
    let Ok(containers) = known.map(|now| now.clone()) else {
        // The daemon is shutting down.
        return std::future::pending().await;
    };
    let mut in_use = in_use::snapshot(&daemon.context.engine, &containers, &swarm, drivers).await?;
    in_use.containers.extend(daemon.attachments.holders());
    let endpoints = daemon.networks.status().endpoints.into_iter();
    in_use.plugged = endpoints.flat_map(|endpoint| endpoint.addresses).collect();
    Ok(in_use)
}

/// Returns the name of the plugin with this ID, which is also the name of its drivers. Retries
/// until Docker lists the plugin.
pub(super) async fn plugin_name(engine: &Engine, id: &str) -> String {
    loop {
        match engine.plugins().await {
            Ok(plugins) => match plugins.into_iter().find(|plugin| plugin.id == id) {
                Some(plugin) => return plugin.name,
                None => tracing::debug!("Docker does not list this plugin"),
            },
            Err(error) => tracing::debug!(%error, "failed to list Docker's plugins"),
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Makes the swarm retry the network allocations that failed while the plugin was disabled.
pub(super) async fn allocate_networks(daemon: Arc<Daemon>) {
    let (engine, swarm) = (&daemon.context.engine, &daemon.context.docker.swarm);
    if let Some(plugin) = &daemon.context.plugin {
        let driver = plugin_name(engine, plugin).await;
        allocation::trigger_retry(engine.clone(), driver, swarm.clone()).await;
    }
}

/// Maintains a warning about host routes that overlap the allocation range.
pub(super) async fn watch_routes(daemon: Arc<Daemon>) {
    let (range, warnings) = (
        daemon.context.settings.ipalloc_range,
        &daemon.context.warnings,
    );
    if !daemon.datapath.is_available() {
        return;
    }
    loop {
        let exposed = daemon.attachments.host_interfaces();
        match daemon.datapath.routes_within(range).await {
            Ok(routes) => warnings.note("routes", overlap_warning(range, &routes, &exposed)),
            Err(error) => tracing::debug!(%error, "failed to list the host's routes"),
        }
        sleep(ROUTES_INTERVAL).await;
    }
}

/// Returns a warning that lists `routes`, except those through the interfaces of `weave expose`.
fn overlap_warning(
    range: Ipv4Net,
    routes: &[(Route, Option<Link>)],
    exposed: &BTreeSet<String>,
) -> Option<Warning> {
    let is_exposed = |device: &Link| exposed.contains(&device.name);
    let foreign = || {
        routes
            .iter()
            .filter(|(_, device)| !device.as_ref().is_some_and(is_exposed))
    };
    let descriptions: Vec<String> = foreign()
        .map(|(route, device)| match device {
            Some(device) => format!("{} dev {}", route.destination, device.name),
            None => route.destination.to_string(),
        })
        .collect();
    if descriptions.is_empty() {
        return None;
    }
    let is_leftover = |device: &Link| device.name == OLD_BRIDGE && device.kind == "bridge";
    let remedy = if foreign().all(|(_, device)| device.as_ref().is_some_and(is_leftover)) {
        "the bridge is left over from Weave Net 2.x; remove it with `ip link delete weave`"
    } else {
        "containers cannot reach these destinations; choose another range and set it on all hosts"
    };
    let list = descriptions.join(", ");
    let message = format!("IPALLOC_RANGE {range} overlaps routes of this host: {list}");
    Some(Warning::new(message, remedy))
}

/// Returns the ring bootstrap mode that the settings select, or `None` if they leave it open.
fn init(settings: &Settings) -> Option<Init> {
    Some(match &settings.ipalloc_init {
        AllocationInit::Consensus(Some(expected)) => Init::Consensus {
            expected: *expected,
        },
        AllocationInit::Consensus(None) if settings.peers.is_empty() => return None,
        AllocationInit::Consensus(None) => Init::Consensus {
            expected: expected(&settings.peers, &settings.nickname, &own_addresses()),
        },
        AllocationInit::Seed(founders) => Init::Seed(founders.clone()),
        AllocationInit::Observer => Init::Observer,
    })
}

/// Returns the expected cluster size: this host plus the configured peers other than itself.
fn expected(peers: &[PeerAddress], name: &str, own: &BTreeSet<IpAddr>) -> u16 {
    let is_other = |peer: &&PeerAddress| match peer.host() {
        Host::Ip(address) => !own.contains(address),
        Host::Name(host) => host != name && host != "localhost",
    };
    let others = peers.iter().filter(is_other).count();
    u16::try_from(others).unwrap_or(u16::MAX).saturating_add(1)
}

fn own_addresses() -> BTreeSet<IpAddr> {
    let addresses = interfaces::addresses().into_iter();
    addresses.map(|address| address.net.addr()).gather()
}

fn execute_mesh_command(mesh: &Mesh, command: MeshCommand) {
    let refused = match command {
        MeshCommand::Publish { key, value } => {
            let published = mesh.publish(Key::new(Kind::RING, key), value);
            published.err().map(|e| e.to_string())
        }
        MeshCommand::Send { to, payload } => {
            let sent = mesh.send(to, Kind::RING, payload);
            sent.err().map(|e| e.to_string())
        }
    };
    if let Some(error) = refused {
        tracing::error!(error, "failed to send an IPAM update to the mesh");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_foreign_routes_cause_a_warning() {
        let route = |destination: &str, name: &str, kind: &str| {
            let route = Route {
                destination: destination.parse().unwrap(),
                interface: 1,
            };
            let link = Link {
                name: name.to_owned(),
                kind: kind.to_owned(),
                ..Link::default()
            };
            (route, Some(link))
        };
        let range = "10.32.0.0/12".parse().unwrap();
        let warning = |routes: &[_], exposed: &[&str]| {
            let exposed = exposed.iter().map(ToString::to_string).collect();
            let warning = overlap_warning(range, routes, &exposed);
            warning.map(|warning| warning.to_string())
        };
        let exposed = route("10.32.0.0/12", "weave", "veth");
        assert_eq!(warning(std::slice::from_ref(&exposed), &["weave"]), None);
        let office = route("10.40.0.0/16", "eth1", "");
        let warning_text = warning(&[exposed, office], &["weave"]).unwrap();
        assert!(
            warning_text.contains("this host: 10.40.0.0/16 dev eth1;"),
            "{warning_text}"
        );
        assert!(
            warning_text.contains("choose another range"),
            "{warning_text}"
        );
        let leftover = route("10.32.0.0/12", "weave", "bridge");
        let warning_text = warning(&[leftover], &[]).unwrap();
        assert!(
            warning_text.contains("`ip link delete weave`"),
            "{warning_text}"
        );
    }

    #[test]
    fn this_host_is_counted_once() {
        let own = BTreeSet::from(["192.0.2.1".parse().unwrap()]);
        let count = |text: &str| {
            let peers: Vec<_> = text.split(' ').map(|p| p.parse().unwrap()).collect();
            expected(&peers, "node1", &own)
        };
        assert_eq!(count("192.0.2.1 192.0.2.2 node3"), 3);
        assert_eq!(count("node1 node2"), 2);
        assert_eq!(expected(&[], "node1", &own), 1);
    }
}
