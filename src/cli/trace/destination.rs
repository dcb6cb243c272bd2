//! The destination of a trace, as the user writes it.

use std::net::IpAddr;
use std::str::FromStr;

use weave_common::types::ParseError;
use weave_policy::Traffic;

/// A destination host, with the protocol and port to probe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Destination {
    pub host: String,
    pub traffic: Traffic,
}

impl FromStr for Destination {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        // The colons of an IPv6 address do not introduce a port.
        let is_address = text.parse::<IpAddr>().is_ok() || text.ends_with(']');
        let (host, traffic) = match text.rsplit_once(':') {
            Some((host, port)) if !is_address => (host, port.parse()?),
            _ => (text, Traffic::Ping),
        };

        if host.is_empty() || matches!(traffic, Traffic::Other(_) | Traffic::Port(_, 0)) {
            return Err(ParseError::new(
                "a name or address, with an optional port such as :80 or :53/udp",
                text,
            ));
        }

        let host = host.trim_matches(['[', ']']).to_owned();
        Ok(Self { host, traffic })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn destinations_have_an_optional_port() {
        for (text, expected) in [
            ("db", "db ping"),
            ("db:5432", "db 5432/tcp"),
            ("shop/db:53/udp", "shop/db 53/udp"),
            ("10.0.0.1:53/udp", "10.0.0.1 53/udp"),
            ("fd00::1", "fd00::1 ping"),
            ("[fd00::1]", "fd00::1 ping"),
            ("[fd00::1]:80", "fd00::1 80/tcp"),
        ] {
            let Destination { host, traffic } = text.parse().unwrap();
            assert_eq!(format!("{host} {traffic}"), expected);
        }
        for invalid in [":80", "db:", "db:0", "db:http", "db:ip/1"] {
            assert!(invalid.parse::<Destination>().is_err(), "{invalid}");
        }
    }
}
