//! A table with chains and sets for each of many containers, of which few change at a time.

use std::collections::BTreeMap;

use super::table::Table;
use super::{Batch, NftError};

/// A value from which some of a table's objects are derived.
pub trait Part: PartialEq {
    /// Creates the part's objects, in any of the table's families. Equal parts must create the same.
    ///
    /// A part may refer to the common objects, and add elements to the common sets. Nothing may
    /// refer to the chains and sets of a part but itself, and no two parts may add the same object.
    fn add_to(&self, batch: &mut Batch);
}

/// The owner of a table that consists of common objects and of [parts](Part). All methods block.
///
/// It works like [`Table::ensure`], but does not even build the rules of unchanged parts.
#[derive(Debug)]
pub struct PartitionedTable<K, P> {
    table: Table,
    /// The common objects and the parts, as last written.
    written: Option<(Batch, BTreeMap<K, P>)>,
}

impl<K: Ord, P: Part> PartitionedTable<K, P> {
    /// Takes over a table.
    pub fn new(table: Table) -> Self {
        Self {
            table,
            written: None,
        }
    }

    /// Gives the table these contents, in one transaction. Without any, removes it.
    ///
    /// # Errors
    /// Fails if the kernel rejects the contents. The table is then unchanged.
    pub fn ensure(&mut self, common: Batch, parts: BTreeMap<K, P>) -> Result<(), NftError> {
        if !self.update(&common, &parts) {
            self.written = None;
            let mut contents = common.clone();
            for part in parts.values() {
                part.add_to(&mut contents);
            }
            self.table.replace(&contents)?;
        }

        self.written = Some((common, parts));
        Ok(())
    }

    /// Returns whether the table is as it was last written. See [`Table::verify`].
    pub fn verify(&mut self) -> bool {
        self.table.verify()
    }

    /// Writes only the difference. Returns `false` if the table must be replaced.
    fn update(&mut self, common: &Batch, parts: &BTreeMap<K, P>) -> bool {
        let Some((old_common, old_parts)) = &self.written else {
            return false;
        };

        let objects_of = |these: &BTreeMap<K, P>, others: &BTreeMap<K, P>| {
            let mut batch = self.table.batch();
            for (key, part) in these {
                if others.get(key) != Some(part) {
                    part.add_to(&mut batch);
                }
            }
            batch
        };
        let (removed, added) = (objects_of(old_parts, parts), objects_of(parts, old_parts));
        self.table.change([old_common, &removed], [common, &added])
    }
}
