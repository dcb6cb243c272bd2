//! How the values of settings are read from text, and shown.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use clap::ValueEnum;
use ipnet::{IpNet, Ipv4Net};
use regex_lite::Regex;
use serde::{Deserialize, Serialize};

use super::{AllocationInit, DockerSocket, PeerAddress, Port, ProxyAddress};
use crate::types::{DnsName, ParseError, Secret};

/// The range that peers share out among themselves where the settings name none.
pub const USUAL_RANGE: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(10, 32, 0, 0), 12);

/// After how long without contact a peer's addresses are taken over where the settings do not say: a day is longer
/// than a host is usually down for repair.
pub const TAKEOVER_AFTER: Duration = Duration::from_secs(24 * 3600);

/// The shortest time after which addresses are taken over: a shorter absence could be a restart.
const SHORTEST_TAKEOVER: Duration = Duration::from_secs(10);

/// The port of DNS.
const DNS_PORT: u16 = 53;

/// Longest nickname: the kernel's limit for host names (`HOST_NAME_MAX`).
const MAX_NICKNAME: usize = 64;

/// A value, or what is expected in place of a text that is none.
pub(super) type Read<T> = Result<T, &'static str>;

/// What the Engine is told of the networks' scope.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Scope {
    /// Global on a swarm node, local on a lone engine.
    Auto,
    /// Swarm's managers define the networks.
    #[value(alias = "swarm")]
    Global,
    /// Each engine defines its own networks.
    Local,
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&name(self))
    }
}

/// The lowest level of messages that are logged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum LogLevel {
    /// Errors.
    Error,
    /// Errors and warnings.
    #[value(alias = "warn")]
    Warning,
    /// Errors, warnings and changes.
    Info,
    /// All of these, and details of how changes come about.
    Debug,
    /// Everything, the libraries' own messages included.
    Trace,
}

/// A plugin socket by whose name swarm nodes, too, can make local-scope networks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum LegacySocket {
    /// The legacy driver `weave`.
    Weave,
    /// The driver `weavemesh`, the local-scope one of Weave Net.
    Weavemesh,
}

impl LegacySocket {
    /// The driver's name, that of the socket without `.sock`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Weave => "weave",
            Self::Weavemesh => "weavemesh",
        }
    }
}

/// Reads a text that is taken as it is.
pub(super) fn any<T: for<'a> From<&'a str>>(text: &str) -> Read<Option<T>> {
    Ok(Some(text.into()))
}

/// Reads a value that has more uses than the setting.
pub(super) fn parsed<T: FromStr<Err = ParseError>>(text: &str) -> Read<T> {
    text.parse().map_err(|error: ParseError| error.expected)
}

/// Reads one of a few words.
pub(super) fn named<T: ValueEnum>(expected: &'static str) -> impl Fn(&str) -> Read<T> {
    move |text| T::from_str(text, true).map_err(|_| expected)
}

/// Reads a number within a range.
pub(super) fn number<T: FromStr + PartialOrd>(
    range: RangeInclusive<T>,
    expected: &'static str,
) -> impl Fn(&str) -> Read<T> {
    move |text| {
        let number = text.parse().ok();
        number
            .filter(|number| range.contains(number))
            .ok_or(expected)
    }
}

/// Reads the value of a setting that has none by default.
pub(super) fn some<T>(read: impl Fn(&str) -> Read<T>) -> impl Fn(&str) -> Read<Option<T>> {
    move |text| read(text).map(Some)
}

pub(super) fn switch(text: &str) -> Read<bool> {
    match text.trim().to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" | "1" => Ok(true),
        "false" | "no" | "off" | "0" => Ok(false),
        _ => Err("`true` or `false`"),
    }
}

/// Reads a switch that is on with any text but those that mean off, as in Weave Net.
pub(super) fn loose_switch(text: &str) -> Read<bool> {
    Ok(!text.is_empty() && switch(text) != Ok(false))
}

/// Reads the number of a port: digits alone, and never 0.
pub(super) fn port_number(text: &str) -> Option<u16> {
    let digits = text.chars().all(|c| c.is_ascii_digit());
    let port = text.parse().ok().filter(|_| digits);
    port.filter(|port| *port != 0)
}

/// Reads a subnet of either family; host bits are dropped, an address stands for itself alone.
pub(super) fn subnet(text: &str) -> Read<IpNet> {
    let address = || text.parse::<IpAddr>().map(IpNet::from);
    let subnet = text.parse::<IpNet>().or_else(|_| address());
    subnet
        .map(|subnet| subnet.trunc())
        .map_err(|_| "a subnet like 192.0.2.0/24 or fd00::/64")
}

/// Reads a range to allocate from, of at least 4 addresses; host bits are dropped.
pub(super) fn range(text: &str) -> Read<Ipv4Net> {
    let range = text.parse::<Ipv4Net>().ok();
    range
        .filter(|range| (2..=30).contains(&range.prefix_len()))
        .map(|range| range.trunc())
        .ok_or("an IPv4 range like 10.32.0.0/12, with a prefix length from 2 to 30")
}

pub(super) fn takeover_after(text: &str) -> Read<Option<Duration>> {
    if text == "never" {
        return Ok(None);
    }
    let after = humantime::parse_duration(text).ok();
    let after = after.filter(|after| *after >= SHORTEST_TAKEOVER);
    after
        .map(Some)
        .ok_or("`never`, or at least ten seconds as in 90s, 1h or 7d")
}

/// Whether a socket can be bound to an address and be found there.
fn is_of_host(address: IpAddr) -> bool {
    !address.is_unspecified() && !address.is_multicast()
}

pub(super) fn address_of_host(text: &str) -> Read<IpAddr> {
    let address = text.parse().ok().filter(|address| is_of_host(*address));
    address.ok_or("an IP address of this host, like 192.0.2.1")
}

/// Reads where weaveDNS listens. That is one address, as an answer must come from the address that was asked.
pub(super) fn dns_address(text: &str) -> Read<SocketAddr> {
    let address = text.parse().map(|ip| SocketAddr::new(ip, DNS_PORT));
    let address = address.or_else(|_| text.parse::<SocketAddr>()).ok();
    address
        .filter(|address| is_of_host(address.ip()) && address.port() != 0)
        .ok_or("one address of this host as `address` or `address:port`, like 172.17.0.1")
}

pub(super) fn status_address(text: &str) -> Read<Option<SocketAddr>> {
    if text.is_empty() || text.eq_ignore_ascii_case("off") {
        return Ok(None);
    }
    let address = match text.strip_prefix(':').and_then(port_number) {
        Some(port) => Some((Ipv4Addr::UNSPECIFIED, port).into()),
        None => text.parse::<SocketAddr>().ok(),
    };
    address
        .filter(|address| address.port() != 0)
        .map(Some)
        .ok_or("`address:port` like 127.0.0.1:6782, or nothing to switch it off")
}

pub(super) fn connection_limit(text: &str) -> Read<Option<usize>> {
    let limit = text.parse::<u32>();
    limit
        .map(|limit| Some(limit as usize).filter(|limit| *limit > 0))
        .map_err(|_| "a number of connections, 0 for no limit")
}

pub(super) fn nickname(text: &str) -> Read<String> {
    let fits = (1..=MAX_NICKNAME).contains(&text.chars().count());
    match fits && !text.chars().any(char::is_control) {
        true => Ok(text.to_owned()),
        false => Err("1 to 64 printable characters"),
    }
}

/// The name of this host, or `weave` where it has none.
pub(super) fn name_of_host() -> String {
    let name = nix::unistd::gethostname().ok();
    let name = name.and_then(|name| nickname(name.to_str()?).ok());
    name.unwrap_or_else(|| "weave".to_owned())
}

/// The usual domain of weaveDNS.
pub(super) fn weave_local() -> DnsName {
    // The text is a name.
    "weave.local".parse().expect("a domain")
}

pub(super) fn domain(text: &str) -> Read<DnsName> {
    text.parse().map_err(|_| "a domain like `weave.local`")
}

pub(super) fn legacy_sockets(text: &str) -> Read<Vec<LegacySocket>> {
    match switch(text) {
        Ok(true) => return Ok(LegacySocket::value_variants().to_vec()),
        Ok(false) => return Ok(Vec::new()),
        Err(_) => {}
    }
    let socket = named("`true` for both, or the names to serve: `weave`, `weavemesh`");
    let names = text.split([',', ' ']).filter(|name| !name.is_empty());
    let sockets: BTreeSet<LegacySocket> = names.map(socket).collect::<Result<_, _>>()?;
    Ok(sockets.into_iter().collect())
}

pub(super) fn pattern(text: &str) -> Read<Regex> {
    Regex::new(text).map_err(|_| "a regular expression like ^aws-(.*)$")
}

/// A value that status can show.
pub(super) trait Show {
    /// What is between several of them.
    const BETWEEN: &str = " ";

    /// The value as people may see it; empty where there is none.
    fn show(&self) -> String;
}

impl<T: Show> Show for Option<T> {
    fn show(&self) -> String {
        self.as_ref().map_or_else(String::new, T::show)
    }
}

impl<T: Show> Show for Vec<T> {
    fn show(&self) -> String {
        let all: Vec<_> = self.iter().map(T::show).collect();
        all.join(T::BETWEEN)
    }
}

impl Show for LegacySocket {
    const BETWEEN: &str = ",";

    fn show(&self) -> String {
        self.name().to_owned()
    }
}

macro_rules! show {
    ($($($type:ty),+ => $show:expr;)*) => {
        $($(impl Show for $type {
            fn show(&self) -> String {
                let show: fn(&$type) -> String = $show;
                show(self)
            }
        })+)*
    };
}

show! {
    bool => |is_on| if *is_on { "on" } else { "off" }.to_owned();
    Secret => |_| "set".to_owned();
    PathBuf => |path| path.display().to_string();
    Duration => |time| humantime::format_duration(*time).to_string();
    Port => |port| port.0.to_string();
    Scope, LogLevel => name;
    u16, u32, usize, String, Regex, IpAddr, SocketAddr, IpNet, Ipv4Net, DnsName => ToString::to_string;
    PeerAddress, ProxyAddress, DockerSocket, AllocationInit => ToString::to_string;
}

/// One of a few words.
fn name<T: ValueEnum>(value: &T) -> String {
    let value = value.to_possible_value();
    value.map_or_else(String::new, |value| value.get_name().to_owned())
}
