//! Makes up for `docker_gwbridge`, which has none of a network's settings.
//!
//! A container without a gateway gets a second interface on that bridge, which carries its outbound
//! traffic and the ports of `-p`. Other networks use the bridge too, so an existing one is never changed.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ipnet::IpNet;
use serde::Deserialize;
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, info, warn};
use weave_common::subnet::overlap;
use weave_common::task::{blocking, run_blocking};
use weave_common::types::NetworkId;
use weave_docker::address_pools;
use weave_docker::engine::dockerd::BridgeDefaults;
use weave_docker::engine::{EngineError, found};
use weave_docker::ports::PortMapping;
use weave_linux::interfaces::{self, GWBRIDGE};
use weave_linux::ip_version::LINK_LOCAL;
use weave_linux::netlink::{Netlink, NetlinkError};
use weave_linux::netns::NetNs;
use weave_network::NetworkSpec;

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
    pub(super) fn mapping(&self) -> PortMapping {
        let protocol = match self.proto {
            17 => "udp",
            132 => "sctp",
            _ => "tcp",
        };
        PortMapping::new(protocol, &self.host_ip, self.host_port, self.port)
    }
}

impl Drivers {
    /// Prepares for the second interface of a container that is joining `network` without a gateway.
    pub(super) async fn prepare_gwbridge(
        &self,
        network: &NetworkId,
        sandbox: &Path,
        defaults: &BridgeDefaults,
    ) {
        let spec = self.networks.spec(network);
        let Some(spec) = spec.filter(|one| !one.options.internal) else {
            return;
        };

        if blocking(bridge_subnets).await.is_empty()
            && let Ok(Err(error)) = timeout(QUERY_TIMEOUT, self.create_gwbridge()).await
        {
            debug!(%error, "leaving the subnet of {GWBRIDGE} to Docker");
        }

        let default_mtu = defaults.options.get(MTU_OPTION);
        let default_mtu = default_mtu.and_then(|text| text.parse().ok());
        if let Some(mtu) = spec.options.mtu.or(default_mtu) {
            tokio::spawn(limit_mtu(self.paths.run(), sandbox.to_owned(), mtu));
        }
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
pub(super) fn bridge_subnets() -> Vec<IpNet> {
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
    use super::*;

    #[test]
    fn the_checks_for_the_second_interface_back_off_and_end() {
        let next = |elapsed: &Duration| Some(*elapsed + poll_delay(*elapsed)?);
        let checks = Vec::from_iter(std::iter::successors(Some(Duration::ZERO), next));
        assert_eq!(checks[20], MIN_POLL_INTERVAL * 20);
        assert!(checks.len() < 250, "{}", checks.len());
    }
}
