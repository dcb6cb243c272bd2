//! The claims of remote endpoints to addresses of one type.
//!
//! A segment can have 100,000 endpoints. A map for each type of address takes little more than half
//! the memory of one whose keys all have room for IPv6.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use crate::common::types::PeerId;

/// Bounds for range queries over all peers.
pub(super) const MIN_PEER: PeerId = PeerId::from_bytes([0; 16]);
pub(super) const MAX_PEER: PeerId = PeerId::from_bytes([0xff; 16]);

/// The claims to addresses of type `A`, each with a value of type `V`.
#[derive(Debug)]
pub(super) struct Claims<A, V>(BTreeMap<Key<A>, Claimants<V>>);

/// An address, its owner and the claim number, which as a `u64` would need padding.
type Key<A> = (A, PeerId, [u8; 8]);

/// The endpoints of one peer that claim an address with the same number. Usually there is one.
#[derive(Debug)]
struct Claimants<V> {
    count: u32,
    /// The value of the one that was added last.
    value: V,
}

impl<A: Copy + Ord, V: Copy> Claims<A, V> {
    pub(super) const fn new() -> Self {
        Self(BTreeMap::new())
    }

    /// Returns the peers that claim `address`, and their claim numbers.
    pub(super) fn to(&self, address: A) -> impl Iterator<Item = (PeerId, u64)> {
        let claims = self.0.range(keys_of(address));
        claims.map(|((_, peer, number), _)| (*peer, u64::from_be_bytes(*number)))
    }

    /// Returns the value of each claim to `address`, or `None` if endpoints share the claim.
    pub(super) fn values(&self, address: A) -> impl Iterator<Item = Option<V>> {
        let claims = self.0.range(keys_of(address));
        claims.map(|(_, claimants)| (claimants.count == 1).then_some(claimants.value))
    }

    /// Returns the address of each claim.
    pub(super) fn addresses(&self) -> impl Iterator<Item = A> {
        self.0.keys().map(|(address, ..)| *address)
    }

    pub(super) fn add(&mut self, address: A, owner: PeerId, number: u64, value: V) {
        let key = (address, owner, number.to_be_bytes());
        let claimants = self.0.entry(key).or_insert(Claimants { count: 0, value });
        claimants.count += 1;
        claimants.value = value;
    }

    pub(super) fn remove(&mut self, address: A, owner: PeerId, number: u64) {
        let key = (address, owner, number.to_be_bytes());
        match self.0.get_mut(&key) {
            Some(claimants) if claimants.count > 1 => claimants.count -= 1,
            _ => {
                self.0.remove(&key);
            }
        }
    }
}

impl<A, V> Default for Claims<A, V> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

fn keys_of<A: Copy>(address: A) -> RangeInclusive<Key<A>> {
    (address, MIN_PEER, [0; 8])..=(address, MAX_PEER, [0xff; 8])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claim_lasts_until_its_last_endpoint_is_removed() {
        let mut claims = Claims::new();
        claims.add(1, MAX_PEER, u64::MAX, 'a');
        claims.add(2, MIN_PEER, 0, 'b');
        claims.add(1, MIN_PEER, 256, 'c');
        claims.add(1, MIN_PEER, 256, 'd');
        let both = [(MIN_PEER, 256), (MAX_PEER, u64::MAX)];
        assert_eq!(Vec::from_iter(claims.to(1)), both);
        assert_eq!(Vec::from_iter(claims.values(1)), [None, Some('a')]);

        claims.remove(1, MIN_PEER, 256);
        assert_eq!(Vec::from_iter(claims.values(1)), [Some('d'), Some('a')]);

        claims.remove(1, MIN_PEER, 256);
        claims.remove(1, MAX_PEER, u64::MAX);
        assert_eq!(Vec::from_iter(claims.addresses()), [2]);
    }
}
