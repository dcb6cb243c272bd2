//! What we read of the Engine's answers (its `api/swagger.yaml`), and no more.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;

use ipnet::IpNet;

use crate::docker::json::read_from_docker;

read_from_docker! {
/// The answer to `GET /info`.
pub struct Info {
    /// The host's name.
    pub name: String,
    /// The directory where Docker keeps its data.
    pub docker_root_dir: String,
    /// How the Engine confines containers, as `name=userns`.
    pub security_options: Vec<String>,
    /// The plugins that the Engine uses.
    pub plugins: UsedPlugins,
    /// The Engine's place in a swarm.
    pub swarm: SwarmInfo,
}

/// The answer to `GET /version`.
pub struct Version {
    /// The Engine's version, as `28.5.2`.
    pub version: String,
    /// The lowest version of the API that the Engine takes, as `1.24`.
    #[serde(rename = "MinAPIVersion")]
    pub min_api_version: String,
    /// The kernel's version, as `6.1.0-37-amd64`.
    pub kernel_version: String,
    /// The programs that make up the Engine.
    pub components: Vec<Component>,
}

/// A program that an Engine uses.
pub struct Component {
    /// `Engine`, `containerd`, `runc`, ...
    pub name: String,
    /// The program's version.
    pub version: String,
}

/// The plugins that an Engine uses.
pub struct UsedPlugins {
    /// The plugins that decide who may call which part of the API.
    pub authorization: Vec<String>,
}

/// The Engine's place in a swarm.
pub struct SwarmInfo {
    /// The node's identifier; empty outside a swarm.
    #[serde(rename = "NodeID")]
    pub node_id: String,
    /// The node's advertised address; empty outside a swarm.
    pub node_addr: String,
    /// `inactive`, `pending`, `active`, `error` or `locked`.
    pub local_node_state: String,
    /// Whether the node is a manager.
    pub control_available: bool,
    /// The managers that the node knows.
    pub remote_managers: Vec<RemoteManager>,
}

/// A manager of the swarm.
pub struct RemoteManager {
    /// The identifier of the manager's node.
    #[serde(rename = "NodeID")]
    pub node_id: String,
    /// The manager's address with swarm's port.
    pub addr: String,
}

/// A service in the answer to `GET /services`.
pub struct Service {
    /// The service's identifier.
    #[serde(rename = "ID")]
    pub id: String,
    /// The service as the user defined it.
    pub spec: ServiceSpec,
    /// The addresses at which the service is reached.
    pub endpoint: ServiceEndpoint,
}

/// A service as the user defined it.
pub struct ServiceSpec {
    /// The service's name.
    pub name: String,
}

/// The addresses at which a service is reached.
pub struct ServiceEndpoint {
    /// The service's virtual address on each network; none in the mode `dnsrr`.
    #[serde(rename = "VirtualIPs")]
    pub virtual_ips: Vec<VirtualIp>,
}

/// A service's virtual address on one network.
pub struct VirtualIp {
    /// The network's identifier.
    #[serde(rename = "NetworkID")]
    pub network_id: String,
    /// The address with prefix length.
    pub addr: String,
}

/// A task in the response to `GET /tasks`.
pub struct Task {
    /// The task's observed state.
    pub status: TaskStatus,
    /// The task's addresses on each of its networks.
    pub networks_attachments: Vec<TaskAttachment>,
}

/// The observed state of a [`Task`].
pub struct TaskStatus {
    /// `new`, `pending`, `running`, `shutdown`, ...
    pub state: String,
}

/// The addresses of a [`Task`] on one network.
pub struct TaskAttachment {
    /// The network.
    pub network: TaskNetwork,
    /// The addresses with prefix length.
    pub addresses: Vec<String>,
}

/// The network of a [`TaskAttachment`].
pub struct TaskNetwork {
    /// The network's identifier.
    #[serde(rename = "ID")]
    pub id: String,
}

/// A node in the answer to `GET /nodes`.
pub struct Node {
    /// The node's identifier.
    #[serde(rename = "ID")]
    pub id: String,
    /// The node's state, as the managers see it.
    pub status: NodeStatus,
    /// The node's address as a manager; `None` for workers.
    pub manager_status: Option<ManagerStatus>,
}

/// A node's state, as the managers see it.
pub struct NodeStatus {
    /// `unknown`, `down`, `ready` or `disconnected`.
    pub state: String,
    /// The node's address, as the managers see it.
    pub addr: String,
}

/// A manager among the nodes.
pub struct ManagerStatus {
    /// Whether the manager is the leader.
    pub leader: bool,
    /// The manager's address with swarm's port.
    pub addr: String,
}

/// `GET /networks/ID`, and one of `GET /networks`.
pub struct Network {
    /// The network's identifier.
    pub id: String,
    /// The network's name.
    pub name: String,
    /// `local`, `global` or `swarm`.
    pub scope: String,
    /// The name of the network's driver.
    pub driver: String,
    /// Whether the network was made with `--internal`.
    pub internal: bool,
    /// Whether the network was created with `--attachable`.
    pub attachable: bool,
    /// The network's subnets.
    #[serde(rename = "IPAM")]
    pub ipam: NetworkIpam,
    /// The options for the network's driver.
    pub options: BTreeMap<String, String>,
    /// The containers on it, by identifier; only told of one network.
    pub containers: BTreeMap<String, NetworkContainer>,
}

/// A container on a [`Network`].
pub struct NetworkContainer {
    /// The endpoint's identifier.
    #[serde(rename = "EndpointID")]
    pub endpoint_id: String,
    /// The endpoint's IPv4 address with prefix length.
    #[serde(rename = "IPv4Address")]
    pub ipv4_address: String,
    /// The endpoint's IPv6 address with prefix length.
    #[serde(rename = "IPv6Address")]
    pub ipv6_address: String,
}

/// The subnets of a [`Network`].
pub struct NetworkIpam {
    /// The IPAM driver's name.
    pub driver: String,
    /// The options for the IPAM driver (`--ipam-opt`).
    pub options: BTreeMap<String, String>,
    /// The network's subnets, one element for each.
    pub config: Vec<IpamConfig>,
}

/// A subnet of a [`Network`].
pub struct IpamConfig {
    /// The subnet in CIDR notation.
    pub subnet: String,
    /// The part of it from which containers get addresses (`--ip-range`); empty for all of it.
    #[serde(rename = "IPRange")]
    pub ip_range: String,
    /// The gateway, with or without prefix length.
    pub gateway: String,
    /// Addresses that no container gets (`--aux-address`), by their names.
    pub auxiliary_addresses: BTreeMap<String, String>,
}

/// A plugin in the answer to `GET /plugins`.
pub struct Plugin {
    /// The plugin's identifier.
    pub id: String,
    /// The plugin's name, which is also that of its drivers.
    pub name: String,
    /// Whether the plugin runs, and starts with the Engine.
    pub enabled: bool,
    /// What `docker plugin set` changes.
    pub settings: PluginSettings,
}

/// The settings of a [`Plugin`].
pub struct PluginSettings {
    /// All variables of the manifest, each as `NAME=VALUE`.
    pub env: Vec<String>,
}

/// A container in the answer to `GET /containers/json`.
pub struct Container {
    /// The container's identifier.
    pub id: String,
    /// The container's names, each beginning with a slash.
    pub names: Vec<String>,
    /// The container's state: `running`, `exited`, ...
    pub state: String,
    /// The container's state as text, with the result of its health check: `Up 2 minutes (healthy)`.
    pub status: String,
    /// The container's labels.
    pub labels: BTreeMap<String, String>,
    /// The container's endpoints.
    pub network_settings: NetworkSettings,
    /// The container's volumes and bind mounts.
    pub mounts: Vec<Mount>,
}

/// A volume or bind mount of a container.
pub struct Mount {
    /// The path on the host.
    pub source: PathBuf,
    /// The path in the container.
    pub destination: PathBuf,
}

/// The answer to `GET /containers/ID/json`.
pub struct ContainerDetail {
    /// The container's identifier.
    pub id: String,
    /// The container's name, beginning with a slash.
    pub name: String,
    /// Whether the container runs, and the pid of its process.
    pub state: ContainerState,
    /// The container as the user defined it.
    pub config: ContainerConfig,
    /// The container's settings that depend on the host.
    pub host_config: HostConfig,
    /// The container's endpoints.
    pub network_settings: NetworkSettings,
}

/// Whether a container runs.
pub struct ContainerState {
    /// Whether the container runs.
    pub running: bool,
    /// The pid of the container's first process on the host; 0 while the container does not run.
    pub pid: u32,
    /// The container's state: `running`, `paused`, ...
    pub status: String,
    /// Whether the container has ended and is about to be started again; it counts as running then.
    pub restarting: bool,
    /// The result of the container's health check.
    pub health: Health,
}

/// The result of a container's health check.
pub struct Health {
    /// `starting`, `healthy` or `unhealthy`; empty where there is no check.
    pub status: String,
    /// Number of consecutive failed checks.
    pub failing_streak: u32,
    /// The most recent checks, at most five, oldest first.
    pub log: Vec<HealthCheckResult>,
}

/// The result of one run of a health check.
pub struct HealthCheckResult {
    /// Exit code of the check; 0 means healthy.
    pub exit_code: i32,
}

/// The configuration of a health check.
pub struct HealthCheck {
    /// Consecutive failures after which the container is unhealthy; 0 selects Docker's default.
    pub retries: u32,
}

/// A container as the user defined it.
pub struct ContainerConfig {
    /// The health check, from the container or its image.
    pub healthcheck: HealthCheck,
    /// `--hostname`, else the short identifier.
    pub hostname: String,
    /// The value of `--domainname`.
    pub domainname: String,
    /// `--stop-signal`, or the image's: a name with or without `SIG`, or a number.
    pub stop_signal: String,
    /// The container's labels.
    pub labels: BTreeMap<String, String>,
}

/// A container's settings that depend on the host.
pub struct HostConfig {
    /// `--network`: `host`, `none`, `container:ID`, or a network's name.
    pub network_mode: String,
    /// The name of the OCI runtime, such as `runc`.
    pub runtime: String,
}

/// The endpoints of a container.
pub struct NetworkSettings {
    /// The file that keeps its network namespace; only told of one container.
    pub sandbox_key: String,
    /// The container's endpoints, by the names of their networks.
    pub networks: BTreeMap<String, EndpointSettings>,
}

/// An endpoint of a container.
pub struct EndpointSettings {
    /// The identifier of the endpoint's network.
    #[serde(rename = "NetworkID")]
    pub network_id: String,
    /// The endpoint's identifier.
    #[serde(rename = "EndpointID")]
    pub endpoint_id: String,
    /// The endpoint's IPv4 address, without prefix length.
    #[serde(rename = "IPAddress")]
    pub ip_address: String,
    /// The endpoint's IPv6 address, without prefix length.
    #[serde(rename = "GlobalIPv6Address")]
    pub global_ipv6_address: String,
    /// Further names on this network.
    pub aliases: Vec<String>,
}

/// An event in the answer to `GET /events`.
pub struct Event {
    /// `container`, `network`, `daemon`, ...
    #[serde(rename = "Type")]
    pub kind: String,
    /// `start`, `die`, `connect`, ...
    pub action: String,
    /// The object of the event, such as a container.
    pub actor: Actor,
}

/// The object of an [`Event`], such as a container.
pub struct Actor {
    /// The object's identifier.
    #[serde(rename = "ID")]
    pub id: String,
    /// The object's name, labels and other attributes.
    pub attributes: BTreeMap<String, String>,
}

/// The answer to `GET /swarm/unlockkey`.
pub struct UnlockKey {
    /// What opens the keys of locked managers; empty where they are not locked.
    pub unlock_key: String,
}
}

impl SwarmInfo {
    /// Whether the Engine belongs to a swarm; `None` while it cannot be said.
    pub fn is_member(&self) -> Option<bool> {
        match self.local_node_state.as_str() {
            "active" | "pending" | "locked" => Some(true),
            "inactive" => Some(false),
            _ => None,
        }
    }
}

impl Task {
    /// Whether the task has ended. The swarm has then released its addresses, but still lists them
    /// in the task history (swarmkit, `manager/allocator/network.go`).
    pub fn is_terminal(&self) -> bool {
        matches!(
            self.status.state.as_str(),
            "complete" | "shutdown" | "failed" | "rejected" | "remove" | "orphaned"
        )
    }
}

impl Network {
    /// The network's subnets.
    pub fn subnets(&self) -> impl Iterator<Item = IpNet> {
        let subnets = self.ipam.config.iter();
        subnets.filter_map(|config| Some(config.subnet.parse::<IpNet>().ok()?.trunc()))
    }
}

impl NetworkContainer {
    /// The endpoint's addresses.
    pub fn addresses(&self) -> Vec<IpAddr> {
        addresses([&self.ipv4_address, &self.ipv6_address])
    }
}

fn addresses(texts: [&String; 2]) -> Vec<IpAddr> {
    let texts = texts.into_iter();
    texts.filter_map(|text| address_in(text)).collect()
}

/// The address in `ADDRESS` or `ADDRESS/LENGTH`.
pub fn address_in(text: &str) -> Option<IpAddr> {
    text.split('/').next()?.parse().ok()
}

impl Container {
    /// The name as people know it, else the identifier. Containers that have a link to this one give it more names, like
    /// `/other/alias`.
    pub fn name(&self) -> &str {
        let mut names = self.names.iter().map(|name| name.trim_start_matches('/'));
        names.find(|name| !name.contains('/')).unwrap_or(&self.id)
    }
}

impl EndpointSettings {
    /// The endpoint's addresses.
    pub fn addresses(&self) -> Vec<IpAddr> {
        addresses([&self.ip_address, &self.global_ipv6_address])
    }
}
