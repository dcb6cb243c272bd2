//! The syntax of `works.weave.addresses`.

use std::fmt;
use std::net::Ipv6Addr;
use std::str::FromStr;

use ipnet::IpNet;
use weave_common::text;
use weave_common::types::{ParseError, as_text};

use super::rule::Source;

/// Maximum number of ranges. One rule compares an address with all of them, and the kernel allows
/// 128 expressions in a rule (`NFT_RULE_MAXEXPRS`).
const MAX_RANGES: usize = 16;

/// The addresses from which a container may send in addition to its own, such as
/// `10.32.0.100, 192.168.5.0/24`, or `*` for all.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AddressRanges(Vec<IpNet>);

impl AddressRanges {
    /// Returns the ranges that `*` stands for.
    pub(super) fn all() -> Self {
        let ipv6 = IpNet::new_assert(Ipv6Addr::UNSPECIFIED.into(), 0);
        Self(vec![IpNet::default(), ipv6])
    }

    /// Returns the ranges, of which there is at least one.
    pub(super) fn subnets(&self) -> &[IpNet] {
        &self.0
    }
}

impl FromStr for AddressRanges {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        const EXPECTED: &str = "comma-separated addresses or subnets without host bits, or *";

        let mut ranges = Vec::new();
        for entry in text::words(text).take(MAX_RANGES + 1) {
            match entry.parse() {
                Ok(Source::Subnet(subnet)) => ranges.push(subnet),
                Ok(Source::Any) => ranges.extend(Self::all().0),
                _ => return Err(ParseError::new(EXPECTED, entry)),
            }
        }

        match ranges.len() {
            0 => Err(ParseError::new(EXPECTED, text)),
            1..=MAX_RANGES => Ok(Self(ranges)),
            _ => Err(ParseError::new("at most 16 entries", text)),
        }
    }
}

impl fmt::Display for AddressRanges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ranges: Vec<_> = self.0.iter().map(IpNet::to_string).collect();
        f.write_str(&ranges.join(", "))
    }
}

as_text!(AddressRanges);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_addresses_and_subnets_parse() {
        let parse = |text: &str| text.parse::<AddressRanges>().map(|all| all.to_string());
        assert_eq!(
            parse("10.0.0.1,\nfd00::/64,").unwrap(),
            "10.0.0.1/32, fd00::/64"
        );
        assert_eq!(parse("*").unwrap(), "0.0.0.0/0, ::/0");

        let too_many = "10.0.0.1,".repeat(MAX_RANGES + 1);
        for text in ["", "true", "10.0.0.1/24", "10.0.0.1:80", &too_many] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
