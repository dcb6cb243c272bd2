//! Decides which of two endpoints with the same address gets the traffic.
//!
//! An endpoint that was created in the knowledge of the other one is its replacement, and wins.
//! Otherwise the duplicate is an accident, such as a partition, and the older endpoint wins. One
//! number expresses both: it counts down with the time of creation, and a replacement takes the next
//! higher one.

use std::collections::BTreeSet;
use std::time::Duration;

use weave_common::types::SegmentId;
use weave_datapath::port_name;

use super::endpoint::Endpoint;
use super::local::LocalHost;
use super::peers::Peers;
use super::remote::Address;

/// The claim number at the start of 1970. It falls by one every millisecond.
const AT_EPOCH: u64 = 1 << 44;

/// Claim numbers below this one count from one, and do not tell when their endpoint was created.
const FIRST_TIMED: u64 = 1 << 32;

/// Returns the claim number of an endpoint that is created at `now`, since 1970. `rivals` are the
/// known claims to its addresses.
pub(super) fn of_new_endpoint(rivals: impl Iterator<Item = u64>, now: Duration) -> u64 {
    match rivals.max() {
        // A faulty peer may have claimed `u64::MAX`.
        Some(highest) => highest.saturating_add(1),
        None => {
            let elapsed = u64::try_from(now.as_millis()).unwrap_or(u64::MAX);
            AT_EPOCH.saturating_sub(elapsed).max(FIRST_TIMED)
        }
    }
}

/// Returns whether a local endpoint has lost one of its IP addresses to a container on a reachable
/// host. Swarm ends its own duplicates, by stopping the task that it has replaced.
pub(super) fn is_displaced(endpoint: &Endpoint, peers: &Peers, segment: &SegmentId) -> bool {
    if segment.is_swarm() {
        return false;
    }

    let own = endpoint.record(segment).claim;
    let addresses = endpoint.spec.addresses();
    let mut rivals = addresses.flat_map(|one| peers.current_holders(segment, Address::Ip(one)));

    // An endpoint without a container may be left over from a failed start.
    rivals.any(|rival| rival.record.container.is_some() && rival.record.claim > own)
}

/// Returns the bridge ports of the [displaced](is_displaced) endpoints on a segment.
pub(super) fn displaced_ports(
    local: &LocalHost,
    peers: &Peers,
    segment: &SegmentId,
) -> BTreeSet<String> {
    let endpoints = local.endpoints_on(segment);
    let displaced = endpoints.filter(|endpoint| is_displaced(endpoint, peers, segment));
    displaced.map(|endpoint| port_name(endpoint.id())).collect()
}

/// Converts a claim that 0c15458a or an earlier version has stored. Its endpoint was created before
/// the upgrade, so it is older than those that have a time.
pub(super) fn migrate(claim: u64) -> u64 {
    if claim < FIRST_TIMED {
        return 2 * AT_EPOCH + claim;
    }
    claim
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_older_endpoint_wins_unless_the_newer_one_replaces_it() {
        let at = |seconds, rivals: &[u64]| {
            of_new_endpoint(rivals.iter().copied(), Duration::from_secs(seconds))
        };
        let untimed = migrate(1);
        let older = at(1_800_000_000, &[]);
        let newer = at(1_800_000_001, &[]);
        assert!(untimed > older && older > newer);
        assert_eq!(migrate(older), older);

        for rival in [untimed, older] {
            assert!(at(1_800_000_002, &[rival]) > rival);
        }
    }
}
