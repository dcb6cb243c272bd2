//! Detects a journal that was restored from a backup.
//!
//! An older journal has forgotten transfers, so its peer would allocate from ranges that it has
//! given away, and never claim those that it has received. No journal at all is safe: the peer then
//! rejoins the ring as a new incarnation, and claims the addresses that its containers use.
//!
//! The last published revision is therefore also kept in `/run`, which no backup includes.

use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};
use tracing::{debug, warn};
use weave_common::store::{Discard, Document, Store};

use super::journal::Journal;
use super::{MeshCommand, wire};

/// The watermark. Without it, any journal counts as current, as after a reboot.
const DOCUMENT: Document<Revision, Discard> = Document::new("ipam-revision");

/// The latest revision of its ring state that this peer has published since the host booted.
#[derive(Debug, Clone)]
pub struct Watermark {
    store: Store,
}

#[derive(Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Revision {
    generation: u64,
    revision: u64,
}

impl Watermark {
    /// Keeps the watermark in `store`, which must be separate from the journal.
    pub fn new(store: Store) -> Self {
        Self { store }
    }

    /// Advances the watermark if `command` publishes the ring state, which is on disk by then.
    pub fn observe(&self, command: &MeshCommand) {
        if let MeshCommand::Publish(records) = command
            && let Some(value) = records.get(wire::RING_STATE_KEY)
            && let Some(published) = wire::decode_ring_state(value)
        {
            self.save(published.generation, published.revision);
        }
    }

    /// Moves the journal in `dir` aside if it is older than the watermark.
    ///
    /// # Errors
    /// Fails if the journal cannot be read or renamed.
    pub fn discard_outdated_journal(&self, dir: &Path) -> io::Result<()> {
        let published = DOCUMENT.load(&self.store);
        let Some(state) = Journal::read(dir)? else {
            return Ok(());
        };

        let stored = Revision {
            generation: state.generation,
            revision: state.revision,
        };
        if stored >= published {
            return Ok(());
        }

        warn!(
            ?stored,
            ?published,
            "the IPAM journal is an older copy; discarding it and rejoining the ring"
        );
        Journal::set_aside(dir)
    }

    fn save(&self, generation: u64, revision: u64) {
        let revision = Revision {
            generation,
            revision,
        };
        // A watermark that lags behind never discards a current journal.
        if let Err(error) = DOCUMENT.save(&self.store, &revision) {
            debug!(%error, "failed to save the IPAM watermark");
        }
    }
}

#[cfg(test)]
mod tests {
    use weave_common::types::PeerId;

    use super::*;
    use crate::state::State;

    #[test]
    fn only_a_journal_behind_the_watermark_is_discarded() {
        for (generation, revision, is_kept) in [
            (6, 9, true),
            (7, 4, true),
            (7, 5, true),
            (7, 6, false),
            (8, 0, false),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let peer = PeerId::of_public_key(&[1; 32]);
            let mut state = State::new(peer, "10.32.0.0/12".parse().unwrap(), 7);
            state.revision = 5;
            Journal::open(dir.path(), || state).unwrap();

            let watermark = Watermark::new(Store::at(dir.path().join("run")));
            watermark.save(generation, revision);
            watermark.discard_outdated_journal(dir.path()).unwrap();

            let kept = Journal::read(dir.path()).unwrap();
            assert_eq!(kept.is_some(), is_kept, "{generation}, {revision}");
            assert_eq!(dir.path().join("ipam.journal.damaged").exists(), !is_kept);
        }
    }
}
