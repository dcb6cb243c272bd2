//! A group of chains that are created and deleted together.

use weave_linux::nftables::{Batch, Rule};

/// Chains with their rules. They may refer to each other in any order.
#[derive(Debug, Default)]
pub(super) struct Chains(Vec<(String, Vec<Rule>)>);

impl Chains {
    /// Adds a chain, and returns its name for the rules that refer to it.
    pub(super) fn add(&mut self, name: String, rules: Vec<Rule>) -> String {
        debug_assert!(self.0.iter().all(|(other, _)| *other != name), "{name}");
        self.0.push((name.clone(), rules));
        name
    }

    pub(super) fn create(self, batch: &mut Batch) {
        // A chain must exist before a rule refers to it.
        for (name, _) in &self.0 {
            batch.add_chain(name);
        }
        for (name, rules) in self.0 {
            batch.add_rules(&name, rules);
        }
    }

    /// Turns the chains `before` into these. Those that are the same in both are left alone.
    pub(super) fn replace(mut self, mut before: Self, batch: &mut Batch) {
        let unchanged = Vec::from_iter(self.0.extract_if(.., |chain| before.0.contains(chain)));
        before.0.retain(|chain| !unchanged.contains(chain));

        for (name, _) in &before.0 {
            batch.flush_chain(name);
        }
        for (name, _) in &before.0 {
            if self.0.iter().all(|(other, _)| other != name) {
                batch.delete_chain(name);
            }
        }
        self.create(batch);
    }

    pub(super) fn delete(self, batch: &mut Batch) {
        // A chain cannot be deleted while a rule refers to it.
        for (name, _) in &self.0 {
            batch.flush_chain(name);
        }
        for (name, _) in &self.0 {
            batch.delete_chain(name);
        }
    }
}
