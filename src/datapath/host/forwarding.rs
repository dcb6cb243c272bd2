//! Which entries the forwarding databases of a segment should have, and how to get there.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};

use crate::datapath::{Forwarding, Via, tap_name};
use crate::gather::Gather;
use crate::linux::fdb::{FLOOD, FdbChange, FdbEntry, MovePolicy};
use crate::linux::link::Family;
use crate::types::Mac;

/// A port of a segment's bridge that leads to other hosts. All of them are isolated from each
/// other: a frame that came from another host never goes to a third.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RemotePort {
    /// The kernel's VXLAN, over IPv4 or IPv6.
    Vxlan(Family),
    /// The TAP by which the tunnel takes frames.
    Tap,
}

impl RemotePort {
    /// All kinds of ports.
    pub(super) const ALL: [Self; 3] = [
        Self::Vxlan(Family::Ipv4),
        Self::Vxlan(Family::Ipv6),
        Self::Tap,
    ];

    /// The name of the device.
    pub(super) fn name(self, tag: u32) -> String {
        match self {
            Self::Vxlan(Family::Ipv4) => format!("vx-{tag:08x}"),
            Self::Vxlan(Family::Ipv6) => format!("vy-{tag:08x}"),
            Self::Tap => tap_name(tag),
        }
    }

    /// The port by which frames go this way, and the host to which the kernel then sends them;
    /// the tunnel knows itself where to.
    fn towards(via: Via) -> (Self, Option<IpAddr>) {
        match via {
            Via::Vxlan(host @ IpAddr::V4(_)) => (Self::Vxlan(Family::Ipv4), Some(host)),
            Via::Vxlan(host @ IpAddr::V6(_)) => (Self::Vxlan(Family::Ipv6), Some(host)),
            Via::Tunnel(_) => (Self::Tap, None),
        }
    }
}

/// The ports of a segment's bridge, by their numbers.
#[derive(Debug, Default)]
pub(super) struct Ports {
    /// The ports that lead to other hosts.
    pub(super) remote: BTreeMap<RemotePort, u32>,
    /// The ports of this host's containers, by the addresses of these.
    pub(super) local: BTreeMap<Mac, u32>,
}

impl Ports {
    /// Whether there is a port for each way that this forwarding uses.
    pub(super) fn suffice_for(&self, forwarding: &Forwarding) -> bool {
        let mut used = ports_used(forwarding).into_iter();
        used.all(|port| self.remote.contains_key(&port))
    }

    /// Those of these ports that are there still. The entries of others went with them.
    pub(super) fn left_in(mut self, now: &Self) -> Self {
        self.remote
            .retain(|port, index| now.remote.get(port) == Some(index));
        self.local
            .retain(|mac, index| now.local.get(mac) == Some(index));
        self
    }
}

/// The remote ports that this forwarding uses.
pub(super) fn ports_used(forwarding: &Forwarding) -> BTreeSet<RemotePort> {
    // The ways are ordered by their ports: VXLAN over IPv4, VXLAN over IPv6, the tunnel. There may be a thousand.
    let flood = &forwarding.flood;
    let after_ipv4 = flood
        .range(Via::Vxlan(Ipv6Addr::UNSPECIFIED.into())..)
        .next();
    let ways = [flood.first(), after_ipv4, flood.last()]
        .into_iter()
        .flatten();
    ways.map(|via| RemotePort::towards(*via).0).gather()
}

/// The entries that make frames go where `forwarding` says. An address that is local stays local.
pub(super) fn entries(forwarding: &Forwarding, ports: &Ports) -> BTreeSet<FdbEntry> {
    let known = forwarding.unicast.iter().chain(forwarding.learned.iter());
    let macs = known.map(|(mac, _)| mac).chain(ports.local.keys().copied());
    let entries: Vec<_> = macs
        .flat_map(|mac| entries_for(mac, forwarding, ports))
        .chain(flood(forwarding, ports))
        .collect();
    entries.into_iter().gather()
}

/// The changes that lead from one forwarding to another, if the kernel has all entries of the first.
pub(super) fn changes_between(
    before: &Forwarding,
    after: &Forwarding,
    ports: &Ports,
) -> Vec<FdbChange> {
    let unicast = after.unicast.differences(&before.unicast);
    let learned = after.learned.differences(&before.learned);
    let macs: BTreeSet<_> = unicast.chain(learned).gather();
    let flood_of = |forwarding| {
        let changed = (before.flood != after.flood).then(|| flood(forwarding, ports));
        changed.into_iter().flatten()
    };
    // An address may have become local since: what led elsewhere is still there.
    let current = macs
        .iter()
        .flat_map(|mac| remote_entries(*mac, before, ports));
    let wanted = macs.iter().flat_map(|mac| entries_for(*mac, after, ports));
    let current = current.chain(flood_of(before)).gather();
    changes(&current, &wanted.chain(flood_of(after)).gather())
}

/// The entries for one address.
pub(super) fn entries_for(mac: Mac, forwarding: &Forwarding, ports: &Ports) -> Vec<FdbEntry> {
    match ports.local.get(&mac) {
        Some(port) => vec![FdbEntry::Bridge {
            mac,
            port: *port,
            on_move: MovePolicy::Sticky,
        }],
        None => remote_entries(mac, forwarding, ports),
    }
}

/// The entries for an address elsewhere: of the bridge, and of the VXLAN device behind it.
fn remote_entries(mac: Mac, forwarding: &Forwarding, ports: &Ports) -> Vec<FdbEntry> {
    let known = forwarding
        .unicast
        .get(mac)
        .map(|via| (via, MovePolicy::Sticky));
    let learned = || Some((forwarding.learned.get(mac)?, MovePolicy::Movable));
    let Some((via, on_move)) = known.or_else(learned) else {
        return Vec::new();
    };
    let (port, host) = RemotePort::towards(via);
    let Some(&port) = ports.remote.get(&port) else {
        return Vec::new();
    };
    let device = port;
    let vxlan = host.map(|host| FdbEntry::Vxlan { mac, device, host });
    let in_bridge = FdbEntry::Bridge { mac, port, on_move };
    [in_bridge].into_iter().chain(vxlan).collect()
}

/// The entries for frames to everybody, and to nobody known.
fn flood(forwarding: &Forwarding, ports: &Ports) -> impl Iterator<Item = FdbEntry> {
    forwarding.flood.iter().filter_map(|via| {
        let (port, host) = RemotePort::towards(*via);
        Some(FdbEntry::Vxlan {
            mac: FLOOD,
            device: *ports.remote.get(&port)?,
            host: host?,
        })
    })
}

/// The changes that lead from what is to what should be. New entries come first, what is beyond
/// the bridge before what is in it, so that at no time a frame is sent to where nobody waits.
pub(super) fn changes(current: &BTreeSet<FdbEntry>, wanted: &BTreeSet<FdbEntry>) -> Vec<FdbChange> {
    let replaced: BTreeSet<_> = wanted.iter().filter_map(place).gather();
    let is_bridge = |entry: &&FdbEntry| matches!(entry, FdbEntry::Bridge { .. });
    let missing = || wanted.difference(current);
    let removed = current
        .difference(wanted)
        .filter(|entry| place(entry).is_none_or(|place| !replaced.contains(&place)));
    // The kernel would keep what holds an entry that is merely replaced.
    let moving: BTreeSet<_> = wanted
        .iter()
        .filter(|e| moves(e))
        .filter_map(place)
        .gather();
    let held = current
        .iter()
        .filter(|entry| !moves(entry) && place(entry).is_some_and(|place| moving.contains(&place)));
    let remote = missing().filter(|entry| !is_bridge(entry));
    remote
        .map(|entry| FdbChange::Set(*entry))
        .chain(held.map(|entry| FdbChange::Remove(*entry)))
        .chain(
            missing()
                .filter(is_bridge)
                .map(|entry| FdbChange::Set(*entry)),
        )
        .chain(removed.map(|entry| FdbChange::Remove(*entry)))
        .collect()
}

/// Whether the entry moves and ages like one that the bridge has learned ([`MovePolicy::Movable`]).
fn moves(entry: &FdbEntry) -> bool {
    matches!(
        entry,
        FdbEntry::Bridge {
            on_move: MovePolicy::Movable,
            ..
        }
    )
}

/// The place in a database that only one entry can have, so that a new one replaces the old; `None` where there may be
/// several.
fn place(entry: &FdbEntry) -> Option<(Option<u32>, Mac)> {
    match entry {
        FdbEntry::Bridge { mac, .. } => Some((None, *mac)),
        FdbEntry::Vxlan { mac: FLOOD, .. } => None,
        FdbEntry::Vxlan { mac, device, .. } => Some((Some(*device), *mac)),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use proptest::collection::{btree_map, btree_set};
    use proptest::prelude::*;

    use super::*;
    use crate::datapath::Ways;
    use crate::types::PeerId;

    fn mac(number: u8) -> Mac {
        Mac::new([2, 0, 0, 0, 0, number])
    }

    fn via(number: u8) -> Via {
        let host = [192, 0, 2, number].into();
        match number % 5 {
            4 => Via::Tunnel(PeerId::from_bytes([number; 16])),
            3 => Via::Vxlan(std::net::Ipv4Addr::to_ipv6_mapped(&host).into()),
            _ => Via::Vxlan(host.into()),
        }
    }

    fn ports(local: BTreeMap<Mac, u32>) -> Ports {
        let remote = RemotePort::ALL.into_iter().zip([100, 101, 102]).collect();
        Ports { remote, local }
    }

    fn some_ports() -> impl Strategy<Value = Ports> {
        btree_map((0_u8..8).prop_map(mac), 0_u32..4, 0..4).prop_map(ports)
    }

    fn some_forwarding() -> impl Strategy<Value = Forwarding> {
        let unicast = btree_map((0_u8..8).prop_map(mac), (0_u8..8).prop_map(via), 0..8);
        let flood = btree_set((0_u8..8).prop_map(via), 0..4);
        let learned = btree_map((0_u8..8).prop_map(mac), (0_u8..8).prop_map(via), 0..8);
        (unicast, learned, flood).prop_map(|(unicast, learned, flood)| Forwarding {
            unicast: unicast.into_iter().collect(),
            learned: learned.into_iter().collect(),
            flood: Arc::new(flood),
            ..Forwarding::default()
        })
    }

    fn some_entries() -> impl Strategy<Value = BTreeSet<FdbEntry>> {
        (some_forwarding(), some_ports())
            .prop_map(|(forwarding, ports)| entries(&forwarding, &ports))
    }

    /// Applies a change to a forwarding database as the kernel would. What is already gone is no error.
    fn apply(table: &mut BTreeSet<FdbEntry>, change: FdbChange) {
        match change {
            FdbChange::Set(entry) => {
                let keeps_hold = |old: &FdbEntry| moves(&entry) && !moves(old);
                let replaced = table.iter().filter(|old| place(old) == place(&entry));
                assert!(!replaced.clone().any(keeps_hold) || place(&entry).is_none());
                table.retain(|old| place(&entry).is_none() || place(old) != place(&entry));
                table.insert(entry);
            }
            FdbChange::Remove(entry) => drop(table.remove(&entry)),
        }
    }

    #[test]
    fn an_address_that_is_local_is_never_sent_away() {
        let forwarding = Forwarding {
            unicast: Ways::from_iter([(mac(1), via(1))]),
            ..Forwarding::default()
        };
        let entries = entries(&forwarding, &ports([(mac(1), 7)].into()));
        let expected = FdbEntry::Bridge {
            mac: mac(1),
            port: 7,
            on_move: MovePolicy::Sticky,
        };
        assert_eq!(entries, [expected].into());
    }

    #[test]
    fn what_another_host_has_learned_never_displaces_an_endpoint() {
        let forwarding = Forwarding {
            unicast: Ways::from_iter([(mac(1), via(0))]),
            learned: Ways::from_iter([(mac(1), via(4)), (mac(2), via(4)), (mac(3), via(4))]),
            ..Forwarding::default()
        };
        let entries = entries(&forwarding, &ports([(mac(2), 7)].into()));
        let in_bridge = entries.iter().filter_map(|entry| match entry {
            FdbEntry::Bridge { mac, port, on_move } => Some((*mac, *port, *on_move)),
            FdbEntry::Vxlan { .. } => None,
        });
        let expected = [
            (mac(1), 100, MovePolicy::Sticky),
            (mac(2), 7, MovePolicy::Sticky),
            (mac(3), 102, MovePolicy::Movable),
        ];
        assert_eq!(in_bridge.collect::<Vec<_>>(), expected);
    }

    #[test]
    fn frames_for_the_tunnel_leave_by_its_port_and_by_no_vxlan() {
        let peer = Via::Tunnel(PeerId::from_bytes([1; 16]));
        let forwarding = Forwarding {
            unicast: Ways::from_iter([(mac(1), peer)]),
            flood: Arc::new([peer].into()),
            ..Forwarding::default()
        };
        let entries = entries(&forwarding, &ports(BTreeMap::new()));
        let expected = FdbEntry::Bridge {
            mac: mac(1),
            port: 102,
            on_move: MovePolicy::Sticky,
        };
        assert_eq!(entries, [expected].into());
    }

    proptest! {
        #[test]
        fn changes_lead_to_what_is_wanted(current in some_entries(), wanted in some_entries()) {
            let mut table = current.clone();
            for change in changes(&current, &wanted) {
                apply(&mut table, change);
            }
            prop_assert_eq!(table, wanted);
        }

        #[test]
        fn changes_between_two_forwardings_lead_to_the_second(
            before in some_forwarding(),
            after in some_forwarding(),
            ports in some_ports(),
        ) {
            let mut table = entries(&before, &ports);
            for change in changes_between(&before, &after, &ports) {
                apply(&mut table, change);
            }
            prop_assert_eq!(table, entries(&after, &ports));
        }

        #[test]
        fn what_is_right_already_is_left_alone(wanted in some_entries()) {
            prop_assert_eq!(changes(&wanted, &wanted), vec![]);
        }
    }
}
