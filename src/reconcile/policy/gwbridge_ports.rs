//! Tells the [`GwbridgeGuard`] which container is behind each port of `docker_gwbridge`, and warns
//! about protected containers that it cannot guard.
//!
//! All of this happens only while the host has a protected container.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::{MissedTickBehavior, sleep};
use tracing::debug;
use weave_common::paths::Paths;
use weave_common::task::blocking;
use weave_common::tick;
use weave_common::warnings::{Code, Warning, Warnings};
use weave_docker::engine::{Engine, EngineError, NetworkContainer, found};
use weave_docker::mirror::Mirror;
use weave_firewall::gwbridge_guard::{
    self, GwbridgeEndpoint, GwbridgeError, GwbridgeGuard, PortFinder,
};
use weave_linux::interfaces::GWBRIDGE;
use weave_linux::netns::NetNs;
use weave_linux::notifications::{self, KernelNotifications};
use weave_policy::Enforcer;

/// How Docker lists the sandbox of swarm's ingress load balancer, and the name of its file.
const INGRESS_ID: &str = "ingress-sbox";
const INGRESS_SANDBOX: &str = "ingress_sbox";

/// Minimum intervals between two listings of the ports, and between two queries to Docker.
const PORTS_INTERVAL: Duration = Duration::from_millis(10);
const QUERY_INTERVAL: Duration = Duration::from_millis(100);

/// Delay before another attempt to identify a container or to install the rules.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Interval for restoring the bridge's FDB entries.
const REPAIR_INTERVAL: Duration = Duration::from_secs(2);

/// A container that Docker lists on the bridge.
#[derive(Debug)]
struct Listed {
    name: String,
    sandbox: PathBuf,
    /// `None` until its port has been found.
    endpoint: Option<GwbridgeEndpoint>,
    /// How often its port has been searched for.
    attempts: u32,
}

/// The listed containers, by endpoint ID.
type Listing = BTreeMap<String, Listed>;

/// The dependencies of [`watch`].
#[derive(Debug)]
pub(super) struct Dependencies {
    pub docker: Mirror,
    pub engine: Engine,
    pub paths: Paths,
    pub policy: Enforcer,
    pub warnings: Warnings,
}

/// Runs until shutdown.
pub(super) async fn watch(deps: Dependencies) {
    let guard = deps.policy.gwbridge();
    let mut protected = guard.protected();
    while protected.wait_for(|all| !all.is_empty()).await.is_ok() {
        tokio::select! {
            () = follow_ports(&guard) => {}
            () = follow_containers(&deps, &guard) => {}
            () = async { _ = protected.wait_for(BTreeSet::is_empty).await } => {}
        }
    }
}

/// Applies new and deleted ports. This must not wait for Docker, which can take long to respond.
async fn follow_ports(guard: &GwbridgeGuard) {
    let changes = [KernelNotifications::of_interfaces()];
    let mut repairs = tick::interval(REPAIR_INTERVAL);
    repairs.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut is_repair = false;
    loop {
        let guard = guard.clone();
        let result = if is_repair {
            blocking(move || guard.repair()).await
        } else {
            blocking(move || guard.refresh()).await
        };
        if let Err(error) = result {
            debug!(%error, "failed to update the rules of {GWBRIDGE}");
        }

        sleep(PORTS_INTERVAL).await;
        is_repair = tokio::select! {
            () = notifications::wait(&changes) => false,
            _ = repairs.tick() => true,
        };
    }
}

async fn follow_containers(deps: &Dependencies, guard: &GwbridgeGuard) {
    let changes = [KernelNotifications::of_interfaces()];
    let mut containers = deps.docker.containers.clone();
    let mut protected = guard.protected();
    let mut networks = deps.docker.networks.clone();
    let mut listing = Listing::new();
    let source = deps.warnings.source("");
    // The name of the bridge's device, while Docker has nothing to add to the listing.
    let mut known_bridge: Option<String> = None;
    loop {
        containers.mark_unchanged();
        let sandboxes = protected.borrow_and_update().clone();
        if networks.borrow_and_update().has_changed() {
            known_bridge = None;
        }

        // Docker's response lists all containers, so it is asked only about unknown ports.
        let bridge = match known_bridge.take() {
            Some(bridge) if retain_existing(&mut listing, &bridge).await => Ok(bridge),
            _ => list(deps, &sandboxes, &mut listing).await,
        };

        let mut must_retry = true;
        match bridge {
            Ok(bridge) => {
                let endpoints = listing
                    .values()
                    .filter_map(|listed| listed.endpoint.clone());
                let endpoints: Vec<_> = endpoints.collect();
                let is_complete = endpoints.len() == listing.len();
                known_bridge = is_complete.then(|| bridge.clone());

                let guard = guard.clone();
                let installed = blocking(move || guard.identify(bridge, endpoints)).await;
                must_retry = !is_complete || installed.is_err();
                source.replace(warnings(&listing, &sandboxes, installed.err()));
            }
            Err(error) => debug!(%error, "failed to list the containers on {GWBRIDGE}"),
        }

        sleep(QUERY_INTERVAL).await;
        tokio::select! {
            () = notifications::wait(&changes) => {}
            Ok(()) = containers.changed() => {}
            Ok(()) = protected.changed() => {}
            Ok(()) = networks.changed() => known_bridge = None,
            () = sleep(RETRY_DELAY), if must_retry => {}
        }
    }
}

/// Forgets the containers whose ports are gone. Returns whether `listing` has all other ports.
async fn retain_existing(listing: &mut Listing, bridge: &str) -> bool {
    let bridge = bridge.to_owned();
    let Ok(mut ports) = blocking(move || gwbridge_guard::ports(&bridge)).await else {
        return false;
    };

    listing.retain(|_, listed| {
        let endpoint = listed.endpoint.as_ref();
        endpoint.is_some_and(|endpoint| ports.remove(&endpoint.port).is_some())
    });
    ports.is_empty()
}

/// Brings `listing` up to date, and returns the name of the bridge's device.
async fn list(
    deps: &Dependencies,
    protected: &BTreeSet<PathBuf>,
    listing: &mut Listing,
) -> Result<String, EngineError> {
    let Some(network) = found(deps.engine.network(GWBRIDGE).await)? else {
        listing.clear();
        return Ok(GWBRIDGE.to_owned());
    };
    let bridge = network.bridge_name();
    let current: BTreeSet<_> = network
        .containers
        .values()
        .map(|c| &c.endpoint_id)
        .collect();
    listing.retain(|endpoint, _| current.contains(endpoint));

    let mut unlocated = Vec::new();
    for (id, container) in &network.containers {
        if !listing.contains_key(&container.endpoint_id)
            && let Some(listed) = inspect(deps, id, protected).await?
        {
            listing.insert(container.endpoint_id.clone(), listed);
        }
        if let Some(listed) = listing.get_mut(&container.endpoint_id)
            && listed.endpoint.is_none()
        {
            listed.attempts += 1;
            unlocated.push((id.clone(), container.clone(), listed.sandbox.clone()));
        }
    }

    if !unlocated.is_empty() {
        let bridge = bridge.clone();
        let run_dir = deps.paths.run();
        let located = listing
            .values()
            .filter_map(|listed| listed.endpoint.as_ref());
        let taken: BTreeSet<_> = located.map(|endpoint| endpoint.port).collect();
        match blocking(move || locate(&bridge, &taken, &run_dir, unlocated)).await {
            Ok(located) => {
                for (id, endpoint) in located {
                    listing
                        .entry(id)
                        .and_modify(|listed| listed.endpoint = Some(endpoint));
                }
            }
            Err(error) => debug!(%error, "failed to find the ports of {GWBRIDGE}"),
        }
    }
    Ok(bridge)
}

/// Looks up the name and the sandbox of a container, unless it is starting or gone.
async fn inspect(
    deps: &Dependencies,
    id: &str,
    protected: &BTreeSet<PathBuf>,
) -> Result<Option<Listed>, EngineError> {
    let listed = |name: &str, sandbox| Listed {
        name: name.trim_start_matches('/').to_owned(),
        sandbox,
        endpoint: None,
        attempts: 0,
    };

    // Docker keeps all sandboxes in one directory.
    if id == INGRESS_ID {
        let sandbox = protected
            .first()
            .map(|path| path.with_file_name(INGRESS_SANDBOX));
        return Ok(sandbox.map(|sandbox| listed(id, sandbox)));
    }

    // Docker does not respond about a container until it has started.
    if deps.docker.containers.borrow().get(id).is_none() {
        return Ok(None);
    }
    let Some(container) = found(deps.engine.container(id).await)? else {
        return Ok(None);
    };
    let sandbox = container.network_settings.sandbox_key;
    if sandbox.is_empty() {
        return Ok(None);
    }
    Ok(Some(listed(&container.name, sandbox.into())))
}

/// Finds the ports of containers, which are given by ID, endpoint and sandbox, among those that are
/// not `taken`. Returns them by endpoint ID.
fn locate(
    bridge: &str,
    taken: &BTreeSet<u32>,
    run_dir: &Path,
    containers: Vec<(String, NetworkContainer, PathBuf)>,
) -> Result<BTreeMap<String, GwbridgeEndpoint>, GwbridgeError> {
    let all = gwbridge_guard::ports(bridge)?.into_keys();
    let mut ports = PortFinder::new(all.filter(|port| !taken.contains(port)))?;
    let mut located = BTreeMap::new();
    for (id, container, sandbox) in containers {
        let Ok(namespace) = NetNs::open_sandbox(run_dir, &sandbox) else {
            continue;
        };
        if let Some(port) = ports.leading_to(&namespace)?
            && let Ok(mac) = container.mac_address.parse()
        {
            let endpoint = GwbridgeEndpoint {
                sandbox,
                port,
                mac,
                addresses: container.addresses(),
                is_ingress: id == INGRESS_ID,
            };
            located.insert(container.endpoint_id, endpoint);
        }
    }
    Ok(located)
}

fn warnings(
    listing: &Listing,
    protected: &BTreeSet<PathBuf>,
    failure: Option<GwbridgeError>,
) -> Vec<Warning> {
    let mut warnings = Vec::new();
    for listed in listing
        .values()
        .filter(|one| protected.contains(&one.sandbox))
    {
        let name = &listed.name;
        // A container that is merely stopping is gone after a few attempts.
        let is_lost = listed.endpoint.is_none() && listed.attempts > 3;

        let warning = match &failure {
            Some(error) => Warning::new(
                Code::POLICY_GAP,
                format!("network policy does not protect {name} on {GWBRIDGE}: {error}"),
                "enable NF_TABLES_BRIDGE and NFT_CT in the kernel; the daemon keeps retrying",
            ),
            None if is_lost => Warning::new(
                Code::POLICY_GAP,
                format!(
                    "other containers can use the addresses of {name} on {GWBRIDGE}: cannot find \
                     its port on that bridge"
                ),
                format!("run `docker restart {name}`"),
            ),
            None => continue,
        };
        warnings.push(warning.about(name));
    }
    warnings
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    #[test]
    fn warning_names_the_protected_containers_that_are_not_guarded() {
        let listed = |name: &str, attempts| {
            let listed = Listed {
                name: name.to_owned(),
                sandbox: name.into(),
                endpoint: None,
                attempts,
            };
            (name.to_owned(), listed)
        };
        let listing = Listing::from([listed("db", 9), listed("new", 1), listed("open", 9)]);
        let protected = BTreeSet::from(["db".into(), "new".into()]);

        let subjects = |protected, failure| {
            let warnings = warnings(&listing, protected, failure).into_iter();
            Vec::from_iter(warnings.map(|warning| warning.subject))
        };
        let failure = io::Error::other("broken").into();
        let nobody = BTreeSet::new();

        assert_eq!(subjects(&protected, None), ["db"]);
        assert_eq!(subjects(&protected, Some(failure)), ["db", "new"]);
        assert_eq!(subjects(&nobody, None), [""; 0]);
    }
}
