//! Warns about running containers whose sandbox the daemon cannot open.
//!
//! A missing sandbox is normal while a container starts or stops, so the code that installs the
//! rules for virtual IPs just retries. Only Docker can confirm that the sandbox ought to exist.

use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use tokio::sync::watch;

use crate::common::suspects::{Grace, Suspects};
use crate::common::tick;
use crate::common::warnings::{Warning, Warnings};
use crate::docker::engine::Engine;
use crate::docker::mirror::Containers;
use crate::linux::netns::NetNs;
use crate::network::JoinedEndpoints;

const INTERVAL: Duration = Duration::from_secs(3);

/// A container that is merely stopping is gone by the next check.
const GRACE: Grace = Grace::Checks(2);

const TOPIC: &str = "sandboxes";

/// Maintains the warning until shutdown. `run_dir` is the host's `/run`.
pub(super) async fn watch(
    engine: Engine,
    containers: watch::Receiver<Containers>,
    joined: watch::Receiver<JoinedEndpoints>,
    run_dir: PathBuf,
    warnings: Warnings,
) {
    let mut suspects = Suspects::<String>::new(GRACE);
    loop {
        tick::sleep(INTERVAL).await;

        // Copied, so that the senders do not have to wait for the file system.
        let endpoints = joined.borrow().clone();
        let running = containers.borrow().clone();
        suspects.record_check(
            without_sandbox(&running, &endpoints, &run_dir),
            Instant::now(),
        );

        let lasting: Vec<_> = suspects.due().cloned().collect();
        warnings.note(TOPIC, confirm(&engine, &run_dir, &lasting).await);
    }
}

/// Returns the names of the running containers that have joined a sandbox that we cannot find.
fn without_sandbox(
    containers: &Containers,
    joined: &JoinedEndpoints,
    run_dir: &Path,
) -> Vec<String> {
    let mut names = Vec::new();
    for container in containers.running() {
        let mut endpoints = container.endpoints().filter_map(|(id, _)| joined.get(&id));
        if endpoints.any(|endpoint| !NetNs::is_sandbox(run_dir, &endpoint.sandbox)) {
            names.push(container.name.clone());
        }
    }
    names
}

/// Returns the warning if Docker confirms the first suspect. All of them share the same cause, so
/// one request is enough.
async fn confirm(engine: &Engine, run_dir: &Path, suspects: &[String]) -> Option<Warning> {
    let container = engine.container(suspects.first()?).await.ok()?;
    let key = container.network_settings.sandbox_key;
    if !container.state.running || container.state.restarting || key.is_empty() {
        return None;
    }

    let error = NetNs::open_sandbox(run_dir, Path::new(&key)).err()?;
    Some(warning(suspects, &key, &error))
}

fn warning(containers: &[String], key: &str, error: &io::Error) -> Warning {
    let names = containers.join(" ");
    Warning::new(
        format!(
            "virtual IPs of services and `weave attach` do not work in these containers: {names}; \
             cannot open the network namespace {key}: {error}"
        ),
        format!(
            "run `docker restart {names}`; if the warning returns, run dockerd in the host's mount \
             namespace, or grant the weave daemon CAP_SYS_PTRACE"
        ),
    )
}
