//! Parsing and formatting of peer addresses.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use crate::text;
use crate::types::{ParseError, as_text};

/// Maximum length of a hostname in text form, without the trailing dot (RFC 1035, section 2.3.4).
const MAX_HOST_NAME: usize = 253;

/// Maximum length of one label of a hostname.
const MAX_LABEL: usize = 63;

/// Maximum number of peers in a file. The daemon keeps dialling each of them.
pub const MAX_LISTED_PEERS: usize = 1024;

/// The address of a peer, as `HOST[:PORT]`. An IPv6 address with a port must be in brackets.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PeerAddress {
    host: Host,
    port: Option<u16>,
}

/// The host part of a [`PeerAddress`].
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Host {
    /// An IP address.
    Ip(IpAddr),
    /// A hostname, in lowercase.
    Name(String),
}

impl PeerAddress {
    /// Parses what an operator has given as a host. A key would be sent to the DNS server.
    ///
    /// # Errors
    /// Fails if `text` is malformed, or is a key.
    pub fn parse_input(text: &str) -> Result<Self, ParseError> {
        if text::has_key(text) {
            let expected = "a host, not a key, which belongs in WEAVE_PASSWORD";
            return Err(ParseError::new(expected, text));
        }
        text.parse()
    }

    /// Returns the hostname or IP address.
    pub const fn host(&self) -> &Host {
        &self.host
    }

    /// Returns the port, if one was specified. The default is this host's mesh port.
    pub const fn port(&self) -> Option<u16> {
        self.port
    }
}

impl fmt::Display for PeerAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.host, self.port) {
            (Host::Ip(IpAddr::V6(ip)), Some(port)) => write!(f, "[{ip}]:{port}"),
            (Host::Ip(ip), Some(port)) => write!(f, "{ip}:{port}"),
            (Host::Ip(ip), None) => write!(f, "{ip}"),
            (Host::Name(name), Some(port)) => write!(f, "{name}:{port}"),
            (Host::Name(name), None) => f.write_str(name),
        }
    }
}

impl FromStr for PeerAddress {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        parse_address(text).ok_or_else(|| {
            ParseError::new(
                "HOST, HOST:PORT or [IPV6]:PORT, with a port from 1 to 65535",
                text,
            )
        })
    }
}

/// Parses a file that lists peers. `#` starts a comment.
///
/// # Errors
/// Fails if an address is malformed, or if there are too many.
pub fn parse_file(bytes: &[u8]) -> Result<Vec<PeerAddress>, ParseError> {
    let contents = text::decode(bytes);
    let words = contents
        .lines()
        .map(|line| line.split_once('#').map_or(line, |(content, _)| content))
        .flat_map(text::words);

    match words.clone().count() {
        ..=MAX_LISTED_PEERS => words.map(PeerAddress::parse_input).collect(),
        count => Err(ParseError::new("at most 1,024 hosts", count.to_string())),
    }
}

/// Parses a nonzero port number. Only digits are accepted, without a sign.
pub fn port_number(text: &str) -> Option<u16> {
    if !text.chars().all(|c| c.is_ascii_digit()) {
        return None;
    }
    text.parse().ok().filter(|port| *port != 0)
}

fn parse_address(text: &str) -> Option<PeerAddress> {
    let (host, port) = if let Ok(ip) = text.parse::<Ipv6Addr>() {
        // The colons in a bare IPv6 address do not introduce a port.
        (Host::Ip(ip.into()), None)
    } else if let Some((host, port)) = text.rsplit_once(':')
        && !text.ends_with(']')
    {
        (parse_host(host)?, Some(port_number(port)?))
    } else {
        (parse_host(text)?, None)
    };

    match host {
        Host::Ip(ip) if ip.is_unspecified() || ip.is_multicast() => None,
        host => Some(PeerAddress { host, port }),
    }
}

/// Parses a hostname, an IPv4 address, or an IPv6 address in brackets.
fn parse_host(text: &str) -> Option<Host> {
    if let Some(bracketed) = text.strip_prefix('[') {
        let ip: Ipv6Addr = bracketed.strip_suffix(']')?.parse().ok()?;
        return Some(Host::Ip(ip.into()));
    }
    if let Ok(ip) = text.parse::<Ipv4Addr>() {
        return Some(Host::Ip(ip.into()));
    }

    // A name of only digits and dots is a mistyped IPv4 address; do not send it to a resolver.
    if text.chars().all(|c| c.is_ascii_digit() || c == '.') {
        return None;
    }

    let name = text.strip_suffix('.').unwrap_or(text);
    if name.len() > MAX_HOST_NAME || !name.split('.').all(is_valid_label) {
        return None;
    }
    Some(Host::Name(name.to_ascii_lowercase()))
}

fn is_valid_label(label: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_".contains(c);
    (1..=MAX_LABEL).contains(&label.len())
        && !label.starts_with('-')
        && label.chars().all(is_allowed)
}

impl From<IpAddr> for PeerAddress {
    fn from(address: IpAddr) -> Self {
        Self {
            host: Host::Ip(address),
            port: None,
        }
    }
}

as_text!(PeerAddress);

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn peer_addresses_round_trip(text in "[a-z0-9:.\\[\\]-]{0,24}") {
            if let Ok(peer) = text.parse::<PeerAddress>() {
                prop_assert_eq!(peer.to_string().parse(), Ok(peer));
            }
        }
    }
}
