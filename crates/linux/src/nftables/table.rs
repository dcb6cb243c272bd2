//! The owner of an nftables table, through which the daemon writes all of its rules.
//!
//! Other programs can delete, flush or edit a table, or replace it with an old copy from a saved
//! ruleset. A [`Table`] therefore keeps a summary of what it has written, and compares that with
//! the kernel whenever another program has committed a transaction in the namespace. The elements
//! of dynamic sets belong to the kernel, and are not compared.
//!
//! Users of a table follow one pattern:
//!
//! 1. To change the table, call [`Table::update`], and [`Table::replace`] if that returns `false`.
//! 2. Every few seconds, or after a notification, call [`Table::verify`], and do the same if that
//!    returns `false`.
//!
//! [`Table::ensure`] does both, given the whole contents, and so does
//! [`PartitionedTable`](super::PartitionedTable) for a table that is too large to build each time.

use tracing::{debug, warn};

use super::commits::Checkpoint;
use super::constants::*;
use super::contents::{Contents, Objects};
use super::{Batch, Connection, Family, NftError, diff};
use crate::netns::NetNs;
use crate::nfnetlink::{Attributes, find_text, skip_netfilter_header};
use crate::notifications::{Backlog, NEW_GENERATION, Notification};

/// How many listings must differ before a table counts as changed. A listing can skip objects if
/// a transaction or the resizing of a set interrupts it.
const LISTINGS: usize = 3;

/// The tables with one name in one network namespace. All methods block.
#[derive(Debug)]
pub struct Table {
    name: &'static str,
    families: &'static [Family],
    /// `None` if the table is in the namespace of the calling thread.
    namespace: Option<NetNs>,
    /// An idle connection to the namespace.
    connection: Option<Connection>,
    is_watched: bool,
    /// The changes to the ruleset since `connection` was opened, if the table is watched.
    changes: Option<Backlog>,
    state: State,
    /// The batch that [`ensure`](Self::ensure) has written, unless anything was written since.
    ensured: Option<Batch>,
}

#[derive(Debug)]
enum State {
    /// A previous instance of the daemon may have left anything.
    Unknown,
    /// Another program has changed the table, as described.
    Changed(String),
    /// The table has these contents, unless another program has changed it since `verified`.
    Written {
        contents: Contents,
        verified: Option<Checkpoint>,
    },
}

impl Table {
    /// Creates the owner of the table `name` in each of the `families`.
    ///
    /// All methods must be called in the table's network namespace. The owner holds nothing that
    /// keeps the namespace alive.
    pub const fn new(name: &'static str, families: &'static [Family]) -> Self {
        Self {
            name,
            families,
            namespace: None,
            connection: None,
            is_watched: false,
            changes: None,
            state: State::Unknown,
            ensured: None,
        }
    }

    /// Binds the owner to `namespace`, so that any thread can use it. It then keeps its connection
    /// open, which makes updates faster.
    pub fn in_namespace(mut self, namespace: NetNs) -> Self {
        self.namespace = Some(namespace);
        self
    }

    /// Makes the owner follow the kernel's notifications, so that it need not list the table after
    /// transactions that concern only others. It then keeps the calling thread's namespace alive.
    ///
    /// This suits the host's namespace, in which Docker commits transactions for every container.
    pub fn watched(mut self) -> Self {
        debug_assert!(self.namespace.is_none());
        self.is_watched = true;
        self
    }

    /// Returns whether the table exists in any of its families.
    ///
    /// # Errors
    /// Fails if the kernel cannot be queried.
    pub fn exists(&mut self) -> Result<bool, NftError> {
        self.connected(|table, connection| Ok(!table.list_tables(connection)?.0.is_empty()))
    }

    /// Returns the names of the chains that the kernel has in the table, in all of its families.
    ///
    /// # Errors
    /// Fails if the kernel cannot be queried.
    pub fn chains(&mut self) -> Result<Vec<String>, NftError> {
        let found = self.connected(|table, connection| table.list_objects(connection))?;
        let tables = found.0.into_values();
        Ok(tables.flat_map(|table| table.chains.into_keys()).collect())
    }

    /// Returns whether the table has rules or elements that another program wrote, as every copy
    /// from a saved ruleset does. This also works for the table of a previous daemon.
    ///
    /// # Errors
    /// Fails if the kernel cannot be queried.
    pub fn has_foreign_objects(&mut self) -> Result<bool, NftError> {
        self.connected(|table, connection| Ok(table.list_all(connection)?.has_foreign_objects()))
    }

    /// Applies the incremental changes that `changes` adds to a batch, in one transaction.
    ///
    /// Returns `false` if the table is absent or not as it was last written. The caller must then
    /// [`replace`](Self::replace) it.
    #[must_use]
    pub fn update(&mut self, changes: impl FnOnce(&mut Batch)) -> bool {
        let is_present =
            matches!(&self.state, State::Written { contents, .. } if !contents.0.is_empty());
        if !is_present {
            return false;
        }

        let mut batch = self.batch();
        changes(&mut batch);
        if batch.messages.is_empty() {
            return true;
        }

        self.ensured = None;
        if let Err(error) = self.connected(|_, connection| connection.apply(&batch)) {
            // If another program is the cause, `replace` reports that instead.
            if self.verify() {
                warn!(%error, "failed to update table {}; rebuilding it", self.name);
                self.invalidate();
            }
            return false;
        }

        if let State::Written { contents, .. } = &mut self.state {
            record(contents, &batch);
        }
        true
    }

    /// Replaces the table with what `contents` creates, in one transaction. An empty batch removes
    /// the table.
    ///
    /// Dynamic sets keep their elements if the daemon created them and `contents` still has them,
    /// so that open connections survive.
    ///
    /// # Errors
    /// Fails if the kernel rejects the contents. The table is then unchanged.
    pub fn replace(&mut self, contents: &Batch) -> Result<(), NftError> {
        self.ensured = None;
        let mut wanted = Contents::default();
        record(&mut wanted, contents);

        // A known change is reported once it has been undone, which may take several attempts.
        if !matches!(self.state, State::Changed(_)) {
            self.invalidate();
        }

        let listed = self.connected(|table, connection| {
            let checkpoint = connection.checkpoint().ok();
            Ok((checkpoint, table.list_objects(connection)?))
        });
        let (verified, found) = match listed {
            Ok(listed) => listed,
            // A kernel without netfilter sockets has no table to remove.
            Err(NftError::Socket(error))
                if wanted.0.is_empty() && error.raw_os_error() == Some(libc::EPROTONOSUPPORT) =>
            {
                (None, Contents::default())
            }
            Err(error) => return Err(error),
        };

        if !found.0.is_empty() || !wanted.0.is_empty() {
            self.overwrite(&found, &wanted, contents)?;
        }

        if found.has_foreign_objects() {
            self.log_restoration("it had been edited, or loaded from a saved ruleset");
        } else if let State::Changed(change) = &self.state {
            self.log_restoration(change);
        }
        self.state = State::Written {
            contents: wanted,
            verified,
        };
        Ok(())
    }

    /// Gives the table these `contents`, in one transaction. If it still is what the last call has
    /// written, only the difference is sent. Otherwise it is [replaced](Self::replace).
    ///
    /// # Errors
    /// Fails if the kernel rejects the contents. The table is then unchanged.
    pub fn ensure(&mut self, contents: Batch) -> Result<(), NftError> {
        let none = self.batch();
        let before = self.ensured.take();
        if !before.is_some_and(|before| self.change([&before, &none], [&contents, &none])) {
            self.replace(&contents)?;
        }
        self.ensured = Some(contents);
        Ok(())
    }

    /// Turns the objects that the batches `before` have created into those of `after`. Returns
    /// `false` if the caller must [`replace`](Self::replace) the table instead.
    pub(super) fn change(&mut self, before: [&Batch; 2], after: [&Batch; 2]) -> bool {
        if !self.verify() {
            return false;
        }
        if before == after {
            return true;
        }
        diff::changes(before, after).is_some_and(|changes| self.update(|batch| *batch = changes))
    }

    /// Removes the table if it exists.
    ///
    /// # Errors
    /// Fails if the kernel rejects the deletion.
    pub fn remove(&mut self) -> Result<(), NftError> {
        if matches!(&self.state, State::Written { contents, .. } if contents.0.is_empty()) {
            return Ok(());
        }
        self.replace(&self.batch())
    }

    /// Returns whether the table is as it was last written, which may be absent. If it is not, the
    /// caller must [`replace`](Self::replace) or [`remove`](Self::remove) it.
    ///
    /// This takes a single query, unless another program has changed any table in the namespace,
    /// or this one if it is [watched](Self::watched).
    /// If the kernel cannot be queried, the table counts as intact until the next call.
    #[must_use]
    pub fn verify(&mut self) -> bool {
        if !matches!(self.state, State::Written { .. }) {
            return false;
        }

        if let Err(error) = self.connected(Self::compare) {
            debug!(table = self.name, %error, "failed to verify an nftables table");
        }
        matches!(self.state, State::Written { .. })
    }

    /// Forgets what was written, as a restart of the daemon does.
    pub fn invalidate(&mut self) {
        self.state = State::Unknown;
    }

    /// Returns an empty batch for the table, in the first of its families.
    pub fn batch(&self) -> Batch {
        Batch::new(self.families[0], self.name)
    }

    fn log_restoration(&self, change: &str) {
        warn!(
            table = self.name,
            change, "restored an nftables table that another program had changed"
        );
    }

    fn compare(&mut self, connection: &Connection) -> Result<(), NftError> {
        let is_suspect = self.take_changes(connection);
        if let State::Written { verified, .. } = &mut self.state
            && is_suspect
        {
            *verified = None;
        }

        let State::Written { contents, verified } = &self.state else {
            return Ok(());
        };
        if self.is_watched && verified.is_some() {
            return Ok(());
        }

        // Taken first, so that the next call notices a change during the listing.
        let now = connection.checkpoint()?;
        if verified.as_ref() == Some(&now) {
            return Ok(());
        }

        let mut change = None;
        for _ in 0..LISTINGS {
            change = self.list_all(connection)?.difference(contents);
            if change.is_none() {
                break;
            }
        }

        if let Some(change) = change {
            self.state = State::Changed(change);
        } else if let State::Written { verified, .. } = &mut self.state {
            debug!(table = self.name, "the ruleset changed, but not this table");
            *verified = Some(now);
        }
        Ok(())
    }

    /// Returns whether the notifications since the last call leave any doubt about the table.
    fn take_changes(&self, connection: &Connection) -> bool {
        let Some(changes) = &self.changes else {
            return false;
        };

        // All but the end of a transaction name their table in the same attribute.
        let is_tampering = |change: &Notification| {
            let table = find_text(skip_netfilter_header(change.body()), NFTA_TABLE_NAME);
            change.kind() != NEW_GENERATION
                && change.origin() != connection.port
                && table.is_none_or(|table| table == self.name)
        };
        changes
            .take()
            .is_none_or(|all| all.iter().any(is_tampering))
    }

    /// Turns the `found` tables into `contents`, which `wanted` summarises.
    fn overwrite(
        &mut self,
        found: &Contents,
        wanted: &Contents,
        contents: &Batch,
    ) -> Result<(), NftError> {
        // There are two ways to make room: `clear` spares the dynamic sets, and `delete` removes
        // everything. `wake` prepares a dormant table for the first.
        let mut wake = self.batch();
        let mut clear = self.batch();
        let mut delete = self.batch();
        for (family, objects) in &found.0 {
            for batch in [&mut wake, &mut clear, &mut delete] {
                batch.family = *family;
            }

            // Adding the table first makes this succeed even if it has just been deleted.
            delete.add_table();
            delete.delete_table();

            if let Some(wanted) = wanted.0.get(family)
                && objects.sets.keys().any(|set| is_kept(set, objects, wanted))
            {
                if objects.flags != 0 {
                    wake.clear_table_flags();
                }
                clear_objects(&mut clear, objects, wanted);
            } else {
                clear.add_table();
                clear.delete_table();
            }
        }

        // The two are the same if there is no set to keep.
        if clear != delete {
            let cleared = self.connected(|_, connection| {
                // The kernel cannot change flags and base chains in the same transaction.
                connection.apply(&wake)?;
                connection.apply_all(&[&clear, contents])
            });
            match cleared {
                Ok(()) => return Ok(()),
                Err(error) => debug!(table = self.name, %error, "failed to keep the dynamic sets"),
            }
        }

        let result = self.connected(|_, connection| connection.apply_all(&[&delete, contents]));
        if result.is_ok() || wanted.0.keys().all(|family| found.0.contains_key(family)) {
            return result;
        }

        // Another program may have loaded a conflicting table since the listing. The first attempt
        // does not delete unlisted tables, because a deletion costs an RCU grace period.
        for family in wanted.0.keys() {
            delete.family = *family;
            delete.add_table();
            delete.delete_table();
        }
        self.connected(|_, connection| connection.apply_all(&[&delete, contents]))
    }

    /// Lists the tables with their flags.
    fn list_tables(&self, connection: &Connection) -> Result<Contents, NftError> {
        let mut found = Contents::default();
        for family in self.families {
            if let Some(table) = connection.table(*family, self.name)? {
                found.record(*family, NFT_MSG_NEWTABLE, &table);
            }
        }
        Ok(found)
    }

    /// Lists everything except the elements of sets.
    fn list_objects(&self, connection: &Connection) -> Result<Contents, NftError> {
        let mut found = self.list_tables(connection)?;
        let filter = Attributes::new().text(NFTA_TABLE_NAME, self.name);
        let what = format!("table {}", self.name);

        let families: Vec<_> = found.0.keys().copied().collect();
        for family in families {
            for (request, response) in [
                (NFT_MSG_GETCHAIN, NFT_MSG_NEWCHAIN),
                (NFT_MSG_GETRULE, NFT_MSG_NEWRULE),
                (NFT_MSG_GETSET, NFT_MSG_NEWSET),
            ] {
                let listed = connection.dump(request, family, &filter, &what, |body| {
                    // The kernel does not filter chains by table.
                    if find_text(body, NFTA_TABLE_NAME) == Some(self.name) {
                        found.record(family, response, body);
                    }
                });

                // A table that was deleted meanwhile counts as empty. It stays in the listing, so
                // that `overwrite` also deletes any copy that has been loaded since.
                if listed.as_ref().is_err_and(NftError::is_missing) {
                    found.0.insert(family, Objects::default());
                    break;
                }
                listed?;
            }
        }
        Ok(found)
    }

    /// Lists everything except the elements of dynamic sets.
    fn list_all(&self, connection: &Connection) -> Result<Contents, NftError> {
        let mut found = self.list_objects(connection)?;

        let mut sets = Vec::new();
        for (family, objects) in &found.0 {
            let fixed = objects.sets.iter().filter(|(_, set)| !set.is_dynamic());
            sets.extend(fixed.map(|(name, _)| (*family, name.clone())));
        }

        for (family, set) in sets {
            let listed = connection.elements(family, self.name, &set, |body| {
                found.record(family, NFT_MSG_NEWSETELEM, body);
            });

            match listed {
                // The set or its table was deleted meanwhile.
                Err(error) if error.is_missing() => {
                    found.0.entry(family).or_default().sets.remove(&set);
                }
                listed => listed?,
            }
        }
        Ok(found)
    }

    /// Calls `call` with a connection to the table's namespace.
    fn connected<T>(
        &mut self,
        call: impl FnOnce(&mut Self, &Connection) -> Result<T, NftError>,
    ) -> Result<T, NftError> {
        let connection = match (self.connection.take(), &self.namespace) {
            (Some(connection), _) => connection,
            (None, Some(namespace)) => Connection::open_in(namespace)?,
            (None, None) if self.is_watched => {
                // Whatever has happened without a subscription is unknown.
                if let State::Written { verified, .. } = &mut self.state {
                    *verified = None;
                }
                self.changes = Some(Backlog::of_firewall().map_err(NftError::Socket)?);
                Connection::open()?
            }
            (None, None) => Connection::open()?,
        };

        // After an error, the connection may hold further responses and is dropped.
        let result = call(self, &connection)?;
        if self.namespace.is_some() || self.is_watched {
            self.connection = Some(connection);
        }
        Ok(result)
    }
}

fn record(contents: &mut Contents, batch: &Batch) {
    for message in &batch.messages {
        contents.record(message.family, message.kind, &message.body.0);
    }
}

/// Returns whether a set is dynamic, and already defined as it should be.
fn is_kept(set: &str, found: &Objects, wanted: &Objects) -> bool {
    match (found.sets.get(set), wanted.sets.get(set)) {
        (Some(found), Some(wanted)) => found.is_dynamic() && found.definition == wanted.definition,
        _ => false,
    }
}

/// Deletes everything from a table except for the sets to keep and the chains that are defined as
/// they should be. A base chain then stays attached to its hook throughout.
fn clear_objects(batch: &mut Batch, found: &Objects, wanted: &Objects) {
    for chain in found.chains.keys() {
        batch.flush_chain(chain);
    }

    for (name, set) in &found.sets {
        // An anonymous set has disappeared with its rule.
        if set.flags & NFT_SET_ANONYMOUS != 0 || is_kept(name, found, wanted) {
            continue;
        }
        // Older kernels release the chains of a deleted verdict map only after the transaction.
        if set.flags & NFT_SET_MAP != 0 {
            batch.flush_set(name);
        }
        batch.delete_set(name);
    }

    for (name, chain) in &found.chains {
        let wanted = wanted.chains.get(name);
        if wanted.is_none_or(|wanted| wanted.definition != chain.definition) {
            batch.delete_chain(name);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::thread;
    use std::time::Duration;

    use super::*;
    use crate::nftables::{ChainKind, Data, Element, Field, Hook, KeyType, Rule, Verdict, keys};
    use crate::testing::{in_namespace, nft, reload_ruleset};

    fn owner() -> Table {
        Table::new("t", &[Family::Ipv4, Family::Ipv6])
    }

    fn address(number: u32) -> Element {
        Element::ipv4(Ipv4Addr::from(0x0a00_0000 + number))
    }

    fn contents() -> Batch {
        let mut batch = owner().batch();
        batch.add_table();
        batch.add_set("peers", KeyType::Ipv4);
        batch.add_elements("peers", &[address(1), address(2)]);
        batch.add_dynamic_set("seen", KeyType::Ipv4, Duration::from_secs(3600), None);

        batch.add_chain("refuse");
        batch.add_rule("refuse", &Rule::new().count_and_drop());
        batch.add_verdict_map("verdicts", KeyType::Ipv4);
        let refuse = Data::Verdict(Verdict::Goto("refuse".to_owned()));
        batch.add_elements("verdicts", &[address(3).to(refuse)]);

        batch.add_base_chain("input", ChainKind::Filter, Hook::Input, 0);
        batch.add_rule("input", &Rule::new().add(&[Field::IPV4_SOURCE], "seen"));
        batch.add_rule(
            "input",
            &Rule::new().dispatch(&[Field::IPV4_SOURCE], "verdicts"),
        );
        batch
    }

    /// Returns the handle of the rule in the chain `refuse`.
    fn rule_handle() -> String {
        let listed = nft(&["-a", "list chain ip t refuse"]);
        let (_, handle) = listed.split_once("drop # handle ").unwrap();
        handle.lines().next().unwrap().to_owned()
    }

    /// Lists the ruleset in an order that does not depend on when its objects were created.
    fn listing() -> Vec<String> {
        let mut lines: Vec<_> = nft(&["list ruleset"]).lines().map(str::to_owned).collect();
        lines.sort();
        lines
    }

    #[test]
    #[ignore = "needs root"]
    fn every_kind_of_change_is_noticed_and_undone() {
        assert_changes_are_undone(owner());
        assert_changes_are_undone(owner().watched());
    }

    fn assert_changes_are_undone(mut table: Table) {
        in_namespace(move || {
            table.replace(&contents()).unwrap();
            let original = listing();

            for command in [
                "flush ruleset",
                "delete table ip t",
                "flush table ip t",
                "flush chain ip t refuse",
                "insert rule ip t input accept",
                "insert rule ip t input tcp dport { 1, 2 } accept",
                "delete rule ip t refuse handle HANDLE",
                "replace rule ip t refuse handle HANDLE counter accept",
                "add chain ip t input { policy drop; }",
                "add chain ip t more { type filter hook output priority 0; }",
                "rename chain ip t input other",
                "add table ip t { flags dormant; }",
                "add element ip t peers { 10.0.0.9 }",
                "delete element ip t peers { 10.0.0.1 }",
                "flush set ip t peers",
                "delete set ip t peers",
                "flush map ip t verdicts; add element ip t verdicts { 10.0.0.3 : accept }",
                "add table ip6 t",
            ] {
                nft(&[&command.replace("HANDLE", &rule_handle())]);
                assert!(!table.verify(), "{command}");
                assert!(!table.update(|_| ()), "{command}");

                table.replace(&contents()).unwrap();
                assert!(table.verify(), "{command}");
                assert_eq!(listing(), original, "{command}");
            }
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn own_update_does_not_hide_a_foreign_change() {
        in_namespace(|| {
            let mut table = owner();
            table.replace(&contents()).unwrap();

            nft(&["flush chain ip t refuse"]);
            assert!(table.update(|batch| batch.add_elements("peers", &[address(7)])));
            // This transaction changes nothing.
            assert!(table.update(|batch| batch.add_elements("peers", &[address(7)])));
            assert!(!table.verify());
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn unrelated_changes_leave_the_table_intact() {
        in_namespace(|| {
            let mut table = owner();
            table.replace(&contents()).unwrap();
            let many: Vec<_> = (10..20_000).map(address).collect();
            assert!(table.update(|batch| {
                batch.add_elements("peers", &many);
                batch.delete_elements("peers", &[address(1)]);
                batch.flush_set("verdicts");
                batch.delete_chain("refuse");
            }));

            // Transactions of this process need no listing, even those for other tables.
            let mut other = Batch::new(Family::Ipv4, "other");
            other.add_table();
            other.apply().unwrap();
            let now = Connection::open().unwrap().checkpoint().unwrap();
            assert!(
                matches!(&table.state, State::Written { verified, .. } if *verified == Some(now))
            );

            nft(&["add chain ip other input; add element ip t seen { 10.0.0.9 }"]);
            assert!(table.verify());
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn a_watched_table_notices_a_change_whose_notification_was_lost() {
        in_namespace(|| {
            let mut table = owner().watched();
            table.replace(&contents()).unwrap();

            let mut flood = Batch::new(Family::Ipv4, "other");
            flood.add_table();
            flood.add_set("many", KeyType::Ipv4);
            flood.add_elements("many", &Vec::from_iter((0..100_000).map(address)));
            flood.apply().unwrap();

            nft(&["flush chain ip t refuse"]);
            assert!(!table.verify());
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn dynamic_sets_survive_unless_they_are_copies() {
        in_namespace(|| {
            let seen = || keys(Family::Ipv4, "t", "seen").unwrap().len();
            owner().replace(&contents()).unwrap();
            nft(&["add element ip t seen { 10.0.0.9 }; insert rule ip t input tcp dport { 1, 2 }"]);
            nft(&["add table ip t { flags dormant; }"]);

            let mut table = owner();
            table.replace(&contents()).unwrap();
            assert_eq!(seen(), 1);
            assert!(!table.has_foreign_objects().unwrap());

            reload_ruleset();
            assert!(!table.verify());
            assert!(owner().has_foreign_objects().unwrap());
            table.replace(&contents()).unwrap();
            assert_eq!(seen(), 0);
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn concurrent_deletions_fail_neither_a_replacement_nor_a_listing() {
        let namespace = NetNs::anonymous().unwrap();
        let other = Connection::open_in(&namespace).unwrap();
        let mut table = owner().in_namespace(namespace);
        let mut delete = table.batch();
        delete.add_table();
        delete.delete_table();

        thread::scope(|scope| {
            let deleter = scope.spawn(|| {
                for _ in 0..200 {
                    thread::sleep(Duration::from_millis(1));
                    other.apply(&delete).unwrap();
                }
            });
            while !deleter.is_finished() {
                table.replace(&contents()).unwrap();
                for _ in 0..10 {
                    assert!(!table.has_foreign_objects().unwrap());
                }
            }
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn a_change_between_the_listing_and_the_write_is_overwritten() {
        in_namespace(|| {
            let mut table = owner();
            let mut wanted = Contents::default();
            record(&mut wanted, &contents());
            table.replace(&contents()).unwrap();
            let original = listing();

            let conflict = "add table ip t; add set ip t peers { type ether_addr; }";
            for (before, after) in [
                ("add table ip t", "flush ruleset"),
                ("flush ruleset", conflict),
            ] {
                nft(&[before]);
                let found = table.list_objects(&Connection::open().unwrap()).unwrap();
                nft(&[after]);

                table.overwrite(&found, &wanted, &contents()).unwrap();
                assert_eq!(listing(), original, "{after}");
            }
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn removed_table_stays_removed() {
        in_namespace(|| {
            let mut table = owner();
            for _ in 0..2 {
                nft(&["add table ip t"]);
                assert!(!table.verify());
                table.remove().unwrap();
                assert!(table.verify());
                assert!(!table.exists().unwrap());
            }
        });
    }
}
