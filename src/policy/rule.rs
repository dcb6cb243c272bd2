//! The syntax of `works.weave.allow`.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;
use std::sync::Arc;

use ipnet::IpNet;

use crate::common::types::{ParseError, as_text};

/// The keyword for an empty list.
const NONE: &str = "none";

/// Maximum number of entries in a list. The kernel evaluates them one by one.
const MAX_ENTRIES: usize = 256;

/// Maximum length of a name, in bytes.
const MAX_NAME_LEN: usize = 255;

/// A list of the sources that may connect, such as `api:5432, backup/*`, or `none`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Rules(pub Vec<Entry>);

/// One entry of [`Rules`]: `SOURCE[:PORT[-PORT][/tcp|udp]]`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Entry {
    /// Who may connect.
    pub source: Source,
    /// The destination ports, or `None` for all ports and protocols.
    pub ports: Option<PortRange>,
}

/// The clients that an [`Entry`] applies to.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    /// The containers with a name.
    Named(Name),
    /// The addresses in a subnet, whether or not they belong to an endpoint.
    Subnet(IpNet),
    /// `*`: everyone.
    Any,
}

/// A name that containers can have. A project is a Compose project or a swarm stack.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Name {
    /// The name of a container, or of a service outside any project. In a rule, it also denotes the
    /// service of that name in the protected container's project.
    Plain(Arc<str>),
    /// `project/service`.
    Service(Arc<str>, Arc<str>),
    /// `project/*`.
    Project(Arc<str>),
}

/// An inclusive range of ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct PortRange {
    /// The protocol. The default is TCP, as in `docker run --publish`.
    pub protocol: Protocol,
    /// The lowest port.
    pub first: u16,
    /// The highest port.
    pub last: u16,
}

/// A protocol with ports. The discriminants are the IANA protocol numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Protocol {
    /// TCP.
    Tcp = 6,
    /// UDP.
    Udp = 17,
}

/// What a client connects to. The text forms are `80/tcp`, `53/udp`, `ping` and `ip/112`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Traffic {
    /// A TCP or UDP port.
    Port(Protocol, u16),
    /// ICMP echo.
    Ping,
    /// The IP protocol with this number.
    Other(u8),
}

impl Entry {
    /// Returns whether the entry's ports include `traffic`. Every listed source may ping.
    pub fn covers(&self, traffic: Traffic) -> bool {
        match (self.ports, traffic) {
            (None, _) | (_, Traffic::Ping) => true,
            (Some(range), Traffic::Port(protocol, port)) => {
                range.protocol == protocol && (range.first..=range.last).contains(&port)
            }
            (Some(_), Traffic::Other(_)) => false,
        }
    }
}

impl PortRange {
    /// Returns whether the [ports of an entry](Entry::ports) include any for UDP.
    pub(super) fn has_udp(ports: Option<Self>) -> bool {
        ports.is_none_or(|ports| ports.protocol == Protocol::Udp)
    }
}

impl FromStr for Rules {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        if text.trim() == NONE {
            return Ok(Self::default());
        }
        let entries = text.split([',', '\n']).map(str::trim);
        let entries = entries.filter(|entry| !entry.is_empty()).map(str::parse);
        let entries: Vec<Entry> = entries.collect::<Result<_, _>>()?;
        match entries.len() {
            0 => Err(ParseError::new("a list of sources, or `none`", text)),
            1..=MAX_ENTRIES => Ok(Self(entries)),
            count => Err(ParseError::new("at most 256 entries", count.to_string())),
        }
    }
}

impl FromStr for Entry {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        // The colons of an IPv6 address do not introduce a port.
        let is_address = parse_subnet(text).is_some();
        let (source, ports) = match text.rsplit_once(':').filter(|_| !is_address) {
            Some((source, ports)) => (source, Some(ports)),
            None => (text, None),
        };
        let in_entry = |error: ParseError| ParseError::new(error.expected, text);
        Ok(Self {
            source: source.parse().map_err(in_entry)?,
            ports: ports.map(str::parse).transpose().map_err(in_entry)?,
        })
    }
}

impl FromStr for Source {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let invalid = |expected| Err(ParseError::new(expected, text));
        if let Some(subnet) = parse_subnet(text) {
            if subnet != subnet.trunc() {
                return invalid(
                    "a subnet without host bits, or an address without a prefix length",
                );
            }
            return Ok(Self::Subnet(subnet));
        }
        let (first, second) = match text.split_once('/') {
            Some((project, service)) => (project, Some(service)),
            None => (text, None),
        };
        let name = match second {
            None if first == "*" => return Ok(Self::Any),
            None if first == NONE => return invalid("`none` as the only entry, without a port"),
            Some("tcp" | "udp") => {
                return invalid("a port before the protocol, as in `dns:53/udp`");
            }
            None if is_name(first) => Name::Plain(first.into()),
            Some("*") if is_name(first) => Name::Project(first.into()),
            Some(service) if is_name(first) && is_name(service) => {
                Name::Service(first.into(), service.into())
            }
            _ => {
                return invalid(
                    "comma-separated entries SOURCE[:PORT], where SOURCE is a service, a container, \
                     PROJECT/SERVICE, PROJECT/*, * or a subnet",
                );
            }
        };
        Ok(Self::Named(name))
    }
}

impl FromStr for PortRange {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let (ports, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
        let protocol = match protocol.to_ascii_lowercase().as_str() {
            "tcp" => Protocol::Tcp,
            "udp" => Protocol::Udp,
            _ => return Err(ParseError::new("the protocol `tcp` or `udp`", text)),
        };
        let (first, last) = ports.split_once('-').unwrap_or((ports, ports));
        match (first.parse(), last.parse()) {
            (Ok(first), Ok(last)) if (1..=last).contains(&first) => Ok(Self {
                protocol,
                first,
                last,
            }),
            _ => Err(ParseError::new(
                "a port from 1 to 65535, or an ascending range of ports",
                text,
            )),
        }
    }
}

impl FromStr for Traffic {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let traffic = match text.split_once('/') {
            None if text == "ping" => Some(Self::Ping),
            Some(("ip", number)) => number.parse().ok().map(Self::Other),
            Some((port, "udp")) => port
                .parse()
                .ok()
                .map(|port| Self::Port(Protocol::Udp, port)),
            Some((port, "tcp")) => port
                .parse()
                .ok()
                .map(|port| Self::Port(Protocol::Tcp, port)),
            None => text
                .parse()
                .ok()
                .map(|port| Self::Port(Protocol::Tcp, port)),
            Some(_) => None,
        };
        traffic.ok_or_else(|| ParseError::new("a port such as 80 or 53/udp", text))
    }
}

/// Parses a subnet or a single address, optionally in brackets.
fn parse_subnet(text: &str) -> Option<IpNet> {
    let bracketed = text
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'));
    let text = bracketed.unwrap_or(text);
    text.parse()
        .ok()
        .or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from))
}

/// Returns whether Docker allows `text` as a name (moby, `daemon/names`). Text that looks like a
/// port or a mistyped address is rejected.
fn is_name(text: &str) -> bool {
    text.len() <= MAX_NAME_LEN
        && text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "_.-".contains(c))
        && !text.chars().all(|c| c.is_ascii_digit() || c == '.')
}

impl fmt::Display for Rules {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some((first, rest)) = self.0.split_first() else {
            return f.write_str(NONE);
        };
        write!(f, "{first}")?;
        rest.iter().try_for_each(|entry| write!(f, ", {entry}"))
    }
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.source {
            Source::Named(name) => write!(f, "{name}")?,
            Source::Subnet(IpNet::V4(subnet)) if subnet.prefix_len() == 32 => {
                write!(f, "{}", subnet.addr())?;
            }
            Source::Subnet(subnet) => write!(f, "{subnet}")?,
            Source::Any => f.write_str("*")?,
        }
        let Some(range) = self.ports else {
            return Ok(());
        };
        write!(f, ":{}", range.first)?;
        if range.last != range.first {
            write!(f, "-{}", range.last)?;
        }
        match range.protocol {
            Protocol::Tcp => Ok(()),
            Protocol::Udp => f.write_str("/udp"),
        }
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Plain(name) => f.write_str(name),
            Self::Service(project, service) => write!(f, "{project}/{service}"),
            Self::Project(project) => write!(f, "{project}/*"),
        }
    }
}

impl fmt::Display for Traffic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Port(Protocol::Tcp, port) => write!(f, "{port}/tcp"),
            Self::Port(Protocol::Udp, port) => write!(f, "{port}/udp"),
            Self::Ping => f.write_str("ping"),
            Self::Other(number) => write!(f, "ip/{number}"),
        }
    }
}

as_text!(Rules, Traffic);

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn valid_lists_have_a_canonical_form() {
        for (text, canonical) in [
            (" none ", "none"),
            ("api:5432,backup:5432/TCP,", "api:5432, backup:5432"),
            ("edge/traefik:8080\nops/*\n", "edge/traefik:8080, ops/*"),
            ("*:53/udp, *", "*:53/udp, *"),
            ("web.1.x_y-z:8000-8100/udp", "web.1.x_y-z:8000-8100/udp"),
            ("10.0.0.0/8:80, 10.1.2.3/32", "10.0.0.0/8:80, 10.1.2.3"),
            ("fd00::/64, fd00::/64:80", "fd00::/64, fd00::/64:80"),
            ("[fd00::1]:80, fd00::1:80", "fd00::1/128:80, fd00::1:80/128"),
        ] {
            assert_eq!(text.parse::<Rules>().unwrap().to_string(), canonical);
        }
    }

    #[test]
    fn errors_name_the_entry_and_what_is_wrong() {
        for (text, expected) in [
            ("", "or `none`"),
            ("api:", "a port from 1"),
            ("api:0", "a port from 1"),
            ("api:70000", "a port from 1"),
            ("api:90-80", "ascending"),
            ("api:http", "a port from 1"),
            ("api:80/sctp", "`tcp` or `udp`"),
            ("api/udp", "a port before"),
            ("api 80", "comma-separated"),
            ("80", "comma-separated"),
            ("10.0.0/8", "comma-separated"),
            ("10.0.0.0/33", "comma-separated"),
            ("10.0.0.5/24", "host bits"),
            ("*/api", "comma-separated"),
            ("a/b/c", "comma-separated"),
            ("none:80", "only entry"),
        ] {
            let error = text.parse::<Rules>().unwrap_err();
            assert!(error.expected.contains(expected), "{text}: {error}");
            assert_eq!(error.got, text);
        }
        assert_eq!("api, none".parse::<Rules>().unwrap_err().got, "none");
        assert!("a,".repeat(MAX_ENTRIES + 1).parse::<Rules>().is_err());
    }

    proptest! {
        #[test]
        fn whatever_parses_survives_a_round_trip(text in r"([a-f*0-9.:/,\[\]-]|/udp|none){0,12}") {
            if let Ok(rules) = text.parse::<Rules>() {
                prop_assert_eq!(rules.to_string().parse(), Ok(rules));
            }
        }
    }
}
