//! The one table of settings: their names, types and defaults, how they are read, and what they are for.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use ipnet::{IpNet, Ipv4Net};
use regex_lite::Regex;
use serde::{Deserialize, Serialize};

use super::values::{
    self, LegacySocket, LogLevel, Scope, Show, any, named, number, parsed, some, switch,
};
use super::{AllocationInit, DockerSocket, PasswordState, PeerAddress, Port, ProxyAddress, Source};
use crate::types::{DnsName, Secret};

/// The settings that are on where an operator starts the daemon and says nothing else, and off in a plugin that was pulled.
pub const ON_AFTER_LAUNCH: [&str; 3] =
    ["WEAVE_DNS", "WEAVE_LEGACY_SOCKETS", "WEAVE_DEFAULT_NETWORK"];

/// How the text of a setting is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Shape {
    /// The text is one value.
    One,
    /// The text is a list of values, separated by blanks or commas.
    List,
    /// The setting is switched on by naming its flag; `=false` switches it off.
    Switch,
}

/// What is known of a setting apart from its value.
#[derive(Debug)]
pub(super) struct Setting {
    /// The name of the setting's field in `Settings`.
    pub(super) key: &'static str,
    /// The setting's variable, if it has one, and its flags, the usual one first.
    pub(super) names: &'static [&'static str],
    /// How the setting's text is read.
    pub(super) shape: Shape,
    /// Placeholder for the value in help output, such as `PORT`. Empty for a switch.
    pub(super) value_name: &'static str,
    /// The purpose of the setting, as help texts show it.
    pub(super) help: &'static str,
    /// Gives the setting the value of a text, or a list one more entry. The error says what is expected.
    pub(super) set: fn(&mut Settings, &str) -> Result<(), &'static str>,
    /// The setting's value as text.
    pub(super) show: fn(&Settings) -> String,
}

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
/// `names => shape("VALUE_NAME") field: type = default, text shown when unset;`, then the parser.
macro_rules! settings {
    ($(
        #[doc = $help:literal]
        $($name:literal),+ => $shape:ident $(($value_name:literal))?
            $field:ident: $type:ty = $default:expr $(, $none:expr)?;
            $read:expr,
    )*) => {
        /// Everything an operator can decide, validated.
        #[derive(Debug, Clone)]
        #[allow(rustdoc::broken_intra_doc_links, reason = "brackets are around what may be left out")]
        pub struct Settings {
            $(#[doc = $help] pub $field: $type,)*
            /// The source of `password`.
            pub password_state: PasswordState,
            /// The sources of all settings that are not left as they are by default, by their keys.
            pub(super) sources: BTreeMap<&'static str, Source>,
        }

        impl Default for Settings {
            fn default() -> Self {
                Self {
                    $($field: $default,)*
                    password_state: PasswordState::NotSet,
                    sources: BTreeMap::new(),
                }
            }
        }

        /// All settings, in the order in which they are shown.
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
    /// Peers to connect to, as HOST[:PORT], separated by spaces or commas
    "WEAVE_PEERS", "--peers" => List("HOSTS") peers: Vec<PeerAddress> = Vec::new(), "none";
        parsed,

    /// Authenticate peers and encrypt all traffic with this password
    "WEAVE_PASSWORD", "--password" => One("PASSWORD") password: Option<Secret> = None, "not set";
        any,

    /// Also accept this previous password while the password is being rotated
    "WEAVE_PASSWORD_OLD", "--password-old" =>
        One("PASSWORD") password_old: Option<Secret> = None, "not set";
        any,

    /// Read the password (line 1) and the previous password (line 2) from this file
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
        One("BYTES") mtu: Option<u16> = None, "found from the path to the peers";
        // From what every host must accept (RFC 791) to the largest packet there is.
        some(number(576..=u16::MAX, "a number of bytes from 576 to 65535")),

    /// Route multicast traffic from all containers to their Weave networks
    "WEAVE_MULTICAST", "--multicast", "--plugin-v2-multicast" => Switch multicast: bool = false;
        values::loose_switch,

    /// TCP and UDP port of the mesh; VXLAN uses the next port
    "WEAVE_PORT", "--port" => One("PORT") port: Port = Port(6783);
        Port::read,

    /// Local address to bind to and advertise to peers
    "WEAVE_HOST", "--host" => One("IP") host: Option<IpAddr> = None, "all addresses";
        some(values::address_of_host),

    /// Name of this peer in status output; defaults to the hostname
    "WEAVE_NICKNAME", "--nickname" => One("NAME") nickname: String = values::name_of_host();
        values::nickname,

    /// Serve status and metrics over HTTP on this address; empty to disable
    "WEAVE_STATUS_ADDR", "--status-addr" =>
        One("IP:PORT") status_addr: Option<SocketAddr> =
            Some((Ipv4Addr::LOCALHOST, 6782).into()), "off";
        values::status_address,

    /// Connect only to the specified peers
    "WEAVE_NO_DISCOVERY", "--no-discovery" => Switch no_discovery: bool = false;
        switch,

    /// Maximum number of peer connections; 0 for no limit
    "WEAVE_CONN_LIMIT", "--conn-limit", "--connlimit" =>
        One("COUNT") conn_limit: Option<usize> = Some(200), "no limit";
        values::connection_limit,

    /// IP range to allocate container addresses from
    "IPALLOC_RANGE", "--ipalloc-range", "--iprange" =>
        One("CIDR") ipalloc_range: Ipv4Net = values::USUAL_RANGE;
        values::range,

    /// IPAM bootstrap mode: consensus[=COUNT], seed=PEER,... or observer
    "--ipalloc-init" => One("MODE") ipalloc_init: AllocationInit = AllocationInit::Consensus(None);
        parsed,

    /// Subnet for networks that do not specify one
    "--ipalloc-default-subnet", "--ipsubnet" =>
        One("CIDR") ipalloc_default_subnet: Option<Ipv4Net> = None, "the whole range";
        some(values::range),

    /// Reclaim a peer's IP ranges after it has been unreachable this long, or `never`
    "IPALLOC_TAKEOVER_AFTER", "--ipalloc-takeover-after" =>
        One("DURATION") ipalloc_takeover_after: Option<Duration> =
            Some(values::TAKEOVER_AFTER), "never";
        values::takeover_after,

    /// Create the network `weave` on the default subnet
    "WEAVE_DEFAULT_NETWORK", "--default-network" => Switch default_network: bool = false;
        switch,

    /// Resolve container names across hosts (weaveDNS)
    "WEAVE_DNS", "--dns" => Switch dns: bool = false;
        switch,

    /// Disable weaveDNS
    "--no-dns", "--without-dns" => Switch no_dns: bool = false;
        switch,

    /// Domain that weaveDNS serves
    "WEAVE_DNS_DOMAIN", "--dns-domain" => One("DOMAIN") dns_domain: DnsName = values::weave_local();
        values::domain,

    /// Address that weaveDNS listens on
    "WEAVE_DNS_LISTEN_ADDRESS", "--dns-listen-address" =>
        One("IP[:PORT]") dns_listen_address: Option<SocketAddr> = None, "the address of docker0";
        some(values::dns_address),

    /// TTL of weaveDNS records, in seconds
    "WEAVE_DNS_TTL", "--dns-ttl" => One("SECONDS") dns_ttl: u32 = 1;
        // A week at most (RFC 8767).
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

    /// Allow remote proxy clients without TLS verification, which gives them root access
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

    /// Log level: error, warning, info, debug or trace
    "LOG_LEVEL", "--log-level" => One("LEVEL") log_level: LogLevel = LogLevel::Info;
        named("`error`, `warning`, `info`, `debug` or `trace`"),
}

/// The keys of settings that are more than a value.
pub(super) const PEERS: &str = "peers";
pub(super) const PASSWORD: &str = "password";
pub(super) const PASSWORD_OLD: &str = "password_old";
pub(super) const PASSWORD_FILE: &str = "password_file";

/// The variable that holds flags.
pub(super) const EXTRA_ARGS: &str = "EXTRA_ARGS";

/// The variable whose empty text is a value. Another variable that is empty makes no setting.
pub(super) const MAY_BE_EMPTY: &str = "WEAVE_STATUS_ADDR";

impl Setting {
    /// The setting's usual name: the variable, or else the flag.
    pub(super) const fn name(&self) -> &'static str {
        self.names[0]
    }

    /// The setting's variable, if it has one.
    pub(super) fn variable(&self) -> Option<&'static str> {
        let mut names = self.names.iter().copied();
        names.find(|name| !name.starts_with('-'))
    }

    /// The setting's usual flag.
    pub(super) fn flag(&self) -> Option<&'static str> {
        let mut names = self.names.iter().copied();
        names.find(|name| name.starts_with('-'))
    }

    /// Splits `text` into the entries of a list, or trims a single value.
    pub(super) fn entries<'a>(&self, text: &'a str) -> Vec<&'a str> {
        let is_separator = |c: char| c == ',' || c.is_whitespace();
        match self.shape {
            Shape::List => text.split(is_separator).filter(|e| !e.is_empty()).collect(),
            // Surrounding whitespace is significant in a password.
            _ if self.protects() || self.is_secret() => vec![text],
            _ => vec![text.trim()],
        }
    }

    /// Whether nobody may see the value.
    pub(super) fn is_secret(&self) -> bool {
        [PASSWORD, PASSWORD_OLD].contains(&self.key)
    }

    /// Whether the mesh would be open if the setting were ignored.
    pub(super) fn protects(&self) -> bool {
        [PASSWORD, PASSWORD_FILE].contains(&self.key)
    }
}

/// The setting with this key.
pub(super) fn by_key(key: &str) -> Option<&'static Setting> {
    SETTINGS.iter().find(|setting| setting.key == key)
}

/// The setting with this variable or flag.
pub(super) fn by_name(name: &str) -> Option<&'static Setting> {
    SETTINGS
        .iter()
        .find(|setting| setting.names.contains(&name))
}

/// The setting that was probably meant by a name that none has.
pub(super) fn near(name: &str) -> Option<&'static Setting> {
    // As alike as clap asks of its own suggestions.
    const ALIKE: f64 = 0.8;
    // Nearly all begin alike; the rest is what tells them apart.
    fn rest(name: &str) -> &str {
        name.trim_start_matches("WEAVE_").trim_start_matches('-')
    }
    let alike = |other: &&str| match other.starts_with('-') == name.starts_with('-') {
        true => strsim::jaro(rest(name), rest(other)),
        false => 0.0,
    };
    let likeness = |setting: &'static Setting| {
        let names = setting.names.iter().map(alike);
        (setting, names.fold(0.0, f64::max))
    };
    let settings = SETTINGS.iter().map(likeness);
    let likely = settings.filter(|(_, likeness)| *likeness > ALIKE);
    let nearest = likely.max_by(|(_, a), (_, b)| a.total_cmp(b));
    nearest.map(|(setting, _)| setting)
}

/// A setting with its value, as status shows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InForce {
    /// The name of the setting's variable or flag.
    pub setting: String,
    /// The setting's value; for the password only whether there is one.
    pub value: String,
    /// The source of the value.
    pub source: Source,
    /// The purpose of the setting.
    pub help: String,
}

impl Settings {
    /// All settings with their values and who made them; no password.
    pub fn in_force(&self) -> Vec<InForce> {
        let entry = |setting: &Setting| {
            let source = self.sources.get(setting.key);
            InForce {
                setting: setting.name().to_owned(),
                value: self.shown(setting),
                source: source.copied().unwrap_or(Source::Default),
                help: setting.help.to_owned(),
            }
        };
        SETTINGS.iter().map(entry).collect()
    }

    /// The value of a setting, as people may see it.
    pub(super) fn shown(&self, setting: &Setting) -> String {
        match setting.key {
            PASSWORD => self.password_state.to_string(),
            _ => (setting.show)(self),
        }
    }

    /// The subnet of networks that name none.
    pub fn default_subnet(&self) -> IpNet {
        IpNet::V4(self.ipalloc_default_subnet.unwrap_or(self.ipalloc_range))
    }

    /// The addresses on which the Docker API proxy listens.
    pub fn proxy_addresses(&self) -> Vec<ProxyAddress> {
        match self.proxy_listen.is_empty() {
            true => vec![ProxyAddress::default()],
            false => self.proxy_listen.clone(),
        }
    }
}
