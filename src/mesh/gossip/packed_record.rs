//! One record of a replica, in a single allocation.
//!
//! A replica can hold hundreds of thousands of records of a few dozen bytes each. Every further
//! allocation or field would add about as much again.

use std::borrow::Borrow;
use std::cmp::Ordering;

use bytes::Bytes;

use crate::mesh::{Key, Kind};

/// The offsets of the fields. The version comes first, and the value follows the name.
const HAS_VALUE: usize = size_of::<u64>();
const ID_LENGTH: usize = HAS_VALUE + 1;
const NAME: usize = ID_LENGTH + 1;

/// A record or a tombstone. It is compared only by its [`name`], so that a set of records works as
/// a map.
#[derive(Debug)]
pub(super) struct PackedRecord(Box<[u8]>);

/// Returns the name under which a record is stored: the kind, followed by the identifier.
pub(super) fn name(key: &Key) -> Vec<u8> {
    [&[key.kind.0], key.id.as_ref()].concat()
}

impl PackedRecord {
    /// Creates a record, or a tombstone if there is no `value`.
    ///
    /// # Panics
    /// Panics if the identifier exceeds [`MAX_KEY_ID`](super::message::MAX_KEY_ID) bytes.
    pub(super) fn new(key: &Key, version: u64, value: Option<&[u8]>) -> Self {
        let id_length = u8::try_from(key.id.len()).expect("keys are validated before storing");
        let parts: [&[u8]; 4] = [
            &version.to_ne_bytes(),
            &[value.is_some().into(), id_length, key.kind.0],
            &key.id,
            value.unwrap_or_default(),
        ];
        Self(parts.concat().into())
    }

    /// Returns the record with another version.
    pub(super) fn with_version(mut self, version: u64) -> Self {
        self.0[..HAS_VALUE].copy_from_slice(&version.to_ne_bytes());
        self
    }

    /// Returns the version at which the record last changed, or 0 if it is stale.
    pub(super) fn version(&self) -> u64 {
        u64::from_ne_bytes(std::array::from_fn(|at| self.0[at]))
    }

    pub(super) fn name(&self) -> &[u8] {
        &self.0[NAME..=NAME + usize::from(self.0[ID_LENGTH])]
    }

    pub(super) fn kind(&self) -> Kind {
        Kind(self.0[NAME])
    }

    pub(super) fn key(&self) -> Key {
        Key::new(self.kind(), Bytes::copy_from_slice(&self.name()[1..]))
    }

    pub(super) fn value(&self) -> Option<&[u8]> {
        (!self.is_tombstone()).then(|| &self.0[NAME + self.name().len()..])
    }

    pub(super) fn is_stale(&self) -> bool {
        self.version() == 0
    }

    pub(super) fn is_tombstone(&self) -> bool {
        self.0[HAS_VALUE] == 0
    }

    /// Returns the combined size of the identifier and the value, in bytes.
    pub(super) fn size(&self) -> usize {
        self.0.len() - NAME - size_of::<Kind>()
    }
}

impl Borrow<[u8]> for PackedRecord {
    fn borrow(&self) -> &[u8] {
        self.name()
    }
}

impl Ord for PackedRecord {
    fn cmp(&self, other: &Self) -> Ordering {
        self.name().cmp(other.name())
    }
}

impl PartialOrd for PackedRecord {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for PackedRecord {
    fn eq(&self, other: &Self) -> bool {
        self.name() == other.name()
    }
}

impl Eq for PackedRecord {}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::super::message::MAX_KEY_ID;
    use super::*;

    fn any_key() -> impl Strategy<Value = Key> {
        let id = prop_oneof![vec(0_u8..2, 0..3), vec(any::<u8>(), MAX_KEY_ID)];
        (0_u8..3, id).prop_map(|(kind, id)| Key::new(Kind(kind), id))
    }

    fn any_value() -> impl Strategy<Value = Option<Vec<u8>>> {
        proptest::option::of(vec(any::<u8>(), 0..3))
    }

    proptest! {
        #[test]
        fn fields_are_preserved(key in any_key(), version: u64, value in any_value()) {
            let record = PackedRecord::new(&key, 1, value.as_deref()).with_version(version);
            prop_assert_eq!(record.version(), version);
            prop_assert_eq!(record.value(), value.as_deref());
            prop_assert_eq!(record.size(), key.id.len() + value.map_or(0, |value| value.len()));
            prop_assert_eq!(record.name().to_vec(), name(&key));
            prop_assert_eq!(record.key(), key);
        }

        // Signatures cover the records in this order.
        #[test]
        fn order_is_by_kind_and_id(one in any_key(), two in any_key(), value in any_value()) {
            let expected = (one.kind.0, &one.id).cmp(&(two.kind.0, &two.id));
            let first = PackedRecord::new(&one, 2, value.as_deref());
            prop_assert_eq!(first.cmp(&PackedRecord::new(&two, 1, None)), expected);
        }
    }
}
