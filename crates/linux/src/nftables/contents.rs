//! A compact summary of a table's contents, for comparing what we wrote with what the kernel has.
//!
//! The kernel lists a table with the same messages that create it, so one parser summarises both.
//! It does not list expressions exactly as they were sent, however. Rules are immutable, so they
//! are compared by the marker in their user data instead, which `nft` neither lists nor saves.
//!
//! Sets and elements carry a marker too, so even a restarted daemon can tell its own tables from
//! copies that were loaded from a saved ruleset.

use std::collections::{BTreeMap, HashMap};
use std::hash::{DefaultHasher, Hash, Hasher};

use super::constants::*;
use super::expr::Family;
use crate::nfnetlink::{attributes, find_attribute, find_number, find_text};

/// The type of the marker among the TLVs of user data. libnftnl assigns types from 0 upwards, and
/// `nft` ignores those that it does not know.
const MARKER: u8 = b'w';

/// The user data that marks a set or an element as ours: a TLV without a value.
pub(super) const PLAIN_MARKER: [u8; 2] = [MARKER, 0];

/// The tables with one name, by family.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Contents(pub(super) BTreeMap<Family, Objects>);

/// The objects of one table.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Objects {
    /// `enum nft_table_flags`. Our tables have none.
    pub(super) flags: u32,
    pub(super) chains: BTreeMap<String, Chain>,
    pub(super) sets: BTreeMap<String, Set>,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Chain {
    /// A digest of the type, hook, priority and policy.
    pub(super) definition: u64,
    /// A digest of the rules' markers, in order.
    rules: u64,
    has_foreign_rules: bool,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Set {
    /// A digest of the flags, the key type and the user data.
    pub(super) definition: u64,
    /// `enum nft_set_flags`.
    pub(super) flags: u32,
    /// The digests of keys and their values. Empty for a dynamic set.
    elements: HashMap<u64, u64>,
    has_foreign_elements: bool,
}

/// Returns the user data that identifies a rule with these encoded expressions.
pub(super) fn rule_marker(expressions: &[u8]) -> Vec<u8> {
    let digest = digest(expressions).to_ne_bytes();
    [&[MARKER, digest.len() as u8], &digest[..]].concat()
}

impl Contents {
    /// Applies a message that the kernel has accepted or listed. `body` holds its attributes.
    pub(super) fn record(&mut self, family: Family, kind: u16, body: &[u8]) {
        let objects = self.0.entry(family).or_default();
        let name = |attribute| find_text(body, attribute).unwrap_or_default();

        match kind {
            NFT_MSG_NEWTABLE => objects.flags = find_number(body, NFTA_TABLE_FLAGS).unwrap_or(0),
            NFT_MSG_NEWCHAIN => {
                let chain = objects.chains.entry(name(NFTA_CHAIN_NAME).to_owned());
                chain.or_insert_with(|| Chain::parse(body));
            }
            NFT_MSG_DELCHAIN => {
                objects.chains.remove(name(NFTA_CHAIN_NAME));
            }
            NFT_MSG_NEWRULE | NFT_MSG_DELRULE => {
                if let Some(chain) = objects.chains.get_mut(name(NFTA_RULE_CHAIN)) {
                    chain.record_rule(kind, body);
                }
            }
            NFT_MSG_NEWSET => {
                let set = objects.sets.entry(name(NFTA_SET_NAME).to_owned());
                set.or_insert_with(|| Set::parse(body));
            }
            NFT_MSG_DELSET => {
                objects.sets.remove(name(NFTA_SET_NAME));
            }
            NFT_MSG_NEWSETELEM | NFT_MSG_DELSETELEM => {
                if let Some(set) = objects.sets.get_mut(name(NFTA_SET_ELEM_LIST_SET)) {
                    set.record_elements(kind, body);
                }
            }
            _ => debug_assert!(false, "message type {kind} is not summarised"),
        }
    }

    /// Returns whether there are rules or elements that no instance of the daemon has written.
    pub(super) fn has_foreign_objects(&self) -> bool {
        self.0.values().any(|objects| {
            objects.chains.values().any(|chain| chain.has_foreign_rules)
                || objects.sets.values().any(|set| set.has_foreign_elements)
        })
    }

    /// Describes the first difference from `expected`, if there is one.
    pub(super) fn difference(&self, expected: &Self) -> Option<String> {
        if expected.0.keys().any(|family| !self.0.contains_key(family)) {
            return Some("the table was deleted".to_owned());
        }

        for (family, found) in &self.0 {
            let Some(expected) = expected.0.get(family) else {
                return Some("an unwanted table was created".to_owned());
            };
            if found.flags != expected.flags {
                return Some("the table's flags were changed".to_owned());
            }

            let change = first_difference("chain", &found.chains, &expected.chains)
                .or_else(|| first_difference("set", &found.sets, &expected.sets));
            if change.is_some() {
                return change;
            }
        }
        None
    }
}

impl Chain {
    fn parse(body: &[u8]) -> Self {
        let hook = find_attribute(body, NFTA_CHAIN_HOOK).unwrap_or_default();
        let definition = digest((
            find_text(body, NFTA_CHAIN_TYPE),
            find_number(hook, NFTA_HOOK_HOOKNUM),
            find_number(hook, NFTA_HOOK_PRIORITY),
            find_number(body, NFTA_CHAIN_POLICY),
        ));
        Self {
            definition,
            ..Self::default()
        }
    }

    /// Appends a rule or flushes the chain, which are the only changes that a batch can make.
    fn record_rule(&mut self, kind: u16, body: &[u8]) {
        if kind == NFT_MSG_DELRULE {
            self.rules = 0;
            return;
        }

        let marker = find_attribute(body, NFTA_RULE_USERDATA).unwrap_or_default();
        self.rules = digest((self.rules, marker));
        self.has_foreign_rules |= marker.first() != Some(&MARKER);
    }
}

impl Set {
    /// Returns whether rules add the set's elements.
    pub(super) fn is_dynamic(&self) -> bool {
        self.flags & NFT_SET_EVAL != 0
    }

    fn parse(body: &[u8]) -> Self {
        let flags = find_number(body, NFTA_SET_FLAGS).unwrap_or(0);
        let definition = digest((
            flags,
            find_number(body, NFTA_SET_KEY_TYPE),
            find_number(body, NFTA_SET_KEY_LEN),
            find_attribute(body, NFTA_SET_USERDATA),
        ));
        Self {
            definition,
            flags,
            ..Self::default()
        }
    }

    fn record_elements(&mut self, kind: u16, body: &[u8]) {
        if self.is_dynamic() {
            return;
        }
        // Only a flush has no list.
        let Some(list) = find_attribute(body, NFTA_SET_ELEM_LIST_ELEMENTS) else {
            self.elements.clear();
            return;
        };

        for (_, element) in attributes(list) {
            let key = data_digest(element, NFTA_SET_ELEM_KEY);
            if kind == NFT_MSG_NEWSETELEM {
                let value = data_digest(element, NFTA_SET_ELEM_DATA);
                self.elements.insert(key, value);
                self.has_foreign_elements |=
                    find_attribute(element, NFTA_SET_ELEM_USERDATA) != Some(&PLAIN_MARKER[..]);
            } else {
                self.elements.remove(&key);
            }
        }
    }
}

fn first_difference<T: PartialEq>(
    kind: &str,
    found: &BTreeMap<String, T>,
    expected: &BTreeMap<String, T>,
) -> Option<String> {
    for name in expected.keys().chain(found.keys()) {
        let change = match (found.get(name), expected.get(name)) {
            (None, _) => "deleted",
            (_, None) => "added",
            (found, expected) if found != expected => "changed",
            _ => continue,
        };
        return Some(format!("{kind} {name} was {change}"));
    }
    None
}

/// Returns the digest of an element's key or value, which is either bytes or a verdict.
fn data_digest(element: &[u8], attribute: u16) -> u64 {
    let data = find_attribute(element, attribute).unwrap_or_default();
    let verdict = find_attribute(data, NFTA_DATA_VERDICT).unwrap_or_default();
    digest((
        find_attribute(data, NFTA_DATA_VALUE),
        find_number(verdict, NFTA_VERDICT_CODE),
        find_text(verdict, NFTA_VERDICT_CHAIN),
    ))
}

/// The algorithm may differ between builds, so digests are compared only within one process.
fn digest(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}
