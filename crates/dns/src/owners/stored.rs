//! The state file with the claims, and its migration from format 1.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use tracing::warn;
use weave_common::store::{Discard, Document, Store, migration};
use weave_common::types::PeerId;

use super::claim::{Claim, Key, Tenure};
use super::own::{Demotion, Holding, Source};
use super::record::{Defeat, Stamped, Subject};

pub(super) static DOCUMENT: Document<Memory, Discard> = Document::new("name-owners").holding(
    "its record of which hosts own the names that lead to data",
    "check with `weave dns-lookup` that the names of databases lead to the right ones",
);

/// The content of the file.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Memory {
    pub(crate) claims: Vec<Claim>,
    pub(super) holdings: Vec<(Key, Holding)>,
    pub(super) demotions: Vec<Demotion>,
}

/// Format 1, in which each claim belongs to a container.
#[derive(Debug, Deserialize)]
struct ByContainer {
    claims: Vec<Stamped>,
    former: Vec<Former>,
    only_added: Vec<Subject>,
    defeats: Vec<Defeat>,
}

/// The claim of a removed container, which has left its name free.
#[derive(Debug, Deserialize)]
struct Former {
    claim: Stamped,
    has_lost: bool,
}

/// Loads the file of the host `me`, and migrates it if necessary.
pub(super) fn load(store: &Store, me: PeerId) -> Memory {
    let Some(earlier) = migration::read::<ByContainer>(store, DOCUMENT.name()) else {
        return DOCUMENT.load(store);
    };

    let memory = earlier.migrate(me);
    if let Err(error) = migration::replace(store, &DOCUMENT, &memory) {
        warn!(%error, "failed to store the migrated owners of names; retrying");
    }
    memory
}

impl ByContainer {
    fn migrate(self, me: PeerId) -> Memory {
        let mut memory = Memory::default();
        let mut holdings = BTreeMap::<Key, Holding>::new();
        for stamped in self.claims {
            let subject = stamped.subject.clone();
            let Some(mut claim) = stamped.into_claim(me) else {
                continue;
            };
            if self.only_added.contains(&subject) {
                claim.tenure = Tenure::Added;
            }

            let (key, source) = (claim.key.clone(), source_of(&claim));
            let mut defeats = self.defeats.iter();
            if defeats.any(|defeat| defeat.loser == me && defeat.subject == subject) {
                memory.demotions.push(Demotion { key, source });
                continue;
            }

            let holding = holdings.entry(key).or_insert(Holding {
                epoch: claim.epoch,
                containers: BTreeSet::new(),
                idle: 0,
                source,
            });
            holding.epoch = holding.epoch.max(claim.epoch);
            holding.containers.insert(subject.holder);
            memory.claims.push(claim);
        }
        memory.holdings = holdings.into_iter().collect();

        for former in self.former.into_iter().filter(|former| former.has_lost) {
            if let Some(claim) = former.claim.into_claim(me) {
                let source = source_of(&claim);
                let key = claim.key;
                memory.demotions.push(Demotion { key, source });
            }
        }

        // This host's own claims say more about a name that it has won.
        let defeats = self.defeats.into_iter().map(Defeat::into_claim);
        memory
            .claims
            .extend(defeats.filter(|claim| claim.host != me));
        memory
    }
}

/// Reads the description of a claim's data, such as `volume one, two`.
fn source_of(claim: &Claim) -> Source {
    let data = match claim.data.strip_prefix("volume ") {
        Some(names) => names
            .split(", ")
            .map(|one| format!("volume {one}"))
            .collect(),
        None => BTreeSet::from([claim.data.clone()]),
    };
    Source {
        holder: claim.holder.clone(),
        container: claim.container.clone(),
        data,
        is_added: claim.tenure == Tenure::Added,
    }
}
