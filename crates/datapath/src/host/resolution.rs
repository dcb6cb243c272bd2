//! Sends ARP requests and neighbour solicitations for known addresses only to their owner.
//!
//! An nftables table rewrites the destination MAC address, and the owner still sends the response.
//! If it does not, the repeated request is flooded, so an address that has moved is found within a
//! second. Announcements and duplicate address detection are always flooded. The bridge's
//! `neigh_suppress` would swallow them, which delays a VRRP failover by 45 seconds.
//!
//! The table also drops the frames of a container whose address belongs to another one, so that it
//! answers no requests.
//!
//! The table's hook slows down all bridged traffic, so it exists only while a segment needs it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use weave_common::forwarding::Neighbours;
use weave_linux::ip_version::IpVersion::V6;
use weave_linux::netns::NetNs;
use weave_linux::nftables::table::Table;
use weave_linux::nftables::{
    Batch, ChainKind, Data, Element, Family, Field, Hook, Key, KeyType, NftError, PRIORITY_RAW,
    Rule, Verdict,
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
    kind: Field,
    request: &'static [u8],
    response: &'static [u8],
    /// The address that a request is sent from, and the one that it asks for.
    sender: Field,
    target: Field,
    /// The address that a response resolves.
    resolved: Field,
}

const ARP: Protocol = Protocol {
    chain: "requests4",
    owners: "owners4",
    pending: "pending4",
    kind: Field::network(6, KeyType::Integer(2)),
    request: &[0, 1],
    response: &[0, 2],
    sender: Field::ARP_SENDER_ADDRESS,
    target: Field::network(24, KeyType::Ipv4),
    resolved: Field::ARP_SENDER_ADDRESS,
};

const NDP: Protocol = Protocol {
    chain: "requests6",
    owners: "owners6",
    pending: "pending6",
    kind: Field::network(40, KeyType::Integer(1)),
    request: &[135],
    response: &[136],
    sender: Field::IPV6_SOURCE,
    target: Field::network(48, KeyType::Ipv6),
    resolved: Field::network(48, KeyType::Ipv6),
};

/// The table and its desired contents.
#[derive(Debug)]
pub(super) struct Resolution {
    table: Table,
    /// The segments that use the table, by tag.
    wanted: BTreeMap<u32, Neighbours>,
    /// The ports that must not send, by the tag of their segment. No set is empty.
    displaced: BTreeMap<u32, BTreeSet<String>>,
    failure: Option<String>,
    is_stopping: bool,
}

impl Resolution {
    pub(super) fn new(namespace: NetNs) -> Self {
        Self {
            table: Table::new(TABLE, &[Family::Bridge]).in_namespace(namespace),
            wanted: BTreeMap::new(),
            displaced: BTreeMap::new(),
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

    /// Sets the ports of the segment with this tag whose frames are dropped.
    pub(super) fn displace(&mut self, tag: u32, ports: BTreeSet<String>) {
        let before = self.displaced.remove(&tag).unwrap_or_default();
        let is_changed = before != ports;
        if !ports.is_empty() {
            self.displaced.insert(tag, ports);
        }
        if is_changed {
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

    /// Floods all requests from now on. Displaced ports stay closed.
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
        if self.wanted.is_empty() && self.displaced.is_empty() {
            return self.table.remove();
        }

        let mut batch = rules(self.displaced.values().flatten());
        for (tag, neighbours) in &self.wanted {
            change_segment(&mut batch, *tag, &Neighbours::default(), neighbours);
        }
        self.table.replace(&batch)
    }
}

/// Returns a batch that creates the table with empty sets.
fn rules<'a>(displaced: impl Iterator<Item = &'a String>) -> Batch {
    let mut batch = Batch::new(Family::Bridge, TABLE);
    batch.add_table();
    batch.add_map(PORTS, KeyType::Interface, KeyType::Mark);
    let own_target = [Field::INPUT_INTERFACE, ARP.target];
    batch.add_set(OWN_ADDRESSES, Key::of(&own_target));

    // Announcements ask for the sender's own address. Probes (RFC 5227) and takeovers come from an
    // address that is not the container's own.
    let announcement = Rule::new().in_set(&own_target, OWN_ADDRESSES);
    let probe = Rule::new().not_in_set(&[Field::INPUT_INTERFACE, ARP.sender], OWN_ADDRESSES);
    ARP.add(&mut batch, [announcement, probe]);

    // Duplicate address detection uses the unspecified source address.
    let duplicate_detection = Rule::new().equals(&NDP.sender, [0_u8; 16]);
    NDP.add(&mut batch, [duplicate_detection]);

    let chain = "prerouting";
    let icmpv6 = V6.packets().equals(&V6.next_header(), [V6.icmp_protocol()]);
    batch.add_base_chain(chain, ChainKind::Filter, Hook::Prerouting, PRIORITY_RAW);
    for port in displaced {
        let from_port = Rule::new().named(&Field::INPUT_INTERFACE, port);
        batch.add_rule(chain, &from_port.then(Verdict::Drop));
    }
    batch.add_rules(chain, [Rule::arp().goto(ARP.chain), icmpv6.goto(NDP.chain)]);
    batch
}

impl Protocol {
    /// Adds the protocol's sets and chain. Requests that match one of `exemptions` are flooded.
    fn add(&self, batch: &mut Batch, exemptions: impl IntoIterator<Item = Rule>) {
        let owner_key = [Field::MARK, self.target.clone()];
        let request_key = [Field::SOURCE_MAC, self.target.clone()];
        batch.add_map(self.owners, Key::of(&owner_key), KeyType::Mac);
        batch.add_dynamic_set(self.pending, Key::of(&request_key), PENDING_TIMEOUT, None);
        batch.add_chain(self.chain);

        // A response is addressed to the sender of the request that it answers.
        let answered = Rule::new().equals(&self.kind, self.response).delete(
            &[Field::DESTINATION_MAC, self.resolved.clone()],
            self.pending,
        );
        batch.add_rule(self.chain, &answered);

        // Only the first attempt of a broadcast or multicast request is redirected.
        let no_request = Rule::new().differs(&self.kind, self.request);
        let unicast = Rule::new().bits_equal(&Field::link(0, KeyType::Integer(1)), &[1], &[0]);
        let repeated = Rule::new().in_set(&request_key, self.pending);
        for unchanged in [no_request, unicast, repeated]
            .into_iter()
            .chain(exemptions)
        {
            batch.add_rule(self.chain, &unchanged.then(Verdict::Return));
        }

        // The mark holds the segment's tag. The request is recorded before it is rewritten, so that
        // it is flooded if the set is full.
        let redirect = Rule::new()
            .set_mark_from(&[Field::INPUT_INTERFACE], PORTS)
            .add(&request_key, self.pending)
            .set_destination_mac_from(&owner_key, self.owners);
        batch.add_rule(self.chain, &redirect);

        // The mark would affect the routing of the VXLAN packet.
        batch.add_rule(self.chain, &Rule::new().set_mark(0));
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

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use weave_common::forwarding::NeighbourTable;
    use weave_linux::testing::{in_namespace, nft, reload_ruleset};

    use super::*;

    /// The lab checks the other tables (`tests/lab/lib/listing.sh`), but has too few hosts for this
    /// one.
    #[test]
    #[ignore = "needs root"]
    fn rules_match_their_listing() {
        in_namespace(|| {
            Resolution::new(NetNs::current().unwrap()).set(1, Some(Neighbours::default()));

            // Other versions print some expressions differently.
            if nft(&["--version"]).contains(" v1.0.6 ") {
                let listing =
                    include_str!("../../../../tests/golden/nftables/weave-resolution.nft");
                assert_eq!(nft(&["--stateless", "--terse", "list ruleset"]), listing);
            }
        });
    }

    #[test]
    #[ignore = "needs root"]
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
