//! Checks that this version can open a host's state, and undoes its migrations.

use std::io;

use weave_common::paths::Paths;
use weave_common::store::{Store, migration};
use weave_ipam::storage::Storage;

use crate::cli::error::CommandError;

/// Checks the state that a daemon cannot serve without. It keeps any other damaged file aside.
pub(super) fn check(paths: &Paths) -> Result<(), CommandError> {
    let refuse = |cause: &dyn std::error::Error| {
        CommandError::Failed(format!("nothing was changed: {cause}"))
    };

    let store = Store::at(paths.state());
    let runtime_store = Store::at(paths.run().join("weave"));
    store.check_versions().map_err(|error| refuse(&error))?;
    runtime_store
        .check_versions()
        .map_err(|error| refuse(&error))?;
    weave_mesh::check_state(&store).map_err(|error| refuse(&error))?;
    Storage::new(paths).check().map_err(|error| refuse(&error))
}

/// Makes all earlier migrations final.
pub(super) fn discard_originals(paths: &Paths) -> io::Result<()> {
    migration::discard_originals(&paths.state())?;
    migration::discard_originals(&Storage::new(paths).dir)
}

/// Undoes the migrations since [`discard_originals`]. No daemon may be running.
pub(super) fn restore_originals(paths: &Paths) -> io::Result<()> {
    migration::restore_originals(&paths.state())?;
    migration::restore_originals(&Storage::new(paths).dir)
}
