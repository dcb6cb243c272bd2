//! Finds the running containers whose sandbox the daemon cannot open.
//!
//! A missing sandbox is normal while a container starts or stops, so the installations in it just
//! wait. Only Docker can confirm that the sandbox ought to exist.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Instant;

use weave_common::suspects::{Grace, Suspects};
use weave_docker::engine::{Engine, EngineError};
use weave_docker::mirror::Containers;
use weave_linux::netns::NetNs;
use weave_network::JoinedEndpoints;

use crate::subsystems::Subsystems;

/// A container that is merely stopping is gone by the next check.
const GRACE: Grace = Grace::Checks(2);

/// Running containers whose sandbox cannot be opened.
#[derive(Debug)]
pub(crate) struct MissingSandboxes {
    pub containers: Vec<String>,
    /// The path of the first container's sandbox.
    pub key: String,
    /// Why that cannot be opened.
    pub error: io::Error,
}

/// The names of the containers whose sandbox was missing at the previous check.
#[derive(Debug)]
pub(crate) struct SandboxProbe(Suspects<String>);

impl SandboxProbe {
    pub(crate) fn new() -> Self {
        Self(Suspects::new(GRACE))
    }

    pub(crate) async fn probe(
        &mut self,
        daemon: &Subsystems,
        containers: &Containers,
    ) -> Result<Option<MissingSandboxes>, EngineError> {
        let missing = daemon.mounts.missing();
        let mut names = Vec::new();
        if !missing.is_empty() {
            names = without_sandbox(containers, &daemon.networks.joined().borrow(), &missing);
        }

        self.0.record_check(names, Instant::now());
        let lasting = self.0.due().cloned().collect();
        confirm(&daemon.engine, daemon.mounts.run_dir(), lasting).await
    }
}

/// Returns the names of the running containers that have joined a sandbox that we cannot find.
fn without_sandbox(
    containers: &Containers,
    joined: &JoinedEndpoints,
    missing: &BTreeSet<PathBuf>,
) -> Vec<String> {
    let mut names = Vec::new();
    for container in containers.running() {
        let mut endpoints = container.endpoints().filter_map(|(id, _)| joined.get(&id));
        if endpoints.any(|endpoint| missing.contains(&endpoint.sandbox)) {
            names.push(container.name.clone());
        }
    }
    names
}

/// Returns the suspects if Docker confirms the first. All of them share the same cause, so one
/// request is enough.
async fn confirm(
    engine: &Engine,
    run_dir: &Path,
    containers: Vec<String>,
) -> Result<Option<MissingSandboxes>, EngineError> {
    let Some(first) = containers.first() else {
        return Ok(None);
    };
    let container = engine.container(first).await?;
    let key = container.network_settings.sandbox_key;
    if !container.state.running || container.state.restarting || key.is_empty() {
        return Ok(None);
    }

    let error = NetNs::open_sandbox(run_dir, Path::new(&key)).err();
    Ok(error.map(|error| MissingSandboxes {
        containers,
        key,
        error,
    }))
}
