//! Lets a rotation of the mesh's password overtake an edit of the password file.
//!
//! The file is read only when the daemon starts or reloads. Its older content would otherwise undo
//! `weave remove` at the next reboot, for all hosts that share the file.

use std::sync::Arc;

use weave_common::task::run_blocking;

use super::Sources;
use crate::subsystems::Subsystems;

/// Skips the content of the password file after each rotation.
pub(crate) async fn follow(daemon: Arc<Subsystems>) {
    let mut rotated = daemon.mesh.rotated();
    loop {
        rotated.await;
        rotated = daemon.mesh.rotated();

        let settings = daemon.loaded.borrow().settings.clone();
        let sources = Sources::of_daemon(&daemon, &settings);
        if let Err(error) = run_blocking(|| sources.skip_file()) {
            tracing::warn!(%error, "failed to record that the password file is outdated");
        }
    }
}
