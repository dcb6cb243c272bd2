//! The address syntax of `weave attach`, `weave expose` and related commands.

use std::fmt;
use std::str::FromStr;

use ipnet::IpNet;
use weave_common::types::{ParseError, as_text};

/// An address request: a specific address (`ip:10.2.1.5/24`, where `ip:` is optional), any address
/// in a subnet (`net:10.2.1.0/24`), or any address in the default subnet (`net:default`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AddressSpec {
    /// A specific address with its prefix length.
    Exact(IpNet),
    /// Any address in the given subnet.
    Subnet(IpNet),
    /// Any address in the default subnet.
    Default,
}

impl AddressSpec {
    /// Returns whether `address` satisfies this request. `default` is the default subnet.
    pub fn matches(&self, address: IpNet, default: IpNet) -> bool {
        match self {
            Self::Exact(exact) => *exact == address,
            Self::Subnet(subnet) => subnet.trunc() == address.trunc(),
            Self::Default => default.trunc() == address.trunc(),
        }
    }
}

impl fmt::Display for AddressSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exact(address) => write!(f, "ip:{address}"),
            Self::Subnet(subnet) => write!(f, "net:{subnet}"),
            Self::Default => f.write_str("net:default"),
        }
    }
}

impl FromStr for AddressSpec {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        match text.strip_prefix("net:") {
            Some("default") => Ok(Self::Default),
            Some(subnet) => parse_subnet(subnet, text).map(Self::Subnet),
            None => parse_address(text).map(Self::Exact),
        }
    }
}

/// Parses the part of `text` that follows `net:`.
fn parse_subnet(part: &str, text: &str) -> Result<IpNet, ParseError> {
    let Ok(subnet) = part.parse::<IpNet>() else {
        let expected = "a subnet like net:10.2.1.0/24, or net:default";
        return Err(ParseError::new(expected, text));
    };

    weave_common::subnet::parse(part)?;
    if !has_room_for_hosts(subnet) {
        let expected = "a subnet with room for hosts: /30 or larger";
        return Err(ParseError::new(expected, text));
    }
    Ok(subnet)
}

fn parse_address(text: &str) -> Result<IpNet, ParseError> {
    let Ok(address) = text.strip_prefix("ip:").unwrap_or(text).parse::<IpNet>() else {
        let expected = "an address with prefix length like 10.2.1.5/24, net:SUBNET or net:default";
        return Err(ParseError::new(expected, text));
    };

    // A /31 or /32 has no network or broadcast address (RFC 3021).
    let is_reserved = address.addr() == address.network() || address.addr() == address.broadcast();
    if is_reserved && has_room_for_hosts(address) {
        let expected = "the address of a host, not a network or broadcast address";
        return Err(ParseError::new(expected, text));
    }
    Ok(address)
}

/// Returns whether a subnet has any addresses apart from its first and last.
fn has_room_for_hosts(subnet: IpNet) -> bool {
    subnet.max_prefix_len() - subnet.prefix_len() >= 2
}

as_text!(AddressSpec);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_weave_net_address_syntax() {
        for (text, shown) in [
            ("10.2.1.5/24", "ip:10.2.1.5/24"),
            ("ip:10.2.1.5/24", "ip:10.2.1.5/24"),
            ("net:10.2.1.0/24", "net:10.2.1.0/24"),
            ("net:default", "net:default"),
            ("10.2.1.5/32", "ip:10.2.1.5/32"),
        ] {
            assert_eq!(text.parse::<AddressSpec>().unwrap().to_string(), shown);
        }
    }

    #[test]
    fn invalid_input_reports_the_expected_form() {
        for (text, expected) in [
            ("10.2.1.5", "prefix length"),
            ("net:10.2.1.5/24", "without host bits"),
            ("net:10.2.1.0/31", "/30 or larger"),
            ("net:", "a subnet like"),
            ("10.2.1.0/24", "not a network or broadcast"),
            ("10.2.1.255/24", "broadcast"),
            ("ip:net:default", "prefix length"),
        ] {
            let error = text.parse::<AddressSpec>().unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }

    #[test]
    fn a_spec_matches_addresses_in_its_subnet() {
        let default = "10.32.0.0/12".parse().unwrap();
        let means = |spec: &str, address: &str| {
            let spec: AddressSpec = spec.parse().unwrap();
            spec.matches(address.parse().unwrap(), default)
        };
        assert!(means("net:default", "10.32.0.7/12"));
        assert!(!means("net:default", "10.32.0.7/24"));
        assert!(means("net:10.2.1.0/24", "10.2.1.9/24"));
        assert!(means("10.2.1.9/24", "10.2.1.9/24"));
        assert!(!means("10.2.1.9/24", "10.2.1.8/24"));
    }
}
