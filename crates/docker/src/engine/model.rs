//! The subset of the Engine API's response types that we use (moby, `api/swagger.yaml`).

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;

use ipnet::IpNet;
use serde_json::Value;
use weave_common::labels::{ContainerLabels, LabelMap};
use weave_linux::interfaces::generated_bridge_name;

use super::timestamp::Timestamp;
use crate::json::{Digest, read_from_docker};

read_from_docker! {
/// The response to `GET /info`.
pub struct Info {
    /// The Engine's ID.
    #[serde(rename = "ID")]
    pub id: String,
    /// The Engine version, such as `28.5.2`.
    pub server_version: String,
    /// The value of `default-address-pools`. Empty if the Engine uses its built-in pools.
    pub default_address_pools: Vec<AddressPool>,
    /// The host's name.
    pub name: String,
    /// Docker's data root directory.
    pub docker_root_dir: String,
    /// The enabled security features, such as `name=userns`.
    pub security_options: Vec<String>,
    /// The plugins that the Engine uses.
    pub plugins: UsedPlugins,
    /// The Engine's swarm state.
    pub swarm: SwarmInfo,
}

/// A range from which Docker's built-in IPAM driver chooses subnets.
pub struct AddressPool {
    /// The range in CIDR notation.
    pub base: String,
    /// The prefix length of the subnets.
    pub size: u8,
}

/// The response to `GET /version`.
pub struct Version {
    /// The Engine version, such as `28.5.2`.
    pub version: String,
    /// The oldest API version that the Engine accepts, such as `1.24`.
    #[serde(rename = "MinAPIVersion")]
    pub min_api_version: String,
    /// The kernel version, such as `6.1.0-37-amd64`.
    pub kernel_version: String,
    /// The Engine itself, and the programs that it runs containers with.
    pub components: Vec<Component>,
}

/// A component of the Engine.
pub struct Component {
    /// `Engine`, `containerd`, `runc`, ...
    pub name: String,
    /// The component's version.
    pub version: String,
}

/// The plugins that an Engine uses.
pub struct UsedPlugins {
    /// The authorisation plugins, which control access to the API.
    pub authorization: Vec<String>,
}

/// The Engine's swarm state.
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
    /// The managers known to this node.
    pub remote_managers: Vec<RemoteManager>,
}

/// A manager of the swarm.
pub struct RemoteManager {
    /// The identifier of the manager's node.
    #[serde(rename = "NodeID")]
    pub node_id: String,
    /// The manager's address, including the swarm port.
    pub addr: String,
}

/// A service in the response to `GET /services`.
pub struct Service {
    /// The full ID.
    #[serde(rename = "ID")]
    pub id: String,
    /// The user-defined configuration.
    pub spec: ServiceSpec,
    /// The service's virtual IPs.
    pub endpoint: ServiceEndpoint,
    /// Orders the changes of all services.
    pub version: ObjectVersion,
    /// When the service or the state of its update last changed.
    pub updated_at: Timestamp,
    /// The progress of its latest update.
    pub update_status: UpdateStatus,
    /// The numbers that `docker service ls` shows.
    pub service_status: TaskCounts,
}

/// The progress of the update of a [`Service`].
pub struct UpdateStatus {
    /// `updating`, `paused`, `completed`, `rollback_paused`, ... Empty without an update.
    pub state: String,
    /// When the update began.
    pub started_at: Timestamp,
}

/// The numbers of tasks of a [`Service`].
pub struct TaskCounts {
    /// The tasks whose node last reported them as running.
    pub running_tasks: u64,
    /// The tasks that should run.
    pub desired_tasks: u64,
}

/// The version of an object in the swarm's store.
pub struct ObjectVersion {
    /// The Raft index of its last change.
    pub index: u64,
}

/// The user-defined configuration of a [`Service`].
pub struct ServiceSpec {
    /// The name that the user has given it.
    pub name: String,
    /// The labels of the service itself, which its containers do not get.
    pub labels: BTreeMap<String, String>,
    /// How an update replaces the tasks.
    pub update_config: UpdateConfig,
    /// How a rollback replaces them.
    pub rollback_config: UpdateConfig,
    /// How many tasks it should have.
    pub mode: ServiceMode,
    /// The configuration of its tasks.
    pub task_template: TaskTemplate,
    /// Its networks, if an old client has set them here instead of in the template.
    pub networks: Vec<ServiceAttachment>,
}

/// The value of `--mode`. A job has neither field.
pub struct ServiceMode {
    /// Present if the service has a fixed number of tasks.
    pub replicated: Option<Replicated>,
    /// Present if the service has one task on each node.
    pub global: Option<Value>,
}

/// The settings of a replicated [`Service`].
pub struct Replicated {
    /// The value of `--replicas`.
    pub replicas: u64,
}

/// The configuration of the tasks of a [`Service`].
pub struct TaskTemplate {
    /// The configuration of their containers.
    pub container_spec: ContainerSpec,
    /// When swarm replaces a task that has ended.
    pub restart_policy: TaskRestartPolicy,
    /// The values of `--network`.
    pub networks: Vec<ServiceAttachment>,
}

/// The configuration of the containers of a [`Service`].
pub struct ContainerSpec {
    /// The values of `--container-label`.
    pub labels: LabelMap,
}

/// The restart policy of a [`Service`].
pub struct TaskRestartPolicy {
    /// `none` or `on-failure`; `any` or empty for always.
    pub condition: String,
    /// The value of `--restart-delay` in nanoseconds.
    pub delay: u64,
}

/// A network of a [`Service`].
pub struct ServiceAttachment {
    /// The network's full ID.
    pub target: String,
    /// The service's aliases on the network.
    pub aliases: Vec<String>,
}

/// How swarm replaces the tasks of a [`Service`].
pub struct UpdateConfig {
    /// `stop-first` or `start-first`.
    pub order: String,
}

/// The virtual IPs of a [`Service`].
pub struct ServiceEndpoint {
    /// One virtual IP per network; empty in endpoint mode `dnsrr`.
    #[serde(rename = "VirtualIPs")]
    pub virtual_ips: Vec<VirtualIp>,
}

/// A service's virtual IP on one network.
pub struct VirtualIp {
    /// The network's full ID.
    #[serde(rename = "NetworkID")]
    pub network_id: String,
    /// The address with prefix length.
    pub addr: String,
}

/// A task in the response to `GET /tasks`.
pub struct Task {
    /// The number of the replica; 0 in a global service.
    pub slot: u64,
    /// The ID of the task's node; empty until it has one.
    #[serde(rename = "NodeID")]
    pub node_id: String,
    /// When the task was created, by the leader's clock.
    pub created_at: Timestamp,
    /// When its observed or desired state last changed, by the leader's clock.
    pub updated_at: Timestamp,
    /// A digest of its configuration.
    pub spec: Digest,
    /// `ready`, `running`, `shutdown` or `remove`.
    pub desired_state: String,
    /// The task's observed state.
    pub status: TaskStatus,
    /// The task's addresses on each of its networks.
    pub networks_attachments: Vec<TaskAttachment>,
}

/// The observed state of a [`Task`].
pub struct TaskStatus {
    /// When the task entered its state, by the clock of its node.
    pub timestamp: Timestamp,
    /// `new`, `pending`, `running`, `shutdown`, ...
    pub state: String,
    /// Why the task has failed or cannot be scheduled; otherwise empty.
    pub err: String,
}

/// The addresses of a [`Task`] on one network.
pub struct TaskAttachment {
    /// The network that the addresses are on.
    pub network: TaskNetwork,
    /// The addresses with prefix length.
    pub addresses: Vec<String>,
}

/// The network of a [`TaskAttachment`].
pub struct TaskNetwork {
    /// The full ID.
    #[serde(rename = "ID")]
    pub id: String,
}

/// A node in the response to `GET /nodes`.
pub struct Node {
    /// The full ID.
    #[serde(rename = "ID")]
    pub id: String,
    /// The node's state, as the managers see it.
    pub status: NodeStatus,
    /// The node's manager status; `None` for workers.
    pub manager_status: Option<ManagerStatus>,
    /// The user-defined configuration.
    pub spec: NodeSpec,
}

/// The user-defined configuration of a [`Node`].
pub struct NodeSpec {
    /// `active`, `pause` or `drain`.
    pub availability: String,
}

/// A node's state, as the managers see it.
pub struct NodeStatus {
    /// `unknown`, `down`, `ready` or `disconnected`.
    pub state: String,
    /// The node's address, as the managers see it.
    pub addr: String,
}

/// The status of a manager [`Node`].
pub struct ManagerStatus {
    /// Whether the manager is the leader.
    pub leader: bool,
    /// The manager's address, including the swarm port.
    pub addr: String,
}

/// The response to `GET /networks/ID`, or an element of the response to `GET /networks`.
pub struct Network {
    /// The full ID.
    pub id: String,
    /// The name that the user has given it.
    pub name: String,
    /// `local`, `global` or `swarm`.
    pub scope: String,
    /// The name of the network's driver.
    pub driver: String,
    /// Whether the network was created with `--internal`.
    pub internal: bool,
    /// Whether the network was created with `--attachable`.
    pub attachable: bool,
    /// Whether the network carries the published ports of swarm services.
    pub ingress: bool,
    /// The network's IPAM configuration.
    #[serde(rename = "IPAM")]
    pub ipam: NetworkIpam,
    /// The options for the network's driver.
    pub options: BTreeMap<String, String>,
    /// The labels, by key.
    pub labels: BTreeMap<String, String>,
    /// The connected containers by ID. Only reported when a single network is inspected.
    pub containers: BTreeMap<String, NetworkContainer>,
}

/// A container on a [`Network`].
pub struct NetworkContainer {
    /// The container's name.
    pub name: String,
    /// The endpoint's full ID.
    #[serde(rename = "EndpointID")]
    pub endpoint_id: String,
    /// The endpoint's MAC address.
    pub mac_address: String,
    /// The endpoint's IPv4 address with prefix length.
    #[serde(rename = "IPv4Address")]
    pub ipv4_address: String,
    /// The endpoint's IPv6 address with prefix length.
    #[serde(rename = "IPv6Address")]
    pub ipv6_address: String,
}

/// The IPAM configuration of a [`Network`].
pub struct NetworkIpam {
    /// The IPAM driver's name.
    pub driver: String,
    /// The options for the IPAM driver (`--ipam-opt`).
    pub options: BTreeMap<String, String>,
    /// One entry per subnet.
    pub config: Vec<IpamConfig>,
}

/// A subnet of a [`Network`].
pub struct IpamConfig {
    /// The subnet in CIDR notation.
    pub subnet: String,
    /// The range to allocate container addresses from (`--ip-range`); empty for the whole subnet.
    #[serde(rename = "IPRange")]
    pub ip_range: String,
    /// The gateway, with or without prefix length.
    pub gateway: String,
    /// Reserved addresses (`--aux-address`), by name.
    pub auxiliary_addresses: BTreeMap<String, String>,
}

/// A plugin in the response to `GET /plugins`.
pub struct Plugin {
    /// The full ID.
    pub id: String,
    /// The plugin's name, which is also the name of its drivers.
    pub name: String,
    /// Whether the plugin is enabled.
    pub enabled: bool,
    /// The settings that `docker plugin set` changes.
    pub settings: PluginSettings,
    /// The name in a registry from which it was installed; empty if it was created locally.
    pub plugin_reference: String,
    /// The plugin's manifest, in the format of `config.json`.
    pub config: Value,
}

/// The settings of a [`Plugin`].
pub struct PluginSettings {
    /// All environment variables declared in the manifest, as `NAME=VALUE`.
    pub env: Vec<String>,
}

/// A container in the response to `GET /containers/json`.
pub struct Container {
    /// The full ID.
    pub id: String,
    /// The container's names, each beginning with a slash.
    pub names: Vec<String>,
    /// The ID of the container's image.
    #[serde(rename = "ImageID")]
    pub image_id: String,
    /// The name of that image, or its ID if the name has since moved to another.
    pub image: String,
    /// The manifest that the container runs. Since Engine 28, with the containerd image store.
    pub image_manifest_descriptor: Option<Descriptor>,
    /// The container's state: `running`, `exited`, ...
    pub state: String,
    /// The human-readable state, including health: `Up 2 minutes (healthy)`.
    pub status: String,
    /// The labels, including those inherited from the image.
    pub labels: ContainerLabels,
    /// The container's endpoints.
    pub network_settings: NetworkSettings,
    /// The container's volumes and bind mounts.
    pub mounts: Vec<Mount>,
    /// The host-dependent configuration, of which lists have only the network mode.
    pub host_config: HostConfig,
    /// The container's exposed and published ports.
    pub ports: Vec<ContainerPort>,
}

/// An exposed or published port of a [`Container`].
pub struct ContainerPort {
    /// The port on the host; 0 unless the port is published.
    pub public_port: u16,
    /// The address on the host.
    #[serde(rename = "IP")]
    pub ip: String,
    /// The port in the container.
    pub private_port: u16,
    /// `tcp`, `udp` or `sctp`.
    #[serde(rename = "Type")]
    pub protocol: String,
}

/// The host's side of a published port.
pub struct PortBinding {
    /// The port on the host.
    pub host_port: String,
    /// The address on the host.
    pub host_ip: String,
}

/// A volume or bind mount of a container.
pub struct Mount {
    /// The path on the host.
    pub source: PathBuf,
    /// The path in the container.
    pub destination: PathBuf,
}

/// The response to `GET /containers/ID/json`.
pub struct ContainerDetail {
    /// The full ID.
    pub id: String,
    /// The container's name, beginning with a slash.
    pub name: String,
    /// The ID of the container's image.
    pub image: String,
    /// The manifest that the container runs. Since Engine 28, with the containerd image store.
    pub image_manifest_descriptor: Option<Descriptor>,
    /// The container's runtime state.
    pub state: ContainerState,
    /// How often the restart policy has restarted the container since it was last started by hand.
    pub restart_count: u32,
    /// The host-independent configuration.
    pub config: ContainerConfig,
    /// The host-dependent configuration.
    pub host_config: HostConfig,
    /// The container's endpoints.
    pub network_settings: NetworkSettings,
}

/// The response to `GET /images/ID/json`.
pub struct Image {
    /// The defaults for containers that are created from the image.
    pub config: ImageConfig,
    /// The operating system; empty if Docker has not found the image's configuration.
    pub os: String,
    /// The index or manifest that is described. Since Engine 28, with the containerd image store.
    pub descriptor: Option<Descriptor>,
    /// The storage driver.
    pub graph_driver: GraphDriver,
}

/// The storage driver of an [`Image`].
pub struct GraphDriver {
    /// Where the layers are. Only the drivers of the classic image store report that, and not all.
    pub data: BTreeMap<String, String>,
}

/// A reference to an index or a manifest (OCI Image Format, `descriptor.md`).
pub struct Descriptor {
    /// The digest of its content, such as `sha256:…`.
    #[serde(rename = "digest")]
    pub digest: String,
    /// The platform of a manifest.
    #[serde(rename = "platform")]
    pub platform: Option<Value>,
}

/// The configuration of an [`Image`].
pub struct ImageConfig {
    /// The labels, by key.
    pub labels: LabelMap,
}

/// The runtime state of a container.
pub struct ContainerState {
    /// Whether the container is running.
    pub running: bool,
    /// The host PID of the container's init process; 0 unless the container is running.
    pub pid: u32,
    /// The container's state: `running`, `paused`, ...
    pub status: String,
    /// Whether the container has exited and is waiting to be restarted. `running` is then true.
    pub restarting: bool,
    /// Why the last attempt to start the container failed; empty if it succeeded.
    pub error: String,
    /// The exit code of the last run; 0 once the next one has begun.
    pub exit_code: i32,
    /// Whether the kernel has killed a process of the last run for lack of memory.
    #[serde(rename = "OOMKilled")]
    pub oom_killed: bool,
    /// When the latest run began.
    pub started_at: Timestamp,
    /// When the container last exited.
    pub finished_at: Timestamp,
    /// The result of the container's health check.
    pub health: Health,
}

/// The result of a container's health check.
pub struct Health {
    /// `starting`, `healthy` or `unhealthy`; empty if the container has no health check.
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

/// The host-independent configuration of a container.
pub struct ContainerConfig {
    /// The name of the image, as the user has written it.
    pub image: String,
    /// The health check, from the container or its image.
    pub healthcheck: HealthCheck,
    /// The value of `--hostname`; defaults to the short container ID.
    pub hostname: String,
    /// The value of `--domainname`.
    pub domainname: String,
    /// The values of `--expose` and `EXPOSE`, such as `80/tcp`, as keys.
    pub exposed_ports: BTreeMap<String, Value>,
    /// The stop signal, from `--stop-signal` or the image: a number, or a name with optional `SIG`.
    pub stop_signal: String,
    /// The value of `--stop-timeout` in seconds, which is negative for none.
    pub stop_timeout: Option<i64>,
    /// The labels, including those inherited from the image.
    pub labels: ContainerLabels,
}

/// The host-dependent configuration of a container.
pub struct HostConfig {
    /// `--network`: `host`, `none`, `container:ID`, or a network's name.
    pub network_mode: String,
    /// The name of the OCI runtime, such as `runc`.
    pub runtime: String,
    /// The values of `--dns`.
    pub dns: Vec<String>,
    /// The values of `--dns-option`.
    pub dns_options: Vec<String>,
    /// The values of `--add-host`.
    pub extra_hosts: Vec<String>,
    /// The value of `--restart`.
    pub restart_policy: RestartPolicy,
    /// Whether the container has `--privileged`.
    pub privileged: bool,
    /// The values of `--cap-add`.
    pub cap_add: Vec<String>,
    /// The values of `-p`, by the container's port.
    pub port_bindings: BTreeMap<String, Option<Vec<PortBinding>>>,
    /// Whether the container has `-P`.
    pub publish_all_ports: bool,
}

/// The value of `--restart`.
pub struct RestartPolicy {
    /// `always`, `unless-stopped` or `on-failure`; `no` or empty for none.
    pub name: String,
}

/// The endpoints of a container.
pub struct NetworkSettings {
    /// The path of the network namespace. Only reported when a single container is inspected.
    pub sandbox_key: String,
    /// The container's endpoints, by network name.
    pub networks: BTreeMap<String, EndpointSettings>,
    /// The bindings of each exposed port. Only reported when a single container is inspected.
    pub ports: BTreeMap<String, Option<Vec<PortBinding>>>,
}

/// An endpoint of a container.
pub struct EndpointSettings {
    /// The identifier of the endpoint's network.
    #[serde(rename = "NetworkID")]
    pub network_id: String,
    /// The endpoint's full ID.
    #[serde(rename = "EndpointID")]
    pub endpoint_id: String,
    /// The endpoint's IPv4 address, without prefix length.
    #[serde(rename = "IPAddress")]
    pub ip_address: String,
    /// The endpoint's IPv6 address, without prefix length.
    #[serde(rename = "GlobalIPv6Address")]
    pub global_ipv6_address: String,
    /// The container's aliases on this network.
    pub aliases: Vec<String>,
    /// The values of `--link`, as `CONTAINER[:ALIAS]`.
    pub links: Vec<String>,
    /// The value of `--gw-priority`, since Engine 28.
    pub gw_priority: i64,
    /// The endpoint's options. Only reported when a single container is inspected.
    pub driver_opts: BTreeMap<String, String>,
}

/// An event in the response to `GET /events`.
pub(crate) struct Event {
    /// `container`, `network`, `daemon`, ...
    #[serde(rename = "Type")]
    pub kind: String,
    /// `start`, `die`, `connect`, ...
    pub action: String,
    /// The object of the event, such as a container.
    pub actor: Actor,
    /// When it happened, in nanoseconds since the Unix epoch.
    #[serde(rename = "timeNano")]
    pub time: u64,
}

/// The object of an [`Event`], such as a container.
pub(crate) struct Actor {
    /// The full ID.
    #[serde(rename = "ID")]
    pub id: String,
    /// The object's name, labels and other attributes.
    pub attributes: BTreeMap<String, String>,
}

/// The response to `GET /swarm/unlockkey`.
pub(crate) struct UnlockKey {
    /// The key that decrypts the managers' private keys; empty unless autolock is enabled.
    pub unlock_key: String,
}
}

/// The image that a container was created from.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ContainerImage {
    /// The container's full ID.
    pub container: String,
    /// The image's ID. That differs between the image stores, and with containerd's it covers all
    /// platforms.
    pub id: String,
    /// The image's name, such as `postgres:17`, or else its ID.
    pub name: String,
    /// The manifest that the container runs, if Docker has reported one.
    pub manifest: Option<Descriptor>,
}

impl SwarmInfo {
    /// Returns whether the Engine is in a swarm, or `None` if its state is inconclusive.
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
    /// Returns the network's subnets.
    pub fn subnets(&self) -> impl Iterator<Item = IpNet> {
        self.ipam
            .config
            .iter()
            .filter_map(|config| Some(config.subnet.parse::<IpNet>().ok()?.trunc()))
    }

    /// Returns the name of the device of a network with the driver `bridge`.
    pub fn bridge_name(&self) -> String {
        match self.options.get("com.docker.network.bridge.name") {
            Some(name) if !name.is_empty() => name.clone(),
            _ => generated_bridge_name(&self.id),
        }
    }
}

impl NetworkContainer {
    /// Returns the endpoint's IP addresses.
    pub fn addresses(&self) -> Vec<IpAddr> {
        addresses([&self.ipv4_address, &self.ipv6_address])
    }
}

fn addresses(texts: [&String; 2]) -> Vec<IpAddr> {
    texts
        .into_iter()
        .filter_map(|text| parse_address(text))
        .collect()
}

/// Parses the IP address from `ADDRESS` or `ADDRESS/LENGTH`.
pub fn parse_address(text: &str) -> Option<IpAddr> {
    text.split('/').next()?.parse().ok()
}

impl Container {
    /// Returns the container's primary name, or its ID if it has none. Names of the form
    /// `/other/alias`, which `--link` adds, are skipped.
    pub fn name(&self) -> &str {
        let mut names = self.names.iter().map(|name| name.trim_start_matches('/'));
        names.find(|name| !name.contains('/')).unwrap_or(&self.id)
    }

    /// Returns the container's image.
    pub fn source_image(&self) -> ContainerImage {
        ContainerImage {
            container: self.id.clone(),
            id: self.image_id.clone(),
            name: self.image.clone(),
            manifest: self.image_manifest_descriptor.clone(),
        }
    }
}

impl ContainerDetail {
    /// Returns the container's image.
    pub fn source_image(&self) -> ContainerImage {
        ContainerImage {
            container: self.id.clone(),
            id: self.image.clone(),
            name: self.config.image.clone(),
            manifest: self.image_manifest_descriptor.clone(),
        }
    }
}

impl HostConfig {
    /// Returns whether the container has `NET_ADMIN` or `SYS_ADMIN`, with which it can change
    /// network devices outside its own namespace.
    pub fn is_privileged(&self) -> bool {
        // Docker accepts capabilities in any case, and with or without their prefix.
        let is_admin = |name: &String| {
            let name = name.to_uppercase();
            ["NET_ADMIN", "SYS_ADMIN", "ALL"].contains(&name.trim_start_matches("CAP_"))
        };
        self.privileged || self.cap_add.iter().any(is_admin)
    }
}

impl EndpointSettings {
    /// Returns the endpoint's IP addresses.
    pub fn addresses(&self) -> Vec<IpAddr> {
        addresses([&self.ip_address, &self.global_ipv6_address])
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn capabilities_are_recognised_in_every_spelling() {
        let is_privileged = |json| from_value::<HostConfig>(json).unwrap().is_privileged();
        for name in ["NET_ADMIN", "CAP_NET_ADMIN", "cap_sys_admin", "all"] {
            assert!(is_privileged(json!({"CapAdd": ["CHOWN", name]})), "{name}");
        }
        assert!(is_privileged(json!({"CapAdd": null, "Privileged": true})));
        assert!(!is_privileged(json!({"CapAdd": ["NET_RAW"]})));
    }
}
