//! The flags and environment variables of Weave Net that are obsolete in this version.

/// Pairs of a migration hint and the space-separated names that it applies to. A flag that ends in
/// `=` takes a value, which may be passed as the next argument.
const RETIRED: &[(&str, &str)] = &[
    (
        "hosts are identified by a generated key; use --nickname to set a display name",
        "--name= --print-peer-name",
    ),
    (
        "Docker always restarts the plugin, even after a reboot, until you run `weave stop`",
        "--no-restart",
    ),
    ("hosts always persist across restarts", "--resume"),
    (
        "use --dns-listen-address",
        "--dns-effective-listen-address=",
    ),
    (
        "weaveDNS uses the host's resolver configuration and fixed timeouts",
        "--dns-fallback-timeout= --resolv-conf=",
    ),
    (
        "the transport to each host is selected automatically; see `weave status hosts`",
        "--no-fastdp --no-bridged-fastdp --datapath= --bufsz= --iface= \
         WEAVE_NO_FASTDP WEAVE_NO_BRIDGED_FASTDP",
    ),
    (
        "the daemon detects whether it runs as a plugin",
        "--plugin --plugin-v2",
    ),
    (
        "use WEAVE_LEGACY_SOCKETS to select the driver sockets",
        "--plugin-socket= --plugin-mesh-socket=",
    ),
    (
        "`weave launch` starts the proxy, and `weave stop-proxy` stops it",
        "--proxy",
    ),
    (
        "Docker itself writes a container's addresses to its /etc/hosts",
        "--no-rewrite-hosts",
    ),
    (
        "through the proxy, `docker inspect` always shows the address on the network `weave`",
        "--rewrite-inspect",
    ),
    (
        "packet logging is not supported; use tcpdump to capture traffic",
        "--pkt-debug",
    ),
    ("built-in profiling is not supported", "--profile="),
    (
        "the discovery service has shut down; specify hosts with WEAVE_PEERS",
        "--token= --peer-discovery-url=",
    ),
    (
        "use --host to set the address to bind to and advertise",
        "--advertise-address=",
    ),
    ("packets are always encapsulated", "--awsvpc"),
    (
        "outbound traffic uses Docker's own bridge",
        "--no-masq-local",
    ),
    (
        "commands use /run/weave/control.sock, which only root can access",
        "--http-addr= WEAVE_HTTP_ADDR",
    ),
    (
        "use --status-addr, which serves both status and metrics",
        "--metrics-addr=",
    ),
    (
        "use WEAVE_STATUS_ADDR, which serves both status and metrics",
        "WEAVE_METRICS_ADDR",
    ),
    (
        "the components that it connected now run in a single process",
        "--weave-bridge= --docker-bridge= --db-prefix= --proc-path= --host-root= --expect-npc",
    ),
    (
        "hosts negotiate the protocol version automatically",
        "--min-protocol-version=",
    ),
    ("use --ipalloc-init consensus=COUNT", "--init-peer-count="),
    ("use `weave version`", "--version"),
    ("use LOG_LEVEL=debug", "WEAVE_DEBUG"),
    (
        "this version does not support Kubernetes",
        "WEAVE_KUBERNETES_VERSION WEAVE_EXPOSE_IP WEAVE_CNI_PLUGIN_DIR",
    ),
    (
        "`weave launch` always starts its own version",
        "WEAVE_VERSION",
    ),
    (
        "the daemon runs as a Docker plugin, not in a container",
        "WEAVE_CONTAINER_NAME",
    ),
    (
        "the daemon runs as a Docker plugin, not in a container; pass settings to `weave launch`",
        "WEAVE_DOCKER_ARGS",
    ),
];

/// Returns the migration hint for an obsolete flag or variable, and whether it takes a value.
pub(super) fn by_name(name: &str) -> Option<(&'static str, bool)> {
    RETIRED.iter().find_map(|(hint, names)| {
        let mut names = names.split(' ');
        let found = names.find(|retired| retired.trim_end_matches('=') == name)?;
        Some((*hint, found.ends_with('=')))
    })
}

/// Returns every retired flag, and whether it takes a value.
pub(super) fn flags() -> impl Iterator<Item = (&'static str, bool)> {
    RETIRED
        .iter()
        .flat_map(|(_, names)| names.split(' '))
        .filter(|name| name.starts_with("--"))
        .map(|name| (name.trim_end_matches('='), name.ends_with('=')))
}
