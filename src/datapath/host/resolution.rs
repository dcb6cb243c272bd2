//! Sends ARP requests and neighbour solicitations for known addresses only to their owner.
//!
//! An nftables table rewrites the destination MAC address, and the owner still sends the response.
//! If it does not, the repeated request is flooded, so an address that has moved is found within a
//! second. Announcements and duplicate address detection are always flooded. The bridge's
//! `neigh_suppress` would swallow them, which delays a VRRP failover by 45 seconds.
//!
//! The table's hook slows down all bridged traffic, so it exists only while a segment needs it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use crate::common::forwarding::Neighbours;
use crate::linux::netns::NetNs;
use crate::linux::nftables::table::Table;
use crate::linux::nftables::{
    Batch, ChainKind, Data, Element, Expr, Family, Hook, Key, KeyType, NftError, PRIORITY_RAW,
    Verdict,
};

const TABLE: &str = "weave-resolution";

/// Maps the name of each local container's port to the tag of its segment.
const PORTS: &str = "ports";
/// The pairs of a local container's port name and IPv4 address.
const OWN_ADDRESSES: &str = "own4";

/// How long an unanswered request is remembered. Linux repeats a request after one second.
const PENDING_TIMEOUT: Duration = Duration::from_millis(1500);

/// Number of addresses that are encoded at a time, which bounds the temporary memory.
const CHUNK: usize = 4096;

/// The parts of the rules that differ between ARP (RFC 826) and neighbour discovery (RFC 4861).
struct Protocol {
    chain: &'static str,
    /// Maps a segment's tag and an IP address to the owner's MAC address.
    owners: &'static str,
    /// The unanswered requests, as the sender's MAC address and the target's IP address.
    pending: &'static str,
    /// The field with the message type, and its values.
    kind: Expr,
    request: &'static [u8],
    response: &'static [u8],
    /// The address that a request is sent from, and the one that it asks for.
    sender: Expr,
    target: Expr,
    /// The address that a response resolves.
    resolved: Expr,
}

const ARP: Protocol = Protocol {
    chain: "requests4",
    owners: "owners4",
    pending: "pending4",
    kind: field(6, 2),
    request: &[0, 1],
    response: &[0, 2],
    sender: field(14, 4),
    target: field(24, 4),
    resolved: field(14, 4),
};

const NDP: Protocol = Protocol {
    chain: "requests6",
    owners: "owners6",
    pending: "pending6",
    kind: field(40, 1),
    request: &[135],
    response: &[136],
    sender: field(8, 16),
    target: field(48, 16),
    resolved: field(48, 16),
};

const DESTINATION_MAC: Expr = Expr::LinkHeader {
    offset: 0,
    length: 6,
};
const SOURCE_MAC: Expr = Expr::LinkHeader {
    offset: 6,
    length: 6,
};

/// The table and its desired contents.
#[derive(Debug)]
pub(super) struct Resolution {
    table: Table,
    /// The segments that use the table, by tag.
    wanted: BTreeMap<u32, Neighbours>,
    failure: Option<String>,
    is_stopping: bool,
}

impl Resolution {
    pub(super) fn new(namespace: NetNs) -> Self {
        Self {
            table: Table::new(TABLE, &[Family::Bridge]).in_namespace(namespace),
            wanted: BTreeMap::new(),
            failure: None,
            is_stopping: false,
        }
    }

    /// Sets the addresses of the segment with this tag, or floods its requests if there are none.
    ///
    /// If the kernel rejects the rules, all requests are flooded until a later call succeeds.
    pub(super) fn set(&mut self, tag: u32, neighbours: Option<Neighbours>) {
        let before = self.wanted.remove(&tag).unwrap_or_default();
        if let Some(neighbours) = neighbours
            && !self.is_stopping
        {
            self.wanted.insert(tag, neighbours);
        }

        let none = Neighbours::default();
        let after = self.wanted.get(&tag).unwrap_or(&none);
        let changes = |batch: &mut Batch| change_segment(batch, tag, &before, after);
        if self.wanted.is_empty() || !self.table.update(changes) {
            self.rebuild();
        }
    }

    /// Undoes the changes of other programs to the table.
    pub(super) fn restore(&mut self) {
        // After a failure, the next call to `set` retries.
        if self.failure.is_none() && !self.table.verify() {
            self.rebuild();
        }
    }

    /// Removes the table permanently.
    pub(super) fn stop(&mut self) {
        self.is_stopping = true;
        self.wanted.clear();
        self.rebuild();
    }

    /// Returns why the rules could not be installed.
    pub(super) fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }

    fn rebuild(&mut self) {
        let result = self.write();
        if let Err(error) = &result
            && self.failure.is_none()
        {
            tracing::warn!(%error, "failed to update table {TABLE}; ARP may be flooded");
        }

        self.failure = result.err().map(|error| error.to_string());
    }

    fn write(&mut self) -> Result<(), NftError> {
        if self.wanted.is_empty() {
            return self.table.remove();
        }

        let mut batch = rules();
        for (tag, neighbours) in &self.wanted {
            change_segment(&mut batch, *tag, &Neighbours::default(), neighbours);
        }
        self.table.replace(&batch)
    }
}

/// Returns a batch that creates the table with empty sets.
fn rules() -> Batch {
    let mut batch = Batch::new(Family::Bridge, TABLE);
    batch.add_table();
    batch.add_map(PORTS, KeyType::Interface, KeyType::Mark);
    batch.add_set(OWN_ADDRESSES, Key::of(&[Expr::InputInterface, ARP.target]));

    // Announcements ask for the sender's own address. Probes (RFC 5227) and takeovers come from an
    // address that is not the container's own.
    let is_own = |address, inverted| {
        let set = OWN_ADDRESSES.to_owned();
        vec![
            Expr::InputInterface,
            Expr::append(16, address),
            Expr::InSet { set, inverted },
        ]
    };
    ARP.add(
        &mut batch,
        [is_own(ARP.target, false), is_own(ARP.sender, true)],
    );
    // Duplicate address detection uses the unspecified source address.
    NDP.add(&mut batch, [vec![NDP.sender, Expr::Equals(vec![0; 16])]]);

    let chain = "prerouting";
    batch.add_base_chain(chain, ChainKind::Filter, Hook::Prerouting, PRIORITY_RAW);
    let ether_type = |value: i32| Expr::Equals((value as u16).to_be_bytes().to_vec());
    let goto = |chain: &str| Expr::Verdict(Verdict::Goto(chain.to_owned()));
    batch.add_rule(
        chain,
        &[
            Expr::EtherType,
            ether_type(libc::ETH_P_ARP),
            goto(ARP.chain),
        ],
    );
    let icmpv6 = [
        Expr::EtherType,
        ether_type(libc::ETH_P_IPV6),
        field(6, 1),
        Expr::Equals(vec![libc::IPPROTO_ICMPV6 as u8]),
        goto(NDP.chain),
    ];
    batch.add_rule(chain, &icmpv6);
    batch
}

impl Protocol {
    /// Adds the protocol's sets and chain. Requests that match one of `exemptions` are flooded.
    fn add(&self, batch: &mut Batch, exemptions: impl IntoIterator<Item = Vec<Expr>>) {
        let owners_key = Key::of(&[Expr::Mark, self.target.clone()]);
        batch.add_map(self.owners, owners_key, KeyType::Mac);
        let pending_key = Key::of(&[SOURCE_MAC, self.target.clone()]);
        batch.add_dynamic_set(self.pending, pending_key, PENDING_TIMEOUT, None);
        batch.add_chain(self.chain);

        let answered = [
            self.kind.clone(),
            Expr::Equals(self.response.to_vec()),
            DESTINATION_MAC,
            Expr::append(8, self.resolved.clone()),
            Expr::DynsetDelete(self.pending.to_owned()),
        ];
        batch.add_rule(self.chain, &answered);

        let request = [SOURCE_MAC, Expr::append(8, self.target.clone())];
        let is_no_request = vec![self.kind.clone(), Expr::NotEquals(self.request.to_vec())];
        let is_unicast = vec![
            Expr::LinkHeader {
                offset: 0,
                length: 1,
            },
            Expr::Mask(vec![1]),
            Expr::Equals(vec![0]),
        ];
        let is_pending = Expr::InSet {
            set: self.pending.to_owned(),
            inverted: false,
        };
        let is_repeated = [&request[..], &[is_pending]].concat();
        for mut rule in [is_no_request, is_unicast, is_repeated]
            .into_iter()
            .chain(exemptions)
        {
            rule.push(Expr::Verdict(Verdict::Return));
            batch.add_rule(self.chain, &rule);
        }

        // The mark holds the segment's tag. The request is recorded before it is rewritten, so that
        // it is flooded if the set is full.
        let tag = [
            Expr::InputInterface,
            Expr::Lookup(PORTS.to_owned()),
            Expr::SetMark,
        ];
        let record = [Expr::Dynset(self.pending.to_owned())];
        let rewrite = [
            Expr::Mark,
            Expr::append(4, self.target.clone()),
            Expr::Lookup(self.owners.to_owned()),
            Expr::SetDestinationMac,
        ];
        batch.add_rule(
            self.chain,
            &[&tag[..], &request, &record, &rewrite].concat(),
        );

        // The mark would affect the routing of the VXLAN packet.
        batch.add_rule(self.chain, &[Expr::Immediate(vec![0; 4]), Expr::SetMark]);
    }
}

/// Adds the changes of the elements that differ between two states of a segment.
fn change_segment(batch: &mut Batch, tag: u32, before: &Neighbours, after: &Neighbours) {
    if before.ports != after.ports {
        batch.change_elements(PORTS, &port_tags(tag, before), &port_tags(tag, after));
        batch.change_elements(OWN_ADDRESSES, &own_addresses(before), &own_addresses(after));
    }

    let changed: Vec<_> = after.owners.differences(&before.owners).collect();
    for addresses in changed.chunks(CHUNK) {
        for (map, is_ipv4) in [(ARP.owners, true), (NDP.owners, false)] {
            let [old, new] = [before, after].map(|state| {
                let of_family = addresses.iter().filter(|ip| ip.is_ipv4() == is_ipv4);
                of_family.filter_map(|ip| owner(tag, *ip, state)).collect()
            });
            batch.change_elements(map, &old, &new);
        }
    }
}

fn port_tags(tag: u32, state: &Neighbours) -> BTreeSet<Element> {
    let tag = Data::Bytes(tag.to_ne_bytes().to_vec());
    let ports = state.ports.keys();
    ports
        .map(|port| Element::interface(port).to(tag.clone()))
        .collect()
}

fn own_addresses(state: &Neighbours) -> BTreeSet<Element> {
    let pairs = state.ports.iter().filter_map(|(port, address)| {
        let key = [Element::interface(port).key, Element::ipv4((*address)?).key].concat();
        Some(Element { key, data: None })
    });
    pairs.collect()
}

fn owner(tag: u32, address: IpAddr, state: &Neighbours) -> Option<Element> {
    Some(Element {
        data: Some(Data::Bytes(state.owners.get(address)?.octets().to_vec())),
        key: [&tag.to_ne_bytes()[..], &Element::address(address).key].concat(),
    })
}

/// Returns an expression that loads a field of the ARP or IPv6 packet.
const fn field(offset: u32, length: u32) -> Expr {
    Expr::NetworkHeader { offset, length }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::common::forwarding::NeighbourTable;
    use crate::linux::netns::tests::in_namespace;
    use crate::linux::nftables::tests::{nft, reload_ruleset};

    #[test]
    #[cfg_attr(not(feature = "root-tests"), ignore = "needs root")]
    fn table_can_be_saved_and_is_restored_after_a_reload() {
        in_namespace(|| {
            let mac = "02:00:00:00:00:07".parse().unwrap();
            let addresses = ["10.0.0.7", "fd00::7"].map(|ip| (ip.parse().unwrap(), mac));
            let neighbours = Neighbours {
                owners: NeighbourTable::from_iter(addresses),
                ports: Arc::new([("port".to_owned(), Some([10, 0, 0, 7].into()))].into()),
            };
            let mut resolution = Resolution::new(NetNs::current().unwrap());
            resolution.set(1, Some(neighbours));
            let original = nft(&["list ruleset"]);
            assert_eq!(original.matches("02:00:00:00:00:07").count(), 2);

            reload_ruleset();
            nft(&["flush map bridge weave-resolution owners4"]);
            resolution.restore();
            assert_eq!(nft(&["list ruleset"]), original);

            resolution.set(1, None);
            nft(&[&original]);
            resolution.restore();
            assert_eq!(nft(&["list ruleset"]), "");
        });
    }
}
