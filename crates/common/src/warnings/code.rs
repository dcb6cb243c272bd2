//! The codes that identify each kind of warning.

/// A kind of warning. Operators silence alerts by its name, so that must never change.
///
/// Each has a row in `docs/guides/troubleshooting.md`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Code(&'static str);

impl Code {
    /// Returns the name, such as `host-unreachable`.
    pub fn name(self) -> &'static str {
        self.0
    }
}

macro_rules! codes {
    ($($constant:ident = $name:literal,)*) => {
        impl Code {
            $(
                #[doc = concat!("`", $name, "`")]
                pub const $constant: Self = Self($name);
            )*

            /// The names of all codes.
            pub const NAMES: &[&str] = &[$($name),*];
        }
    };
}

codes! {
    // Hosts and traffic.
    HOST_UNREACHABLE = "host-unreachable",
    HOST_STOPPED = "host-stopped",
    HOST_ISOLATED = "host-isolated",
    HOST_REFUSED = "host-refused",
    HOST_SHUT_OUT = "host-shut-out",
    HOST_REMOVED = "host-removed",
    NODE_REMOVED = "node-removed",
    HOST_CLONED = "host-cloned",
    HOST_INCOMPATIBLE = "host-incompatible",
    HOSTNAME_UNRESOLVED = "hostname-unresolved",
    PASSWORD_REFUSED = "password-refused",
    PASSWORD_OUTDATED = "password-outdated",
    MESH_SPLIT = "mesh-split",
    MESH_UNAVAILABLE = "mesh-unavailable",
    MESH_PORTS_DIFFER = "mesh-ports-differ",
    GOSSIP_FAILED = "gossip-failed",
    PATH_DOWN = "path-down",
    PATH_LOSSY = "path-lossy",
    PATH_SLOW = "path-slow",
    PATH_OFF_NETWORK = "path-off-network",
    TUNNEL_FAILED = "tunnel-failed",
    VXLAN_FAILED = "vxlan-failed",

    // This host.
    DATAPATH_FAILED = "datapath-failed",
    DEVICE_FAILED = "device-failed",
    KERNEL_FEATURE = "kernel-feature",
    FIREWALL_FAILED = "firewall-failed",
    LISTEN_FAILED = "listen-failed",
    CONTROL_SOCKET = "control-socket",
    SETTING_INVALID = "setting-invalid",
    STATE_UNREADABLE = "state-unreadable",
    STATE_UNWRITABLE = "state-unwritable",
    DOCKER_DOWN = "docker-down",
    DOCKER_SLOW = "docker-slow",
    DOCKER_INCOMPATIBLE = "docker-incompatible",
    DAEMON_SLOW = "daemon-slow",
    PROXY_FAILED = "proxy-failed",
    MORE_WARNINGS = "more-warnings",

    // Networks and addresses.
    NETWORK_SPLIT = "network-split",
    NETWORK_MERGED = "network-merged",
    NETWORK_HIDDEN = "network-hidden",
    NETWORK_OVERLAP = "network-overlap",
    NETWORK_REMOVED = "network-removed",
    NETWORK_INVALID = "network-invalid",
    NETWORK_FULL = "network-full",
    NETWORK_ATTACHABLE = "network-attachable",
    DEFAULT_NETWORK = "default-network",
    SCOPE_OUTDATED = "scope-outdated",
    ROUTE_OVERLAP = "route-overlap",
    NO_ADDRESSES = "no-addresses",
    ADDRESS_CONFLICT = "address-conflict",
    SWARM_ADDRESS_CONFLICT = "swarm-address-conflict",
    MAC_CONFLICT = "mac-conflict",
    FIXED_ADDRESS = "fixed-address",

    // Containers and services.
    CONTAINER_CUT_OFF = "container-cut-off",
    CONTAINER_NAMESPACE = "container-namespace",
    START_REFUSED = "start-refused",
    ATTACH_FAILED = "attach-failed",
    LABEL_UNKNOWN = "label-unknown",
    LABEL_INEFFECTIVE = "label-ineffective",
    SERVICE_FAILING = "service-failing",
    SERVICE_NAME_SHARED = "service-name-shared",
    NAME_LOST = "name-lost",
    SWARM_NO_LEADER = "swarm-no-leader",
    VIRTUAL_IP_FAILED = "virtual-ip-failed",
    DNS_NOT_LISTENING = "dns-not-listening",
    DNS_NOT_INTERCEPTED = "dns-not-intercepted",
    CATALOG_WITHHELD = "catalog-withheld",
    CATALOG_CONFLICT = "catalog-conflict",
    CATALOG_FAILED = "catalog-failed",

    // Ports and policy.
    PORT_TAKEN = "port-taken",
    PORT_CONFLICT = "port-conflict",
    PORT_CLOSED = "port-closed",
    PORT_FULL = "port-full",
    PORT_DIVERTED = "port-diverted",
    DOCKER_PORTS = "docker-ports",
    BRIDGE_DEFAULTS = "bridge-defaults",
    GATEWAY_FAILED = "gateway-failed",
    GATEWAY_OVERLAP = "gateway-overlap",
    FORWARDING_BLOCKED = "forwarding-blocked",
    POLICY_NOT_ENFORCED = "policy-not-enforced",
    POLICY_GAP = "policy-gap",
    POLICY_LABELS = "policy-labels",
    POLICY_DIFFERS = "policy-differs",
    POLICY_LOCKOUT = "policy-lockout",
    POLICY_DROPPED = "policy-dropped",
}
