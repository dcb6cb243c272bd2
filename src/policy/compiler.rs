//! Compiles the endpoints of a segment into nftables set elements and per-port rules.
//!
//! Rules exist only for local ports, and refer to other endpoints through sets. The elements for
//! one MAC address depend only on the endpoints that have it, so a container that starts or stops
//! elsewhere changes a handful of elements, however large the segment is.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;

use super::member::{Member, Mode};
use super::rule::{Name, PortRange, Source};
use crate::common::types::{Mac, PeerId};

/// A host and the short ID of one of its endpoints.
pub(super) type MemberId = (PeerId, Arc<str>);

/// The number that stands for a [`Selector`] in the kernel. It is unique across segments.
pub(super) type SelectorId = u32;

/// An element of one of the kernel's sets. `tag` identifies the segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SetElement {
    /// An endpoint has this MAC address.
    Mac { tag: u32, mac: Mac },
    /// An endpoint has this IP address.
    Address { tag: u32, address: IpAddr },
    /// Packets with this source come from a container that a [`Selector::Client`] names. A reused
    /// IP address has a new MAC address, so even a stale element does not match it.
    Client {
        selector: SelectorId,
        mac: Mac,
        address: IpAddr,
    },
    /// This endpoint accepts UDP only from the containers that it names.
    Closed { tag: u32, mac: Mac },
    /// This endpoint accepts some UDP from the name of a [`Selector::Caller`].
    Callee { selector: SelectorId, mac: Mac },
}

/// The elements to add (`true`) and to delete (`false`).
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ElementChanges(pub BTreeMap<SetElement, bool>);

/// A group of endpoints that the rules of a local port depend on.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Selector {
    /// The endpoints that have this name.
    Client(Name),
    /// The endpoints that accept UDP from this name.
    Caller(Name),
}

/// The rules of a local bridge port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PortRules {
    pub tag: u32,
    pub mac: Mac,
    pub addresses: Vec<IpAddr>,
    /// Whether the container is kept from using the addresses of other endpoints.
    pub checks_source: bool,
    /// Whether the port's flows are counted.
    pub counts_flows: bool,
    pub filter: Option<Filter>,
}

/// The rules for packets to a protected container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Filter {
    pub grants: Vec<Grant>,
    /// The [`Selector::Caller`] of each of the container's names.
    pub callers: Vec<SelectorId>,
    pub is_audited: bool,
}

/// Some clients, and the ports to which they may connect.
pub(super) type Grant = (Clients, Option<PortRange>);

/// The source addresses that a rule matches.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Clients {
    Selected(SelectorId),
    Subnet(IpNet),
    Any,
}

/// The local and remote endpoints of one segment.
#[derive(Debug)]
pub(super) struct Compiler {
    tag: u32,
    members: BTreeMap<Mac, Vec<(MemberId, Arc<Member>)>>,
    /// The number of endpoints that have each address.
    holders: BTreeMap<IpAddr, u32>,
    /// The selectors in use, or `None` while the kernel needs no elements for this segment.
    selectors: Option<BTreeMap<Selector, SelectorId>>,
}

impl Compiler {
    pub(super) fn new(tag: u32) -> Self {
        Self {
            tag,
            members: BTreeMap::new(),
            holders: BTreeMap::new(),
            selectors: None,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.members.is_empty() && self.selectors.is_none()
    }

    pub(super) fn members(&self) -> impl Iterator<Item = &(MemberId, Arc<Member>)> {
        self.members.values().flatten()
    }

    pub(super) fn with_mac(&self, mac: Mac) -> &[(MemberId, Arc<Member>)] {
        self.members.get(&mac).map_or(&[], Vec::as_slice)
    }

    /// Adds an endpoint, which must not be present.
    pub(super) fn insert(
        &mut self,
        id: MemberId,
        member: Arc<Member>,
        changes: &mut ElementChanges,
    ) {
        for address in member.all_addresses() {
            self.count_holder(address, 1, changes);
        }
        self.change_group(member.mac, changes, |group| {
            group.reserve_exact(1);
            group.push((id, member));
        });
    }

    /// Removes an endpoint that was inserted before.
    pub(super) fn remove(&mut self, id: &MemberId, member: &Member, changes: &mut ElementChanges) {
        for address in member.all_addresses() {
            self.count_holder(address, -1, changes);
        }
        self.change_group(member.mac, changes, |group| {
            group.retain(|(other, _)| other != id)
        });
    }

    /// Sets the selectors that local ports need, or unloads the segment if `wanted` is `None`. Any
    /// change visits every endpoint.
    pub(super) fn select(
        &mut self,
        wanted: Option<BTreeSet<Selector>>,
        last_id: &mut SelectorId,
        changes: &mut ElementChanges,
    ) {
        if wanted.is_some() != self.selectors.is_some() {
            changes.extend(self.address_elements(), wanted.is_some());
        }
        let mut removed = self.selectors.take().unwrap_or_default();
        let mut added = BTreeMap::new();
        self.selectors = wanted.map(|wanted| {
            let assign = |selector: Selector| {
                let id = removed.remove(&selector).unwrap_or_else(|| {
                    *last_id = last_id.wrapping_add(1);
                    added.insert(selector.clone(), *last_id);
                    *last_id
                });
                (selector, id)
            };
            wanted.into_iter().map(assign).collect()
        });
        for (selectors, is_added) in [(removed, false), (added, true)] {
            if !selectors.is_empty() {
                changes.extend(self.selected_elements(&selectors), is_added);
            }
        }
    }

    /// Returns all elements that the kernel needs.
    pub(super) fn elements(&self) -> impl Iterator<Item = SetElement> {
        self.selectors.iter().flat_map(|selectors| {
            self.address_elements()
                .chain(self.selected_elements(selectors))
        })
    }

    /// Returns the selectors that the rules of a local endpoint need.
    pub(super) fn selectors_of(member: &Member) -> impl Iterator<Item = Selector> {
        let clients = member
            .entries()
            .flat_map(|entry| member.resolve(&entry.source));
        let callers = member.names().filter(|_| member.guard.is_some());
        clients
            .map(Selector::Client)
            .chain(callers.map(Selector::Caller))
    }

    /// Returns the rules for a local endpoint, whose selectors must have been passed to
    /// [`select`](Self::select), or `None` if it needs none.
    ///
    /// `addresses` are those of all of its container's endpoints on the segment, because Linux
    /// sends from any of them on any interface.
    pub(super) fn port_rules(
        &self,
        member: &Member,
        addresses: &[IpAddr],
        is_monitored: bool,
    ) -> Option<PortRules> {
        let id = |selector| self.selectors.as_ref()?.get(&selector).copied();
        let grants = member.entries().flat_map(|entry| {
            let unnamed = match entry.source {
                Source::Named(_) => None,
                Source::Subnet(subnet) => Some(Clients::Subnet(subnet)),
                Source::Any => Some(Clients::Any),
            };
            let named = member
                .resolve(&entry.source)
                .filter_map(|name| id(Selector::Client(name)));
            named
                .map(Clients::Selected)
                .chain(unnamed)
                .map(|clients| (clients, entry.ports))
        });
        let filter = member.guard.as_ref().map(|guard| Filter {
            grants: grants.collect(),
            callers: member
                .names()
                .filter_map(|name| id(Selector::Caller(name)))
                .collect(),
            is_audited: guard.mode == Mode::Audit,
        });
        let checks_source = self.selectors.is_some();
        (checks_source || is_monitored).then(|| PortRules {
            tag: self.tag,
            mac: member.mac,
            addresses: addresses.to_vec(),
            checks_source,
            counts_flows: is_monitored || filter.is_some(),
            filter,
        })
    }

    fn count_holder(&mut self, address: IpAddr, delta: i32, changes: &mut ElementChanges) {
        let before = self.holders.remove(&address).unwrap_or(0);
        let after = before.saturating_add_signed(delta);
        if after > 0 {
            self.holders.insert(address, after);
        }
        if self.selectors.is_some() && (before > 0) != (after > 0) {
            changes.extend(
                [SetElement::Address {
                    tag: self.tag,
                    address,
                }],
                after > 0,
            );
        }
    }

    fn change_group(
        &mut self,
        mac: Mac,
        changes: &mut ElementChanges,
        change: impl FnOnce(&mut Vec<(MemberId, Arc<Member>)>),
    ) {
        let mut group = self.members.remove(&mac).unwrap_or_default();
        let elements = |group: &Group| {
            let selectors = self.selectors.as_ref().filter(|_| !group.is_empty());
            let elements = selectors.into_iter().flat_map(|selectors| {
                mac_elements(self.tag, mac, group).chain(selected(mac, group, selectors))
            });
            elements.collect::<Vec<_>>()
        };
        changes.extend(elements(&group), false);
        change(&mut group);
        changes.extend(elements(&group), true);
        if !group.is_empty() {
            self.members.insert(mac, group);
        }
    }

    /// Returns the elements that do not depend on selectors.
    fn address_elements(&self) -> impl Iterator<Item = SetElement> {
        let tag = self.tag;
        let macs = self
            .members
            .iter()
            .flat_map(move |(mac, group)| mac_elements(tag, *mac, group));
        macs.chain(
            self.holders
                .keys()
                .map(move |&address| SetElement::Address { tag, address }),
        )
    }

    fn selected_elements(
        &self,
        selectors: &BTreeMap<Selector, SelectorId>,
    ) -> impl Iterator<Item = SetElement> {
        self.members
            .iter()
            .flat_map(|(mac, group)| selected(*mac, group, selectors))
    }
}

impl ElementChanges {
    /// Records changes. Adding and deleting the same element cancel out.
    fn extend(&mut self, elements: impl IntoIterator<Item = SetElement>, is_added: bool) {
        for element in elements {
            if self.0.insert(element, is_added) == Some(!is_added) {
                self.0.remove(&element);
            }
        }
    }
}

/// The endpoints that share a MAC address. There are several only if the address was chosen by the
/// user, or if the record of a failed host has not been removed yet.
type Group = [(MemberId, Arc<Member>)];

fn mac_elements(tag: u32, mac: Mac, group: &Group) -> impl Iterator<Item = SetElement> + use<> {
    let is_closed = |member: &Member| {
        member
            .guard
            .as_ref()
            .is_some_and(|guard| guard.mode == Mode::Enforce)
            && udp_sources(member).all(|source| matches!(source, Source::Named(_)))
    };
    let is_closed = group.iter().all(|(_, member)| is_closed(member));
    let closed = is_closed.then_some(SetElement::Closed { tag, mac });
    [SetElement::Mac { tag, mac }].into_iter().chain(closed)
}

fn selected(
    mac: Mac,
    group: &Group,
    selectors: &BTreeMap<Selector, SelectorId>,
) -> BTreeSet<SetElement> {
    let mut elements = BTreeSet::new();
    for (_, member) in group {
        for name in member.names() {
            let Some(&selector) = selectors.get(&Selector::Client(name.clone())) else {
                continue;
            };
            // The kernel cannot distinguish endpoints with the same addresses, so they get only the
            // names that all of them have.
            let is_unambiguous = |address: &IpAddr| {
                group.iter().all(|(_, other)| {
                    other.all_addresses().all(|its| its != *address)
                        || other.names().any(|its| its == name)
                })
            };
            let addresses = member.all_addresses().filter(is_unambiguous);
            elements.extend(addresses.map(|address| SetElement::Client {
                selector,
                mac,
                address,
            }));
        }
        let callers = udp_sources(member).flat_map(|source| member.resolve(source));
        let callers = callers.filter_map(|name| selectors.get(&Selector::Caller(name)));
        elements.extend(callers.map(|&selector| SetElement::Callee { selector, mac }));
    }
    elements
}

fn udp_sources(member: &Member) -> impl Iterator<Item = &Source> {
    member
        .entries()
        .filter(|entry| PortRange::has_udp(entry.ports))
        .map(|entry| &entry.source)
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::select;

    use super::*;
    use crate::policy::member::tests::member;

    fn id(number: u8) -> MemberId {
        (PeerId::from_bytes([number; 16]), "e".into())
    }

    fn serving(server: &Member) -> Compiler {
        let mut compiler = Compiler::new(7);
        let selectors = Compiler::selectors_of(server).collect();
        compiler.select(Some(selectors), &mut 0, &mut ElementChanges::default());
        compiler
    }

    fn clients(compiler: &Compiler) -> usize {
        compiler
            .elements()
            .filter(|element| matches!(element, SetElement::Client { .. }))
            .count()
    }

    #[test]
    fn endpoints_with_the_same_addresses_get_only_their_common_names() {
        let mut compiler = serving(&member(1, "shop/db", Some("api")));
        let changes = &mut ElementChanges::default();
        compiler.insert(id(1), member(2, "shop/api", None).into(), changes);
        compiler.insert(id(2), member(2, "shop/api", None).into(), changes);
        assert_eq!(clients(&compiler), 3);
        compiler.insert(id(3), member(2, "intruder", None).into(), changes);
        assert_eq!(clients(&compiler), 0);
    }

    #[test]
    fn a_new_endpoint_changes_only_its_own_elements() {
        let mut compiler = serving(&member(1, "shop/db", Some("api:80")));
        let mut changes = ElementChanges::default();
        for number in 2..200 {
            changes = ElementChanges::default();
            compiler.insert(
                id(number),
                member(number, "shop/api", None).into(),
                &mut changes,
            );
        }
        // One MAC address, and three IP addresses in two sets.
        assert_eq!(changes.0.len(), 7);
    }

    fn any_member() -> impl Strategy<Value = Member> {
        let name = select(vec!["a", "p/a", "p/b", "q/a"]);
        let allow = select(vec![
            None,
            Some("a"),
            Some("p/*:1/udp, b:1"),
            Some("*, q/a"),
        ]);
        (0_u8..3, 0_u8..3, name, allow).prop_map(|(number, other, name, allow)| Member {
            mac: member(other, name, None).mac,
            ..member(number, name, allow)
        })
    }

    proptest! {
        #[test]
        fn incremental_changes_equal_a_full_compilation(
            steps in vec((0_u8..5, proptest::option::of(any_member()), any::<bool>()), 1..30),
        ) {
            let (mut compiler, mut last_id) = (Compiler::new(7), 0);
            let mut present = BTreeMap::<u8, Arc<Member>>::new();
            let (mut kernel, mut changes) = (BTreeSet::new(), ElementChanges::default());
            for (number, member, is_applied) in steps {
                if number == 0 {
                    let wanted = member.map(|member| Compiler::selectors_of(&member).collect());
                    compiler.select(wanted, &mut last_id, &mut changes);
                } else {
                    if let Some(old) = present.remove(&number) {
                        compiler.remove(&id(number), &old, &mut changes);
                    }
                    if let Some(new) = member.map(Arc::new) {
                        present.insert(number, Arc::clone(&new));
                        compiler.insert(id(number), new, &mut changes);
                    }
                }
                if is_applied {
                    for (element, is_added) in std::mem::take(&mut changes).0 {
                        let is_valid = if is_added { kernel.insert(element) } else { kernel.remove(&element) };
                        prop_assert!(is_valid, "{element:?}");
                    }
                    prop_assert_eq!(&kernel, &compiler.elements().collect());
                }
            }
        }
    }
}
