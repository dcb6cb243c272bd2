//! Computes a segment's desired FDB entries and the ordered changes that install them.
//!
//! A remote MAC address needs a bridge entry that selects the port and, for VXLAN, an entry in the
//! VXLAN device that selects the host. Local ports take precedence over remote endpoints, which
//! take precedence over remotely learned addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};

use weave_common::forwarding::{Forwarding, Via};
use weave_common::types::Mac;
use weave_linux::fdb::{FLOOD, FdbChange, FdbEntry, OnMove};
use weave_linux::ip_version::IpVersion;

use crate::{GATEWAY_MAC, tap_name};

/// A bridge port that leads to other hosts.
///
/// Remote ports are isolated from each other (split horizon), so a frame received from one host is
/// never forwarded to another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RemotePort {
    /// A kernel VXLAN device over IPv4 or IPv6.
    Vxlan(IpVersion),
    /// The tunnel's tap.
    Tap,
}

impl RemotePort {
    pub(super) const ALL: [Self; 3] = [
        Self::Vxlan(IpVersion::V4),
        Self::Vxlan(IpVersion::V6),
        Self::Tap,
    ];

    /// Returns the device name for the segment with this tag.
    pub(super) fn name(self, tag: u32) -> String {
        match self {
            Self::Vxlan(IpVersion::V4) => format!("vx-{tag:08x}"),
            Self::Vxlan(IpVersion::V6) => format!("vy-{tag:08x}"),
            Self::Tap => tap_name(tag),
        }
    }

    /// Returns the egress port for `via` and, for VXLAN, the destination host. The tunnel does its
    /// own lookup.
    pub(super) fn towards(via: Via) -> (Self, Option<IpAddr>) {
        match via {
            Via::Vxlan(host @ IpAddr::V4(_)) => (Self::Vxlan(IpVersion::V4), Some(host)),
            Via::Vxlan(host @ IpAddr::V6(_)) => (Self::Vxlan(IpVersion::V6), Some(host)),
            Via::Tunnel(_) => (Self::Tap, None),
        }
    }
}

/// Interface indexes of a bridge's ports.
#[derive(Debug, Default)]
pub(super) struct PortIndexes {
    /// Ports that lead to other hosts.
    pub(super) remote: BTreeMap<RemotePort, u32>,
    /// Ports of local containers, keyed by the container's MAC address.
    pub(super) local: BTreeMap<Mac, u32>,
}

impl PortIndexes {
    /// Returns `true` if every remote port that `forwarding` needs exists.
    pub(super) fn suffice_for(&self, forwarding: &Forwarding) -> bool {
        ports_used(forwarding)
            .iter()
            .all(|port| self.remote.contains_key(port))
    }

    /// Keeps only the ports that still exist in `now`. The kernel deletes a port's FDB entries
    /// along with the port.
    pub(super) fn retain_existing(mut self, now: &Self) -> Self {
        self.remote
            .retain(|port, index| now.remote.get(port) == Some(index));
        self.local
            .retain(|mac, index| now.local.get(mac) == Some(index));
        self
    }
}

/// Returns the remote ports that `forwarding` needs.
pub(super) fn ports_used(forwarding: &Forwarding) -> BTreeSet<RemotePort> {
    // The flood list can hold a thousand next hops. It is sorted by port (IPv4 VXLAN, IPv6 VXLAN,
    // tunnel), so three samples are enough to find every port in use.
    let flood = &forwarding.flood;
    let after_ipv4 = flood
        .range(Via::Vxlan(Ipv6Addr::UNSPECIFIED.into())..)
        .next();

    let mut ports: BTreeSet<_> = [flood.first(), after_ipv4, flood.last()]
        .into_iter()
        .flatten()
        .map(|via| RemotePort::towards(*via).0)
        .collect();

    if forwarding.receives_ipv6_vxlan {
        ports.insert(RemotePort::Vxlan(IpVersion::V6));
    }
    ports
}

/// Returns all FDB entries that implement `forwarding`.
pub(super) fn entries(forwarding: &Forwarding, ports: &PortIndexes) -> BTreeSet<FdbEntry> {
    let remote = forwarding.unicast.iter().chain(forwarding.learned.iter());
    let macs = remote
        .map(|(mac, _)| mac)
        .chain(ports.local.keys().copied());

    macs.flat_map(|mac| entries_for(mac, forwarding, ports))
        .chain(flood(forwarding, ports))
        .collect()
}

/// Returns the changes from `before` to `after`, assuming that `before` is fully installed.
pub(super) fn changes_between(
    before: &Forwarding,
    after: &Forwarding,
    ports: &PortIndexes,
) -> Vec<FdbChange> {
    let unicast = after.unicast.differences(&before.unicast);
    let learned = after.learned.differences(&before.learned);
    let macs: BTreeSet<_> = unicast.chain(learned).collect();

    let mut current = BTreeSet::new();
    let mut wanted = BTreeSet::new();
    for mac in macs {
        // An address that has since become local still has its old remote entries.
        current.extend(remote_entries(mac, before, ports));
        wanted.extend(entries_for(mac, after, ports));
    }

    if before.flood != after.flood {
        current.extend(flood(before, ports));
        wanted.extend(flood(after, ports));
    }
    changes(&current, &wanted)
}

/// Returns the FDB entries for one MAC address.
pub(super) fn entries_for(mac: Mac, forwarding: &Forwarding, ports: &PortIndexes) -> Vec<FdbEntry> {
    match ports.local.get(&mac) {
        Some(port) => vec![FdbEntry::Bridge {
            mac,
            port: *port,
            on_move: OnMove::Sticky,
        }],
        None => remote_entries(mac, forwarding, ports),
    }
}

/// Returns the bridge entry and, if applicable, the VXLAN entry for a remote MAC address.
fn remote_entries(mac: Mac, forwarding: &Forwarding, ports: &PortIndexes) -> Vec<FdbEntry> {
    // An endpoint's address stays where it is. A learned one follows the frames sent from it.
    let (via, on_move) = if let Some(via) = forwarding.unicast.get(mac) {
        (via, OnMove::Sticky)
    } else if let Some(via) = forwarding.learned.get(mac) {
        (via, OnMove::Movable)
    } else {
        return Vec::new();
    };

    // The port is missing if it could not be set up.
    let (remote_port, host) = RemotePort::towards(via);
    let Some(&port) = ports.remote.get(&remote_port) else {
        return Vec::new();
    };

    let in_bridge = FdbEntry::Bridge { mac, port, on_move };
    match host {
        Some(host) => vec![
            in_bridge,
            FdbEntry::Vxlan {
                mac,
                device: port,
                host,
            },
        ],
        None => vec![in_bridge],
    }
}

/// Returns the VXLAN entries for broadcast, multicast and unknown unicast frames.
fn flood(forwarding: &Forwarding, ports: &PortIndexes) -> impl Iterator<Item = FdbEntry> {
    forwarding.flood.iter().filter_map(|via| {
        let (port, host) = RemotePort::towards(*via);
        Some(FdbEntry::Vxlan {
            mac: FLOOD,
            device: *ports.remote.get(&port)?,
            host: host?,
        })
    })
}

/// Returns the changes that turn `current` into `wanted`.
///
/// Additions precede removals, and VXLAN entries precede the bridge entries that depend on them, so
/// that no frame is blackholed during the update.
pub(super) fn changes(current: &BTreeSet<FdbEntry>, wanted: &BTreeSet<FdbEntry>) -> Vec<FdbChange> {
    let mut changes = Vec::new();

    for entry in wanted.difference(current) {
        if let FdbEntry::Vxlan { .. } = entry {
            changes.push(FdbChange::Set(*entry));
        }
    }

    // Replacing an entry preserves its sticky flag, so a sticky entry that becomes movable must be
    // removed first.
    let movable_keys: BTreeSet<_> = wanted
        .iter()
        .filter(|entry| is_movable(entry))
        .filter_map(fdb_key)
        .collect();
    for entry in current {
        if !is_movable(entry) && fdb_key(entry).is_some_and(|key| movable_keys.contains(&key)) {
            changes.push(FdbChange::Remove(*entry));
        }
    }

    for entry in wanted.difference(current) {
        if let FdbEntry::Bridge { .. } = entry {
            changes.push(FdbChange::Set(*entry));
        }
    }

    // An old entry whose key is still wanted has already been replaced above.
    let wanted_keys: BTreeSet<_> = wanted.iter().filter_map(fdb_key).collect();
    for entry in current.difference(wanted) {
        if !fdb_key(entry).is_some_and(|key| wanted_keys.contains(&key)) {
            changes.push(FdbChange::Remove(*entry));
        }
    }

    changes.retain(|(FdbChange::Set(entry) | FdbChange::Remove(entry))| !is_of_gateway(entry));
    changes
}

fn is_of_gateway(entry: &FdbEntry) -> bool {
    matches!(entry, FdbEntry::Bridge { mac, .. } if *mac == GATEWAY_MAC)
}

/// Returns `true` if the entry can move and age like a dynamically learned one.
fn is_movable(entry: &FdbEntry) -> bool {
    matches!(
        entry,
        FdbEntry::Bridge {
            on_move: OnMove::Movable,
            ..
        }
    )
}

/// Returns the key under which a new entry replaces an existing one, or `None` for flood entries,
/// which can coexist.
fn fdb_key(entry: &FdbEntry) -> Option<(Option<u32>, Mac)> {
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
    use weave_common::forwarding::MacTable;
    use weave_common::types::PeerId;

    use super::*;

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

    fn ports(local: BTreeMap<Mac, u32>) -> PortIndexes {
        let remote = RemotePort::ALL.into_iter().zip([100, 101, 102]).collect();
        PortIndexes { remote, local }
    }

    fn some_ports() -> impl Strategy<Value = PortIndexes> {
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

    /// Applies a change as the kernel would. Removing a missing entry is not an error.
    fn apply(table: &mut BTreeSet<FdbEntry>, change: FdbChange) {
        match change {
            FdbChange::Set(entry) => {
                let keeps_hold = |old: &FdbEntry| is_movable(&entry) && !is_movable(old);
                let replaced = table.iter().filter(|old| fdb_key(old) == fdb_key(&entry));
                assert!(!replaced.clone().any(keeps_hold) || fdb_key(&entry).is_none());
                table.retain(|old| fdb_key(&entry).is_none() || fdb_key(old) != fdb_key(&entry));
                table.insert(entry);
            }
            FdbChange::Remove(entry) => {
                table.remove(&entry);
            }
        }
    }

    #[test]
    fn local_port_overrides_remote_endpoint() {
        let forwarding = Forwarding {
            unicast: MacTable::from_iter([(mac(1), via(1))]),
            ..Forwarding::default()
        };
        let entries = entries(&forwarding, &ports([(mac(1), 7)].into()));
        let expected = FdbEntry::Bridge {
            mac: mac(1),
            port: 7,
            on_move: OnMove::Sticky,
        };
        assert_eq!(entries, [expected].into());
    }

    #[test]
    fn remotely_learned_address_never_overrides_an_endpoint() {
        let forwarding = Forwarding {
            unicast: MacTable::from_iter([(mac(1), via(0))]),
            learned: MacTable::from_iter([(mac(1), via(4)), (mac(2), via(4)), (mac(3), via(4))]),
            ..Forwarding::default()
        };
        let entries = entries(&forwarding, &ports([(mac(2), 7)].into()));
        let in_bridge = entries.iter().filter_map(|entry| match entry {
            FdbEntry::Bridge { mac, port, on_move } => Some((*mac, *port, *on_move)),
            FdbEntry::Vxlan { .. } => None,
        });
        let expected = [
            (mac(1), 100, OnMove::Sticky),
            (mac(2), 7, OnMove::Sticky),
            (mac(3), 102, OnMove::Movable),
        ];
        assert_eq!(in_bridge.collect::<Vec<_>>(), expected);
    }

    #[test]
    fn tunnel_peers_get_a_tap_entry_and_no_vxlan_entry() {
        let peer = Via::Tunnel(PeerId::from_bytes([1; 16]));
        let forwarding = Forwarding {
            unicast: MacTable::from_iter([(mac(1), peer)]),
            flood: Arc::new([peer].into()),
            ..Forwarding::default()
        };
        let entries = entries(&forwarding, &ports(BTreeMap::new()));
        let expected = FdbEntry::Bridge {
            mac: mac(1),
            port: 102,
            on_move: OnMove::Sticky,
        };
        assert_eq!(entries, [expected].into());
    }

    proptest! {
        #[test]
        fn changes_produce_the_wanted_table(current in some_entries(), wanted in some_entries()) {
            let mut table = current.clone();
            for change in changes(&current, &wanted) {
                apply(&mut table, change);
            }
            prop_assert_eq!(table, wanted);
        }

        #[test]
        fn incremental_changes_match_a_full_rebuild(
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
        fn identical_tables_need_no_changes(wanted in some_entries()) {
            prop_assert_eq!(changes(&wanted, &wanted), vec![]);
        }
    }
}
