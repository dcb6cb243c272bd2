//! The builder with which all rules are written.

use std::net::{IpAddr, SocketAddrV4};
use std::ops::RangeInclusive;
use std::time::Duration;

use ipnet::IpNet;

use super::constants::{NFT_REG_1, NFT_REG_SIZE, NFTA_LIST_ELEM};
use super::expr::{Expr, Family, Verdict};
use super::field::Field;
use super::key_type::{KeyType, interface_name};
use crate::ip_version::IpVersion;
use crate::nfnetlink::{Attributes, octets};
use crate::user_namespace;

/// A sequence of matches and actions. The kernel evaluates them in order, and continues with the
/// next rule at the first one that does not match or fails.
///
/// A field that the packet does not have matches nothing, not even in a negated comparison.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[must_use]
pub struct Rule(Vec<Expr>);

/// A status bit of a conntrack entry (`IPS_*`, linux/netfilter/nf_conntrack_common.h).
#[derive(Debug, Clone, Copy)]
pub enum ConntrackStatus {
    /// The connection is established.
    Assured = 1 << 2,
    /// The connection's destination is translated.
    DestinationNat = 1 << 5,
}

impl Rule {
    /// Creates a rule that matches every packet.
    pub fn new() -> Self {
        Self::default()
    }

    /// Appends the matches and actions of another rule.
    pub fn and(mut self, other: &Self) -> Self {
        self.0.extend_from_slice(&other.0);
        self
    }

    /// Matches if the packet has `field`, whatever its value.
    pub fn has(self, field: &Field) -> Self {
        self.load(field)
    }

    /// Matches frames with an EtherType, such as [`libc::ETH_P_ARP`].
    pub fn ether_type(self, value: i32) -> Self {
        let value = (value as u16).to_be_bytes();
        self.with(Expr::EtherType).with(Expr::Equals(value.into()))
    }

    /// Returns the rules of which one matches a frame with two VLAN tags (IEEE 802.1Q).
    ///
    /// Whether the other fields are read behind the first tag or the second depends on the kernel's
    /// version, whereas a receiver ignores any number of tags with the ID 0.
    pub fn tagged_twice() -> Vec<Self> {
        let tags = [libc::ETH_P_8021Q, libc::ETH_P_8021AD].map(|tag| (tag as u16).to_be_bytes());
        let ether_type = |offset| Field::link(offset, KeyType::Integer(2));

        let mut rules = Vec::new();
        for outer in tags {
            for inner in tags {
                rules.push(
                    Self::new()
                        .equals(&ether_type(12), outer)
                        .equals(&ether_type(16), inner),
                );
            }
        }
        rules
    }

    /// Matches packets of a layer 4 protocol.
    pub fn protocol(self, number: u8) -> Self {
        self.equals(&Field::PROTOCOL, [number])
    }

    /// Matches TCP or UDP packets with this destination port.
    pub fn destination_port(self, protocol: u8, port: u16) -> Self {
        self.protocol(protocol)
            .equals(&Field::DESTINATION_PORT, port.to_be_bytes())
    }

    /// Matches if `interface` has this name.
    pub fn named(self, interface: &Field, name: &str) -> Self {
        self.equals(interface, interface_name(name))
    }

    /// Matches if `interface` has another name.
    pub fn not_named(self, interface: &Field, name: &str) -> Self {
        self.differs(interface, interface_name(name))
    }

    /// Matches if the name of `interface` starts with `prefix`.
    pub fn name_starts_with(self, interface: &Field, prefix: &str) -> Self {
        // The kernel compares only as many bytes as the value has.
        self.equals(interface, prefix)
    }

    /// The opposite of [`name_starts_with`](Self::name_starts_with).
    pub fn name_lacks_prefix(self, interface: &Field, prefix: &str) -> Self {
        self.differs(interface, prefix)
    }

    /// Matches if `field` has this value.
    pub fn equals(self, field: &Field, value: impl Into<Vec<u8>>) -> Self {
        self.load(field).with(Expr::Equals(value.into()))
    }

    /// Matches if `field` has another value.
    pub fn differs(self, field: &Field, value: impl Into<Vec<u8>>) -> Self {
        self.load(field).with(Expr::NotEquals(value.into()))
    }

    /// Matches if `field` has none of these addresses.
    pub fn none_of(mut self, field: &Field, addresses: impl IntoIterator<Item = IpAddr>) -> Self {
        for address in addresses {
            self = self.differs(field, octets(address));
        }
        self
    }

    /// Matches if `field` is at least this big-endian value.
    pub fn at_least(self, field: &Field, value: impl Into<Vec<u8>>) -> Self {
        self.load(field).with(Expr::AtLeast(value.into()))
    }

    /// Matches if `field` is in a range of big-endian values.
    pub fn within<const N: usize>(self, field: &Field, range: RangeInclusive<[u8; N]>) -> Self {
        let (first, last) = range.into_inner();
        if first == last {
            return self.equals(field, first);
        }
        self.at_least(field, first).with(Expr::AtMost(last.into()))
    }

    /// Matches if the bits of `field` that `mask` selects have this value.
    pub fn bits_equal(self, field: &Field, mask: &[u8], value: &[u8]) -> Self {
        self.load(field)
            .with(Expr::Mask(mask.into()))
            .with(Expr::Equals(value.into()))
    }

    /// Matches if the bits of `field` that `mask` selects have another value.
    pub fn bits_differ(self, field: &Field, mask: &[u8], value: &[u8]) -> Self {
        self.load(field)
            .with(Expr::Mask(mask.into()))
            .with(Expr::NotEquals(value.into()))
    }

    /// Matches if any of the bits of `field` that `mask` selects is set.
    pub fn any_bit(self, field: &Field, mask: &[u8]) -> Self {
        self.bits_differ(field, mask, &vec![0; mask.len()])
    }

    /// Matches the packets of a tracked connection that go in the direction of its first one.
    pub fn is_original(self) -> Self {
        self.equals(&Field::CONNTRACK_DIRECTION, [0])
    }

    /// Matches the packets of a tracked connection that go in the other direction.
    pub fn is_reply(self) -> Self {
        self.equals(&Field::CONNTRACK_DIRECTION, [1])
    }

    /// Matches the packets of connections that have had a reply, and the ICMP errors about any.
    pub fn is_established(self) -> Self {
        // `NF_CT_STATE_BIT` of `IP_CT_ESTABLISHED` and `IP_CT_RELATED`.
        self.any_bit(&Field::CONNTRACK_STATE, &0b110_u32.to_ne_bytes())
    }

    /// Matches the packets of a tracked connection that has this status.
    pub fn has_status(self, status: ConntrackStatus) -> Self {
        self.any_bit(&Field::CONNTRACK_STATUS, &(status as u32).to_ne_bytes())
    }

    /// Matches the packets of a tracked connection that does not have this status.
    pub fn lacks_status(self, status: ConntrackStatus) -> Self {
        let mask = (status as u32).to_ne_bytes();
        self.bits_equal(&Field::CONNTRACK_STATUS, &mask, &[0; 4])
    }

    /// Matches if the address in `field` belongs to `subnet`, which must be of the same version.
    pub fn in_subnet(self, field: &Field, subnet: IpNet) -> Self {
        self.bits_equal(field, &octets(subnet.netmask()), &octets(subnet.network()))
    }

    /// The opposite of [`in_subnet`](Self::in_subnet).
    pub fn not_in_subnet(self, field: &Field, subnet: IpNet) -> Self {
        self.bits_differ(field, &octets(subnet.netmask()), &octets(subnet.network()))
    }

    /// Matches if `set` contains `key`, and updates the element's counter, if it has one.
    pub fn in_set(self, key: &[Field], set: &str) -> Self {
        self.key(key).with(Expr::InSet {
            set: set.to_owned(),
            inverted: false,
        })
    }

    /// Matches if `set` does not contain `key`.
    pub fn not_in_set(self, key: &[Field], set: &str) -> Self {
        self.key(key).with(Expr::InSet {
            set: set.to_owned(),
            inverted: true,
        })
    }

    /// Adds `key` to a dynamic set. Fails if the set is full.
    pub fn add(self, key: &[Field], set: &str) -> Self {
        self.key(key).with(Expr::Dynset(set.to_owned()))
    }

    /// Like [`add`](Self::add), but also sets the timeout of a new or existing element.
    pub fn update(self, key: &[Field], set: &str, timeout: Duration) -> Self {
        self.key(key)
            .with(Expr::DynsetUpdate(set.to_owned(), timeout))
    }

    /// Removes `key` from a dynamic set, if it is there.
    pub fn delete(self, key: &[Field], set: &str) -> Self {
        self.key(key).with(Expr::DynsetDelete(set.to_owned()))
    }

    /// Counts the packet under `key` in a counter set. Fails if the set is full.
    pub fn count(self, key: &[Field], set: &str) -> Self {
        self.key(key).with(Expr::Count(set.to_owned()))
    }

    /// Counts the packet's connection under `key` in a counter set, and matches if more than
    /// `limit` of those are open. The kernel looks up each of them, so the limit should be small.
    pub fn connections_over(self, key: &[Field], set: &str, limit: u32) -> Self {
        self.key(key)
            .with(Expr::ConnectionsOver(set.to_owned(), limit))
    }

    /// Stores a field of the network or transport header back into the packet, which makes the
    /// kernel copy the packet up to there if it is shared. Fails if the kernel refuses the store.
    ///
    /// In a user namespace, newer kernels reject every rule with a store, so it is left out there.
    pub fn store_back(self, field: &Field) -> Self {
        if !user_namespace::is_initial() {
            return self.has(field);
        }
        self.load(field)
            .with(Expr::Store(Box::new(field.load.clone())))
    }

    /// Sets the packet's mark.
    pub fn set_mark(self, mark: u32) -> Self {
        self.load(&Field::number(mark)).with(Expr::SetMark)
    }

    /// Sets the packet's mark to the value that `map` has for `key`. Fails if there is none.
    ///
    /// This is also the way to use that value in another key. `nft` cannot list a rule that puts
    /// the result of a lookup directly into a concatenation.
    pub fn set_mark_from(self, key: &[Field], map: &str) -> Self {
        self.lookup(key, map).with(Expr::SetMark)
    }

    /// Sends the frame to the MAC address that `map` has for `key`. Fails if there is none.
    pub fn set_destination_mac_from(self, key: &[Field], map: &str) -> Self {
        self.lookup(key, map).with(Expr::SetDestinationMac)
    }

    /// Translates the connection's destination to `address`, and accepts the packet.
    pub fn dnat(self, address: impl Into<IpAddr>) -> Self {
        let address = address.into();
        self.with(Expr::Immediate(octets(address)))
            .with(Expr::DestinationNat(family_of(address.is_ipv6())))
    }

    /// Like [`dnat`](Self::dnat), with the IPv4 address that `map` has for `key`, if there is one.
    pub fn dnat_from(self, key: &[Field], map: &str) -> Self {
        self.lookup(key, map)
            .with(Expr::DestinationNat(Family::Ipv4))
    }

    /// Translates the connection's destination to an address and a port, and accepts the packet.
    pub fn dnat_to(self, address: IpAddr, port: u16) -> Self {
        let bytes = octets(address);
        let offset = bytes.len() as u32;
        let port = Expr::Immediate(port.to_be_bytes().into());
        self.with(Expr::Immediate(bytes))
            .with(Expr::Append(offset, Box::new(port)))
            .with(Expr::DestinationNatWithPort(family_of(address.is_ipv6())))
    }

    /// Like [`dnat_to`](Self::dnat_to), with the concatenated address and port that `map` has for
    /// `key`, if there are any.
    pub fn dnat_to_mapped(self, key: &[Field], map: &str, family: Family) -> Self {
        self.lookup(key, map)
            .with(Expr::DestinationNatWithPort(family))
    }

    /// Translates the connection's source to `address`, and accepts the packet.
    pub fn snat_to(self, address: IpAddr) -> Self {
        self.with(Expr::Immediate(octets(address)))
            .with(Expr::SourceNat(family_of(address.is_ipv6())))
    }

    /// Translates the connection's source to itself, so that no later NAT chain can change it, and
    /// accepts the packet. The table must be that of `version`.
    pub fn keep_source(self, version: IpVersion) -> Self {
        self.load(&version.source())
            .with(Expr::SourceNat(version.family()))
    }

    /// Like [`snat_to`](Self::snat_to), with the address that `map` has for the one in `field`, if
    /// there is one.
    pub fn snat_from(self, field: &Field, map: &str) -> Self {
        self.lookup(std::slice::from_ref(field), map)
            .with(Expr::SourceNat(family_of(field.kind == KeyType::Ipv6)))
    }

    /// Sets the packet's mark to the value of `field`.
    pub fn copy_to_mark(self, field: &Field) -> Self {
        self.load(field).with(Expr::SetMark)
    }

    /// Sets the mark of the packet's conntrack entry to the value of `field`.
    pub fn set_conntrack_mark(self, field: &Field) -> Self {
        self.load(field).with(Expr::SetConntrackMark)
    }

    /// Tracks the packet in the zone that the 16-bit `field` has. Replies need not be in that zone.
    pub fn set_original_zone(self, field: &Field) -> Self {
        self.load(field).with(Expr::SetOriginalZone)
    }

    /// Changes a field of the IPv4 header, other than an address. Newer kernels reject this in a
    /// user namespace.
    ///
    /// # Panics
    /// If `field` is not in the network header.
    pub fn set_ipv4_field(self, field: &Field, value: impl Into<Vec<u8>>) -> Self {
        let Expr::NetworkHeader { offset, length } = field.load else {
            unreachable!("{field:?} is not in the network header");
        };
        self.with(Expr::Immediate(value.into()))
            .with(Expr::StoreIpv4 { offset, length })
    }

    /// Like [`set_ipv4_field`](Self::set_ipv4_field), for the IPv6 header, which has no checksum.
    pub fn set_ipv6_field(self, field: &Field, value: impl Into<Vec<u8>>) -> Self {
        self.with(Expr::Immediate(value.into()))
            .with(Expr::Store(Box::new(field.load.clone())))
    }

    /// Translates the connection's source to the output interface's address, and accepts it.
    pub fn masquerade(self) -> Self {
        self.with(Expr::Masquerade)
    }

    /// Delivers the packet unchanged to the transparent socket at `address`. Fails if there is
    /// none. Only valid before routing.
    pub fn tproxy(self, address: SocketAddrV4) -> Self {
        let port = Expr::Immediate(address.port().to_be_bytes().into());
        self.with(Expr::Immediate(address.ip().octets().into()))
            .with(Expr::Append(NFT_REG_SIZE, Box::new(port)))
            .with(Expr::Tproxy)
    }

    /// Applies the verdict that `map` has for `key`. Does not match if there is none.
    pub fn dispatch(self, key: &[Field], map: &str) -> Self {
        self.key(key).with(Expr::VerdictMap(map.to_owned()))
    }

    /// Applies a verdict.
    pub fn then(self, verdict: Verdict) -> Self {
        self.with(Expr::Verdict(verdict))
    }

    /// Accepts the packet, as far as the base chain is concerned.
    pub fn accept(self) -> Self {
        self.then(Verdict::Accept)
    }

    /// Drops the packet, and counts it where `nft list` shows it.
    pub fn count_and_drop(self) -> Self {
        self.with(Expr::Counter).then(Verdict::Drop)
    }

    /// Drops a TCP segment, and responds with a reset.
    pub fn reset(self) -> Self {
        self.with(Expr::Reset)
    }

    /// Drops the packet, and responds that communication is administratively prohibited (RFC 1812,
    /// section 5.2.7.1, and RFC 4443, section 3.1). The table must be that of `version`.
    pub fn prohibit(self, version: IpVersion) -> Self {
        self.with(Expr::Unreachable(match version {
            IpVersion::V4 => 13,
            IpVersion::V6 => 1,
        }))
    }

    /// Evaluates `chain`, and continues with the next rule unless it accepts or drops the packet.
    pub fn jump(self, chain: &str) -> Self {
        self.then(Verdict::Jump(chain.to_owned()))
    }

    /// Evaluates `chain` in place of the remaining rules.
    pub fn goto(self, chain: &str) -> Self {
        self.then(Verdict::Goto(chain.to_owned()))
    }

    /// Encodes the list of expressions.
    pub(super) fn encode(&self) -> Attributes {
        let mut list = Attributes::new();
        for expression in &self.0 {
            list = list.nested(NFTA_LIST_ELEM, &expression.encode(NFT_REG_1));
        }
        list
    }

    /// Loads `field` into the register, for the next expression.
    fn load(self, field: &Field) -> Self {
        self.with(field.load.clone())
    }

    /// Loads the concatenation of `fields`, as the key for the next expression.
    fn key(mut self, fields: &[Field]) -> Self {
        let mut offset = 0;
        for field in fields {
            self.0
                .push(Expr::Append(offset, Box::new(field.load.clone())));
            offset += field.kind.padded_length();
        }
        self
    }

    /// Loads the value that `map` has for `key`.
    fn lookup(self, key: &[Field], map: &str) -> Self {
        self.key(key).with(Expr::Lookup(map.to_owned()))
    }

    fn with(mut self, expression: Expr) -> Self {
        self.0.push(expression);
        self
    }
}

fn family_of(is_ipv6: bool) -> Family {
    if is_ipv6 { Family::Ipv6 } else { Family::Ipv4 }
}
