//! The address allocator, started as the settings say, and what it is told of this host and of the
//! swarm.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use ipnet::{IpNet, Ipv4Net};
use tokio::time::{Instant, sleep};

use super::Daemon;
use super::front::Front;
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

/// Where the allocator keeps its journal, within the directory of the state.
const DIRECTORY: &str = "ipam";

/// How long to wait until Docker is asked again after an error.
const RETRY: Duration = Duration::from_secs(1);

/// Time between snapshots of Docker's addresses while nothing is waiting to be freed. Together with
/// the allocator's grace period, a leaked address is reclaimed within 70 s.
const IDLE_SNAPSHOT_INTERVAL: Duration = Duration::from_secs(30);

/// How long the mesh gets to reconnect after a restart. Until then every peer looks unreachable.
const RECONNECT_GRACE: Duration = Duration::from_secs(10);

/// How long a removed node is remembered if no peer has its address, as when it never ran the
/// plugin. Gossip delivers the list of peers within seconds of connecting.
const UNKNOWN_NODE_TIMEOUT: Duration = Duration::from_secs(600);

/// The bridge of Weave Net 2.x on the host.
const OLD_BRIDGE: &str = "weave";

/// How often the host's routes are looked at: nobody tells when they change.
const ROUTES_INTERVAL: Duration = Duration::from_secs(30);

/// Starts the allocator; where it cannot be, everything else goes on without.
pub(super) fn start(front: &Front, mesh: &Mesh) -> Ipam {
    let settings = &front.settings;
    let config = Config {
        me: mesh.id(),
        nickname: settings.nickname.clone(),
        range: IpNet::V4(settings.ipalloc_range),
        default_subnet: settings.default_subnet(),
        // Without a word from the operator it depends on the swarm, which is not known yet.
        init: init(settings).unwrap_or(Init::Observer),
        takeover_after: settings.ipalloc_takeover_after,
    };
    let directory = front.paths.state().join(DIRECTORY);
    let told = mesh.clone();
    let tell = move |command| tell_mesh(&told, command);
    let events = mesh.subscribe_to(&[Kind::RING]);
    Ipam::start(config, &directory, tell, events).unwrap_or_else(|error| {
        let remedy = "repair or remove the directory, then restart the daemon; until then \
                      `--ipam-driver` with this plugin does not work";
        let warning = Warning::new(error.to_string(), remedy);
        front.warnings.set("ipam", warning);
        Ipam::unavailable(error.to_string())
    })
}

/// Tells the allocator who votes for the ring, where the operator has not said: in a swarm its
/// managers, as all nodes know how many there are, and they allocate for the others; else this
/// host alone.
pub(super) async fn follow_electors(daemon: Arc<Daemon>) {
    let front = &daemon.front;
    if init(&front.settings).is_some() {
        return;
    }
    let (mut scope, mut swarm) = (front.scope.subscribe(), front.docker.swarm.clone());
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

/// Takes over, for ever, the addresses of nodes that were removed from the swarm, as soon as they
/// cannot be reached. Only managers know.
pub(super) async fn retire_nodes(daemon: Arc<Daemon>) {
    let (store, mesh) = (&daemon.front.store, &daemon.mesh);
    let mut swarm = daemon.front.docker.swarm.clone();
    let mut nodes = SwarmNodes::load(store.clone());
    // A node that was removed meanwhile is missing in the next list.
    mesh.set_swarm_nodes(nodes.ids());
    if !nodes.removed().is_empty() {
        sleep(RECONNECT_GRACE).await;
    }
    let mut last_removal = Instant::now();
    loop {
        tokio::select! {
            changed = swarm.changed() => if changed.is_err() { return },
            () = sleep(RETRY), if !nodes.removed().is_empty() => {}
        }
        let current = swarm.borrow_and_update().as_ref().and_then(Swarm::places);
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
    let (front, ipam) = (&daemon.front, &daemon.ipam);
    if !ipam.is_available() {
        return;
    }
    let legacy = front.parts.sockets().iter();
    let mut drivers: BTreeSet<_> = legacy.map(|legacy| legacy.name().to_owned()).gather();
    if let Some(plugin) = &front.plugin {
        let managed = name_of_plugin(&front.engine, plugin).await;
        drivers.extend(managed.strip_suffix(":latest").map(str::to_owned));
        drivers.insert(managed);
    }
    loop {
        let in_use = match snapshot(&daemon, &drivers).await {
            Ok(in_use) => in_use,
            Err(error) => {
                tracing::debug!(%error, "failed to list the addresses that Docker uses");
                sleep(RETRY).await;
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
    let mut docker = daemon.front.docker.clone();
    let swarm = docker.swarm.wait_for(Option::is_some).await.ok();
    let swarm = swarm.and_then(|swarm| swarm.clone()).unwrap_or_default();
    let known = docker.containers.wait_for(Containers::is_known).await;
    let Ok(containers) = known.map(|now| now.clone()) else {
        // The daemon is shutting down.
        return std::future::pending().await;
    };
    let mut in_use = in_use::snapshot(&daemon.front.engine, &containers, &swarm, drivers).await?;
    in_use.containers.extend(daemon.attachments.holders());
    let endpoints = daemon.networks.status().endpoints.into_iter();
    in_use.plugged = endpoints.flat_map(|endpoint| endpoint.addresses).collect();
    Ok(in_use)
}

/// The name of the plugin with this identifier, which is also that of its drivers; asked for until the Engine tells.
pub(super) async fn name_of_plugin(engine: &Engine, id: &str) -> String {
    loop {
        match engine.plugins().await {
            Ok(plugins) => match plugins.into_iter().find(|plugin| plugin.id == id) {
                Some(plugin) => return plugin.name,
                None => tracing::debug!("docker does not list this plugin"),
            },
            Err(error) => tracing::debug!(%error, "this plugin's name is not known"),
        }
        sleep(RETRY).await;
    }
}

/// Lets the swarm allocate the networks of this plugin that it could not while the plugin was disabled.
pub(super) async fn allocate_networks(daemon: Arc<Daemon>) {
    let (engine, swarm) = (&daemon.front.engine, &daemon.front.docker.swarm);
    if let Some(plugin) = &daemon.front.plugin {
        let driver = name_of_plugin(engine, plugin).await;
        allocation::repeat(engine.clone(), driver, swarm.clone()).await;
    }
}

/// Warns, for ever, of routes of this host that lead where containers are thought to be.
pub(super) async fn watch_routes(daemon: Arc<Daemon>) {
    let (range, warnings) = (daemon.front.settings.ipalloc_range, &daemon.front.warnings);
    if !daemon.datapath.is_available() {
        return;
    }
    loop {
        let exposed = daemon.attachments.interfaces_of_host();
        match daemon.datapath.routes_within(range).await {
            Ok(routes) => warnings.note("routes", overlap(range, &routes, &exposed)),
            Err(error) => tracing::debug!(%error, "the host's routes are not known"),
        }
        sleep(ROUTES_INTERVAL).await;
    }
}

/// What is wrong with these routes of this host, whose interfaces `exposed` are on networks of ours.
fn overlap(
    range: Ipv4Net,
    routes: &[(Route, Option<Link>)],
    exposed: &BTreeSet<String>,
) -> Option<Warning> {
    let is_exposed = |device: &Link| exposed.contains(&device.name);
    let foreign = || {
        let routes = routes.iter();
        routes.filter(|(_, device)| !device.as_ref().is_some_and(is_exposed))
    };
    let texts = foreign().map(|(route, device)| match device {
        Some(device) => format!("{} dev {}", route.destination, device.name),
        None => route.destination.to_string(),
    });
    let texts: Vec<String> = texts.collect();
    let is_leftover = |device: &Link| device.name == OLD_BRIDGE && device.kind == "bridge";
    let remedy = match foreign().all(|(_, device)| device.as_ref().is_some_and(is_leftover)) {
        true => "the bridge is a leftover of Weave Net 2.x: `ip link delete weave` removes it",
        false => {
            "containers do not reach what is behind them: choose another range, the same on all \
             hosts"
        }
    };
    let texts = (!texts.is_empty()).then(|| texts.join(", "))?;
    let what = format!("IPALLOC_RANGE {range} overlaps routes of this host: {texts}");
    Some(Warning::new(what, remedy))
}

/// How the ring comes into being, as the operator has it; `None` where nothing was said.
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

/// How many peers there will be: this one, and those that were named beside it.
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

fn tell_mesh(mesh: &Mesh, command: MeshCommand) {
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
        tracing::error!(error, "the other peers are not told of addresses");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_routes_that_are_not_ours_are_warned_of() {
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
            let warning = overlap(range, routes, &exposed);
            warning.map(|warning| warning.to_string())
        };
        let exposed = route("10.32.0.0/12", "weave", "veth");
        assert_eq!(warning(std::slice::from_ref(&exposed), &["weave"]), None);
        let office = route("10.40.0.0/16", "eth1", "");
        let told = warning(&[exposed, office], &["weave"]).unwrap();
        assert!(told.contains("this host: 10.40.0.0/16 dev eth1;"), "{told}");
        assert!(told.contains("choose another range"), "{told}");
        let leftover = route("10.32.0.0/12", "weave", "bridge");
        let told = warning(&[leftover], &[]).unwrap();
        assert!(told.contains("`ip link delete weave`"), "{told}");
    }

    #[test]
    fn this_host_counts_once_whoever_names_it() {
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
