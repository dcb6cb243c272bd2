//! Locates Docker's data root, also while its API is unavailable.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::common::store::{Discard, Document, Store, StoreError};
use crate::config::Paths;
use crate::linux::dockerd_mounts;

/// The data root, which the Engine reports again once it is up.
const DOCUMENT: Document<DataRoot, Discard> = Document::new("docker-data-root");

/// The data root that the Engine last reported. The default is Docker's.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DataRoot {
    /// The path in dockerd's mount namespace.
    pub data_root: PathBuf,
}

impl DataRoot {
    /// Returns the stored data root, or `None` if the Engine has never reported one.
    pub(crate) fn load(store: &Store) -> Option<Self> {
        DOCUMENT.load_if_present(store)
    }

    /// Stores the data root.
    ///
    /// # Errors
    /// Fails if the document cannot be written.
    pub(crate) fn save(&self, store: &Store) -> Result<(), StoreError> {
        DOCUMENT.save(store, self)
    }

    /// Returns a path to the data root that this process can open.
    pub(crate) fn resolve(&self, paths: &Paths) -> PathBuf {
        let data_root = paths.resolve(&self.data_root);

        // Searching for a dockerd that is not running would scan all of `/proc` at every poll.
        let is_absent = |path: &Path| matches!(path.try_exists(), Ok(false));
        if is_absent(&paths.docker_socket()) && is_absent(&paths.run().join("docker.pid")) {
            return data_root;
        }
        dockerd_mounts::resolve(&data_root)
    }
}

impl Default for DataRoot {
    fn default() -> Self {
        Self {
            data_root: "/var/lib/docker".into(),
        }
    }
}
