//! Compiles the endpoints of a segment into nftables set elements and per-port rules.
//!
//! Rules exist only for local ports, and refer to other endpoints through sets. The elements for
//! one MAC address depend only on the endpoints that have it, so a container that starts or stops
//! elsewhere changes a handful of elements, however large the segment is.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use weave_common::types::{Mac, PeerId, SegmentId};
use weave_mesh::Records;

use super::parties::{Parties, Query};
use super::party::{Mode, Party};
use super::rule::{Name, PortRange, Source};

/// The number that stands for a [`Selector`] in the kernel. It is unique across segments.
pub(super) type SelectorId = u32;

/// An element of one of the kernel's sets. `tag` identifies the segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SetElement {
    /// An endpoint has this MAC address. See [`Party::is_pinned`].
    Mac { tag: u32, mac: Mac, is_pinned: bool },
    /// An endpoint has this IP address.
    Address {
        tag: u32,
        address: IpAddr,
        is_pinned: bool,
    },
    /// An endpoint has both of these addresses.
    Owner { tag: u32, mac: Mac, address: IpAddr },
    /// Packets with this source come from an endpoint that a [`Selector::Client`] matches. A reused
    /// IP address has a new MAC address, so even a stale element does not match it.
    Client {
        selector: SelectorId,
        mac: Mac,
        address: IpAddr,
    },
    /// This endpoint drops the datagrams that none of its grants allows.
    Closed { tag: u32, mac: Mac },
    /// This endpoint has the grant of a [`Selector::Callee`].
    Callee { selector: SelectorId, mac: Mac },
}

/// What must happen to the kernel's sets.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ElementChanges {
    /// These elements must be added (`true`) and deleted (`false`).
    Listed(BTreeMap<SetElement, bool>),
    /// The table must be built from all [elements](Compiler::elements).
    All,
}

/// A group of endpoints that the rules of a local port depend on. Names are resolved.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Selector {
    /// The endpoints that accept datagrams from this source on these ports.
    Callee(Source, Option<PortRange>),
    /// The endpoints that have this name.
    Client(Name),
}

/// The rules of a local bridge port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PortRules {
    pub tag: u32,
    pub mac: Mac,
    /// The addresses of all of the container's endpoints on the segment.
    pub addresses: Vec<IpAddr>,
    /// The subnets of the endpoint's addresses.
    pub subnets: Vec<IpNet>,
    /// The further addresses that the container may use, unless they belong to an endpoint.
    pub ranges: Vec<IpNet>,
    /// Whether the endpoint is the host's own.
    pub is_host: bool,
    /// Whether the container is kept from using other addresses.
    pub checks_source: bool,
    /// Whether the port's flows are counted.
    pub counts_flows: bool,
    pub filter: Option<Filter>,
}

/// The rules for packets to a protected container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Filter {
    pub grants: Vec<Grant>,
    /// The protected endpoints that accept the container's own datagrams.
    pub callees: Vec<Callees>,
    pub is_audited: bool,
}

/// Some clients, and the ports to which they may connect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Grant {
    pub clients: Clients,
    /// `None` for all ports and protocols.
    pub ports: Option<PortRange>,
}

/// The source addresses that a rule matches.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Clients {
    /// The endpoints of a [`Selector::Client`].
    Selected(SelectorId),
    Subnet(IpNet),
    Any,
}

/// The endpoints of a [`Selector::Callee`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Callees {
    pub selector: SelectorId,
    /// The subnet that the datagram must come from, if the grant has one.
    pub from: Option<IpNet>,
    pub ports: Option<PortRange>,
}

/// The local and remote endpoints of one segment.
#[derive(Debug)]
pub(super) struct Compiler {
    tag: u32,
    parties: Parties,
    /// The number of endpoints that have each [grant for datagrams](datagram_grants).
    datagram_grants: BTreeMap<(Source, Option<PortRange>), u32>,
    /// The selectors in use, or `None` while the kernel needs no elements for this segment.
    selectors: Option<Selectors>,
    /// Whether [`selectors_of`](Self::selectors_of) may have another result than at the last
    /// [`select`](Self::select).
    is_selection_stale: bool,
}

type Selectors = BTreeMap<Selector, SelectorId>;

/// The endpoints that share a MAC address. There are several only if the address was chosen by the
/// user, or if the record of a failed host has not been removed yet.
type Group = [Party];

impl Compiler {
    pub(super) fn new(segment: &SegmentId) -> Self {
        Self {
            tag: segment.tag(),
            parties: Parties::new(segment.clone()),
            datagram_grants: BTreeMap::new(),
            selectors: None,
            is_selection_stale: false,
        }
    }

    /// Returns whether an endpoint has changed the selectors that local ports may need.
    pub(super) fn is_selection_stale(&self) -> bool {
        self.is_selection_stale
    }

    pub(super) fn parties(&self) -> &Parties {
        &self.parties
    }

    /// Replaces the endpoints of a host, and returns those that have been removed or changed.
    pub(super) fn set_parties(
        &mut self,
        host: PeerId,
        records: &Records,
        changes: &mut ElementChanges,
    ) -> Vec<Party> {
        let update = self.parties.compare(host, records);
        let changed = || update.changes.iter().map(|(_, party, _)| party);

        // The elements that the change does not affect cancel out.
        changes.extend(|| self.elements_near(changed()), false);
        self.parties.apply(&update);
        changes.extend(|| self.elements_near(changed()), true);

        let mut removed = Vec::new();
        for (_, party, is_added) in update.changes {
            for grant in datagram_grants(&party) {
                self.is_selection_stale |=
                    count_reference(&mut self.datagram_grants, grant, is_added);
            }
            if !is_added {
                removed.push(party);
            }
        }
        removed
    }

    /// Sets the selectors that local ports need, or unloads the segment if `wanted` is `None`.
    /// Loading and unloading visit every endpoint.
    pub(super) fn select(
        &mut self,
        wanted: Option<BTreeSet<Selector>>,
        last_id: &mut SelectorId,
        changes: &mut ElementChanges,
    ) {
        self.is_selection_stale = false;
        if wanted.is_some() != self.selectors.is_some() {
            changes.extend(|| self.all_elements(&Selectors::new()), wanted.is_some());
        }

        // A selector keeps its ID, so that neither its elements nor the rules that use it change.
        let mut removed = self.selectors.take().unwrap_or_default();
        let mut added = Selectors::new();
        if let Some(wanted) = wanted {
            let mut selectors = Selectors::new();
            for selector in wanted {
                let id = removed.remove(&selector).unwrap_or_else(|| {
                    *last_id = last_id.wrapping_add(1);
                    added.insert(selector.clone(), *last_id);
                    *last_id
                });
                selectors.insert(selector, id);
            }
            self.selectors = Some(selectors);
        }

        changes.extend(|| self.selected_elements(&removed), false);
        changes.extend(|| self.selected_elements(&added), true);
    }

    /// Returns all elements that the kernel needs.
    pub(super) fn elements(&self) -> BTreeSet<SetElement> {
        match &self.selectors {
            Some(selectors) => self.all_elements(selectors),
            None => BTreeSet::new(),
        }
    }

    /// Returns the selectors that the rules of a local endpoint need.
    pub(super) fn selectors_of(&self, party: &Party) -> BTreeSet<Selector> {
        let mut selectors = BTreeSet::new();
        if party.guard.is_none() {
            return selectors;
        }

        for entry in party.entries() {
            selectors.extend(party.resolve(&entry.source).map(Selector::Client));
        }

        // Add the other endpoints' grants that can apply to this endpoint: grants for its names,
        // for any subnet and for everyone.
        for name in party.names() {
            let source = Source::Named(name);
            let from_source = self.datagram_grants.range((source.clone(), None)..);
            for ((_, ports), _) in from_source.take_while(|((other, _), _)| *other == source) {
                selectors.insert(Selector::Callee(source.clone(), *ports));
            }
        }
        let first_unnamed = Source::Subnet(IpNet::default());
        for ((source, ports), _) in self.datagram_grants.range((first_unnamed, None)..) {
            selectors.insert(Selector::Callee(source.clone(), *ports));
        }
        selectors
    }

    /// Returns whether the local ports must validate their source addresses.
    pub(super) fn is_loaded(&self) -> bool {
        self.selectors.is_some()
    }

    /// Returns the filter of a local endpoint, whose selectors must have been passed to
    /// [`select`](Self::select), or `None` if it accepts all connections.
    pub(super) fn filter(&self, party: &Party) -> Option<Filter> {
        let guard = party.guard.as_ref()?;
        let id = |selector: &Selector| {
            let id = self.selectors.as_ref()?.get(selector).copied();
            debug_assert!(id.is_some(), "{selector:?} was not selected");
            id
        };

        let mut grants = Vec::new();
        for entry in party.entries() {
            for source in party.resolve_source(&entry.source) {
                let clients = match source {
                    Source::Named(name) => id(&Selector::Client(name)).map(Clients::Selected),
                    Source::Subnet(subnet) => Some(Clients::Subnet(subnet)),
                    Source::Any => Some(Clients::Any),
                };
                if let Some(clients) = clients {
                    let ports = entry.ports;
                    grants.push(Grant { clients, ports });
                }
            }
        }

        let mut callees = Vec::new();
        for selector in self.selectors_of(party) {
            if let Selector::Callee(source, ports) = &selector
                && let Some(id) = id(&selector)
            {
                let from = match source {
                    Source::Subnet(subnet) => Some(*subnet),
                    Source::Named(_) | Source::Any => None,
                };
                callees.push(Callees {
                    selector: id,
                    from,
                    ports: *ports,
                });
            }
        }

        Some(Filter {
            grants,
            callees,
            is_audited: guard.mode == Mode::Audit,
        })
    }

    /// Returns the elements that the kernel needs for the MAC and IP addresses of `parties`.
    fn elements_near<'a>(&self, parties: impl Iterator<Item = &'a Party>) -> BTreeSet<SetElement> {
        let mut elements = BTreeSet::new();
        let Some(selectors) = &self.selectors else {
            return elements;
        };

        let mut macs = BTreeSet::new();
        let mut addresses = BTreeSet::new();
        for party in parties {
            macs.insert(party.mac);
            addresses.extend(party.all_addresses());
        }

        for mac in macs {
            let group = self.group(mac);
            elements.extend(mac_elements(self.tag, mac, &group));
            elements.extend(selected(mac, &group, selectors));
        }
        for address in addresses {
            let holders = self.parties.find(Query::Address(address));
            elements.extend(holders.map(|holder| self.address_element(&holder.party, address)));
        }
        elements
    }

    /// Returns the elements of all endpoints for `selectors`, and those that depend on none.
    fn all_elements(&self, selectors: &Selectors) -> BTreeSet<SetElement> {
        // Decoding takes most of the time, so each endpoint is decoded only once.
        let mut parties = Vec::from_iter(self.parties.all().map(|found| found.party));
        parties.sort_unstable_by_key(|party| party.mac);

        let mut elements = Vec::new();
        for group in parties.chunk_by(|one, other| one.mac == other.mac) {
            let mac = group[0].mac;
            elements.extend(mac_elements(self.tag, mac, group));
            if !selectors.is_empty() {
                elements.extend(selected(mac, group, selectors));
            }
            for party in group {
                let addresses = party.all_addresses();
                elements.extend(addresses.map(|address| self.address_element(party, address)));
            }
        }
        BTreeSet::from_iter(elements)
    }

    fn selected_elements(&self, selectors: &Selectors) -> BTreeSet<SetElement> {
        let mut macs = BTreeSet::new();
        for selector in selectors.keys() {
            let query = match selector.clone() {
                Selector::Callee(source, _) => Query::Allows(source),
                Selector::Client(name) => Query::Name(name),
            };
            macs.extend(self.parties.find(query).map(|found| found.party.mac));
        }

        let macs = macs.into_iter();
        macs.flat_map(|mac| selected(mac, &self.group(mac), selectors))
            .collect()
    }

    fn address_element(&self, party: &Party, address: IpAddr) -> SetElement {
        SetElement::Address {
            tag: self.tag,
            address,
            is_pinned: party.is_pinned(),
        }
    }

    fn group(&self, mac: Mac) -> Vec<Party> {
        let found = self.parties.find(Query::Mac(mac));
        found.map(|found| found.party).collect()
    }
}

impl Default for ElementChanges {
    fn default() -> Self {
        Self::Listed(BTreeMap::new())
    }
}

impl ElementChanges {
    /// Records changes, if they are listed. Adding and deleting the same element cancel out.
    fn extend(&mut self, elements: impl FnOnce() -> BTreeSet<SetElement>, is_added: bool) {
        let Self::Listed(changes) = self else {
            return;
        };

        for element in elements() {
            if changes.insert(element, is_added) == Some(!is_added) {
                changes.remove(&element);
            }
        }
    }
}

/// Changes a reference count, and returns whether `key` has appeared or disappeared.
fn count_reference<K: Ord>(counts: &mut BTreeMap<K, u32>, key: K, is_added: bool) -> bool {
    let before = counts.remove(&key).unwrap_or(0);
    debug_assert!(is_added || before > 0, "removed an endpoint twice");

    let after = if is_added {
        before + 1
    } else {
        before.saturating_sub(1)
    };
    if after > 0 {
        counts.insert(key, after);
    }
    before == 0 || after == 0
}

fn mac_elements(tag: u32, mac: Mac, group: &Group) -> BTreeSet<SetElement> {
    let mut elements = BTreeSet::new();
    for party in group {
        let is_pinned = party.is_pinned();
        elements.insert(SetElement::Mac {
            tag,
            mac,
            is_pinned,
        });
        for address in party.all_addresses() {
            elements.insert(SetElement::Owner { tag, mac, address });
        }
    }

    if !group.is_empty() && group.iter().all(is_closed) {
        elements.insert(SetElement::Closed { tag, mac });
    }
    elements
}

/// Returns the elements that put the endpoints with one MAC address into `selectors`.
fn selected(mac: Mac, group: &Group, selectors: &Selectors) -> BTreeSet<SetElement> {
    let mut elements = BTreeSet::new();

    for party in group {
        for name in party.names() {
            let Some(&selector) = selectors.get(&Selector::Client(name.clone())) else {
                continue;
            };
            for address in party.source_addresses() {
                // The kernel cannot distinguish endpoints with the same addresses, so they get only
                // the names that all of them have.
                let is_unambiguous = group.iter().all(|other| {
                    other.source_addresses().all(|its| its != address)
                        || other.names().any(|its| its == name)
                });
                if is_unambiguous {
                    elements.insert(SetElement::Client {
                        selector,
                        mac,
                        address,
                    });
                }
            }
        }

        for (source, ports) in datagram_grants(party) {
            if let Some(&selector) = selectors.get(&Selector::Callee(source, ports)) {
                elements.insert(SetElement::Callee { selector, mac });
            }
        }
    }
    elements
}

/// Returns whether an endpoint drops the traffic that its rules do not allow.
fn is_closed(party: &Party) -> bool {
    let guard = party.guard.as_ref();
    guard.is_some_and(|guard| guard.mode != Mode::Audit)
}

/// Returns the grants that let a closed endpoint receive anything other than TCP and pings.
fn datagram_grants(party: &Party) -> BTreeSet<(Source, Option<PortRange>)> {
    let mut grants = BTreeSet::new();
    if !is_closed(party) {
        return grants;
    }

    for entry in party.entries() {
        if PortRange::has_udp(entry.ports) {
            for source in party.resolve_source(&entry.source) {
                grants.insert((source, entry.ports));
            }
        }
    }
    grants
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::select;

    use super::*;
    use crate::party::tests::party;
    use crate::record::encode;

    impl ElementChanges {
        pub(crate) fn into_listed(self) -> BTreeMap<SetElement, bool> {
            match self {
                Self::Listed(changes) => changes,
                Self::All => panic!("the changes are not listed"),
            }
        }
    }

    fn set(compiler: &mut Compiler, host: u8, party: Option<Party>, changes: &mut ElementChanges) {
        let records = party.iter().map(|party| ("e", encode(party))).collect();
        compiler.set_parties(PeerId::from_bytes([host; 16]), &records, changes);
    }

    fn serving(server: &Party) -> Compiler {
        let mut compiler = Compiler::new(&SegmentId::of_name("web"));
        let selectors = compiler.selectors_of(server);
        compiler.select(Some(selectors), &mut 0, &mut ElementChanges::default());
        compiler
    }

    fn clients(compiler: &Compiler) -> usize {
        compiler
            .elements()
            .into_iter()
            .filter(|element| matches!(element, SetElement::Client { .. }))
            .count()
    }

    #[test]
    fn endpoints_with_the_same_addresses_get_only_their_common_names() {
        let mut compiler = serving(&party(1, "shop/db", Some("api")));
        let changes = &mut ElementChanges::default();
        set(&mut compiler, 1, Some(party(2, "shop/api", None)), changes);
        set(&mut compiler, 2, Some(party(2, "shop/api", None)), changes);
        assert_eq!(clients(&compiler), 3);
        set(&mut compiler, 3, Some(party(2, "intruder", None)), changes);
        assert_eq!(clients(&compiler), 0);
    }

    #[test]
    fn a_new_endpoint_changes_only_its_own_elements() {
        let mut compiler = serving(&party(1, "shop/db", Some("api:80")));
        let mut changes = ElementChanges::default();
        for number in 2..200 {
            changes = ElementChanges::default();
            set(
                &mut compiler,
                number,
                Some(party(number, "shop/api", None)),
                &mut changes,
            );
        }
        // One MAC address, and three IP addresses in three sets.
        assert_eq!(changes.into_listed().len(), 10);
    }

    fn any_party() -> impl Strategy<Value = Party> {
        let name = select(vec!["a", "p/a", "p/b", "q/a"]);
        let allow = select(vec![
            None,
            Some("a"),
            Some("p/*:1/udp, b:1"),
            Some("*, q/a"),
            Some("10.40.0.0/31:53/udp"),
        ]);
        let parts = (0_u8..3, 0_u8..3, name, allow, any::<bool>());
        parts.prop_map(|(number, other, name, allow, has_ranges)| Party {
            has_ranges,
            mac: party(other, name, None).mac,
            ..party(number, name, allow)
        })
    }

    proptest! {
        #[test]
        fn incremental_changes_equal_a_full_compilation(
            steps in vec((0_u8..5, proptest::option::of(any_party()), any::<bool>()), 1..30),
        ) {
            let (mut compiler, mut last_id) = (Compiler::new(&SegmentId::of_name("web")), 0);
            let (mut kernel, mut changes) = (BTreeSet::new(), ElementChanges::default());
            for (number, party, is_applied) in steps {
                if number == 0 {
                    let wanted = party.map(|party| compiler.selectors_of(&party));
                    compiler.select(wanted, &mut last_id, &mut changes);
                } else {
                    set(&mut compiler, number, party, &mut changes);
                }
                if is_applied {
                    for (element, is_added) in std::mem::take(&mut changes).into_listed() {
                        let is_valid = if is_added { kernel.insert(element) } else { kernel.remove(&element) };
                        prop_assert!(is_valid, "{element:?}");
                    }
                    prop_assert_eq!(&kernel, &compiler.elements());
                }
            }
        }
    }
}
