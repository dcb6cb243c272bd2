//! The sets that describe the endpoints of all segments, and the matches that use them.
//!
//! They are hash sets, because they change whenever a container starts or stops, and deleting from
//! an interval set takes 32 ms.
//!
//! Most endpoints are [pinned](crate::party::Party::is_pinned): their MAC and IP address
//! identify them together, and [`super::source`] drops a frame that has only one of the two. An IP
//! address stands alone only for routers, virtual IPs and endpoints whose records have not arrived.

use weave_common::types::Mac;
use weave_linux::ip_version::IpVersion;
use weave_linux::nftables::{Batch, Element, Field, KeyType, Rule, octets};

use super::packet::{View, in_range};
use crate::compiler::{Callees, Clients, Grant, SetElement};

const CLOSED: &str = "closed";
const CALLEES: &str = "callees";
const CLIENTS: &str = "clients";

pub(super) fn add_sets(batch: &mut Batch) {
    let mac_sets = [macs(true), macs(false), CLOSED, CALLEES];
    for set in mac_sets {
        batch.add_set(set, KeyType::concat([KeyType::Mark, KeyType::Mac]));
    }

    for ip in IpVersion::BOTH {
        for is_pinned in [true, false] {
            let key = KeyType::concat([KeyType::Mark, ip.key_type()]);
            batch.add_set(&addresses(ip, is_pinned), key);
        }
        let key = KeyType::concat([KeyType::Mark, KeyType::Mac, ip.key_type()]);
        batch.add_set(&ip.name(CLIENTS), key);
        batch.add_set(&owners(ip), key);
    }
}

/// Returns the set that an element belongs to, and its encoding.
pub(crate) fn encode(element: SetElement) -> (String, Element) {
    let with_mac =
        |number: u32, mac: Mac| [&number.to_ne_bytes()[..], &mac.octets(), &[0; 2]].concat();

    let (set, key) = match element {
        SetElement::Mac {
            tag,
            mac,
            is_pinned,
        } => (macs(is_pinned).to_owned(), with_mac(tag, mac)),
        SetElement::Closed { tag, mac } => (CLOSED.to_owned(), with_mac(tag, mac)),
        SetElement::Callee { selector, mac } => (CALLEES.to_owned(), with_mac(selector, mac)),
        SetElement::Address {
            tag,
            address,
            is_pinned,
        } => {
            let key = [tag.to_ne_bytes().into(), octets(address)].concat();
            (addresses(IpVersion::of(address), is_pinned), key)
        }
        SetElement::Owner { tag, mac, address } => {
            let key = [with_mac(tag, mac), octets(address)].concat();
            (owners(IpVersion::of(address)), key)
        }
        SetElement::Client {
            selector,
            mac,
            address,
        } => {
            let key = [with_mac(selector, mac), octets(address)].concat();
            (IpVersion::of(address).name(CLIENTS), key)
        }
    };
    (set, Element { key, data: None })
}

/// Returns the set with the MAC addresses of the pinned endpoints, or of all others, by segment.
pub(super) const fn macs(is_pinned: bool) -> &'static str {
    if is_pinned {
        "pinned-macs"
    } else {
        "other-macs"
    }
}

/// Like [`macs`], but for IP addresses.
pub(super) fn addresses(ip: IpVersion, is_pinned: bool) -> String {
    ip.name(if is_pinned { "pinned-ip" } else { "other-ip" })
}

/// Returns the set with the pairs of MAC and IP address of all endpoints, by segment.
pub(super) fn owners(ip: IpVersion) -> String {
    ip.name("owners")
}

/// The matches on the other party of a packet, on one segment and for one IP version.
#[derive(Debug, Clone, Copy)]
pub(super) struct Peers {
    pub tag: u32,
    pub ip: IpVersion,
}

impl Peers {
    /// Matches if the peer's IP address belongs to a pinned endpoint. If `is_pinned` is false, the
    /// match is inverted.
    pub(super) fn has_pinned_address(self, view: &View, is_pinned: bool) -> Rule {
        let key = [Field::number(self.tag), view.peer_address.clone()];
        let set = addresses(self.ip, true);
        if is_pinned {
            Rule::new().in_set(&key, &set)
        } else {
            Rule::new().not_in_set(&key, &set)
        }
    }

    /// Matches if the peer is one of `clients`. Returns `None` if they are of another IP version.
    pub(super) fn is_one_of(self, view: &View, clients: Clients) -> Option<Rule> {
        match clients {
            Clients::Any => Some(Rule::new()),
            Clients::Selected(selector) => {
                let key = [
                    Field::number(selector),
                    view.peer_mac.clone(),
                    view.peer_address.clone(),
                ];
                Some(Rule::new().in_set(&key, &self.ip.name(CLIENTS)))
            }
            Clients::Subnet(subnet) if self.ip.has(subnet.addr()) => {
                Some(Rule::new().in_subnet(&view.peer_address, subnet))
            }
            Clients::Subnet(_) => None,
        }
    }

    /// Matches the packets between the clients of a grant and its ports. Returns `None` if the
    /// clients are of another IP version.
    pub(super) fn is_granted(self, view: &View, grant: Grant) -> Option<Rule> {
        let clients = self.is_one_of(view, grant.clients)?;
        let Some(range) = grant.ports else {
            return Some(clients);
        };
        // Comparing the port is cheaper than a lookup, so it comes first.
        Some(in_range(&view.protocol, &view.own_port, range).and(&clients))
    }

    /// Returns the rules of which one matches if a sent datagram is accepted by its destination.
    pub(super) fn accepts_datagram(self, sent: &View, all: &[Callees]) -> Vec<Rule> {
        let of_peer = |number| [Field::number(number), sent.peer_mac.clone()];
        let mut rules = vec![Rule::new().not_in_set(&of_peer(self.tag), CLOSED)];

        for callees in all {
            let mut rule = match callees.ports {
                Some(range) => in_range(&sent.protocol, &sent.peer_port, range),
                None => Rule::new(),
            };
            if let Some(subnet) = callees.from {
                if !self.ip.has(subnet.addr()) {
                    continue;
                }
                rule = rule.in_subnet(&sent.own_address, subnet);
            }
            rules.push(rule.in_set(&of_peer(callees.selector), CALLEES));
        }
        rules
    }
}
