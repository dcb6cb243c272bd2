//! Installs the policy's nftables table in the namespace of the bridges.
//!
//! Every change takes effect in one transaction, so no packet sees a partial state. The table
//! outlives the daemon, and exists only while a port needs it.

use std::collections::BTreeMap;
use std::sync::Arc;

use weave_linux::netns::NetNs;
use weave_linux::nftables::{Batch, Connection, Counter, Element, Family, NftError, table};

use super::compiler::{ElementChanges, PortRules, SetElement};
use super::counters::CounterSet;
use super::ruleset;
use super::transition::Sockets;

const TABLE: &str = "weave-policy";

/// The most elements that one transaction adds to a new table.
///
/// If any program on the machine follows nftables, the kernel holds a notification of 8 KiB for
/// each element until the commit (`nf_tables_setelem_notify`). 100,000 endpoints would need gigabytes.
/// See `tests/findings/nft_monitor_affects_other_namespaces.sh`.
const ELEMENTS_PER_STEP: usize = 1024;

/// The rules by port name. A port without rules is blocked.
pub(super) type PortTable = Arc<BTreeMap<String, Option<PortRules>>>;

/// The keys and counters of a set.
pub(super) type Counters = Vec<(Vec<u8>, Counter)>;

/// A handle to the table. All methods block.
#[derive(Debug)]
pub(super) struct Table {
    owner: table::Table,
    /// The ports as last written.
    installed: PortTable,
}

impl Table {
    pub(super) fn new(namespace: NetNs) -> Self {
        Self {
            owner: table::Table::new(TABLE, &[Family::Bridge]).in_namespace(namespace),
            installed: PortTable::default(),
        }
    }

    /// Returns whether the table exists. If that is unknown, it is assumed to.
    pub(super) fn exists(&mut self) -> bool {
        let found = self.owner.exists();
        found.unwrap_or_else(|error| !error.is_unsupported())
    }

    /// Returns whether this daemon has written rules for any port.
    pub(super) fn has_ports(&self) -> bool {
        !self.installed.is_empty()
    }

    /// Returns whether the table is as it was last written. If it is not, the next
    /// [`apply`](Self::apply) rebuilds it.
    pub(super) fn verify(&mut self) -> bool {
        self.owner.verify()
    }

    /// Applies changes to the table. If it is not as expected, rebuilds it from a `snapshot`.
    /// Recorded requests and counters are kept, so that open connections survive a restart.
    pub(super) fn apply(
        &mut self,
        ports: &PortTable,
        elements: ElementChanges,
        snapshot: impl FnOnce() -> (PortTable, Vec<SetElement>),
    ) -> Result<(), NftError> {
        if let ElementChanges::Listed(elements) = elements
            && !ports.is_empty()
            && self.owner.update(|batch| {
                change_ports(batch, &self.installed, ports);
                change_elements(batch, elements);
            })
        {
            self.installed = Arc::clone(ports);
            return Ok(());
        }

        let (ports, elements) = snapshot();
        self.installed = ports;
        if self.installed.is_empty() {
            return self.owner.remove();
        }

        if elements.len() > ELEMENTS_PER_STEP
            && !self.exists()
            && self.create_in_steps(&elements)?
        {
            return Ok(());
        }

        let mut batch = self.shared_part();
        change_ports(&mut batch, &PortTable::default(), &self.installed);
        change_elements(&mut batch, elements.iter().map(|element| (*element, true)));
        self.owner.replace(&batch)
    }

    /// Records the sockets that the container of a protected port had before it got its rules.
    /// Returns whether the table has taken them.
    pub(super) fn record_sockets(&mut self, port: &str, sockets: &Sockets<'_>) -> bool {
        let rules = self.installed.get(port).and_then(Option::as_ref);
        let Some(rules) = rules.filter(|rules| rules.filter.is_some()) else {
            return false;
        };
        self.owner.update(|batch| {
            ruleset::record_sockets(batch, port, rules, &sockets.listening, &sockets.outgoing);
        })
    }

    /// Creates the table in several transactions. It affects no packet until the last one adds the
    /// ports. Returns `false` if another program has interfered.
    fn create_in_steps(&mut self, elements: &[SetElement]) -> Result<bool, NftError> {
        self.owner.replace(&self.shared_part())?;

        for step in elements.chunks(ELEMENTS_PER_STEP) {
            let additions = step.iter().map(|element| (*element, true));
            if !self.owner.update(|batch| change_elements(batch, additions)) {
                return Ok(false);
            }
        }

        let add_ports = |batch: &mut _| change_ports(batch, &PortTable::default(), &self.installed);
        Ok(self.owner.update(add_ports))
    }

    /// Returns a batch that creates the table without ports and elements.
    fn shared_part(&self) -> Batch {
        let mut batch = self.owner.batch();
        batch.add_table();
        ruleset::add_shared(&mut batch);
        batch
    }

    /// Makes the next [`apply`](Self::apply) rebuild the table, as a restart of the daemon does.
    #[cfg(test)]
    pub(super) fn invalidate(&mut self) {
        self.owner.invalidate();
    }
}

/// Reads and deletes the table's counters. It has its own socket, so that a large dump does not
/// delay the start of a container. All methods block.
#[derive(Debug)]
pub(super) struct CounterReader(Connection);

impl CounterReader {
    pub(super) fn open(namespace: &NetNs) -> Result<Self, NftError> {
        Connection::open_in(namespace).map(Self)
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

fn change_ports(batch: &mut Batch, before: &PortTable, after: &PortTable) {
    if Arc::ptr_eq(before, after) {
        return;
    }

    for (port, old) in before.iter() {
        let new = after.get(port);
        if new == Some(old) {
            continue;
        }
        if let (Some(old), Some(Some(new))) = (old, new) {
            ruleset::change_port(batch, port, old, new);
        } else {
            ruleset::remove_port(batch, port, old.as_ref());
        }

        // The container's connections must survive a change of its rules.
        let kept = ruleset::request_sets(port, new.and_then(Option::as_ref));
        for set in ruleset::request_sets(port, old.as_ref()) {
            if !kept.contains(&set) {
                batch.delete_set(&set);
            }
        }
    }

    for (port, new) in after.iter() {
        if before.get(port).map(Option::is_some) != Some(new.is_some()) {
            ruleset::add_port(batch, port, new.as_ref());
        }
    }
}

fn change_elements(batch: &mut Batch, changes: impl IntoIterator<Item = (SetElement, bool)>) {
    let mut by_set = BTreeMap::<_, Vec<_>>::new();
    for (element, is_added) in changes {
        let (set, element) = ruleset::encode(element);
        by_set.entry((is_added, set)).or_default().push(element);
    }

    // Deletions sort first.
    for ((is_added, set), elements) in by_set {
        if is_added {
            batch.add_elements(&set, &elements);
        } else {
            batch.delete_elements(&set, &elements);
        }
    }
}

#[cfg(test)]
mod tests {
    use weave_common::types::Mac;

    use super::*;

    #[test]
    fn counting_the_flows_of_a_port_leaves_its_source_checks_alone() {
        let ports = |counts_flows| {
            let rules = PortRules {
                tag: 1,
                mac: Mac::new([2; 6]),
                addresses: vec![[10, 32, 0, 1].into()],
                subnets: vec!["10.32.0.0/12".parse().unwrap()],
                ranges: Vec::new(),
                is_host: false,
                checks_source: true,
                counts_flows,
                filter: None,
            };
            PortTable::new([("port".to_owned(), Some(rules))].into())
        };
        let size = |before: &PortTable, after: &PortTable| {
            let mut batch = Batch::new(Family::Bridge, TABLE);
            change_ports(&mut batch, before, after);
            batch.size()
        };

        let whole = size(&PortTable::default(), &ports(true));
        assert!(size(&ports(false), &ports(true)) < whole / 10);
    }
}
