//! Locates Docker's data root, also while its API is unavailable.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use weave_common::paths::Paths;
use weave_common::store::{Discard, Document, Store, StoreError};
use weave_linux::dockerd_mounts;

/// The data root, which the Engine reports again once it is up.
const DOCUMENT: Document<DataRoot, Discard> = Document::new("docker-data-root");

/// A file below the data root that dockerd opens before it restarts any container, and never closes
/// (moby, `volume/service/store.go`).
const OPEN_FILE: &str = "volumes/metadata.db";

/// The data root that the Engine last reported. The default is Docker's.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataRoot {
    /// The path in dockerd's mount namespace.
    pub data_root: PathBuf,
}

impl DataRoot {
    /// Returns the stored data root, or `None` if the Engine has never reported one.
    pub fn load(store: &Store) -> Option<Self> {
        DOCUMENT.load_if_present(store)
    }

    /// Returns the data root of the running dockerd, which may have moved since it was stored.
    pub fn in_use(paths: &Paths) -> Option<Self> {
        if !may_be_running(paths) {
            return None;
        }
        let file = dockerd_mounts::open_files().find(|file| file.ends_with(OPEN_FILE))?;
        let data_root = file.parent()?.parent()?.to_owned();
        Some(Self { data_root })
    }

    /// Stores the data root.
    ///
    /// # Errors
    /// Fails if the document cannot be written.
    pub fn save(&self, store: &Store) -> Result<(), StoreError> {
        DOCUMENT.save(store, self)
    }

    /// Returns a path to the data root that this process can open.
    pub fn resolve(&self, paths: &Paths) -> PathBuf {
        let data_root = paths.resolve(&self.data_root);

        if !may_be_running(paths) {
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

/// Searching for a dockerd that is not running would scan all of `/proc` at every poll.
fn may_be_running(paths: &Paths) -> bool {
    let is_absent = |path: &Path| matches!(path.try_exists(), Ok(false));
    !is_absent(&paths.docker_socket()) || !is_absent(&paths.run().join("docker.pid"))
}
