//! Installs and maintains the daemon's own nftables tables in the host namespace.
//!
//! Other programs can remove rules (`nft flush ruleset`, for example), and the kernel may reject
//! them temporarily. This module therefore keeps the desired contents of each table, and
//! [`restore`] reinstalls any that are missing. Sets are updated element by element, which
//! preserves the table's counters.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use crate::linux::nftables::{Batch, Element, Family, KeyType, NftError, has_table};

/// Table that blocks container access to the mesh ports.
pub(super) const PORTS: &str = "weave-ports";
/// Table that restricts VXLAN traffic to peers.
pub(super) const VXLAN: &str = "weave-vxlan";
/// Table that performs NAT for segments exposed through this host.
pub const EXPOSED: &str = "weave-expose";

/// Desired tables by name. Global, because the host has only one firewall.
static TABLES: Mutex<BTreeMap<&str, Table>> = Mutex::new(BTreeMap::new());

/// Notified when the kernel rejects a table.
static REJECTED: Notify = Notify::const_new();

struct Table {
    rules: Rules,
    installed: bool,
}

type Sets = BTreeMap<(Family, &'static str), BTreeSet<Element>>;

/// Desired contents of a table, in one or more address families.
#[derive(Debug)]
pub struct Rules {
    table: &'static str,
    families: Vec<Family>,
    /// Batch that recreates the table with empty sets.
    pub batch: Batch,
    sets: Sets,
}

impl Rules {
    /// Creates the rules for `table`, with no address families yet.
    pub fn new(table: &'static str) -> Self {
        Self {
            table,
            families: Vec::new(),
            batch: Batch::new(Family::Ipv4, table),
            sets: Sets::new(),
        }
    }

    /// Starts the table in another address family. Later additions apply to that family.
    pub fn begin(&mut self, family: Family) {
        self.families.push(family);
        self.batch.family = family;
        self.batch.replace_table();
    }

    /// Adds a set with the given elements in the current address family.
    pub(super) fn add_set(&mut self, set: &'static str, key: KeyType, elements: BTreeSet<Element>) {
        self.batch.add_set(set, key);
        self.sets.insert((self.batch.family, set), elements);
    }

    /// Recreates the table from scratch.
    fn recreate(&self) -> Result<(), NftError> {
        let mut batch = self.batch.clone();
        self.diff_sets(&mut batch, &Sets::new());
        batch.apply()
    }

    /// Appends the element changes that turn the sets in `before` into the desired ones.
    fn diff_sets(&self, batch: &mut Batch, before: &Sets) {
        let empty = BTreeSet::new();
        for (key @ (family, set), wanted) in &self.sets {
            let before = before.get(key).unwrap_or(&empty);
            batch.family = *family;
            batch.change_elements(set, before, wanted);
        }
    }
}

/// Installs or updates a table in the calling thread's network namespace.
///
/// # Errors
/// Fails if the kernel rejects the rules. The previous rules then remain in effect until
/// [`restore`] succeeds.
pub fn set(rules: Rules) -> Result<(), NftError> {
    let mut tables = tables();
    let before = tables.get(rules.table).filter(|before| before.installed);
    let result = match before.filter(|before| before.rules.batch == rules.batch) {
        Some(before) => {
            let mut change = Batch::new(Family::Ipv4, rules.table);
            rules.diff_sets(&mut change, &before.rules.sets);
            // The incremental update fails if another program has modified the table.
            change.apply().or_else(|_| rules.recreate())
        }
        None => rules.recreate(),
    };
    let installed = result.is_ok();
    if !installed {
        REJECTED.notify_one();
    }
    tables.insert(rules.table, Table { rules, installed });
    result
}

/// Like [`set`], but always recreates the table, in case another program has flushed it.
///
/// # Errors
/// See [`set`].
pub fn replace(rules: Rules) -> Result<(), NftError> {
    if let Some(before) = tables().get_mut(rules.table) {
        before.installed = false;
    }
    set(rules)
}

/// Reinstalls every table that is missing or was rejected earlier.
///
/// Returns the names of the tables that were reinstalled after another program removed them, and an
/// error if the kernel rejected any table.
pub fn restore() -> (Vec<&'static str>, Result<(), NftError>) {
    let mut removed = Vec::new();
    let mut result = Ok(());
    for (name, table) in tables().iter_mut() {
        match table.restore() {
            Ok(true) => removed.push(*name),
            Ok(false) => {}
            Err(error) => result = Err(error),
        }
    }
    (removed, result)
}

/// Waits until the kernel rejects a call to [`set`]. The caller should then retry with [`restore`].
pub async fn refused() {
    REJECTED.notified().await;
}

/// Removes all of the daemon's tables. The daemon must be stopped, or it will restore them.
///
/// # Errors
/// Fails if the kernel rejects the deletion.
pub fn remove() -> Result<(), NftError> {
    for name in [PORTS, VXLAN, EXPOSED] {
        for family in Family::ALL {
            let mut batch = Batch::new(family, name);
            // Deleting a missing table is an error, so create it first.
            batch.add_table();
            batch.delete_table();
            match batch.apply() {
                // A family that the kernel does not support has no table to remove.
                Err(error) if !error.is_unsupported() => return Err(error),
                _ => {}
            }
        }
    }
    Ok(())
}

impl Table {
    /// Reinstalls the table if necessary. Returns `true` if it had been removed externally.
    fn restore(&mut self) -> Result<bool, NftError> {
        let mut is_intact = self.installed;
        for family in &self.rules.families {
            is_intact = is_intact && has_table(*family, self.rules.table)?;
        }
        if is_intact {
            return Ok(false);
        }
        // Clear the flag first, so that `set` does not assume the table exists if this fails.
        let was_installed = std::mem::take(&mut self.installed);
        self.rules.recreate()?;
        self.installed = true;
        Ok(was_installed)
    }
}

fn tables() -> MutexGuard<'static, BTreeMap<&'static str, Table>> {
    TABLES.lock()
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::linux::netns::NetNs;

    /// Serialises tests that install rules, and resets the desired state for each. The tests use
    /// separate namespaces but share the process-wide `TABLES`.
    pub(crate) fn serialize_tests() -> MutexGuard<'static, ()> {
        static RUNNING: Mutex<()> = Mutex::new(());
        let running = RUNNING.lock();
        forget();
        running
    }

    /// Clears the desired state, simulating a daemon restart.
    pub(crate) fn forget() {
        tables().clear();
    }

    /// Restores all tables, and returns the names of those that had been removed.
    pub(crate) fn restored() -> Vec<&'static str> {
        let (removed, result) = restore();
        result.unwrap();
        removed
    }

    #[test]
    #[cfg_attr(not(feature = "root-tests"), ignore = "needs root")]
    fn rejected_table_is_marked_uninstalled_and_others_are_still_restored() {
        let _running = serialize_tests();
        let in_namespace = || {
            let mut refused = Rules::new(PORTS);
            refused.begin(Family::Ipv4);
            refused.batch.delete_set("missing");
            let mut other = Rules::new(VXLAN);
            other.begin(Family::Ipv4);
            // Simulate both tables having been installed and then removed by another program.
            for rules in [refused, other] {
                let installed = true;
                tables().insert(rules.table, Table { rules, installed });
            }
            let (removed, result) = restore();
            assert_eq!(removed, [VXLAN]);
            assert!(result.is_err());
            assert!(!tables()[PORTS].installed);
        };
        NetNs::anonymous().unwrap().run(in_namespace).unwrap();
    }
}
