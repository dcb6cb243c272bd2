//! The syntax and the meaning of `works.weave.egress`.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use ipnet::IpNet;
use weave_common::types::{DnsName, ParseError, as_text};

use super::EGRESS;
use super::reach::Reach;
use crate::party::{Decision, Verdict};
use crate::rule::{PortRange, Traffic, parse_exact_subnet, parse_list, split_ports, write_list};

const INTERNET: &str = "internet";

const ENTRY_FORMAT: &str = "comma-separated entries DESTINATION[:PORT], where DESTINATION is a \
                            name such as api.example.com, *.example.com, an address, a subnet, \
                            `internet` or `*`";

/// The destination ports of an entry, or `None` for all ports and protocols.
pub type AllowedPorts = Option<PortRange>;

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
    /// A name, and the addresses that the container has got for it.
    Name(DnsName),
    /// `*.NAME`: all subdomains of a name, at any depth, and their resolved addresses.
    Below(DnsName),
    /// The addresses in a subnet.
    Subnet(IpNet),
    /// `internet`: all names, and all public addresses.
    Internet,
    /// `*`: all names and addresses.
    Any,
}

impl Allowlist {
    /// Returns the entries.
    pub fn entries(&self) -> impl Iterator<Item = (&Destination, AllowedPorts)> {
        self.0.iter().map(|entry| (&entry.destination, entry.ports))
    }

    /// Returns whether the container may look up any external name.
    pub fn has_names(&self) -> bool {
        self.entries()
            .any(|(destination, _)| !matches!(destination, Destination::Subnet(_)))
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
            if matches!(destination, Destination::Name(_) | Destination::Below(_)) {
                all.insert(ports);
            }
        }
        all
    }

    /// Returns the ports to open at an address with this `reach` that `name` has resolved to.
    pub fn opened_by(&self, name: &DnsName, reach: Reach) -> BTreeSet<AllowedPorts> {
        let mut opened = BTreeSet::new();
        for (destination, ports) in self.entries() {
            // An attacker may control a name below a wildcard, and point it at the LAN (DNS
            // rebinding).
            let is_trusted = match reach {
                Reach::Public => true,
                Reach::Private => matches!(destination, Destination::Name(_)),
                Reach::Reserved => false,
            };
            if is_trusted && destination.has_name(name) {
                opened.insert(ports);
            }
        }
        opened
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

    /// Decides on a connection to `address`, which was resolved from `name`. `opened` lists the
    /// ports that DNS answers have opened at that address.
    pub fn decide(
        &self,
        name: Option<&DnsName>,
        (address, reach): (IpAddr, Reach),
        opened: BTreeSet<AllowedPorts>,
        traffic: Traffic,
    ) -> Decision {
        let mut open = opened;
        for (destination, ports) in self.entries() {
            if destination.has_address(address, reach) {
                open.insert(ports);
            }
        }

        if open
            .iter()
            .any(|ports| ports.is_none_or(|range| range.contains(traffic)))
        {
            let reason = format!("{EGRESS} opens {traffic} at {address}");
            return decision(Verdict::Allowed, reason);
        }
        if !open.is_empty() {
            let open = Vec::from_iter(open.iter().flatten().map(PortRange::to_string)).join(", ");
            let reason =
                format!("the port is not in {EGRESS}, which opens only {open} at {address}");
            return decision(Verdict::Denied, reason);
        }

        let is_listed = name.is_some_and(|name| self.resolves(name));
        let cause = match reach {
            Reach::Reserved => "no name can open it, because it is reserved",
            Reach::Private if is_listed => "only an exact name can open it, because it is private",
            _ => "DNS has not given it to this container for a listed name",
        };
        let reason = format!("the address {address} is not in {EGRESS}, and {cause}");
        decision(Verdict::Denied, reason)
    }
}

impl Destination {
    fn has_name(&self, name: &DnsName) -> bool {
        match self {
            Self::Name(own) => name == own,
            Self::Below(parent) => name != parent && name.is_within(parent),
            Self::Subnet(_) | Self::Internet | Self::Any => false,
        }
    }

    fn has_address(&self, address: IpAddr, reach: Reach) -> bool {
        match self {
            Self::Name(_) | Self::Below(_) => false,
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
        if text == INTERNET {
            return Ok(Self::Internet);
        }
        if let Some(subnet) = parse_exact_subnet(text)? {
            return Ok(Self::Subnet(subnet));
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
        Ok(match parent {
            Some(_) => Self::Below(name),
            None => Self::Name(name),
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
            Self::Name(name) => write!(f, "{name}"),
            Self::Below(parent) => write!(f, "*.{parent}"),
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
        let list = list("db.example:5432, *.pkg.example:443, internet:80, 10.1.0.0/16");
        for (name, address, traffic, expected) in [
            (
                "a.pkg.example",
                "192.0.2.1",
                "443",
                "works.weave.egress opens",
            ),
            ("a.pkg.example", "192.0.2.1", "22", "the port"),
            ("a.pkg.example", "192.0.2.1", "ping", "the port"),
            ("a.pkg.example", "10.0.0.1", "443", "the address"),
            (
                "a.pkg.example",
                "10.1.0.1",
                "ping",
                "works.weave.egress opens",
            ),
            ("db.example", "10.0.0.1", "5432", "works.weave.egress opens"),
            ("db.example", "10.0.0.1", "80", "the port"),
            ("db.example", "169.254.169.254", "5432", "the address"),
        ] {
            let name = name.parse().unwrap();
            let address = address.parse().unwrap();
            let reach = NonPublic::default().reach(address);

            let opened = list.opened_by(&name, reach);
            let decision = list.decide(
                Some(&name),
                (address, reach),
                opened,
                traffic.parse().unwrap(),
            );
            assert!(decision.reason.starts_with(expected), "{decision:?}");
            assert_eq!(
                decision.verdict == Verdict::Allowed,
                expected.ends_with("opens")
            );
        }
    }
}
