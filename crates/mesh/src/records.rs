//! One owner's records of one kind, which the replica and its subscribers share.
//!
//! Every host holds several records for each container in the mesh, and most have a few dozen
//! bytes. An allocation for each would double their size, so they are packed into one buffer. A
//! change copies that buffer, which costs less than verifying the owner's signature over it.

use std::cmp::Ordering;
use std::fmt;
use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, LazyLock, OnceLock};

/// An immutable map from record IDs to values, sorted by ID. Cheap to clone.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Records(Arc<Packed>);

#[derive(Default)]
struct Packed {
    /// Each ID, followed by its value.
    bytes: Box<[u8]>,
    /// The end offsets of each ID and each value in `bytes`.
    ends: Box<[[u32; 2]]>,
    /// The [`Tag`] and position of each record, sorted. Most kinds are never searched by tag.
    tags: OnceLock<Box<[(Tag, u32)]>>,
}

/// A short hash of a record's ID, by which an [`Index`](super::Index) refers to it.
pub(super) type Tag = [u8; 3];

/// A record that differs between two versions of a [`Records`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Change<'a> {
    /// The record's ID.
    pub id: &'a [u8],
    /// The previous value, or `None` if the record was added.
    pub old: Option<&'a [u8]>,
    /// The new value, or `None` if the record was removed.
    pub new: Option<&'a [u8]>,
}

impl Records {
    /// Returns the number of records.
    pub fn len(&self) -> usize {
        self.0.ends.len()
    }

    /// Returns whether there are no records.
    pub fn is_empty(&self) -> bool {
        self.0.ends.is_empty()
    }

    /// Returns the value of a record.
    pub fn get(&self, id: impl AsRef<[u8]>) -> Option<&[u8]> {
        let (mut low, mut high) = (0, self.len());
        while low < high {
            let middle = low.midpoint(high);
            let (other, value) = self.at(middle);
            match other.cmp(id.as_ref()) {
                Ordering::Less => low = middle + 1,
                Ordering::Equal => return Some(value),
                Ordering::Greater => high = middle,
            }
        }
        None
    }

    /// Returns the IDs and values, in ascending order of IDs.
    pub fn iter(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        (0..self.len()).map(|at| self.at(at))
    }

    /// Returns the records that differ from those in `old`, in ascending order of IDs.
    pub fn changes_since<'a>(&'a self, old: &'a Self) -> Vec<Change<'a>> {
        let mut changes = Vec::new();
        if self == old {
            return changes;
        }

        let removal = |(id, value)| Change {
            id,
            old: Some(value),
            new: None,
        };
        let mut previous = old.iter().peekable();
        for (id, value) in self.iter() {
            while let Some(removed) = previous.next_if(|(other, _)| *other < id) {
                changes.push(removal(removed));
            }
            let old = previous
                .next_if(|(other, _)| *other == id)
                .map(|(_, old)| old);
            if old != Some(value) {
                changes.push(Change {
                    id,
                    old,
                    new: Some(value),
                });
            }
        }
        changes.extend(previous.map(removal));
        changes
    }

    /// Packs records whose IDs ascend strictly.
    ///
    /// # Panics
    /// Panics if they exceed 4 GiB, which is a thousand times an owner's quota.
    pub(super) fn from_sorted<'a>(
        records: impl Iterator<Item = (&'a [u8], &'a [u8])> + Clone,
    ) -> Self {
        let size = records
            .clone()
            .map(|(id, value)| id.len() + value.len())
            .sum();
        let mut bytes = Vec::with_capacity(size);
        let mut append = |part| {
            bytes.extend_from_slice(part);
            u32::try_from(bytes.len()).expect("the records are smaller than 4 GiB")
        };
        let ends = records
            .map(|(id, value)| [append(id), append(value)])
            .collect();
        Self(Arc::new(Packed {
            bytes: bytes.into(),
            ends,
            tags: OnceLock::new(),
        }))
    }

    /// Returns the records whose IDs have this [`tag`].
    pub(super) fn tagged(&self, wanted: Tag) -> impl Iterator<Item = (&[u8], &[u8])> {
        let tags = self.0.tags.get_or_init(|| {
            let mut tags = Box::from_iter(self.iter().map(|(id, _)| tag(id)).zip(0..));
            tags.sort_unstable();
            tags
        });

        let first = tags.partition_point(|(tag, _)| *tag < wanted);
        let found = tags[first..]
            .iter()
            .take_while(move |(tag, _)| *tag == wanted);
        found.map(|(_, at)| self.at(*at as usize))
    }

    /// Returns the total size of all IDs and values, in bytes.
    pub(super) fn size(&self) -> usize {
        self.0.bytes.len()
    }

    fn at(&self, at: usize) -> (&[u8], &[u8]) {
        let Packed { bytes, ends, .. } = &*self.0;
        let start = at
            .checked_sub(1)
            .map_or(0, |previous| ends[previous][1] as usize);
        let [id_end, end] = ends[at].map(|end| end as usize);
        (&bytes[start..id_end], &bytes[id_end..end])
    }
}

/// Returns the tag of an ID. The hash is keyed, so that a peer cannot choose IDs that collide.
pub(super) fn tag(id: &[u8]) -> Tag {
    static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);
    let [a, b, c, ..] = HASHER.hash_one(id).to_be_bytes();
    [a, b, c]
}

impl PartialEq for Packed {
    fn eq(&self, other: &Self) -> bool {
        self.bytes == other.bytes && self.ends == other.ends
    }
}

impl Eq for Packed {}

impl<'a> Change<'a> {
    /// Returns the new value with `true`, and then the old one with `false`, where they exist.
    pub fn values(&self) -> impl Iterator<Item = (&'a [u8], bool)> + use<'a> {
        let added = self.new.map(|value| (value, true));
        added
            .into_iter()
            .chain(self.old.map(|value| (value, false)))
    }
}

impl AsRef<Self> for Records {
    fn as_ref(&self) -> &Self {
        self
    }
}

/// Collects IDs and values in any order. If an ID is repeated, its last value wins.
impl<I: AsRef<[u8]>, V: AsRef<[u8]>> FromIterator<(I, V)> for Records {
    fn from_iter<T: IntoIterator<Item = (I, V)>>(records: T) -> Self {
        // The sort is stable, and takes linear time if the IDs ascend already, as they often do.
        let mut records = Vec::from_iter(records);
        records.sort_by(|(one, _), (other, _)| one.as_ref().cmp(other.as_ref()));

        let groups = records.chunk_by(|(one, _), (other, _)| one.as_ref() == other.as_ref());
        let latest = groups.filter_map(<[_]>::last);
        Self::from_sorted(latest.map(|(id, value)| (id.as_ref(), value.as_ref())))
    }
}

impl fmt::Debug for Records {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let records = self
            .iter()
            .map(|(id, value)| (String::from_utf8_lossy(id), value));
        f.debug_map().entries(records).finish()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::collection::{btree_map, vec};
    use proptest::prelude::*;

    use super::*;

    fn maps() -> impl Strategy<Value = BTreeMap<Vec<u8>, Vec<u8>>> {
        btree_map(vec(0_u8..3, 0..3), vec(0_u8..2, 0..2), 0..8)
    }

    proptest! {
        #[test]
        fn the_changes_turn_the_old_records_into_the_new_ones(mut old in maps(), new in maps()) {
            let [before, after] = [&old, &new].map(Records::from_iter);

            for change in after.changes_since(&before) {
                prop_assert_ne!(change.old, change.new);
                prop_assert_eq!((before.get(change.id), after.get(change.id)), (change.old, change.new));
                match change.new {
                    Some(value) => old.insert(change.id.to_vec(), value.to_vec()),
                    None => old.remove(change.id),
                };
            }
            prop_assert_eq!(old, new);
        }
    }
}
