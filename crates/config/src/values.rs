//! Parsers and formatters for setting values.

use std::borrow::Cow;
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
use weave_common::docker_socket::DockerSocket;
use weave_common::peer_address::PeerAddress;
use weave_common::peer_address::port_number;
use weave_common::port_range::PortRange;
use weave_common::subnet;
use weave_common::text::{unquote, words};
use weave_common::types::{DnsName, ParseError, Secret, parse_bool};

use super::{AllocationInit, ControlPort, ProxyAddress};

/// Default IP allocation range.
pub(super) const DEFAULT_RANGE: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(10, 32, 0, 0), 12);

/// Minimum takeover delay. A peer that is unreachable for less time may just be restarting.
const MIN_TAKEOVER_AFTER: Duration = Duration::from_secs(10);

/// Default port of weaveDNS.
const DNS_PORT: u16 = 53;

/// Maximum nickname length, in characters. Matches the kernel's `HOST_NAME_MAX`.
const MAX_NICKNAME: usize = 64;

/// A parsed value, or a description of the expected format.
pub(super) type ParseResult<T> = Result<T, Cow<'static, str>>;

/// The value of `WEAVE_DNS`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DnsMode {
    /// Names do not resolve across hosts.
    Off,
    /// The server runs while a container needs it.
    Auto,
    /// The server always runs.
    On,
}

impl Show for DnsMode {
    fn show(&self) -> String {
        match self {
            Self::Auto => "auto".to_owned(),
            mode => (*mode == Self::On).show(),
        }
    }
}

/// The network scope that the driver reports to Docker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Scope {
    /// Global on a swarm node, local on a standalone host.
    Auto,
    /// Networks are defined by the swarm managers.
    #[value(alias = "swarm")]
    Global,
    /// Networks are defined on each host.
    Local,
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&name(self))
    }
}

/// A legacy driver socket. These drivers can create local-scope networks even on a swarm node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum LegacySocket {
    /// The legacy driver `weave`.
    Weave,
    /// The legacy driver `weavemesh`, which is Weave Net 2.x's local-scope driver.
    Weavemesh,
}

impl LegacySocket {
    /// Returns the driver name, which is the socket's file name without `.sock`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Weave => "weave",
            Self::Weavemesh => "weavemesh",
        }
    }
}

/// Accepts any string unchanged.
pub(super) fn any<T: for<'a> From<&'a str>>(text: &str) -> ParseResult<Option<T>> {
    Ok(Some(text.into()))
}

/// Parses a value with its `FromStr` implementation.
pub(super) fn parsed<T: FromStr<Err = ParseError>>(text: &str) -> ParseResult<T> {
    text.parse().map_err(|error: ParseError| error.expected)
}

/// Parses the address of a host.
pub(super) fn peer(text: &str) -> ParseResult<PeerAddress> {
    PeerAddress::parse_input(text).map_err(|error| error.expected)
}

/// Returns a case-insensitive parser for the variants of an enum.
pub(super) fn named<T: ValueEnum>(expected: &'static str) -> impl Fn(&str) -> ParseResult<T> {
    move |text| T::from_str(text, true).map_err(|_| expected.into())
}

/// Returns a parser for numbers within `range`.
pub(super) fn number<T: FromStr + PartialOrd>(
    range: RangeInclusive<T>,
    expected: &'static str,
) -> impl Fn(&str) -> ParseResult<T> {
    move |text| match text.parse() {
        Ok(number) if range.contains(&number) => Ok(number),
        _ => Err(expected.into()),
    }
}

/// Adapts a parser to an optional setting.
pub(super) fn some<T>(
    read: impl Fn(&str) -> ParseResult<T>,
) -> impl Fn(&str) -> ParseResult<Option<T>> {
    move |text| read(text).map(Some)
}

pub(super) fn switch(text: &str) -> ParseResult<bool> {
    parse_bool(text).map_err(|_| "`true` or `false`".into())
}

pub(super) fn dns_mode(text: &str) -> ParseResult<DnsMode> {
    match switch(text) {
        Ok(true) => Ok(DnsMode::On),
        Ok(false) => Ok(DnsMode::Off),
        Err(_) if unquote(text).eq_ignore_ascii_case("auto") => Ok(DnsMode::Auto),
        Err(_) => Err("`true`, `false` or `auto`".into()),
    }
}

/// Parses an IPv4 or IPv6 subnet. A bare address is a /32 or /128.
pub(super) fn subnet(text: &str) -> ParseResult<IpNet> {
    let subnet = subnet::parse(text).map_err(|error| error.expected)?;
    subnet.ok_or("a subnet like 192.0.2.0/24 or fd00::/64".into())
}

/// Returns the subnets that contain every address.
pub(super) fn all_addresses() -> Vec<IpNet> {
    vec![Ipv4Net::default().into(), ipnet::Ipv6Net::default().into()]
}

/// Parses a list of the subnets in which a host listens, or `none`.
pub(super) fn subnets_or_none(text: &str) -> ParseResult<Vec<IpNet>> {
    list_or_none(text, |entry| {
        let subnet = subnet::parse_local(entry).map_err(|error| error.expected)?;
        subnet.ok_or("`none`, or addresses and subnets like 192.0.2.0/24".into())
    })
}

/// Parses a list of ports and port ranges, or `none`.
pub(super) fn ports_or_none(text: &str) -> ParseResult<Vec<PortRange>> {
    list_or_none(text, |entry| {
        let range = entry.parse();
        range.map_err(|_| "`none`, or ports like 80,443,53/udp,8000-8099".into())
    })
}

fn list_or_none<T>(list: &str, parse: impl Fn(&str) -> ParseResult<T>) -> ParseResult<Vec<T>> {
    if unquote(list).eq_ignore_ascii_case("none") {
        return Ok(Vec::new());
    }
    words(list).map(parse).collect()
}

/// Parses an allocation range of at least 4 addresses.
pub(super) fn range(text: &str) -> ParseResult<Ipv4Net> {
    match subnet::parse(text).map_err(|error| error.expected)? {
        Some(IpNet::V4(range)) if (2..=30).contains(&range.prefix_len()) => Ok(range),
        _ => Err("an IPv4 range like 10.32.0.0/12, with a prefix length from 2 to 30".into()),
    }
}

pub(super) fn takeover_after(text: &str) -> ParseResult<Option<Duration>> {
    if text.eq_ignore_ascii_case("never") {
        return Ok(None);
    }
    match humantime::parse_duration(text) {
        Ok(delay) if delay >= MIN_TAKEOVER_AFTER => Ok(Some(delay)),
        _ => Err("`never`, or a duration of at least 10s, like 90s, 1h or 7d".into()),
    }
}

/// Returns whether `address` identifies a single host, so it is neither a wildcard nor multicast.
fn is_unicast(address: IpAddr) -> bool {
    !address.is_unspecified() && !address.is_multicast()
}

pub(super) fn host_address(text: &str) -> ParseResult<IpAddr> {
    match text.parse() {
        Ok(address) if is_unicast(address) => Ok(address),
        _ => Err("an IP address of this host, like 192.0.2.1".into()),
    }
}

/// Parses the weaveDNS listen address. Wildcards are rejected, because a response must come from
/// the address that the query was sent to.
pub(super) fn dns_address(text: &str) -> ParseResult<SocketAddr> {
    let address = match text.parse() {
        Ok(ip) => Ok(SocketAddr::new(ip, DNS_PORT)),
        Err(_) => text.parse::<SocketAddr>(),
    };
    match address {
        Ok(address) if is_unicast(address.ip()) && address.port() != 0 => Ok(address),
        _ => Err("IP[:PORT] with a specific address of this host, like 172.17.0.1".into()),
    }
}

pub(super) fn status_address(text: &str) -> ParseResult<Option<SocketAddr>> {
    if text.is_empty() || text.eq_ignore_ascii_case("off") {
        return Ok(None);
    }

    // As in Go, `:PORT` stands for all addresses.
    if let Some(port) = text.strip_prefix(':').and_then(port_number) {
        return Ok(Some((Ipv4Addr::UNSPECIFIED, port).into()));
    }

    match text.parse::<SocketAddr>() {
        Ok(address) if address.port() != 0 => Ok(Some(address)),
        _ => Err("IP:PORT, like 127.0.0.1:6782, or an empty value to disable".into()),
    }
}

pub(super) fn connection_limit(text: &str) -> ParseResult<Option<usize>> {
    match text.parse::<u32>() {
        Ok(0) => Ok(None),
        Ok(limit) => Ok(Some(limit as usize)),
        Err(_) => Err("a number of connections, or 0 for no limit".into()),
    }
}

pub(super) fn nickname(text: &str) -> ParseResult<String> {
    let fits = (1..=MAX_NICKNAME).contains(&text.chars().count());
    if fits && !text.chars().any(char::is_control) {
        Ok(text.to_owned())
    } else {
        Err("1 to 64 printable characters".into())
    }
}

/// Returns the hostname, or `weave` if the hostname is not a valid nickname.
pub(super) fn default_nickname() -> String {
    nix::unistd::gethostname()
        .ok()
        .and_then(|name| nickname(name.to_str()?).ok())
        .unwrap_or_else(|| "weave".to_owned())
}

/// Returns the default weaveDNS domain.
pub(super) fn default_domain() -> DnsName {
    "weave.local".parse().expect("the literal is a valid name")
}

pub(super) fn domain(text: &str) -> ParseResult<DnsName> {
    text.parse()
        .map_err(|_| "a domain like `weave.local`".into())
}

pub(super) fn legacy_sockets(text: &str) -> ParseResult<Vec<LegacySocket>> {
    match switch(text) {
        Ok(true) => return Ok(LegacySocket::value_variants().to_vec()),
        Ok(false) => return Ok(Vec::new()),
        Err(_) => {}
    }

    let parse_name = named("`weave`, `weavemesh`, `true` (both) or `false`");
    let sockets: BTreeSet<LegacySocket> = words(text).map(parse_name).collect::<Result<_, _>>()?;
    Ok(sockets.into_iter().collect())
}

pub(super) fn pattern(text: &str) -> ParseResult<Regex> {
    Regex::new(text).map_err(|_| "a regular expression like ^aws-(.*)$".into())
}

/// Formats a setting's value for status output.
pub(super) trait Show {
    /// Separator between list entries.
    const SEPARATOR: &str = " ";

    /// Returns the formatted value, or an empty string if it is unset.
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
        all.join(T::SEPARATOR)
    }
}

impl Show for LegacySocket {
    const SEPARATOR: &str = ",";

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
    ControlPort => |port| port.0.to_string();
    Scope => name;
    u16, u32, usize, String, Regex, DnsName => ToString::to_string;
    IpAddr, SocketAddr, IpNet, Ipv4Net, PortRange => ToString::to_string;
    PeerAddress, ProxyAddress, DockerSocket, AllocationInit => ToString::to_string;
}

/// Returns the command-line name of an enum variant.
fn name<T: ValueEnum>(value: &T) -> String {
    let value = value.to_possible_value();
    value.map_or_else(String::new, |value| value.get_name().to_owned())
}
