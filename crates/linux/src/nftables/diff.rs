//! Computes the transaction that turns one version of a table's contents into another.
//!
//! Its size, and the kernel's work, depend only on what differs. Everything else keeps its
//! counters, and dynamic sets keep their elements.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::constants::*;
use super::{Batch, Family, Message};
use crate::nfnetlink::{attributes, find_attribute, find_number, find_text};

/// The family and the name of a chain or a set.
type Name<'a> = (Family, &'a str);

/// The objects that a batch creates, as slices of its messages.
#[derive(Debug, Default)]
struct Objects<'a> {
    families: BTreeSet<Family>,
    chains: BTreeMap<Name<'a>, Chain<'a>>,
    sets: BTreeMap<Name<'a>, Set<'a>>,
}

#[derive(Debug)]
struct Chain<'a> {
    definition: &'a Message,
    rules: Vec<&'a Message>,
}

#[derive(Debug)]
struct Set<'a> {
    definition: &'a Message,
    /// The encoded elements, by their keys.
    elements: HashMap<&'a [u8], &'a [u8]>,
}

/// Returns the changes that turn what the batches `before` have created into what `after` would.
///
/// Returns `None` if the table must be replaced instead, because it gains or loses a family, or
/// because a chain or a set keeps its name but not its definition.
pub(super) fn changes(before: [&Batch; 2], after: [&Batch; 2]) -> Option<Batch> {
    let (old, new) = (Objects::of(before)?, Objects::of(after)?);
    if !old.can_become(&new) {
        return None;
    }

    // The kernel deletes a chain or a set only once nothing refers to it.
    let mut batch = Batch::new(after[0].family, after[0].table);
    remove_references(&mut batch, &old, &new);
    remove_objects(&mut batch, &old, &new);
    add_objects(&mut batch, &old, &new);
    Some(batch)
}

impl<'a> Objects<'a> {
    /// Returns `None` if the batches delete anything, or fill an object that they do not create.
    fn of(batches: [&'a Batch; 2]) -> Option<Self> {
        let mut objects = Self::default();
        for message in batches.iter().flat_map(|batch| &batch.messages) {
            let body = &message.body.0;
            let name = |attribute| Some((message.family, find_text(body, attribute)?));

            match message.kind {
                NFT_MSG_NEWTABLE => _ = objects.families.insert(message.family),
                NFT_MSG_NEWCHAIN => {
                    let chain = objects.chains.entry(name(NFTA_CHAIN_NAME)?);
                    chain.or_insert_with(|| Chain {
                        definition: message,
                        rules: Vec::new(),
                    });
                }
                NFT_MSG_NEWRULE => {
                    let chain = objects.chains.get_mut(&name(NFTA_RULE_CHAIN)?)?;
                    chain.rules.push(message);
                }
                NFT_MSG_NEWSET => {
                    let set = objects.sets.entry(name(NFTA_SET_NAME)?);
                    set.or_insert_with(|| Set {
                        definition: message,
                        elements: HashMap::new(),
                    });
                }
                NFT_MSG_NEWSETELEM => {
                    let set = objects.sets.get_mut(&name(NFTA_SET_ELEM_LIST_SET)?)?;
                    let list = find_attribute(body, NFTA_SET_ELEM_LIST_ELEMENTS)?;
                    for (_, element) in attributes(list) {
                        let key = find_attribute(element, NFTA_SET_ELEM_KEY)?;
                        set.elements.insert(key, element);
                    }
                }
                _ => return None,
            }
        }
        Some(objects)
    }

    fn can_become(&self, new: &Self) -> bool {
        let keeps_chains = self.chains.iter().all(|(name, old)| {
            let new = new.chains.get(name);
            new.is_none_or(|new| new.definition == old.definition)
        });
        let keeps_sets = self.sets.iter().all(|(name, old)| {
            let new = new.sets.get(name);
            new.is_none_or(|new| new.definition == old.definition)
        });
        self.families == new.families && keeps_chains && keeps_sets
    }
}

impl<'a> Set<'a> {
    /// Returns the elements that `other` lacks, or maps to another value.
    fn elements_not_in(&self, other: Option<&Self>) -> Vec<&'a [u8]> {
        let mut elements = Vec::new();
        for (key, element) in &self.elements {
            if other.and_then(|other| other.elements.get(key)) != Some(element) {
                elements.push(*element);
            }
        }
        elements
    }

    fn is_map(&self) -> bool {
        let flags = find_number(&self.definition.body.0, NFTA_SET_FLAGS);
        flags.is_some_and(|flags| flags & NFT_SET_MAP != 0)
    }
}

/// Deletes the elements and the rules that do not stay.
fn remove_references(batch: &mut Batch, old: &Objects<'_>, new: &Objects<'_>) {
    for (key @ (family, name), set) in &old.sets {
        // Older kernels release the chains of a deleted verdict map only after the transaction.
        let new = new.sets.get(key);
        if new.is_some() || set.is_map() {
            batch.family = *family;
            batch.elements(NFT_MSG_DELSETELEM, name, &set.elements_not_in(new));
        }
    }

    for (key @ (family, name), chain) in &old.chains {
        if new
            .chains
            .get(key)
            .is_none_or(|new| new.rules != chain.rules)
        {
            batch.family = *family;
            batch.flush_chain(name);
        }
    }
}

fn remove_objects(batch: &mut Batch, old: &Objects<'_>, new: &Objects<'_>) {
    for key @ (family, name) in old.sets.keys() {
        if !new.sets.contains_key(key) {
            batch.family = *family;
            batch.delete_set(name);
        }
    }

    for key @ (family, name) in old.chains.keys() {
        if !new.chains.contains_key(key) {
            batch.family = *family;
            batch.delete_chain(name);
        }
    }
}

/// Creates the new chains and sets, and then the rules and elements, which may refer to any.
fn add_objects(batch: &mut Batch, old: &Objects<'_>, new: &Objects<'_>) {
    for (key, chain) in &new.chains {
        if !old.chains.contains_key(key) {
            batch.messages.push(chain.definition.clone());
        }
    }
    for (key, set) in &new.sets {
        if !old.sets.contains_key(key) {
            batch.messages.push(set.definition.clone());
        }
    }

    for (key, chain) in &new.chains {
        if old
            .chains
            .get(key)
            .is_none_or(|old| old.rules != chain.rules)
        {
            batch.messages.extend(chain.rules.iter().copied().cloned());
        }
    }
    for (key @ (family, name), set) in &new.sets {
        batch.family = *family;
        let elements = set.elements_not_in(old.sets.get(key));
        batch.elements(NFT_MSG_NEWSETELEM, name, &elements);
    }
}
