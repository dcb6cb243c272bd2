//! Installs the policy's nftables table in the namespace of the bridges.
//!
//! Every change is one transaction, so no packet sees a partial state. The table outlives the
//! daemon, and exists only while a port needs it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::compiler::{PortRules, SetElement};
use super::counters::CounterSet;
use super::ruleset::{self, DISPATCH, FORWARD};
use crate::linux::netns::NetNs;
use crate::linux::nftables::{Batch, Connection, Counter, Element, Family, NftError, has_table};

const TABLE: &str = "weave-policy";

/// The rules by port name. A port without rules is blocked.
pub(super) type PortTable = Arc<BTreeMap<String, Option<PortRules>>>;

/// The keys and counters of a set.
pub(super) type Counters = Vec<(Vec<u8>, Counter)>;

/// A handle to the table. All methods block.
#[derive(Debug)]
pub(super) struct Table {
    namespace: NetNs,
    /// The ports in the kernel, or `None` if the table is absent or its contents are unknown.
    installed: Option<(Connection, PortTable)>,
}

impl Table {
    pub(super) fn new(namespace: NetNs) -> Self {
        Self {
            namespace,
            installed: None,
        }
    }

    /// Returns whether the table exists. If that is unknown, it is assumed to.
    pub(super) fn exists(&self) -> bool {
        let found = in_namespace(&self.namespace, || has_table(Family::Bridge, TABLE));
        found.unwrap_or_else(|error| !error.is_unsupported())
    }

    /// Applies changes to the table. If it is not as expected, rebuilds it from a `snapshot`.
    pub(super) fn apply(
        &mut self,
        ports: &PortTable,
        elements: BTreeMap<SetElement, bool>,
        snapshot: impl FnOnce() -> (PortTable, Vec<SetElement>),
    ) -> Result<(), NftError> {
        if self.update(ports, elements) {
            return Ok(());
        }
        let (ports, elements) = snapshot();
        self.replace(&ports, &elements)
    }

    /// Changes the installed table, and returns whether that was possible.
    fn update(&mut self, ports: &PortTable, elements: BTreeMap<SetElement, bool>) -> bool {
        let Some((connection, installed)) = self.installed.take().filter(|_| !ports.is_empty())
        else {
            return false;
        };
        let mut batch = Batch::new(Family::Bridge, TABLE);
        if !Arc::ptr_eq(ports, &installed) {
            for (port, old) in installed
                .iter()
                .filter(|(port, old)| ports.get(*port) != Some(old))
            {
                ruleset::remove_port(&mut batch, port, old.as_ref());
                let kept = ruleset::request_sets(port, ports.get(port).and_then(Option::as_ref));
                for set in ruleset::request_sets(port, old.as_ref()) {
                    if !kept.contains(&set) {
                        batch.delete_set(&set);
                    }
                }
            }
            for (port, new) in ports
                .iter()
                .filter(|(port, new)| installed.get(*port) != Some(new))
            {
                ruleset::add_port(&mut batch, port, new.as_ref());
            }
        }
        change_elements(&mut batch, elements);
        if let Err(error) = connection.apply(&batch) {
            tracing::warn!(%error, "failed to update table {TABLE}; rebuilding it");
            return false;
        }
        self.installed = Some((connection, Arc::clone(ports)));
        true
    }

    /// Replaces the table's contents, or removes it if there are no ports. Recorded requests and
    /// counters are kept, so that open connections survive a restart of the daemon.
    fn replace(&mut self, ports: &PortTable, elements: &[SetElement]) -> Result<(), NftError> {
        self.installed = None;
        let mut fresh = Batch::new(Family::Bridge, TABLE);
        if ports.is_empty() {
            if !self.exists() {
                return Ok(());
            }
            fresh.delete_table();
            return self.connect()?.apply(&fresh);
        }
        fresh.replace_table();
        let install = |connection: Connection, mut batch: Batch| {
            ruleset::add_shared(&mut batch);
            for (port, rules) in ports.iter() {
                ruleset::add_port(&mut batch, port, rules.as_ref());
            }
            change_elements(&mut batch, elements.iter().map(|element| (*element, true)));
            connection.apply(&batch).map(|()| connection)
        };
        let connection = self.connect()?;
        let connection = clear(&connection, ports)
            .and_then(|batch| install(connection, batch))
            // The sets of another version may be incompatible.
            .or_else(|_| install(self.connect()?, fresh))?;
        self.installed = Some((connection, Arc::clone(ports)));
        Ok(())
    }

    /// Makes the next [`apply`](Self::apply) rebuild the table, which another program has changed.
    pub(super) fn invalidate(&mut self) {
        self.installed = None;
    }

    fn connect(&self) -> Result<Connection, NftError> {
        in_namespace(&self.namespace, Connection::open)
    }
}

/// Reads and deletes the table's counters. It has its own socket, so that a large dump does not
/// delay the start of a container. All methods block.
#[derive(Debug)]
pub(super) struct CounterReader(Connection);

impl CounterReader {
    pub(super) fn open(namespace: &NetNs) -> Result<Self, NftError> {
        in_namespace(namespace, Connection::open).map(Self)
    }

    pub(super) fn read(&self, set: CounterSet) -> Result<Counters, NftError> {
        self.0.counters(Family::Bridge, TABLE, &set.name())
    }

    pub(super) fn delete(&self, set: CounterSet, keys: Vec<Vec<u8>>) -> Result<(), NftError> {
        let elements: Vec<_> = keys
            .into_iter()
            .map(|key| Element { key, data: None })
            .collect();
        let mut batch = Batch::new(Family::Bridge, TABLE);
        batch.delete_elements(&set.name(), &elements);
        self.0.apply(&batch)
    }
}

/// Returns a batch that deletes everything but the base chain and the dynamic sets still in use.
fn clear(connection: &Connection, ports: &PortTable) -> Result<Batch, NftError> {
    let requests = ports
        .iter()
        .flat_map(|(port, rules)| ruleset::request_sets(port, rules.as_ref()));
    let kept: BTreeSet<_> = requests
        .chain(CounterSet::all().map(CounterSet::name))
        .collect();
    let chains = connection.chains(Family::Bridge, TABLE)?;
    let mut sets = connection.sets(Family::Bridge, TABLE)?;
    sets.retain(|set| !kept.contains(set));
    let mut batch = Batch::new(Family::Bridge, TABLE);
    batch.add_table();
    for chain in &chains {
        batch.flush_chain(chain);
    }
    // The dispatch maps refer to chains, and must go first.
    for map in DISPATCH
        .into_iter()
        .filter(|map| sets.iter().any(|set| set == map))
    {
        batch.flush_set(map);
    }
    for set in &sets {
        batch.delete_set(set);
    }
    for chain in chains.iter().filter(|chain| *chain != FORWARD) {
        batch.delete_chain(chain);
    }
    Ok(batch)
}

fn change_elements(batch: &mut Batch, changes: impl IntoIterator<Item = (SetElement, bool)>) {
    let mut by_set = BTreeMap::<_, Vec<_>>::new();
    for (element, is_added) in changes {
        let (set, element) = ruleset::encode(element);
        by_set.entry((is_added, set)).or_default().push(element);
    }
    for ((is_added, set), elements) in by_set {
        if is_added {
            batch.add_elements(&set, &elements);
        } else {
            batch.delete_elements(&set, &elements);
        }
    }
}

fn in_namespace<T: Send>(
    namespace: &NetNs,
    call: impl FnOnce() -> Result<T, NftError> + Send,
) -> Result<T, NftError> {
    namespace.run(call).map_err(NftError::Socket).flatten()
}
