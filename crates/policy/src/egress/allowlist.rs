//! The syntax and the meaning of `works.weave.egress`.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use ipnet::IpNet;
use weave_common::subnet;
use weave_common::types::{DnsName, ParseError, as_text};

use super::EGRESS;
use super::reach::Reach;
use crate::party::{Decision, Verdict};
use crate::rule::{PortRange, Traffic, parse_list, split_ports, write_list};

const INTERNET: &str = "internet";
const PRIVATE: &str = "private";

const ENTRY_FORMAT: &str = "comma-separated entries DESTINATION[:PORT], where DESTINATION is a \
                            name such as api.example.com, *.example.com, \
                            `private db.example.com`, an address, a subnet, `internet` or `*`";

/// The destination ports of an entry, or `None` for all ports and protocols.
pub type AllowedPorts = Option<PortRange>;

/// A name and its address from `--add-host`, or `extra_hosts` in Compose.
pub type ExtraHost = (DnsName, IpAddr);

/// A list of the destinations that a container may connect to, such as
/// `api.example.com:443, 10.0.0.0/8`, or `none`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Allowlist(pub(super) Vec<Entry>);

/// One entry of an [`Allowlist`]: `DESTINATION[:PORT[-PORT][/tcp|udp]]`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Entry {
    pub destination: Destination,
    pub ports: AllowedPorts,
}

/// The names and addresses that an entry applies to.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Destination {
    /// Names, and the addresses that the container has got for them.
    Names(Names),
    /// The addresses in a subnet.
    Subnet(IpNet),
    /// `internet`: all names, and all public addresses.
    Internet,
    /// `*`: all names and addresses.
    Any,
}

/// The destination `[private ][*.]NAME`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Names {
    pub(super) name: DnsName,
    /// Whether the destination is all subdomains of `name`, at any depth, instead of `name` itself.
    pub(super) is_wildcard: bool,
    /// Whether answers may open private addresses too. Whoever controls a name could otherwise point
    /// it at the LAN (DNS rebinding).
    pub(super) is_private: bool,
}

impl Allowlist {
    /// Returns the entries.
    pub fn entries(&self) -> impl Iterator<Item = (&Destination, AllowedPorts)> {
        self.0.iter().map(|entry| (&entry.destination, entry.ports))
    }

    /// Returns the list with further entries for the addresses that `hosts` has for listed names.
    /// These can be any addresses, because the user has chosen them.
    #[must_use]
    pub fn with_hosts(&self, hosts: &[ExtraHost]) -> Self {
        let mut list = self.clone();
        for (name, address) in hosts {
            for ports in self.opened_by(name, Reach::Public) {
                let destination = Destination::Subnet((*address).into());
                list.0.push(Entry { destination, ports });
            }
        }
        list
    }

    /// Returns whether the list has any name that is not among `hosts`.
    pub fn needs_dns(&self, hosts: &[ExtraHost]) -> bool {
        self.entries().any(|(destination, _)| match destination {
            Destination::Subnet(_) => false,
            _ => !hosts.iter().any(|(name, _)| destination.is_exactly(name)),
        })
    }

    /// Returns whether `name` is listed without a wildcard.
    pub fn has_exactly(&self, name: &DnsName) -> bool {
        self.entries()
            .any(|(destination, _)| destination.is_exactly(name))
    }

    /// Returns whether the container may look up `name` outside its networks.
    pub fn resolves(&self, name: &DnsName) -> bool {
        self.entries().any(|(destination, _)| match destination {
            Destination::Internet | Destination::Any => check_name(name).is_ok(),
            _ => destination.has_name(name),
        })
    }

    /// Returns the ports that the answer to a query can open.
    pub fn ports_of_names(&self) -> BTreeSet<AllowedPorts> {
        let mut all = BTreeSet::new();
        for (destination, ports) in self.entries() {
            if matches!(destination, Destination::Names(_)) {
                all.insert(ports);
            }
        }
        all
    }

    /// Returns the ports to open at an address with this `reach` that `name` has resolved to.
    pub fn opened_by(&self, name: &DnsName, reach: Reach) -> BTreeSet<AllowedPorts> {
        let mut opened = BTreeSet::new();
        for (destination, ports) in self.entries() {
            let is_trusted = match (reach, destination) {
                (Reach::Public, _) => true,
                (Reach::Private, Destination::Names(names)) => names.is_private,
                _ => false,
            };
            if is_trusted && destination.has_name(name) {
                opened.insert(ports);
            }
        }
        opened
    }

    /// Returns the ports that are open at an address without any lookup.
    pub fn ports_at(&self, address: IpAddr, reach: Reach) -> BTreeSet<AllowedPorts> {
        self.entries()
            .filter(|(destination, _)| destination.has_address(address, reach))
            .map(|(_, ports)| ports)
            .collect()
    }

    /// Decides on a query for `name`.
    pub fn decide_name(&self, name: &DnsName) -> Decision {
        if self.resolves(name) {
            let reason = format!("{EGRESS} lists the name {name}");
            return decision(Verdict::Allowed, reason);
        }
        decision(
            Verdict::Denied,
            format!("the name {name} is not in {EGRESS}"),
        )
    }

    /// Decides on a connection to `address`. `name` is the full name for which DNS has given that
    /// address, and `opened` lists the ports that answers have opened there.
    pub fn decide(
        &self,
        name: Option<&DnsName>,
        (address, reach): (IpAddr, Reach),
        opened: BTreeSet<AllowedPorts>,
        traffic: Traffic,
    ) -> Decision {
        let covers = |all: &BTreeSet<AllowedPorts>| {
            all.iter()
                .any(|ports| ports.is_none_or(|range| range.contains(traffic)))
        };

        let open = &opened | &self.ports_at(address, reach);
        if covers(&open) {
            let reason = format!("{EGRESS} opens {traffic} at {address}");
            return decision(Verdict::Allowed, reason);
        }

        let is_port_listed = name.is_some_and(|name| covers(&self.opened_by(name, Reach::Public)));
        if !open.is_empty() && !is_port_listed {
            let open = Vec::from_iter(open.iter().flatten().map(PortRange::to_string)).join(", ");
            let reason =
                format!("the port is not in {EGRESS}, which opens only {open} at {address}");
            return decision(Verdict::Denied, reason);
        }

        let cause = match (reach, name) {
            (Reach::Reserved, _) => "DNS cannot open it, because it is reserved",
            (Reach::Host, _) => "DNS cannot open it, because it belongs to this host",
            (Reach::Private, Some(_)) => "its name does not open it, because it is private",
            _ => "no DNS answer for a listed name keeps it open",
        };
        let by_name = name.and_then(|name| Destination::of_name(name.clone(), reach));
        let entry = Entry {
            destination: by_name.unwrap_or(Destination::Subnet(address.into())),
            ports: PortRange::of(traffic),
        };
        let reason = format!(
            "the address {address} is not in {EGRESS}, and {cause}; to allow it, write `{entry}`"
        );
        decision(Verdict::Denied, reason)
    }
}

impl Destination {
    /// Returns the destination with which `name` opens addresses of this `reach`, if there is one.
    pub fn of_name(name: DnsName, reach: Reach) -> Option<Self> {
        check_name(&name).ok()?;
        let is_private = match reach {
            Reach::Public => false,
            Reach::Private => true,
            Reach::Host | Reach::Reserved => return None,
        };
        Some(Self::Names(Names {
            name,
            is_wildcard: false,
            is_private,
        }))
    }

    fn is_exactly(&self, name: &DnsName) -> bool {
        matches!(self, Self::Names(own) if !own.is_wildcard && own.name == *name)
    }

    fn has_name(&self, name: &DnsName) -> bool {
        match self {
            Self::Names(own) if own.is_wildcard => *name != own.name && name.is_within(&own.name),
            _ => self.is_exactly(name),
        }
    }

    fn has_address(&self, address: IpAddr, reach: Reach) -> bool {
        match self {
            Self::Names(_) => false,
            Self::Subnet(subnet) => subnet.contains(&address),
            Self::Internet => reach == Reach::Public,
            Self::Any => true,
        }
    }
}

fn decision(verdict: Verdict, reason: String) -> Decision {
    Decision { verdict, reason }
}

/// Checks that a name is valid for an external host. The error describes the expected form.
fn check_name(name: &DnsName) -> Result<(), &'static str> {
    let mut labels = name.labels().rev();
    // No top-level domain is a number (RFC 3696, section 2).
    if labels
        .next()
        .is_some_and(|top| top.bytes().all(|c| c.is_ascii_digit()))
    {
        return Err("a valid address or subnet, or a name before the port");
    }
    if labels.next().is_none() {
        return Err(
            "a name with a dot, such as api.example.com, or `none` as the \
                    only entry; for connections between containers, use works.weave.allow",
        );
    }
    Ok(())
}

impl FromStr for Allowlist {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        parse_list(text, "a list of destinations, or `none`").map(Self)
    }
}

impl FromStr for Entry {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        if text.contains("://") {
            let expected = "a name and a port instead of a URL, such as api.example.com:443";
            return Err(ParseError::new(expected, text));
        }
        let (destination, ports) = split_ports(text)?;
        Ok(Self { destination, ports })
    }
}

impl FromStr for Destination {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        if text == "*" {
            return Ok(Self::Any);
        }
        if text.eq_ignore_ascii_case(INTERNET) {
            return Ok(Self::Internet);
        }
        if let Some(subnet) = subnet::parse(text)? {
            return Ok(Self::Subnet(subnet));
        }
        text.parse().map(Self::Names)
    }
}

impl FromStr for Names {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let (is_private, text) = match text.split_once(char::is_whitespace) {
            Some((first, rest)) if first.eq_ignore_ascii_case(PRIVATE) => (true, rest.trim_start()),
            _ => (false, text),
        };
        if is_private && (["*", INTERNET].contains(&text) || subnet::parse(text)?.is_some()) {
            let expected = "`private` only before a name, as in `private db.example.com:5432`";
            return Err(ParseError::new(expected, text));
        }

        let parent = text.strip_prefix("*.");
        let Ok(name) = parent.unwrap_or(text).parse::<DnsName>() else {
            return Err(ParseError::new(ENTRY_FORMAT, text));
        };
        if parent.is_some() && name.labels().count() == 1 {
            let expected = "a wildcard for less than a top-level domain, such as *.example.com";
            return Err(ParseError::new(expected, text));
        }
        check_name(&name).map_err(|expected| ParseError::new(expected, text))?;
        Ok(Self {
            name,
            is_wildcard: parent.is_some(),
            is_private,
        })
    }
}

impl fmt::Display for Allowlist {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_list(f, &self.0)
    }
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.destination, self.ports) {
            (destination, None) => write!(f, "{destination}"),
            (destination @ Destination::Subnet(IpNet::V6(_)), Some(ports)) => {
                write!(f, "[{destination}]:{ports}")
            }
            (destination, Some(ports)) => write!(f, "{destination}:{ports}"),
        }
    }
}

impl fmt::Display for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Names(names) => {
                if names.is_private {
                    write!(f, "{PRIVATE} ")?;
                }
                if names.is_wildcard {
                    f.write_str("*.")?;
                }
                write!(f, "{}", names.name)
            }
            Self::Subnet(subnet) if subnet.prefix_len() == subnet.max_prefix_len() => {
                write!(f, "{}", subnet.addr())
            }
            Self::Subnet(subnet) => write!(f, "{subnet}"),
            Self::Internet => f.write_str(INTERNET),
            Self::Any => f.write_str("*"),
        }
    }
}

as_text!(Allowlist, Destination);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::NonPublic;

    fn list(text: &str) -> Allowlist {
        text.parse().unwrap()
    }

    #[test]
    fn lists_survive_a_round_trip() {
        for text in [
            "none",
            "api.example.com:443, *.pkg.example, _sip._udp.example.com:5060-5070/udp",
            "10.0.0.0/8:5432, 192.0.2.1, [fd00::9]:80, [fd00::/64]:80, fd00::9",
            "internet:443, *",
            "private db.example:5432, private *.corp.example, private.example",
        ] {
            assert_eq!(list(text).to_string(), text);
        }
        assert_eq!(
            list("API.Example.com.:80/TCP,\n"),
            list("api.example.com:80")
        );
    }

    #[test]
    fn mistakes_are_explained() {
        let too_many = "a.example,".repeat(257);
        for (text, expected) in [
            ("", "or `none`"),
            ("db:5432", "works.weave.allow"),
            ("*.com", "less than a top-level domain"),
            ("none, a.example", "as the only entry"),
            ("https://a.example", "instead of a URL"),
            ("a*.example", "DESTINATION"),
            ("*.*.example", "DESTINATION"),
            ("a.example b.example", "DESTINATION"),
            ("private 10.0.0.0/8:80", "only before a name"),
            ("private internet", "only before a name"),
            ("a.example private", "`private db.example.com`"),
            ("10.0.0.256", "a valid address"),
            ("443", "a name before the port"),
            ("10.0.0.1/8", "without host bits"),
            ("a.example:0", "a port from 1"),
            (&too_many, "at most 256"),
        ] {
            let error = text.parse::<Allowlist>().unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }

    #[test]
    fn a_wildcard_matches_any_depth_but_not_its_parent() {
        for (label, name, expected) in [
            ("*.a.b", "x.y.a.b", true),
            ("*.a.b", "a.b", false),
            ("*.a.b", "xa.b", false),
            ("a.b", "x.a.b", false),
            ("internet:443", "x.a.b", true),
            ("*", "db", false),
            ("0.0.0.0/0", "a.b", false),
        ] {
            let resolves = list(label).resolves(&name.parse().unwrap());
            assert_eq!(resolves, expected, "{label}: {name}");
        }
    }

    #[test]
    fn a_decision_says_what_is_missing() {
        let list = list(
            "private db.example:5432, api.example:443, *.pkg.example:443, private *.corp.example, \
             internet:80, 10.1.0.0/16, 10.2.0.1:22",
        );
        let host =
            NonPublic::new(["172.17.0.1/16", "203.0.113.1/24"].map(|own| own.parse().unwrap()));

        for (connection, expected) in [
            ("a.pkg.example 192.0.2.1 443", "egress opens"),
            ("a.pkg.example 192.0.2.1 22", "the port"),
            ("a.pkg.example 192.0.2.1 ping", "the port"),
            ("a.pkg.example 10.0.0.1 443", "`private a.pkg.example:443`"),
            ("a.pkg.example 10.1.0.1 ping", "egress opens"),
            ("api.example 10.0.0.1 443", "`private api.example:443`"),
            ("api.example 10.2.0.1 443", "`private api.example:443`"),
            ("api.example 203.0.113.2 443", "`private api.example:443`"),
            ("a.corp.example fd00::1 22", "egress opens"),
            ("db.example 10.0.0.1 5432", "egress opens"),
            ("db.example 192.0.2.1 5432", "egress opens"),
            ("db.example 10.0.0.1 80", "the port"),
            ("db.example 172.17.0.1 5432", "`172.17.0.1:5432`"),
            ("db.example 203.0.113.1 5432", "belongs to this host"),
            ("db.example 169.254.169.254 5432", "it is reserved"),
        ] {
            let words: Vec<_> = connection.split(' ').collect();
            let (name, address, traffic) = (
                words[0].parse().unwrap(),
                words[1].parse().unwrap(),
                words[2],
            );
            let reach = host.reach(address);

            let opened = list.opened_by(&name, reach);
            let decision = list.decide(
                Some(&name),
                (address, reach),
                opened,
                traffic.parse().unwrap(),
            );
            assert!(decision.reason.contains(expected), "{decision:?}");
            assert_eq!(
                decision.verdict == Verdict::Allowed,
                expected.ends_with("opens")
            );
        }
    }

    #[test]
    fn extra_hosts_open_only_the_ports_of_their_listed_names() {
        let hosts = [("a.example", [10, 0, 0, 1]), ("b.example", [10, 0, 0, 2])];
        let hosts = hosts.map(|(name, address)| (name.parse().unwrap(), address.into()));

        assert_eq!(
            list("a.example:80, internet").with_hosts(&hosts),
            list("a.example:80, internet, 10.0.0.1:80")
        );
        assert!(!list("a.example:80, 10.0.0.0/8").needs_dns(&hosts));
        assert!(list("*.a.example").needs_dns(&hosts));
    }
}
