//! Operations on subnets that `ipnet` lacks.

use std::net::IpAddr;

use ipnet::IpNet;

use crate::types::ParseError;

/// Parses a subnet or a single address, optionally in brackets. Returns `None` if `text` is neither.
///
/// # Errors
/// Fails if a subnet has host bits, because either part may be the mistake.
pub fn parse(text: &str) -> Result<Option<IpNet>, ParseError> {
    let bracketed = text
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'));
    let bare = bracketed.unwrap_or(text);
    if let Ok(address) = bare.parse::<IpAddr>() {
        return Ok(Some(address.into()));
    }

    match bare.parse::<IpNet>() {
        Ok(subnet) if subnet != subnet.trunc() => {
            let (whole, address) = (subnet.trunc(), subnet.addr());
            let expected = format!(
                "a subnet without host bits: {whole} for that whole subnet, or {address} for that \
                 one address"
            );
            Err(ParseError::new(expected, text))
        }
        subnet => Ok(subnet.ok()),
    }
}

/// Like [`parse`], for the addresses at which a host listens. As with `docker run -p`, the
/// unspecified address stands for all addresses of its IP version.
///
/// # Errors
/// Fails like [`parse`].
pub fn parse_local(text: &str) -> Result<Option<IpNet>, ParseError> {
    Ok(parse(text)?.map(|subnet| {
        if subnet.addr().is_unspecified() && subnet.prefix_len() == subnet.max_prefix_len() {
            return IpNet::new_assert(subnet.addr(), 0);
        }
        subnet
    }))
}

/// Returns whether two subnets have an address in common.
pub fn overlap(one: &IpNet, other: &IpNet) -> bool {
    one.contains(other) || other.contains(one)
}

/// Returns whether any of `subnets` contains `address`.
pub fn is_within(subnets: &[IpNet], address: IpAddr) -> bool {
    subnets.iter().any(|subnet| subnet.contains(&address))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_bits_are_an_error_that_names_both_readings() {
        let error = parse("192.168.77.0/2").unwrap_err().expected;
        assert!(error.contains("192.0.0.0/2") && error.contains("192.168.77.0 "));
        assert!(parse_local("[fd00::1/64]").is_err());
    }

    #[test]
    fn only_a_listener_reads_the_unspecified_address_as_all() {
        let subnet = |text: &str| Ok(text.parse().ok());
        assert_eq!(parse("0.0.0.0"), subnet("0.0.0.0/32"));
        assert_eq!(parse_local("0.0.0.0"), subnet("0.0.0.0/0"));
        assert_eq!(parse_local("[::]"), subnet("::/0"));
        assert_eq!(parse_local("10.0.0.1"), subnet("10.0.0.1/32"));
    }
}
