//! Makes up for `docker_gwbridge`, which has none of a network's settings.
//!
//! A container without a gateway gets a second interface on that bridge, which carries its outbound
//! traffic and the ports of `-p`. Other networks use the bridge too, so an existing one is never changed.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ipnet::IpNet;
use serde::Deserialize;
use serde_json::json;
use thiserror::Error;
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, info, warn};
use weave_common::subnet::overlap;
use weave_common::task::{blocking, run_blocking};
use weave_common::types::NetworkId;
use weave_docker::address_pools;
use weave_docker::engine::dockerd::{self, BridgeDefaults};
use weave_docker::engine::{EngineError, Network, found};
use weave_docker::ports::{self, PortMapping};
use weave_linux::interfaces::{self, GWBRIDGE};
use weave_linux::ip_version::LINK_LOCAL;
use weave_linux::netlink::{Netlink, NetlinkError};
use weave_linux::netns::NetNs;
use weave_network::NetworkSpec;

use super::bridge_options::HOST_BINDING;
use super::calls::Drivers;
use super::network_spec::MTU_OPTION;

/// Timeout for each step that needs Docker's API, which does not respond while dockerd starts.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// The interval at which a starting container is checked for its second interface, and for how long.
/// Docker adds that just before the container's first process starts.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(5);
const POLL_TIMEOUT: Duration = Duration::from_secs(10);

/// The interval grows to this fraction of the time so far. Some containers never get the interface,
/// and on a host that is slow to add it, their processes are slow to start too.
const POLL_BACKOFF_DIVISOR: u32 = 40;

/// A port of `-p`, as in the option of a `Join` request (libnetwork `types.PortBinding`).
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Binding {
    /// The protocol's number in the IP header: 6 for TCP, 17 for UDP and 132 for SCTP.
    proto: u8,
    port: u16,
    /// Empty unless the user has given an address.
    #[serde(rename = "HostIP")]
    host_ip: String,
    /// Zero if Docker is to choose one.
    host_port: u16,
}

impl Binding {
    fn mapping(&self) -> PortMapping {
        let protocol = match self.proto {
            17 => "udp",
            132 => "sctp",
            _ => "tcp",
        };
        PortMapping::new(protocol, &self.host_ip, self.host_port, self.port)
    }
}

/// Why a container's ports would or might be more open than on a bridge network, with the remedy.
#[derive(Debug, PartialEq, Eq, Error)]
#[error("{}; {}", self.explain().0, self.explain().1)]
pub(super) enum OpenPorts {
    HiddenClients(String),
    Unbound(String),
    UnknownDefault(String),
}

impl OpenPorts {
    /// Returns the cause and the remedy.
    pub(super) fn explain(&self) -> (String, String) {
        match self {
            Self::HiddenClients(remedy) => (
                format!(
                    "IPv6 clients of the container's ports would appear as a local IPv4 address, \
                     which servers tend to trust, because {GWBRIDGE} has no IPv6"
                ),
                format!("{remedy}, or put 0.0.0.0: in front of each port"),
            ),
            Self::Unbound(remedy) => (
                format!(
                    "the container's ports would be open at all addresses, because {GWBRIDGE} \
                     ignores the default {HOST_BINDING} in daemon.json"
                ),
                format!("put an address in front of each port, or {remedy}"),
            ),
            Self::UnknownDefault(cause) => (
                format!(
                    "cannot tell at which address Docker publishes the container's ports by \
                     default: {cause}"
                ),
                "correct that, or put an address in front of each port".to_owned(),
            ),
        }
    }

    /// Returns whether `network`, which the container may have joined, prevents this fault.
    pub(super) fn is_prevented_by(
        &self,
        network: &Network,
        is_ours: bool,
        is_joined: bool,
        defaults: &BridgeDefaults,
    ) -> bool {
        let is_bridge = is_joined && !is_ours && !network.internal && network.scope == "local";
        match self {
            // A bridge without IPv6 hides IPv6 clients just as well.
            Self::HiddenClients(_) => is_bridge && has_ipv6(network.subnets()),
            // A network's own option overrides the default, and ours accept only 0.0.0.0.
            Self::Unbound(_) => {
                let address = network.options.get(HOST_BINDING);
                let is_bound =
                    network.name == GWBRIDGE && address == defaults.options.get(HOST_BINDING);
                is_bridge || is_bound || (is_ours && is_joined && address.is_some())
            }
            Self::UnknownDefault(_) => false,
        }
    }
}

impl Drivers {
    /// Prepares for the second interface of a container that is joining `network` without a gateway.
    ///
    /// # Errors
    /// Fails if the container's ports would be more open than on a bridge network. A swarm network
    /// behaves like Docker's overlay instead.
    pub(super) async fn prepare_gwbridge(
        &self,
        network: &NetworkId,
        sandbox: &Path,
        bindings: &[Binding],
    ) -> Result<(), OpenPorts> {
        let Some(spec) = self
            .networks
            .spec(network)
            .filter(|one| !one.options.internal)
        else {
            return Ok(());
        };
        let paths = self.paths.clone();
        let read = move || (dockerd::bridge_defaults(&paths), bridge_subnets());
        let (defaults, subnets) = blocking(read).await;
        let needs_default = bindings.iter().any(|one| one.host_ip.is_empty());
        let defaults = match defaults {
            Ok(defaults) => defaults,
            Err(error) if needs_default && !spec.segment().is_swarm() => {
                return Err(OpenPorts::UnknownDefault(error.to_string()));
            }
            Err(error) => {
                debug!(%error, "failed to read Docker's defaults for bridges");
                BridgeDefaults::default()
            }
        };

        if !spec.segment().is_swarm() {
            let ports = bindings.iter().map(Binding::mapping).collect();
            let loses_ipv6 = has_ipv6(spec.subnets()) && !has_ipv6(subnets.iter().copied());
            for fault in faults(&ports, &defaults, loses_ipv6) {
                if self.may_apply(&fault, sandbox, &defaults).await {
                    return Err(fault);
                }
            }
        }

        if subnets.is_empty()
            && let Ok(Err(error)) = timeout(QUERY_TIMEOUT, self.create_gwbridge()).await
        {
            debug!(%error, "leaving the subnet of {GWBRIDGE} to Docker");
        }

        let default_mtu = defaults.options.get(MTU_OPTION);
        let default_mtu = default_mtu.and_then(|text| text.parse().ok());
        if let Some(mtu) = spec.options.mtu.or(default_mtu) {
            tokio::spawn(limit_mtu(self.paths.run(), sandbox.to_owned(), mtu));
        }
        Ok(())
    }

    /// Returns whether the container's ports may take a bridge that has the fault. They may, unless
    /// Docker's files and its API show otherwise.
    ///
    /// The API does not respond while dockerd restarts its containers. Those were accepted before, and
    /// must not stay down for lack of a response.
    async fn may_apply(
        &self,
        fault: &OpenPorts,
        sandbox: &Path,
        defaults: &BridgeDefaults,
    ) -> bool {
        let container = match self.workloads.stored(None, sandbox).await {
            Ok(container) => container,
            Err(error) => {
                warn!(%error, "failed to read the container's networks; refusing its ports");
                return true;
            }
        };
        let engine = self.engine.clone().with_timeout(QUERY_TIMEOUT);
        let networks = match engine.all_networks().await {
            Ok(networks) => networks,
            Err(_) if container.state.has_started() && !self.workloads.is_connected() => {
                return false;
            }
            Err(error) => {
                warn!(%error, "failed to list Docker's networks; refusing the container's ports");
                return true;
            }
        };

        for network in networks {
            let id = network.id.parse().ok();
            let is_ours = id.is_some_and(|id| self.networks.spec(&id).is_some());
            let is_joined = container.networks.contains_key(&network.name)
                || container.networks.values().any(|id| *id == network.id);
            if fault.is_prevented_by(&network, is_ours, is_joined, defaults) {
                return false;
            }
        }
        true
    }

    /// Creates the missing bridge if Docker might give it the subnet of one of our networks, which its
    /// allocator does not know.
    async fn create_gwbridge(&self) -> Result<(), EngineError> {
        let specs = self.networks.specs();
        let ours = Vec::from_iter(specs.iter().flat_map(NetworkSpec::subnets));
        let is_taken =
            |subnet: &IpNet, taken: &[IpNet]| taken.iter().any(|one| overlap(one, subnet));

        let info = self.engine.info().await?;
        if !address_pools::ipv4_subnets(&info).any(|subnet| is_taken(&subnet, &ours))
            || found(self.engine.network(GWBRIDGE).await)?.is_some()
        {
            return Ok(());
        }

        let mut taken = ours;
        taken.extend(blocking(host_routes).await.unwrap_or_default());
        for network in self.engine.all_networks().await? {
            taken.extend(network.subnets());
        }
        let Some(subnet) = address_pools::ipv4_subnets(&info).find(|one| !is_taken(one, &taken))
        else {
            return Ok(());
        };

        // These are Docker's own options (moby, `libnetwork/default_gateway_linux.go`).
        info!(%subnet, "creating {GWBRIDGE} outside the subnets of our networks");
        let definition = json!({
            "Name": GWBRIDGE,
            "Driver": "bridge",
            "CheckDuplicate": true,
            "EnableIPv6": false,
            "IPAM": {"Config": [{"Subnet": subnet}]},
            "Options": {
                "com.docker.network.bridge.name": GWBRIDGE,
                "com.docker.network.bridge.enable_icc": "false",
                "com.docker.network.bridge.enable_ip_masquerade": "true",
            },
        });
        self.engine.create_network(&definition).await
    }
}

pub(super) fn has_ipv6(subnets: impl IntoIterator<Item = IpNet>) -> bool {
    subnets.into_iter().any(|subnet| subnet.addr().is_ipv6())
}

/// Compares what `ports` open on `docker_gwbridge` with what they would on a bridge network.
/// `loses_ipv6` says that only the container's own network has IPv6.
pub(super) fn faults(
    ports: &BTreeSet<PortMapping>,
    defaults: &BridgeDefaults,
    loses_ipv6: bool,
) -> Vec<OpenPorts> {
    let mut faults = Vec::new();
    if let Some(address) = defaults.options.get(HOST_BINDING)
        && address != "0.0.0.0"
        && ports.iter().any(|one| one.host_address.is_none())
    {
        let bind = |one: &PortMapping| one.at(one.host_address.or(address.parse().ok()));
        let bound = ports.iter().map(bind).collect();
        faults.push(OpenPorts::Unbound(ports::remedy(&bound)));
    }

    // Docker's proxy relays IPv6 clients over IPv4. Without it, the port is closed to them.
    let accepts_ipv6 = |one: &PortMapping| {
        let address = one.host_address;
        address.is_none_or(|address| address.is_ipv6() && !address.is_loopback())
    };
    if loses_ipv6 && !defaults.lacks_proxy && ports.iter().any(accepts_ipv6) {
        faults.push(OpenPorts::HiddenClients(ports::remedy(ports)));
    }
    faults
}

/// Waits for the interface on `docker_gwbridge` in a container's sandbox, and lowers its MTU.
async fn limit_mtu(run_dir: PathBuf, sandbox: PathBuf, mtu: u16) {
    match try_limit_mtu(&run_dir, &sandbox, mtu).await {
        Ok(true) => {}
        // The container has failed to start, or has a gateway on another network.
        Ok(false) => debug!(?sandbox, "a container has got no interface on {GWBRIDGE}"),
        Err(error) => warn!(
            %error,
            ?sandbox,
            "failed to lower the MTU of a container's interface on {GWBRIDGE}; if its outbound \
             connections stall, restart it"
        ),
    }
}

/// Returns whether the interface has appeared in time.
async fn try_limit_mtu(run_dir: &Path, sandbox: &Path, mtu: u16) -> Result<bool, NetlinkError> {
    let started = Instant::now();
    let mut connection = None;
    while let Some(delay) = poll_delay(started.elapsed()) {
        sleep(delay).await;

        // Before Engine 28, the sandbox itself is mounted only later.
        if connection.is_none() {
            connection = run_blocking(|| connect(run_dir, sandbox))?;
        }
        if let Some(netlink) = &mut connection
            && run_blocking(|| lower_mtu(netlink, mtu))?
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the delay before the next check for the second interface, or `None` to give up.
fn poll_delay(elapsed: Duration) -> Option<Duration> {
    (elapsed < POLL_TIMEOUT).then(|| MIN_POLL_INTERVAL.max(elapsed / POLL_BACKOFF_DIVISOR))
}

/// Returns `None` if the sandbox does not exist.
fn connect(run_dir: &Path, sandbox: &Path) -> Result<Option<Netlink>, NetlinkError> {
    match NetNs::open_sandbox(run_dir, sandbox) {
        Ok(namespace) => Netlink::open(&namespace).map(Some),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Returns whether the interface exists.
fn lower_mtu(netlink: &mut Netlink, mtu: u16) -> Result<bool, NetlinkError> {
    let subnets = bridge_subnets();
    let routes = netlink.ipv4_routes()?;
    let Some(route) = routes.iter().find(|one| subnets.contains(&one.destination)) else {
        return Ok(false);
    };

    let link = netlink.link_by_index(route.interface)?;
    if link.is_some_and(|link| link.mtu > mtu.into()) {
        debug!(
            mtu,
            "lowering the MTU of a container's interface on {GWBRIDGE}"
        );
        netlink.set_mtu(&[route.interface], mtu)?;
    }
    Ok(true)
}

/// Returns the subnets of `docker_gwbridge`, which has none if it does not exist.
fn bridge_subnets() -> Vec<IpNet> {
    let mut subnets = Vec::new();
    for address in interfaces::addresses().unwrap_or_default() {
        if address.interface == GWBRIDGE && !LINK_LOCAL.contains(&address.net.addr()) {
            subnets.push(address.net.trunc());
        }
    }
    subnets
}

/// Returns the destinations of the host's routes, except those of a VPN that stand for a default route.
fn host_routes() -> io::Result<Vec<IpNet>> {
    let mut netlink = Netlink::open(&NetNs::current()?).map_err(io::Error::other)?;
    let routes = netlink.ipv4_routes().map_err(io::Error::other)?;
    let destinations = routes.into_iter().map(|route| route.destination);
    Ok(destinations.filter(|one| one.prefix_len() >= 8).collect())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use weave_docker::engine::Engine;

    use super::*;

    #[test]
    fn the_checks_for_the_second_interface_back_off_and_end() {
        let next = |elapsed: &Duration| Some(*elapsed + poll_delay(*elapsed)?);
        let checks = Vec::from_iter(std::iter::successors(Some(Duration::ZERO), next));
        assert_eq!(checks[20], MIN_POLL_INTERVAL * 20);
        assert!(checks.len() < 250, "{}", checks.len());
    }
    use crate::tests::doubles::drivers;

    fn check(subnet: &str, host_ip: &str, defaults: &BridgeDefaults) -> Vec<OpenPorts> {
        let binding = json!({"Proto": 6, "Port": 25, "HostIP": host_ip, "HostPort": 2525});
        let ports = [Binding::deserialize(binding).unwrap().mapping()].into();
        faults(&ports, defaults, has_ipv6([subnet.parse().unwrap()]))
    }

    fn label(value: &str) -> String {
        format!("replace `ports` with the label works.weave.publish={value}")
    }

    #[test]
    fn ports_that_would_hide_ipv6_clients_are_refused() {
        let defaults = BridgeDefaults::default();
        let refusal = |value| [OpenPorts::HiddenClients(label(value))];
        assert_eq!(check("fd00::/64", "", &defaults), refusal("2525:25"));
        assert_eq!(check("fd00::/64", "::", &defaults), refusal("[::]:2525:25"));
        assert_eq!(check("fd00::/64", "0.0.0.0", &defaults), []);
        assert_eq!(check("fd00::/64", "::1", &defaults), []);
        assert_eq!(check("10.0.0.0/24", "", &defaults), []);
    }

    #[test]
    fn ports_that_would_lose_their_default_address_are_refused() {
        let defaults = BridgeDefaults {
            options: [(HOST_BINDING.to_owned(), "127.0.0.1".to_owned())].into(),
            lacks_proxy: false,
        };
        let refusal = [OpenPorts::Unbound(label("127.0.0.1:2525:25"))];
        assert_eq!(check("10.0.0.0/24", "", &defaults), refusal);
        assert_eq!(check("10.0.0.0/24", "0.0.0.0", &defaults), []);
    }

    #[tokio::test]
    async fn a_fault_applies_unless_docker_shows_otherwise() {
        let (drivers, guards) = drivers(Engine::new("/nonexistent"));
        let (fault, defaults) = (OpenPorts::Unbound(String::new()), BridgeDefaults::default());
        let sandbox = Path::new("/run/docker/netns/s1");
        assert!(
            drivers.may_apply(&fault, sandbox, &defaults).await,
            "no files"
        );

        let config = r#"{"Name":"/db","Image":"i1","State":{"StartedAt":"2026-01-01T00:00:00Z"}}"#;
        for (name, contents) in [
            ("network/files/local-kv.db", r#"{"ID":"s1","Cid":"db"}"#),
            ("containers/db/config.v2.json", config),
            ("containers/db/hostconfig.json", r#"{"Dns":["192.0.2.1"]}"#),
        ] {
            let path = guards.0.dir.path().join("var/lib/docker").join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, contents).unwrap();
        }
        drivers.workloads.stored(None, sandbox).await.unwrap();
        assert!(
            drivers.may_apply(&fault, sandbox, &defaults).await,
            "no response"
        );
    }
}
