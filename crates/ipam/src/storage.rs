//! The allocator's files on a host, as the daemon and `weave launch` see them.

use std::fs::OpenOptions;
use std::path::PathBuf;

use weave_common::paths::Paths;
use weave_common::store::{Loss, Store, migration};

use crate::IpamError;
use crate::journal::{self, Journal};
use crate::watermark::Watermark;

/// What is missing from a journal that was cut short, or was replaced with an older copy.
const LOSS: Loss = Loss {
    what: "some of its address journal, which may include reservations",
    remedy: "check them with `weave ipam lookup`, and repeat `weave ipam claim`",
};

/// The locations of the journal and its watermark.
#[derive(Debug, Clone)]
pub struct Storage {
    /// The directory of the journal.
    pub dir: PathBuf,
    /// The watermark.
    pub watermark: Watermark,
}

impl Storage {
    /// Returns the locations on a host, without touching any file.
    pub fn new(paths: &Paths) -> Self {
        Self {
            dir: paths.state().join("ipam"),
            watermark: Watermark::new(Store::at(paths.run().join("weave"))),
        }
    }

    /// Checks that this version can open the journal. Changes nothing.
    ///
    /// # Errors
    /// Names the cause and the remedy.
    pub fn check(&self) -> Result<(), IpamError> {
        let refuse = |cause| IpamError::Store(format!("{}: {cause}", self.dir.display()));
        let state = Journal::read(&self.dir).map_err(|error| refuse(error.to_string()))?;

        // A running daemon can still append to a file that it could not open again.
        if state.is_some()
            && let Err(error) = OpenOptions::new().write(true).open(self.journal())
        {
            return Err(refuse(format!("{error}; make the directory writable")));
        }
        Ok(())
    }

    /// Makes `store` report the part of the journal that has been lost, if any.
    pub fn report_loss(&self, store: &Store) {
        store.report_kept_aside(&self.journal(), LOSS);
    }

    /// Returns whether the journal has been migrated, and that can still be undone.
    pub fn has_original(&self) -> bool {
        migration::has_original(&self.journal())
    }

    fn journal(&self) -> PathBuf {
        self.dir.join(journal::FILE_NAME)
    }
}
