//! Checks that the daemon understands the files in Docker's data root, whose formats are private.

use std::path::PathBuf;

use weave_docker::task_store::TASK_DATABASE;

use crate::reconcile::diagnostics::snapshot::Snapshot;
use crate::subsystems::Subsystems;

/// The sandbox of the latest container, if its files have been readable.
#[derive(Debug, Default)]
pub(crate) struct FileProbe(Option<PathBuf>);

impl FileProbe {
    /// Returns why the files about the running containers cannot be read, if so.
    pub(crate) async fn probe(
        &mut self,
        daemon: &Subsystems,
        snapshot: &Snapshot,
    ) -> Option<String> {
        let mut details = Vec::new();
        for container in snapshot.containers.running() {
            let mut endpoints = container.endpoints();
            if !endpoints.any(|(id, _)| daemon.networks.joined().borrow().contains_key(&id)) {
                continue;
            }
            if container.is_task() && snapshot.containers.tasks().is_none() {
                return Some(format!(
                    "{TASK_DATABASE} is missing or has an unknown format"
                ));
            }
            details.extend(&container.detail);
        }

        let sandbox = &details
            .into_iter()
            .max_by_key(|one| one.started_at)?
            .sandbox;
        if self.0.as_ref() != Some(sandbox) {
            if let Err(error) = daemon.files.read_sandbox(sandbox).await {
                return Some(error.to_string());
            }
            self.0 = Some(sandbox.clone());
        }
        None
    }
}
