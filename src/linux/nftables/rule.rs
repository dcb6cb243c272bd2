//! A builder for rules.

use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use ipnet::IpNet;

use super::expr::{Expr, Verdict};
use super::key::KeyType;
use crate::linux::nfnetlink::octets;

/// A sequence of matches and actions. The kernel evaluates them in order, and continues with the
/// next rule at the first one that does not match or fails.
///
/// A field that the packet does not have matches nothing, not even in a negated comparison.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[must_use]
pub struct Rule(Vec<Expr>);

/// A value that a rule can compare, or use as a part of a set's key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Field {
    load: Expr,
    kind: KeyType,
}

impl Rule {
    /// Creates a rule that matches every packet.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the rule's expressions.
    pub fn expressions(&self) -> &[Expr] {
        &self.0
    }

    /// Appends an expression for which the builder has no method.
    pub fn with(mut self, expression: Expr) -> Self {
        self.0.push(expression);
        self
    }

    /// Appends the matches and actions of another rule.
    pub fn and(mut self, other: &Self) -> Self {
        self.0.extend_from_slice(&other.0);
        self
    }

    /// Matches if the packet has `field`, and leaves its value in the register.
    pub fn load(self, field: &Field) -> Self {
        self.with(field.load.clone())
    }

    /// Matches frames with an EtherType, such as [`libc::ETH_P_ARP`].
    pub fn ether_type(self, value: i32) -> Self {
        let value = (value as u16).to_be_bytes();
        self.with(Expr::EtherType).with(Expr::Equals(value.into()))
    }

    /// Matches packets of a layer 4 protocol.
    pub fn protocol(self, number: u8) -> Self {
        self.equals(&Field::PROTOCOL, [number])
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

    /// Matches if the address in `field` belongs to `subnet`, which must be of the same version.
    pub fn in_subnet(self, field: &Field, subnet: IpNet) -> Self {
        self.bits_equal(field, &octets(subnet.netmask()), &octets(subnet.network()))
    }

    /// The opposite of [`in_subnet`](Self::in_subnet).
    pub fn not_in_subnet(self, field: &Field, subnet: IpNet) -> Self {
        self.bits_differ(field, &octets(subnet.netmask()), &octets(subnet.network()))
    }

    /// Loads the concatenation of `fields`, as the key for the next expression.
    pub fn key(mut self, fields: &[Field]) -> Self {
        let mut offset = 0;
        for field in fields {
            self.0.push(Expr::append(offset, field.load.clone()));
            offset += field.kind.padded_length();
        }
        self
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

    /// Stores a field of the network or transport header back into the packet, which makes the
    /// kernel copy the packet up to there if it is shared. Fails if the kernel refuses the store.
    pub fn store_back(self, field: &Field) -> Self {
        self.load(field)
            .with(Expr::Store(Box::new(field.load.clone())))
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

    /// Evaluates `chain`, and continues with the next rule unless it accepts or drops the packet.
    pub fn jump(self, chain: &str) -> Self {
        self.then(Verdict::Jump(chain.to_owned()))
    }

    /// Evaluates `chain` in place of the remaining rules.
    pub fn goto(self, chain: &str) -> Self {
        self.then(Verdict::Goto(chain.to_owned()))
    }
}

impl Field {
    /// The frame's destination MAC address.
    pub const DESTINATION_MAC: Self = Self::link(0, KeyType::Mac);
    /// The frame's source MAC address.
    pub const SOURCE_MAC: Self = Self::link(6, KeyType::Mac);
    /// The layer 4 protocol number.
    pub const PROTOCOL: Self = Self::new(Expr::Protocol, KeyType::Protocol);
    /// The name of the input interface.
    pub const INPUT_INTERFACE: Self = Self::new(Expr::InputInterface, KeyType::Interface);
    /// The name of the output interface.
    pub const OUTPUT_INTERFACE: Self = Self::new(Expr::OutputInterface, KeyType::Interface);

    /// Creates a field that the expression `load` reads.
    pub const fn new(load: Expr, kind: KeyType) -> Self {
        Self { load, kind }
    }

    /// Returns the field at a byte offset in the Ethernet header.
    pub const fn link(offset: u32, kind: KeyType) -> Self {
        let length = kind.encode().1;
        Self::new(Expr::LinkHeader { offset, length }, kind)
    }

    /// Returns the field at a byte offset in the network header.
    pub const fn network(offset: u32, kind: KeyType) -> Self {
        let length = kind.encode().1;
        Self::new(Expr::NetworkHeader { offset, length }, kind)
    }

    /// Returns the field at a byte offset in the transport header.
    ///
    /// In a bridge, older kernels read it even from a later fragment, which has no such header.
    /// All kernels read it from the padding behind a packet that is too short.
    pub const fn transport(offset: u32, kind: KeyType) -> Self {
        let length = kind.encode().1;
        Self::new(Expr::TransportHeader { offset, length }, kind)
    }

    /// Returns a constant of the type [`KeyType::Mark`].
    pub fn number(number: u32) -> Self {
        Self::new(Expr::Immediate(number.to_ne_bytes().into()), KeyType::Mark)
    }

    /// Returns a constant zero, for a part of a key that does not apply.
    pub fn zero(kind: KeyType) -> Self {
        let length = kind.padded_length() as usize;
        Self::new(Expr::Immediate(vec![0; length]), kind)
    }

    /// Returns the type of a set's key that consists of `fields`.
    pub fn key_type(fields: &[Self]) -> KeyType {
        KeyType::concat(fields.iter().map(|field| field.kind))
    }
}
