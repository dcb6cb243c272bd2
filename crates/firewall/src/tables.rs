//! Installs and maintains the daemon's own nftables tables in the host namespace.
//!
//! Other programs can change the tables, and the kernel may reject them temporarily. This module
//! therefore keeps the desired contents of each table, and `restore` reinstalls any that differ.
//! A change sends only the difference, which preserves the table's counters.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tracing::debug;
use weave_linux::nftables::table::Table;
use weave_linux::nftables::{Batch, Element, Family, Key, KeyType, NftError};

use super::ingress::Ingress;

/// Table that blocks container access to the mesh ports.
pub(super) const PORTS: &str = "weave-ports";
/// Table that restricts VXLAN traffic to peers.
pub(super) const VXLAN: &str = "weave-vxlan";
/// Table that keeps VXLAN traffic on the chosen networks.
pub(super) const UNDERLAY: &str = "weave-underlay";
/// Table that shields protected containers on `docker_gwbridge`.
pub(super) const GWBRIDGE_TABLE: &str = "weave-gwbridge";
/// Table that checks the sources of containers' packets.
pub(super) const SOURCES: &str = "weave-sources";
/// Table that performs NAT for segments exposed through this host.
pub const EXPOSED: &str = "weave-expose";
/// Table that balances the virtual IPs of the swarm networks that this host has exposed.
pub const VIRTUAL_IPS: &str = "weave-services";
/// Table that translates the published ports to our gateways.
pub const PUBLISHED: &str = "weave-publish";

/// Table that limits IPv6 forwarding while it is only on for our gateways.
pub const FORWARDING: &str = "weave-forwarding";

/// Desired tables by name. Global, because the host has only one firewall.
static TABLES: Mutex<BTreeMap<&str, HostTable>> = Mutex::new(BTreeMap::new());

/// The list of host interfaces that the tables use. Locked after [`TABLES`].
static INGRESS: Mutex<Ingress> = Mutex::new(Ingress::new());

/// Notified when the kernel rejects a table.
static REJECTED: Notify = Notify::const_new();

struct HostTable {
    owner: Table,
    rules: Rules,
}

type Sets = BTreeMap<(Family, &'static str), BTreeSet<Element>>;

/// Desired contents of a table, in one or more address families. Without any, the table is
/// removed.
#[derive(Debug, Clone)]
pub struct Rules {
    table: &'static str,
    /// Batch that creates the table with empty sets.
    pub batch: Batch,
    sets: Sets,
}

impl Rules {
    /// Creates the rules for `table`, with no address families yet.
    pub fn new(table: &'static str) -> Self {
        Self {
            table,
            batch: Batch::new(Family::Ipv4, table),
            sets: Sets::new(),
        }
    }

    /// Starts the table in another address family. Later additions apply to that family.
    pub fn begin(&mut self, family: Family) {
        self.batch.family = family;
        self.batch.add_table();
    }

    /// Adds a set with the given elements in the current address family.
    pub(super) fn add_set(
        &mut self,
        set: &'static str,
        key: impl Into<Key>,
        elements: BTreeSet<Element>,
    ) {
        self.batch.add_set(set, key);
        self.sets.insert((self.batch.family, set), elements);
    }

    /// Adds the sets for [`ingress::containers`](super::ingress::containers) in the current address
    /// family. The interfaces whose names are not fixed are added when the table is installed.
    pub fn add_ingress_sets(&mut self) {
        for (set, elements) in Ingress::new().sets() {
            self.add_set(set, KeyType::Interface, elements);
        }
    }

    fn fill_ingress_sets(&mut self) {
        for (name, wanted) in INGRESS.lock().sets() {
            for ((_, set), elements) in &mut self.sets {
                if *set == name {
                    elements.clone_from(&wanted);
                }
            }
        }
    }

    /// Returns a batch that creates the table with all of its elements.
    pub fn contents(&self) -> Batch {
        let mut batch = self.batch.clone();
        for ((family, set), elements) in &self.sets {
            batch.family = *family;
            batch.change_elements(set, &BTreeSet::new(), elements);
        }
        batch
    }
}

/// Installs or updates a table in the calling thread's network namespace.
///
/// # Errors
/// Fails if the kernel rejects the rules. The previous rules then remain in effect until
/// `restore` succeeds.
pub fn set(rules: Rules) -> Result<(), NftError> {
    let mut tables = tables();
    let table = tables.entry(rules.table).or_insert_with(|| HostTable {
        owner: owner(rules.table).watched(),
        rules: Rules::new(rules.table),
    });
    table.set(rules)
}

/// Returns the last known list of the host's interfaces.
pub fn ingress() -> Ingress {
    INGRESS.lock().clone()
}

/// Changes the recorded list of the host's interfaces, and updates the tables that depend on it. If
/// the kernel rejects one, `restore` retries.
pub fn update_ingress(change: impl FnOnce(&mut Ingress)) {
    let mut tables = tables();
    let before = ingress().sets();
    change(&mut INGRESS.lock());
    if ingress().sets() == before {
        return;
    }

    for table in tables.values_mut().filter(|t| !t.rules.sets.is_empty()) {
        if let Err(error) = table.set(table.rules.clone()) {
            debug!(table = table.rules.table, %error, "failed to update the interfaces");
        }
    }
}

impl HostTable {
    fn set(&mut self, mut rules: Rules) -> Result<(), NftError> {
        rules.fill_ingress_sets();
        self.rules = rules;

        let result = self.owner.ensure(self.rules.contents());
        if result.is_err() {
            REJECTED.notify_one();
        }
        result
    }
}

/// Reinstalls every table that another program has changed or that the kernel rejected earlier.
///
/// # Errors
/// Fails if the kernel rejects any table. The others are still restored.
pub(crate) fn restore() -> Result<(), NftError> {
    let mut result = Ok(());
    for table in tables().values_mut() {
        if !table.owner.verify() {
            result = result.and(table.owner.ensure(table.rules.contents()));
        }
    }
    result
}

/// Waits until the kernel rejects a call to [`set`]. The caller should then retry with `restore`.
pub(crate) async fn rejected() {
    REJECTED.notified().await;
}

/// Removes all of the daemon's tables. The daemon must be stopped, or it will restore them.
///
/// # Errors
/// Fails if the kernel rejects the deletion.
pub fn remove() -> Result<(), NftError> {
    for name in [
        PORTS,
        VXLAN,
        UNDERLAY,
        GWBRIDGE_TABLE,
        SOURCES,
        EXPOSED,
        VIRTUAL_IPS,
        PUBLISHED,
        FORWARDING,
    ] {
        owner(name).remove()?;
    }
    Ok(())
}

/// Returns a new owner of one of the host's tables.
pub(super) fn owner(name: &'static str) -> Table {
    Table::new(name, &Family::ALL)
}

fn tables() -> MutexGuard<'static, BTreeMap<&'static str, HostTable>> {
    TABLES.lock()
}

/// Helpers for tests that install tables.
#[cfg(any(test, feature = "test-utils"))]
#[allow(clippy::unwrap_used, reason = "a panic fails the test")]
pub mod testing {
    use super::*;

    /// Serialises tests that install rules, and resets the desired state for each. The tests use
    /// separate namespaces but share the process-wide `TABLES`.
    pub fn serialise_tests() -> MutexGuard<'static, ()> {
        static RUNNING: Mutex<()> = Mutex::new(());
        let running = RUNNING.lock();
        forget();
        running
    }

    /// Clears the desired state, simulating a daemon restart.
    pub(crate) fn forget() {
        tables().clear();
    }

    /// Restores all tables, and returns the names of those that needed it.
    pub fn restored() -> Vec<&'static str> {
        let mut changed = Vec::new();
        for (name, table) in tables().iter_mut() {
            if !table.owner.verify() {
                changed.push(*name);
            }
        }
        restore().unwrap();
        changed
    }
}

#[cfg(test)]
mod tests {
    use weave_linux::netns::NetNs;
    use weave_linux::testing::nft;

    use super::testing::*;
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn rejected_table_is_retried_and_others_are_still_restored() {
        let _running = serialise_tests();
        let in_namespace = || {
            let mut refused = Rules::new(PORTS);
            refused.begin(Family::Ipv4);
            refused.batch.delete_set("missing");
            assert!(set(refused).is_err());

            let mut other = Rules::new(VXLAN);
            other.begin(Family::Ipv4);
            set(other).unwrap();

            nft(&["flush ruleset"]);
            assert!(restore().is_err());
            assert_eq!(nft(&["list tables"]), "table ip weave-vxlan\n");
        };
        NetNs::anonymous().unwrap().run(in_namespace).unwrap();
    }
}
