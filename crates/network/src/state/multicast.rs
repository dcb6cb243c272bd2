//! Advertises the local multicast listeners, and derives each group's next hops from the peers'.
//!
//! A peer is left out of a group only if it is reachable and has advertised a list without it. A
//! restart or a partition therefore causes flooding, not loss.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use thiserror::Error;
use weave_common::forwarding::{Groups, Via};
use weave_common::types::{PeerId, SegmentId};
use weave_mesh::{Kind, Records};

use super::local::LocalHost;
use super::peers::{Peer, Peers};
use crate::ListenersUnknown;
use crate::record::{Listeners, Record};

/// Maximum number of pairs of a group and a next hop per segment. Above it, multicast is flooded.
/// Each pair takes about 250 bytes in the kernel, and a change of listeners visits them all.
pub(super) const MAX_NEXT_HOPS: usize = 65_536;

/// The status of a segment whose network has disabled pruning.
pub(super) const DISABLED: &str = "pruning is disabled for the network";

/// Why this host floods a segment's multicast.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Flooding {
    Disabled,
    /// No peer can be left out of any group.
    NoPeerKnown,
    TooManyGroups,
}

/// Why a host receives every group.
#[derive(Debug, Error)]
pub(super) enum NeedsAllGroups<'a> {
    #[error("{DISABLED}")]
    Disabled,
    #[error("its listeners are not tracked yet")]
    NotTracked,
    #[error("{0}")]
    Unknown(&'a ListenersUnknown),
    #[error("its daemon is not reachable")]
    Unreachable,
    #[error("its daemon is starting or has pruning disabled")]
    NoRecord,
    #[error("one of its containers is a multicast router")]
    Router,
    #[error("its containers listen to too many groups")]
    TooMany,
}

/// The groups that a host needs on a segment.
pub(super) type NeededGroups<'a> = Result<&'a BTreeSet<IpAddr>, NeedsAllGroups<'a>>;

/// The listeners among the local containers on each segment.
#[derive(Debug, Default)]
pub(super) struct LocalListeners(BTreeMap<SegmentId, Result<Listeners, ListenersUnknown>>);

impl LocalListeners {
    /// Returns whether the segment's record has changed.
    pub(super) fn set(
        &mut self,
        segment: &SegmentId,
        listeners: Result<Listeners, ListenersUnknown>,
    ) -> bool {
        let old = self.0.get(segment).and_then(|old| old.as_ref().ok());
        let has_changed = old != listeners.as_ref().ok();
        self.0.insert(segment.clone(), listeners);
        has_changed
    }

    pub(super) fn remove(&mut self, segment: &SegmentId) {
        self.0.remove(segment);
    }

    /// Returns a record for each segment whose listeners are known.
    pub(super) fn records(&self) -> Records {
        let mut records = Vec::new();
        for (segment, listeners) in &self.0 {
            if let Ok(listeners) = listeners {
                records.push((segment.as_str(), listeners.encode()));
            }
        }
        Records::from_iter(records)
    }

    pub(super) fn needed_groups(&self, local: &LocalHost, segment: &SegmentId) -> NeededGroups<'_> {
        if !local.is_pruned(segment) {
            return Err(NeedsAllGroups::Disabled);
        }

        match self.0.get(segment) {
            Some(Ok(listeners)) => listed_groups(listeners),
            Some(Err(unknown)) => Err(NeedsAllGroups::Unknown(unknown)),
            None => Err(NeedsAllGroups::NotTracked),
        }
    }
}

/// Computes the next hops for a segment's groups, given the next hop for each of its peers.
pub(super) fn groups(
    local: &LocalHost,
    peers: &Peers,
    segment: &SegmentId,
    next_hops: impl Iterator<Item = (PeerId, Via)>,
) -> Result<Groups, Flooding> {
    if !local.is_pruned(segment) {
        return Err(Flooding::Disabled);
    }

    let mut groups = Groups::default();
    let mut is_any_known = false;
    let mut pairs = 0;
    for (id, via) in next_hops {
        let Some(Ok(needed)) = peers.get(id).map(|peer| needed_by(peer, segment)) else {
            groups.default.insert(via);
            continue;
        };
        is_any_known = true;

        // Check before inserting, so that the peers' records cannot exhaust our memory.
        pairs += needed.len();
        if pairs > MAX_NEXT_HOPS {
            return Err(Flooding::TooManyGroups);
        }
        for group in needed {
            groups.listed.entry(*group).or_default().insert(via);
        }
    }
    if !is_any_known {
        return Err(Flooding::NoPeerKnown);
    }

    // The default only applies to groups that are not listed, so the peers that need everything
    // must be added to each listed group too.
    if pairs + groups.listed.len() * groups.default.len() > MAX_NEXT_HOPS {
        return Err(Flooding::TooManyGroups);
    }
    for hops in groups.listed.values_mut() {
        hops.extend(&groups.default);
    }
    Ok(groups)
}

/// Returns the groups that a peer needs on a segment.
pub(super) fn needed_by<'a>(peer: &'a Peer, segment: &SegmentId) -> NeededGroups<'a> {
    // An unreachable peer's containers may still be running and joining groups.
    if !peer.reachable {
        return Err(NeedsAllGroups::Unreachable);
    }

    match peer.listeners.get(segment) {
        Some(listeners) if peer.is_current(Kind::LISTENERS) => listed_groups(listeners),
        _ => Err(NeedsAllGroups::NoRecord),
    }
}

fn listed_groups(listeners: &Listeners) -> NeededGroups<'_> {
    match listeners {
        Listeners::Groups(groups) => Ok(groups),
        Listeners::Router => Err(NeedsAllGroups::Router),
        Listeners::TooMany => Err(NeedsAllGroups::TooMany),
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use weave_mesh::{Kind, MeshEvent, Presence};

    use super::super::tests::{Host, exchange};
    use super::*;
    use crate::{NetworkOptions, PrunedPorts};

    const GROUP: IpAddr = IpAddr::V4(Ipv4Addr::new(239, 1, 1, 1));

    fn segment() -> SegmentId {
        SegmentId::of_subnets(["10.5.0.0/16".parse().unwrap()])
    }

    fn host(number: u8) -> Host {
        let mut host = Host::new(number);
        host.network("n", "10.5.0.0/16");
        let address = format!("10.5.{number}.2/16");
        host.endpoint("n", &format!("e{number}"), &address).unwrap();
        host
    }

    fn listen(sender: &mut Host, host: &mut Host, groups: impl IntoIterator<Item = IpAddr>) {
        let listeners = Listeners::Groups(groups.into_iter().collect());
        host.state.handle_listeners(&segment(), Ok(listeners));
        exchange(sender, host);
    }

    /// Returns the next hops for [`GROUP`] and for any other group.
    fn next_hops(sender: &mut Host) -> Option<[Vec<Via>; 2]> {
        let groups = sender.forwarding().groups?;
        let hops = [
            groups.listed.get(&GROUP).unwrap_or(&groups.default),
            &groups.default,
        ];
        Some(hops.map(|hops| hops.iter().copied().collect()))
    }

    #[test]
    fn a_group_goes_to_its_listeners_only() {
        let [mut one, mut two, mut three] = [1, 2, 3].map(host);
        listen(&mut one, &mut three, []);
        listen(&mut one, &mut two, [GROUP]);
        assert_eq!(next_hops(&mut one), Some([vec![two.via()], vec![]]));
        let status = &one.state.view().multicast_status()[0];
        assert_eq!(status.groups[0].hosts, ["host2"]);
        listen(&mut one, &mut two, []);
        assert_eq!(next_hops(&mut one), Some([vec![], vec![]]));
    }

    #[test]
    fn a_peer_gets_every_group_when_in_doubt() {
        let doubts: [fn(&mut Host, &mut Host); 6] = [
            |one, three| {
                one.state
                    .handle_mesh_event(MeshEvent::Unreachable { peer: three.id })
            },
            |one, three| {
                let malformed = Records::from_iter([(segment().as_str(), [99])]);
                one.receive(three.id, Kind::LISTENERS, &malformed);
            },
            |one, three| {
                let stale = &three.published[&Kind::LISTENERS];
                one.state.handle_mesh_event(MeshEvent::records(
                    three.id,
                    Kind::LISTENERS,
                    stale,
                    Presence::Unconfirmed,
                ));
            },
            |one, three| {
                three
                    .state
                    .handle_listeners(&segment(), Err(ListenersUnknown::Learning));
                exchange(one, three);
            },
            |one, three| {
                three
                    .state
                    .handle_listeners(&segment(), Ok(Listeners::Router));
                exchange(one, three);
            },
            |one, three| {
                listen(
                    one,
                    three,
                    (0..2000).map(|n| Ipv4Addr::from(0xee00_0000_u32 + n).into()),
                )
            },
        ];
        for doubt in doubts {
            let [mut one, mut two, mut three] = [1, 2, 3].map(host);
            listen(&mut one, &mut two, [GROUP]);
            listen(&mut one, &mut three, []);
            doubt(&mut one, &mut three);
            let expected = [vec![two.via(), three.via()], vec![three.via()]];
            assert_eq!(next_hops(&mut one), Some(expected));
            let status = &one.state.view().multicast_status()[0];
            assert!(
                status
                    .flooded_hosts
                    .iter()
                    .any(|flooded| flooded.host == "host3")
            );
        }
    }

    #[test]
    fn a_restarted_daemon_withdraws_its_previous_listeners() {
        let mut one = host(1);

        one.actions();
        assert!(one.published[&Kind::LISTENERS].is_empty());
    }

    #[test]
    fn a_peer_cannot_capture_link_local_groups() {
        let [mut one, mut two] = [1, 2].map(host);
        let invalid = ["224.0.0.18", "ff02::1", "0.0.0.0", "10.0.0.1"];
        listen(
            &mut one,
            &mut two,
            invalid.map(|address| address.parse().unwrap()),
        );
        assert_eq!(one.forwarding().groups.unwrap().listed, BTreeMap::new());
    }

    #[test]
    fn too_many_groups_are_flooded() {
        let mut one = host(1);
        let groups = (0..1024).map(|n| Ipv4Addr::from(0xee00_0000_u32 + n).into());
        listen(&mut one, &mut host(2), groups);
        for number in 3..=66 {
            assert!(one.forwarding().groups.is_some());
            exchange(&mut one, &mut host(number));
        }
        assert_eq!(one.forwarding().groups, None);
        assert!(
            one.state.view().multicast_status()[0]
                .multicast_flooded
                .is_some()
        );
    }

    #[test]
    fn one_network_with_the_option_disables_pruning_for_its_segment() {
        let [mut one, mut two] = [1, 2].map(host);
        listen(&mut one, &mut two, []);
        let options = NetworkOptions {
            flood: true,
            ..NetworkOptions::default()
        };
        one.add("other", "10.5.0.0/16", options);
        assert_eq!(next_hops(&mut one), None);
        assert_eq!(one.state.local().pruned_ports(), PrunedPorts::new());
        one.state.handle_delete_network(&"other".parse().unwrap());
        assert_eq!(next_hops(&mut one), Some([vec![], vec![]]));
    }
}
