//! Flags and variables of Weave Net that have no meaning here.

/// What replaced them, with their names. A flag that ends in `=` takes a value, which may be the next word.
const RETIRED: &[(&str, &str)] = &[
    (
        "a peer's identity is a key that it makes itself; --nickname labels it",
        "--name= --print-peer-name",
    ),
    (
        "Docker starts the plugin again, also after a reboot, until `weave stop`",
        "--no-restart",
    ),
    ("peers are always remembered", "--resume"),
    (
        "--dns-listen-address is where names are served",
        "--dns-effective-listen-address=",
    ),
    (
        "the host's own resolver configuration and fixed deadlines are used",
        "--dns-fallback-timeout= --resolv-conf=",
    ),
    (
        "the transport to each peer is chosen by itself, see `weave status peers`",
        "--no-fastdp --no-bridged-fastdp --datapath= --bufsz= --iface= \
         WEAVE_NO_FASTDP WEAVE_NO_BRIDGED_FASTDP",
    ),
    (
        "the daemon knows by itself whether it is the plugin",
        "--plugin --plugin-v2",
    ),
    (
        "WEAVE_LEGACY_SOCKETS names the sockets to serve",
        "--plugin-socket= --plugin-mesh-socket=",
    ),
    (
        "it comes with `weave launch`; `weave stop-proxy` ends it",
        "--proxy",
    ),
    (
        "Docker itself writes a container's addresses into its /etc/hosts",
        "--no-rewrite-hosts",
    ),
    (
        "docker inspect through the proxy always tells the address on the network `weave`",
        "--rewrite-inspect",
    ),
    (
        "--log-level trace shows the same and more",
        "--pkt-debug --profile=",
    ),
    (
        "the service it spoke to is gone; name peers with WEAVE_PEERS",
        "--token= --peer-discovery-url=",
    ),
    (
        "--host is the address to bind to and to tell others",
        "--advertise-address=",
    ),
    ("packets are always encapsulated", "--awsvpc"),
    (
        "the engine's own bridge carries what leaves our networks",
        "--no-masq-local",
    ),
    (
        "commands go through /run/weave/control.sock, which only root can open",
        "--http-addr= WEAVE_HTTP_ADDR",
    ),
    (
        "--status-addr is the one address of what can be read",
        "--metrics-addr=",
    ),
    (
        "WEAVE_STATUS_ADDR is the one address of what can be read",
        "WEAVE_METRICS_ADDR",
    ),
    (
        "it wired up parts of Weave Net that are one process here",
        "--weave-bridge= --docker-bridge= --db-prefix= --proc-path= --host-root= --expect-npc",
    ),
    (
        "peers agree on a version by themselves",
        "--min-protocol-version=",
    ),
    (
        "it is --ipalloc-init consensus=NUMBER",
        "--init-peer-count=",
    ),
    ("use `weave version`", "--version"),
    ("LOG_LEVEL=debug shows the same and more", "WEAVE_DEBUG"),
    (
        "this version has nothing for Kubernetes",
        "WEAVE_KUBERNETES_VERSION WEAVE_EXPOSE_IP WEAVE_CNI_PLUGIN_DIR",
    ),
    (
        "`weave launch` starts the version that it is itself",
        "WEAVE_VERSION",
    ),
    (
        "there is no container: Docker runs the plugin",
        "WEAVE_CONTAINER_NAME",
    ),
    (
        "there is no container: Docker runs the plugin, and settings are flags of `weave launch`",
        "WEAVE_DOCKER_ARGS",
    ),
];

/// Returns what replaced a flag or variable, and whether the flag takes a value.
pub(super) fn by_name(name: &str) -> Option<(&'static str, bool)> {
    RETIRED.iter().find_map(|(instead, names)| {
        let mut names = names.split(' ');
        let found = names.find(|retired| retired.trim_end_matches('=') == name)?;
        Some((*instead, found.ends_with('=')))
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
