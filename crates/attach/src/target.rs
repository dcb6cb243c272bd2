//! The arguments of `weave expose` and `weave hide`.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use weave_common::types::{ParseError, as_text};
use weave_network::AddressSpec;

/// The network or address to expose to the host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Target {
    /// A Docker network, by its name or ID.
    Network(String),
    /// An address, whose subnet selects the segment.
    Address(AddressSpec),
}

impl FromStr for Target {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        // An address without a prefix length is a mistake, and not the name of a network.
        if text.is_empty() || text.contains(['/', ':']) || text.parse::<IpAddr>().is_ok() {
            return text.parse().map(Self::Address);
        }
        Ok(Self::Network(text.to_owned()))
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Network(name) => f.write_str(name),
            Self::Address(spec) => spec.fmt(f),
        }
    }
}

as_text!(Target);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_looks_like_an_address_is_never_a_name() {
        for name in ["shop_default", "default", "web.1"] {
            assert_eq!(name.parse(), Ok(Target::Network(name.to_owned())));
        }
        for address in ["10.2.1.5/24", "net:10.2.1.0/24", "net:default"] {
            assert!(matches!(address.parse(), Ok(Target::Address(_))));
        }
        for mistake in ["10.2.1.5", "fd00::1", "net:shop", ""] {
            assert!(mistake.parse::<Target>().is_err(), "{mistake}");
        }
    }
}
