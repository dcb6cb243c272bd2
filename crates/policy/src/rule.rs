//! The syntax of `works.weave.allow`.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;
use std::sync::Arc;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use weave_common::port_range::{parse_numbers, split_protocol};
use weave_common::subnet;
use weave_common::text;
use weave_common::types::{ParseError, as_text};

/// The keyword for an empty list.
const NONE: &str = "none";

/// The project that stands for the protected container's own.
const OWN_PROJECT: &str = ".";

/// Maximum number of entries in a list. The kernel evaluates them one by one.
pub(super) const MAX_ENTRIES: usize = 256;

/// Maximum length of a name, in bytes.
const MAX_NAME_LEN: usize = 255;

/// A list of the sources that may connect, such as `api:5432, backup/*`, or `none`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Rules(pub Vec<Entry>);

#[cfg(feature = "schema")]
weave_common::scalar_schemas!(Rules: "string");

/// One entry of [`Rules`]: `SOURCE[:PORT[-PORT][/tcp|udp]]`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Entry {
    /// The clients that may connect.
    pub source: Source,
    /// The destination ports, or `None` for all ports and protocols.
    pub ports: Option<PortRange>,
}

/// The clients that an [`Entry`] applies to.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Source {
    /// The containers with a name.
    Named(Name),
    /// The addresses in a subnet, whether or not they belong to an endpoint.
    Subnet(IpNet),
    /// `*`: everyone.
    Any,
}

/// A name by which a rule refers to containers. A project is a Compose project or a swarm stack.
///
/// A name that would be mistaken for a port, a subnet or a keyword is written with a leading slash,
/// as in `/2048`. An IP address always denotes that address.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Name {
    /// The name of a container, or of a service outside any project. In a rule, it also denotes the
    /// service of that name in the protected container's project.
    Plain(Arc<str>),
    /// `project/service`.
    Service(Arc<str>, Arc<str>),
    /// `project/*`.
    Project(Arc<str>),
    /// `./service`: only the service in the protected container's project.
    OwnService(Arc<str>),
    /// `./*`: all services in the protected container's project.
    OwnProject,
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
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Protocol {
    /// TCP.
    Tcp = 6,
    /// UDP.
    Udp = 17,
}

/// The protocol and port that a client connects to. The text forms are `80/tcp`, `53/udp`, `ping`
/// and `ip/112`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Traffic {
    /// A TCP or UDP port.
    Port(Protocol, u16),
    /// ICMP echo.
    Ping,
    /// The IP protocol with this number.
    Other(u8),
}

#[cfg(feature = "schema")]
weave_common::scalar_schemas!(Traffic: "string");

impl Entry {
    /// Returns whether the entry's ports include `traffic`. Every listed source may ping.
    pub(crate) fn covers(&self, traffic: Traffic) -> bool {
        traffic == Traffic::Ping || self.ports.is_none_or(|range| range.contains(traffic))
    }
}

impl Name {
    /// Returns whether Docker or Compose allow `text` as the name of a container, a service or a
    /// project (moby, `daemon/names`; compose-spec, `schema/compose-spec.json`).
    pub(super) fn is_valid_part(text: &str) -> bool {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "_.-".contains(c);
        (1..=MAX_NAME_LEN).contains(&text.len()) && text.chars().all(is_allowed)
    }

    /// Parses `NAME`, `PROJECT/SERVICE` or `PROJECT/*`, without giving any name a special meaning.
    fn parse_literal(text: &str) -> Option<Self> {
        let Some((project, service)) = text.split_once('/') else {
            if !Self::is_valid_part(text) || text.parse::<IpAddr>().is_ok() {
                return None;
            }
            return Some(Self::Plain(text.into()));
        };

        if !Self::is_valid_part(project) {
            return None;
        }
        match service {
            "*" => Some(Self::Project(project.into())),
            _ if Self::is_valid_part(service) => {
                Some(Self::Service(project.into(), service.into()))
            }
            _ => None,
        }
    }

    /// Returns the expected syntax, if the name without a leading slash is probably a mistake.
    fn likely_mistake(&self) -> Option<&'static str> {
        const NUMBER: &str = "SOURCE:PORT or a valid subnet; a name that looks like a number needs \
                              a prefix, as in `./2048` or `/2048`";
        const PROTOCOL: &str = "a port before the protocol, as in `dns:53/udp`; a service with \
                                that name needs a prefix, as in `./udp` or `/shop/udp`";

        let is_numeric = |text: &str| text.chars().all(|c| c.is_ascii_digit() || ".-".contains(c));
        let is_protocol = |text: &str| ["tcp", "udp"].iter().any(|p| text.eq_ignore_ascii_case(p));

        match self {
            Self::Plain(name) if &**name == NONE => {
                Some("a source instead of `none`, which must be the only entry and have no port")
            }
            Self::Plain(name) if is_numeric(name) => Some(NUMBER),
            Self::Service(_, service) if is_protocol(service) => Some(PROTOCOL),
            Self::Service(project, service) if is_numeric(project) && is_numeric(service) => {
                Some(NUMBER)
            }
            Self::Service(project, _) | Self::Project(project)
                if is_numeric(project) && project.contains('.') =>
            {
                Some(NUMBER)
            }
            _ => None,
        }
    }
}

impl PortRange {
    /// Returns the range with only the port of `traffic`, if it has a valid one.
    pub(super) fn of(traffic: Traffic) -> Option<Self> {
        let Traffic::Port(protocol, port @ 1..) = traffic else {
            return None;
        };
        Some(Self {
            protocol,
            first: port,
            last: port,
        })
    }

    /// Returns whether `traffic` is for one of these ports.
    pub(super) fn contains(self, traffic: Traffic) -> bool {
        matches!(traffic, Traffic::Port(protocol, port)
            if protocol == self.protocol && (self.first..=self.last).contains(&port))
    }

    /// Returns whether the [ports of an entry](Entry::ports) include any for UDP.
    pub(super) fn has_udp(ports: Option<Self>) -> bool {
        ports.is_none_or(|ports| ports.protocol == Protocol::Udp)
    }
}

impl FromStr for Rules {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        parse_list(text, "a list of sources, or `none`").map(Self)
    }
}

impl FromStr for Entry {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let (source, ports) = split_ports(text)?;
        Ok(Self { source, ports })
    }
}

impl FromStr for Source {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        if text == "*" {
            return Ok(Self::Any);
        }

        match subnet::parse(text)? {
            Some(subnet) => Ok(Self::Subnet(subnet)),
            None => text.parse().map(Self::Named),
        }
    }
}

impl FromStr for Name {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let malformed = || {
            let expected = "comma-separated entries SOURCE[:PORT], where SOURCE is a service, a \
                            container, PROJECT/SERVICE, PROJECT/*, ./SERVICE, ./*, * or a subnet";
            ParseError::new(expected, text)
        };
        if let Some(literal) = text.strip_prefix('/') {
            return Self::parse_literal(literal).ok_or_else(malformed);
        }

        match Self::parse_literal(text).ok_or_else(malformed)? {
            Self::Project(project) if &*project == OWN_PROJECT => Ok(Self::OwnProject),
            Self::Service(project, service) if &*project == OWN_PROJECT => {
                Ok(Self::OwnService(service))
            }
            name => match name.likely_mistake() {
                Some(expected) => Err(ParseError::new(expected, text)),
                None => Ok(name),
            },
        }
    }
}

impl FromStr for PortRange {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let (ports, is_udp) = split_protocol(text);
        if ports.contains('/') {
            return Err(ParseError::new("the protocol `tcp` or `udp`", text));
        }

        let Some((first, last)) = parse_numbers(ports) else {
            let expected = "a port from 1 to 65535, or an ascending range of ports";
            return Err(ParseError::new(expected, text));
        };
        Ok(Self {
            protocol: if is_udp { Protocol::Udp } else { Protocol::Tcp },
            first,
            last,
        })
    }
}

impl FromStr for Traffic {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        if text == "ping" {
            return Ok(Self::Ping);
        }

        let invalid = || ParseError::new("a port such as 80 or 53/udp", text);
        let traffic = match text.split_once('/').unwrap_or((text, "tcp")) {
            ("ip", number) => number.parse().map(Self::Other),
            (port, "tcp") => port.parse().map(|port| Self::Port(Protocol::Tcp, port)),
            (port, "udp") => port.parse().map(|port| Self::Port(Protocol::Udp, port)),
            _ => return Err(invalid()),
        };
        traffic.map_err(|_| invalid())
    }
}

/// Parses the entries of a label, or `none`. `expected` describes it, in case it is empty.
pub(super) fn parse_list<T: FromStr<Err = ParseError>>(
    text: &str,
    expected: &'static str,
) -> Result<Vec<T>, ParseError> {
    if text::unquote(text).eq_ignore_ascii_case(NONE) {
        return Ok(Vec::new());
    }

    let entries = text::entries(text);
    match entries.clone().count() {
        0 => Err(ParseError::new(expected, text)),
        1..=MAX_ENTRIES => entries.map(str::parse).collect(),
        count => Err(ParseError::new("at most 256 entries", count.to_string())),
    }
}

/// The inverse of [`parse_list`].
pub(super) fn write_list(f: &mut fmt::Formatter<'_>, entries: &[impl fmt::Display]) -> fmt::Result {
    let Some((first, rest)) = entries.split_first() else {
        return f.write_str(NONE);
    };

    write!(f, "{first}")?;
    for entry in rest {
        write!(f, ", {entry}")?;
    }
    Ok(())
}

/// Parses an entry into its source or destination, and its ports.
pub(super) fn split_ports<T: FromStr<Err = ParseError>>(
    text: &str,
) -> Result<(T, Option<PortRange>), ParseError> {
    // The colons of an IPv6 address do not introduce a port.
    let (party, ports) = match text.rsplit_once(':') {
        Some((party, ports)) if subnet::parse(text) == Ok(None) => (party.trim_end(), Some(ports)),
        _ => (text, None),
    };

    let in_entry = |error: ParseError| ParseError::new(error.expected, text);
    let party = party.parse().map_err(in_entry)?;
    let ports = ports.map(str::parse).transpose().map_err(in_entry)?;
    Ok((party, ports))
}

impl fmt::Display for Rules {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_list(f, &self.0)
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

        match self.ports {
            Some(range) => write!(f, ":{range}"),
            None => Ok(()),
        }
    }
}

impl fmt::Display for PortRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.first)?;
        if self.last != self.first {
            write!(f, "-{}", self.last)?;
        }
        match self.protocol {
            Protocol::Tcp => Ok(()),
            Protocol::Udp => f.write_str("/udp"),
        }
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // A party that is known only by its address uses the address as its name.
        let is_address = matches!(self, Self::Plain(name) if name.parse::<IpAddr>().is_ok());
        let is_keyword = matches!(self, Self::Plain(name) if name.eq_ignore_ascii_case(NONE));
        if is_keyword || (self.likely_mistake().is_some() && !is_address) {
            f.write_str("/")?;
        }

        match self {
            Self::Plain(name) => f.write_str(name),
            Self::Service(project, service) => write!(f, "{project}/{service}"),
            Self::Project(project) => write!(f, "{project}/*"),
            Self::OwnService(service) => write!(f, "{OWN_PROJECT}/{service}"),
            Self::OwnProject => write!(f, "{OWN_PROJECT}/*"),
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
            ("./*, ./2048:80, ./udp", "./*, ./2048:80, ./udp"),
            ("_tool, shop/2048, 2048/*", "_tool, shop/2048, 2048/*"),
            ("/2048:80, /none, /a/udp", "/2048:80, /none, /a/udp"),
            ("/api, /shop/*", "api, shop/*"),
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
            ("53/UDP", "a port before"),
            ("80", "`./2048`"),
            ("80-90", "SOURCE:PORT"),
            ("10/8", "a valid subnet"),
            ("10.0.0/8", "a valid subnet"),
            ("10.0.0/*", "a valid subnet"),
            ("10.0.0.0/33", "a valid subnet"),
            ("10.0.0.1-10.0.0.9", "a valid subnet"),
            ("../api", "a valid subnet"),
            ("./", "comma-separated"),
            ("/10.0.0.1", "comma-separated"),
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

    fn name() -> impl Strategy<Value = Name> {
        let part = || "[a0-9._-]{1,4}|none|tcp|UDP|10\\.0\\.0\\.0".prop_map(Arc::<str>::from);
        let is_no_address = |name: &Arc<str>| name.parse::<IpAddr>().is_err();
        prop_oneof![
            part()
                .prop_filter("an address", is_no_address)
                .prop_map(Name::Plain),
            (part(), part()).prop_map(|(project, service)| Name::Service(project, service)),
            part().prop_map(Name::Project),
            part().prop_map(Name::OwnService),
            Just(Name::OwnProject),
        ]
    }

    proptest! {
        #[test]
        fn every_name_can_be_written_in_a_rule(name in name(), ports in "|80|53-54/udp") {
            let source = Source::Named(name);
            let rules = Rules(vec![Entry { source, ports: ports.parse().ok() }]);
            prop_assert_eq!(rules.to_string().parse(), Ok(rules));
        }

        #[test]
        fn whatever_parses_survives_a_round_trip(text in r"([a-f*0-9.:/,\[\]-]|/udp|none){0,12}") {
            if let Ok(rules) = text.parse::<Rules>() {
                prop_assert_eq!(rules.to_string().parse(), Ok(rules));
            }
        }
    }
}
