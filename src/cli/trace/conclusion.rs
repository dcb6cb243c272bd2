//! Combines the results for each address of the destination into the result of the trace.

use std::net::IpAddr;

use super::probe::Response;

/// The result that a trace expects for one address, before it sends a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Forecast {
    /// No check has found a reason for the connection to fail.
    Open,
    /// Policy denies the connection to every container behind the address.
    Denied,
    /// The source's outbound policy denies the connection, so its gateway refuses the probe.
    Prohibited,
    /// Another step has failed, or policy denies only some tasks of a service.
    Broken,
    /// The path to the host is down. It may still pass a probe, which is a small packet.
    PathDown,
    /// The container is paused, unhealthy or starting. Its kernel may still accept a probe.
    NotReady,
    /// The source has no way to the address. A probe might reach another holder of it.
    Elsewhere,
    /// The container is on none of the source's networks, so only a router could lead there.
    Routed,
    /// A datagram goes to something other than a container, which need not answer pings.
    Silent,
}

/// The result for one address, or for the whole trace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Conclusion {
    Reachable,
    Denied,
    Unreachable,
    /// Policy denies the connection, but the probe has arrived.
    Unenforced,
    /// The result of the probe proves nothing either way.
    Unknown,
}

impl Conclusion {
    pub(super) fn of_probe(forecast: Forecast, response: &Response) -> Self {
        match forecast {
            Forecast::Denied if response.has_arrived() => Self::Unenforced,
            Forecast::Prohibited if matches!(response, Response::Reply(_)) => Self::Unenforced,
            Forecast::Denied | Forecast::Prohibited => Self::Denied,
            Forecast::Open | Forecast::Silent if response.is_success() => Self::Reachable,
            Forecast::Routed | Forecast::PathDown | Forecast::NotReady if response.is_success() => {
                Self::Unknown
            }
            Forecast::Silent if matches!(response, Response::Timeout) => Self::Unknown,
            _ => Self::Unreachable,
        }
    }

    pub(super) fn of_trace(results: &[(IpAddr, Self)]) -> Self {
        if results
            .iter()
            .any(|(_, result)| *result == Self::Unenforced)
        {
            return Self::Unenforced;
        }

        // Clients fall back to the other address family (RFC 8305), so one that works is enough.
        // Within a family, the addresses are those of replicas, and a client may pick any.
        for is_ipv4 in [true, false] {
            let family = results.iter().filter(|(to, _)| to.is_ipv4() == is_ipv4);
            if Self::are_all(family, Self::Reachable) {
                return Self::Reachable;
            }
        }

        if results.iter().any(|(_, result)| *result == Self::Unknown) {
            return Self::Unknown;
        }

        // Tests rely on a denial meaning that there is no way in.
        if Self::are_all(results.iter(), Self::Denied) {
            Self::Denied
        } else {
            Self::Unreachable
        }
    }

    /// Returns whether there are results, and all of them are as `expected`.
    fn are_all<'a>(results: impl Iterator<Item = &'a (IpAddr, Self)>, expected: Self) -> bool {
        let mut results = results.peekable();
        results.peek().is_some() && results.all(|(_, result)| *result == expected)
    }
}

#[cfg(test)]
mod tests {
    use super::Conclusion::{Denied, Reachable, Unenforced, Unknown, Unreachable};
    use super::*;

    #[test]
    fn a_denial_needs_both_the_policy_and_the_probe() {
        for (forecast, response, expected) in [
            (Forecast::Denied, Response::Timeout, Denied),
            (Forecast::Denied, Response::Dropped, Denied),
            (Forecast::Denied, Response::PingOnly, Denied),
            (Forecast::Denied, Response::Refusal, Unenforced),
            (Forecast::Prohibited, Response::Refusal, Denied),
            (Forecast::Open, Response::Timeout, Unreachable),
            (Forecast::Open, Response::Refusal, Unreachable),
            (Forecast::Open, Response::PingOnly, Reachable),
            (Forecast::Broken, Response::PingOnly, Unreachable),
            (Forecast::Routed, Response::PingOnly, Unknown),
            (Forecast::Routed, Response::Timeout, Unreachable),
            (Forecast::PathDown, Response::PingOnly, Unknown),
            (Forecast::PathDown, Response::Timeout, Unreachable),
            (Forecast::Silent, Response::Timeout, Unknown),
            (Forecast::Silent, Response::Refusal, Unreachable),
        ] {
            assert_eq!(Conclusion::of_probe(forecast, &response), expected);
        }
    }

    #[test]
    fn one_address_family_is_enough_but_one_replica_is_not() {
        let [first, second, ipv6] =
            ["10.0.0.1", "10.0.0.2", "fd00::1"].map(|text| text.parse::<IpAddr>().unwrap());

        for (results, expected) in [
            ([(first, Reachable), (ipv6, Unreachable)], Reachable),
            ([(first, Denied), (ipv6, Reachable)], Reachable),
            ([(first, Reachable), (second, Unreachable)], Unreachable),
            ([(first, Reachable), (second, Denied)], Unreachable),
            ([(first, Denied), (ipv6, Denied)], Denied),
            ([(first, Reachable), (ipv6, Unenforced)], Unenforced),
        ] {
            assert_eq!(Conclusion::of_trace(&results), expected, "{results:?}");
        }
    }
}
