//! The settings table: the names, type, default, parser and help text of every setting.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use ipnet::{IpNet, Ipv4Net};
use regex_lite::Regex;
use serde::{Deserialize, Serialize};
use weave_common::docker_socket::DockerSocket;
use weave_common::peer_address::PeerAddress;
use weave_common::port_range::PortRange;
use weave_common::types::{DnsName, Secret};

use super::values::{
    self, DnsMode, LegacySocket, Scope, Show, any, named, number, parsed, some, switch,
};
use super::{AllocationInit, ControlPort, LogFilter, ProxyAddress, Source};

/// The defaults of the first `weave launch`, and of `weave daemon`. These settings are unset in a
/// plugin that was installed with `docker plugin install`.
pub const LAUNCH_DEFAULTS: [(&str, &str); 3] = [
    ("WEAVE_DNS", "auto"),
    ("WEAVE_LEGACY_SOCKETS", "true"),
    ("WEAVE_DEFAULT_NETWORK", "true"),
];

/// Settings that a running daemon can change. It also reads its password file again.
pub const RELOADABLE: [&str; 7] = [
    "WEAVE_PEERS",
    "WEAVE_TRUSTED_SUBNETS",
    "WEAVE_PUBLISH_PORTS",
    "WEAVE_PUBLISH_ADDRESSES",
    "WEAVE_STATUS_ADDR",
    "WEAVE_DNS_TTL",
    "LOG_LEVEL",
];

/// The syntax of a setting's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Shape {
    /// A single value.
    One,
    /// A list of values, separated by whitespace or commas.
    List,
    /// A boolean. The bare flag enables it, and `=false` disables it.
    Switch,
}

/// The definition of a setting.
#[derive(Debug)]
pub(super) struct Setting {
    /// The name of the setting's field in `Settings`.
    pub(super) key: &'static str,
    /// The environment variable, if any, followed by the primary flag and its aliases.
    pub(super) names: &'static [&'static str],
    /// The syntax of the value.
    pub(super) shape: Shape,
    /// Placeholder for the value in help output, such as `PORT`. Empty for a switch.
    pub(super) value_name: &'static str,
    /// One-line description, used in `--help` and the plugin manifest.
    pub(super) help: &'static str,
    /// Parses a value and assigns it, or appends it to a list. The error describes the expected
    /// format.
    pub(super) set: fn(&mut Settings, &str) -> values::ParseResult<()>,
    /// Formats the current value for display.
    pub(super) show: fn(&Settings) -> String,
}

/// Assigns a parsed value to its field, or appends it to a list that does not have it yet.
macro_rules! put {
    (List, $list:expr, $entry:expr) => {{
        let entry = $entry;
        if !$list.contains(&entry) {
            $list.push(entry);
        }
    }};
    ($_shape:ident, $field:expr, $value:expr) => {
        $field = $value
    };
}

/// Generates `Settings` and `SETTINGS` from a table. Each row holds the help text, then
/// `names => shape("VALUE_NAME") field: type = default, text display when unset;`, then the parser.
macro_rules! settings {
    ($(
        #[doc = $help:literal]
        $($name:literal),+ => $shape:ident $(($value_name:literal))?
            $field:ident: $type:ty = $default:expr $(, $none:expr)?;
            $read:expr,
    )*) => {
        /// The validated configuration of the daemon.
        #[derive(Debug, Clone)]
        #[allow(rustdoc::broken_intra_doc_links, reason = "brackets mark optional syntax")]
        pub struct Settings {
            $(#[doc = $help] pub $field: $type,)*
            /// Why input that may have held a password was rejected, if any was.
            pub lost_password: Option<String>,
            /// The source of each setting, by key. A missing one has its default.
            pub(super) sources: BTreeMap<&'static str, Source>,
        }

        impl Default for Settings {
            fn default() -> Self {
                Self {
                    $($field: $default,)*
                    lost_password: None,
                    sources: BTreeMap::new(),
                }
            }
        }

        /// All settings, in display order.
        pub(super) static SETTINGS: &[Setting] = &[$(Setting {
            key: stringify!($field),
            names: &[$($name),+],
            shape: Shape::$shape,
            value_name: concat!("" $(, $value_name)?),
            help: $help.trim_ascii(),
            set: |settings, text| {
                put!($shape, settings.$field, ($read)(text)?);
                Ok(())
            },
            show: |settings| {
                let text = settings.$field.show();
                $(let text = if text.is_empty() { $none.to_string() } else { text };)?
                text
            },
        },)*];
    };
}

settings! {
    /// Hosts to connect to, as HOST[:PORT], separated by spaces or commas
    "WEAVE_PEERS", "--peers" => List("HOSTS") peers: Vec<PeerAddress> = Vec::new(), "none";
        values::peer,

    /// Admit the hosts that have this password, instead of pairing or a swarm's certificates
    "WEAVE_PASSWORD", "--password" => One("PASSWORD") password: Option<Secret> = None, "not set";
        any,

    /// Read the password from the first line of this file
    "WEAVE_PASSWORD_FILE", "--password-file" =>
        One("FILE") password_file: Option<PathBuf> = None, "none";
        any,

    /// Do not encrypt traffic between hosts in these subnets
    "WEAVE_TRUSTED_SUBNETS", "--trusted-subnets" =>
        List("CIDRS") trusted_subnets: Vec<IpNet> = Vec::new(), "none";
        values::subnet,

    /// Network scope: global, local, or auto (global on a swarm node)
    "WEAVE_SCOPE", "--scope" => One("SCOPE") scope: Scope = Scope::Auto;
        named("`auto`, `global` or `local`"),

    /// MTU of container interfaces
    "WEAVE_MTU", "--mtu" =>
        One("BYTES") mtu: Option<u16> = None, "auto-detected";
        // From the size that every host must accept (RFC 791) to the maximum IP packet size.
        some(number(576..=u16::MAX, "a number of bytes from 576 to 65535")),

    /// Route multicast traffic from all containers to their Weave networks
    "WEAVE_MULTICAST", "--multicast", "--plugin-v2-multicast" => Switch multicast: bool = false;
        switch,

    /// Ports that this host opens for containers on other hosts, like 80,443,53/udp
    "WEAVE_PUBLISH_PORTS", "--publish-ports" =>
        One("PORTS") publish_ports: Vec<PortRange> = Vec::new(), "none";
        values::ports_or_none,

    /// Subnets of this host's addresses at which published ports are opened, or none
    "WEAVE_PUBLISH_ADDRESSES", "--publish-addresses" =>
        One("CIDRS") publish_addresses: Vec<IpNet> = values::all_addresses(), "none";
        values::subnets_or_none,

    /// TCP and UDP port of the mesh; VXLAN uses the next port
    "WEAVE_PORT", "--port" => One("PORT") port: ControlPort = ControlPort(6783);
        ControlPort::parse,

    /// Local address to bind to and advertise to other hosts
    "WEAVE_HOST", "--host" => One("IP") host: Option<IpAddr> = None, "all addresses";
        some(values::host_address),

    /// Name of this host in status output; defaults to the hostname
    "WEAVE_NICKNAME", "--nickname" => One("NAME") nickname: String = values::default_nickname();
        values::nickname,

    /// Serve status and metrics over HTTP on this address; empty to disable
    "WEAVE_STATUS_ADDR", "--status-addr" =>
        One("IP:PORT") status_addr: Option<SocketAddr> =
            Some((Ipv4Addr::LOCALHOST, 6782).into()), "off";
        values::status_address,

    /// Further DNS names under which clients reach the status server
    "--status-names" => List("NAMES") status_names: Vec<DnsName> = Vec::new(), "none";
        parsed,

    /// Connect only to the specified hosts
    "WEAVE_NO_DISCOVERY", "--no-discovery" => Switch no_discovery: bool = false;
        switch,

    /// Maximum number of connections to other hosts; 0 for no limit
    "WEAVE_CONN_LIMIT", "--conn-limit", "--connlimit" =>
        One("COUNT") conn_limit: Option<usize> = Some(200), "no limit";
        values::connection_limit,

    /// IP range to allocate container addresses from
    "IPALLOC_RANGE", "--ipalloc-range", "--iprange" =>
        One("CIDR") ipalloc_range: Ipv4Net = values::DEFAULT_RANGE;
        values::range,

    /// IPAM bootstrap mode: consensus[=COUNT], seed=HOST,... or observer
    "--ipalloc-init" => One("MODE") ipalloc_init: AllocationInit = AllocationInit::Consensus(None);
        parsed,

    /// Subnet of the default network `weave`
    "--ipalloc-default-subnet", "--ipsubnet" =>
        One("CIDR") ipalloc_default_subnet: Option<Ipv4Net> = None, "the entire range";
        some(values::range),

    /// Reclaim a host's IP ranges after it has been unreachable this long, or `never`
    "IPALLOC_TAKEOVER_AFTER", "--ipalloc-takeover-after" =>
        One("DURATION") ipalloc_takeover_after: Option<Duration> =
            Some(weave_common::types::TAKEOVER_AFTER), "never";
        values::takeover_after,

    /// Create the network `weave` on the default subnet
    "WEAVE_DEFAULT_NETWORK", "--default-network" => Switch default_network: bool = false;
        switch,

    /// Also serve container names on port 53 (true), do so only for the containers of `weave dns-args` (auto), or do not resolve them across hosts (false)
    "WEAVE_DNS", "--dns" => Switch dns: Option<DnsMode> = None, "only inside containers";
        some(values::dns_mode),

    /// Disable weaveDNS
    "--no-dns", "--without-dns" => Switch no_dns: bool = false;
        switch,

    /// Domain that weaveDNS serves
    "WEAVE_DNS_DOMAIN", "--dns-domain" => One("DOMAIN") dns_domain: DnsName = values::default_domain();
        values::domain,

    /// Address that weaveDNS listens on
    "WEAVE_DNS_LISTEN_ADDRESS", "--dns-listen-address" =>
        One("IP[:PORT]") dns_listen_address: Option<SocketAddr> = None, "the address of docker0";
        some(values::dns_address),

    /// TTL of weaveDNS records, in seconds
    "WEAVE_DNS_TTL", "--dns-ttl" => One("SECONDS") dns_ttl: u32 = 1;
        // At most 7 days (RFC 8767).
        number(0..=604_800, "a number of seconds from 0 to 604800"),

    /// Legacy drivers to serve: weave, weavemesh, true (both) or false
    "WEAVE_LEGACY_SOCKETS", "--legacy-sockets" =>
        One("DRIVERS") legacy_sockets: Vec<LegacySocket> = Vec::new(), "off";
        values::legacy_sockets,

    /// Docker Engine API socket, as unix:///PATH
    "WEAVE_DOCKER_SOCKET", "--docker-socket", "--docker-api" =>
        One("SOCKET") docker_socket: Option<DockerSocket> = None, DockerSocket::default();
        some(parsed),

    /// Address that the API proxy listens on: unix:///PATH or tcp://IP[:PORT]; repeatable
    "-H" => List("ADDRESS") proxy_listen: Vec<ProxyAddress> = Vec::new(), ProxyAddress::default();
        parsed,

    /// Accept remote proxy clients without TLS verification; they get root access
    "--proxy-insecure" => Switch proxy_insecure: bool = false;
        switch,

    /// Use TLS on the proxy's TCP listeners; by default inherited from dockerd
    "--tls" => Switch tls: bool = false;
        switch,

    /// Use TLS on the proxy's TCP listeners and verify client certificates
    "--tlsverify" => Switch tlsverify: bool = false;
        switch,

    /// Trust only client certificates signed by this CA
    "--tlscacert" => One("FILE") tlscacert: Option<PathBuf> = None, "none";
        any,

    /// Path to the proxy's TLS certificate
    "--tlscert" => One("FILE") tlscert: Option<PathBuf> = None, "none";
        any,

    /// Path to the proxy's TLS key
    "--tlskey" => One("FILE") tlskey: Option<PathBuf> = None, "none";
        any,

    /// Do not inherit TLS settings from dockerd
    "--no-detect-tls" => Switch no_detect_tls: bool = false;
        switch,

    /// Attach containers created through the proxy only if they set WEAVE_CIDR
    "--no-default-ipalloc" => Switch no_default_ipalloc: bool = false;
        switch,

    /// Do not add a multicast route to containers created through the proxy
    "--no-multicast-route" => Switch no_multicast_route: bool = false;
        switch,

    /// Derive a container's hostname from this label instead of its name
    "--hostname-from-label" => One("LABEL") hostname_from_label: Option<String> = None, "none";
        any,

    /// Rewrite the part of a container hostname that matches this regular expression
    "--hostname-match" => One("REGEX") hostname_match: Option<Regex> = None, "none";
        some(values::pattern),

    /// Replacement for --hostname-match; $1 is the first capture group
    "--hostname-replacement" => One("TEXT") hostname_replacement: Option<String> = None, "none";
        any,

    /// Log level (error, warning, info, debug or trace), also per module: info,ipam=debug
    "LOG_LEVEL", "--log-level" => One("LEVEL") log_level: LogFilter = LogFilter::default();
        LogFilter::parse,
}

/// Keys of the settings that need special handling.
pub(super) const PEERS: &str = "peers";
pub(super) const PASSWORD: &str = "password";
const PASSWORD_FILE: &str = "password_file";

/// The environment variable that holds additional command-line flags.
pub(super) const EXTRA_ARGS: &str = "EXTRA_ARGS";

/// The only variable for which the empty string is a value. Other empty variables count as unset.
pub(super) const MAY_BE_EMPTY: &str = "WEAVE_STATUS_ADDR";

impl Setting {
    /// Returns the canonical name: the environment variable if there is one, otherwise the flag.
    pub(super) const fn name(&self) -> &'static str {
        self.names[0]
    }

    /// Returns the environment variable, if any.
    pub(super) fn variable(&self) -> Option<&'static str> {
        let mut names = self.names.iter().copied();
        names.find(|name| !name.starts_with('-'))
    }

    /// Returns the primary flag.
    pub(super) fn flag(&self) -> Option<&'static str> {
        let mut names = self.names.iter().copied();
        names.find(|name| name.starts_with('-'))
    }

    /// Splits `text` into the entries of a list, or trims a single value.
    pub(super) fn entries<'a>(&self, text: &'a str) -> Vec<&'a str> {
        match self.shape {
            Shape::List => weave_common::text::words(text).collect(),
            // An existing mesh may use a password with its surrounding whitespace.
            _ if self.guards_mesh() || self.is_secret() => vec![text],
            _ => vec![text.trim()],
        }
    }

    /// Checks a single value or list entry. The error describes the expected format.
    pub(super) fn validate(&self, text: &str) -> values::ParseResult<()> {
        (self.set)(&mut Settings::default(), text)
    }

    /// Returns whether the value must never be displayed or logged.
    pub(super) fn is_secret(&self) -> bool {
        self.key == PASSWORD
    }

    /// Returns whether ignoring this setting would leave the mesh unauthenticated.
    pub(super) fn guards_mesh(&self) -> bool {
        [PASSWORD, PASSWORD_FILE].contains(&self.key)
    }
}

/// Looks up a setting by its key.
pub(super) fn by_key(key: &str) -> Option<&'static Setting> {
    SETTINGS.iter().find(|setting| setting.key == key)
}

/// Looks up a setting by its environment variable or one of its flags.
pub(super) fn by_name(name: &str) -> Option<&'static Setting> {
    SETTINGS
        .iter()
        .find(|setting| setting.names.contains(&name))
}

/// Returns the setting whose name is most similar to a misspelled `name`, by Jaro similarity.
pub(super) fn closest(name: &str) -> Option<&'static Setting> {
    // The threshold follows clap's own suggestions.
    const MIN_SIMILARITY: f64 = 0.8;

    let mut closest = None;
    let mut best_score = 0.0;
    for setting in SETTINGS {
        for candidate in setting.names {
            // Compare flags only with flags, and variables only with variables.
            if candidate.starts_with('-') != name.starts_with('-') {
                continue;
            }

            let score = strsim::jaro(stem(name), stem(candidate));
            if score > MIN_SIMILARITY && score >= best_score {
                closest = Some(setting);
                best_score = score;
            }
        }
    }
    closest
}

/// Removes the prefix that most names share, which would inflate their similarity.
fn stem(name: &str) -> &str {
    name.trim_start_matches("WEAVE_").trim_start_matches('-')
}

/// A setting and its effective value, as shown by `weave status settings`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct EffectiveSetting {
    /// The name of the setting's variable or flag.
    pub setting: String,
    /// The formatted value. For a password, this shows only whether one is set.
    pub value: String,
    /// The source of the value.
    pub source: Source,
    /// The setting's help text.
    pub help: String,
}

impl Settings {
    /// Returns every setting with its effective value and source. Passwords are redacted.
    pub fn effective(&self) -> Vec<EffectiveSetting> {
        SETTINGS
            .iter()
            .map(|setting| EffectiveSetting {
                setting: setting.name().to_owned(),
                value: self.display(setting),
                source: *self.sources.get(setting.key).unwrap_or(&Source::Default),
                help: setting.help.to_owned(),
            })
            .collect()
    }

    /// Formats the value of `setting` for display. Passwords are redacted.
    pub(super) fn display(&self, setting: &Setting) -> String {
        match setting.key {
            PASSWORD if self.password.is_some() => "set".to_owned(),
            _ => (setting.show)(self),
        }
    }

    /// Returns whether weaveDNS is enabled, which it is by default.
    pub fn resolves_names(&self) -> bool {
        self.dns != Some(DnsMode::Off) && !self.no_dns
    }

    /// Returns whether weaveDNS has its server, which takes a port of the host while it runs.
    pub fn serves_names(&self) -> bool {
        self.dns.is_some() && self.resolves_names()
    }

    /// Returns whether that server runs only for the containers of `weave dns-args`.
    pub fn serves_names_on_demand(&self) -> bool {
        self.dns == Some(DnsMode::Auto) && self.dns_listen_address.is_none()
    }

    /// Returns the subnet for networks that do not specify one.
    pub fn default_subnet(&self) -> IpNet {
        IpNet::V4(self.ipalloc_default_subnet.unwrap_or(self.ipalloc_range))
    }

    /// Returns the listen addresses of the Docker API proxy.
    pub fn proxy_addresses(&self) -> Vec<ProxyAddress> {
        if self.proxy_listen.is_empty() {
            vec![ProxyAddress::default()]
        } else {
            self.proxy_listen.clone()
        }
    }
}
