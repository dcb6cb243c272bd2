//! Warns about a full disk and a faulty Engine, before the next container fails to start.
//!
//! These are not among the diagnostics, whose rounds must not wait for a hung Engine.

use std::path::Path;
use std::time::Duration;

use nix::sys::statvfs::{FsFlags, statvfs};
use weave_common::labels::{MAX_LABEL_BYTES, OVERSIZED};
use weave_common::store::Store;
use weave_common::task::blocking;
use weave_common::tick;
use weave_common::warnings::{Code, Warning, Warnings};
use weave_docker::data_root::DataRoot;
use weave_docker::engine::Engine;
use weave_docker::mirror::{Containers, Mirror};

const INTERVAL: Duration = Duration::from_secs(10);

/// The number of checks within which an ordinary restart of dockerd ends.
const RESTART_CHECKS: u32 = 4;

/// A ping takes no locks in the Engine, so even a busy one responds well within this time.
const PING_TIMEOUT: Duration = Duration::from_secs(20);

/// Filesystems refuse writes shortly before their last block is used. This is 1 MiB on most.
const MIN_FREE_BLOCKS: nix::libc::fsblkcnt_t = 256;

/// Keeps the warnings up to date, until shutdown.
pub(super) async fn watch(engine: Engine, docker: Mirror, store: Store, warnings: Warnings) {
    let engine = engine.with_timeout(PING_TIMEOUT);
    let disk = warnings.source("disk");
    let hanging = warnings.source("docker");
    let dead = warnings.source("dockerd");
    let failing_query = warnings.source("query");
    let oversized = warnings.source("");
    let mut absent_checks = 0;
    loop {
        tick::sleep(INTERVAL).await;

        let directory = store.dir().to_owned();
        disk.replace(blocking(move || disk_warning(&directory)).await);

        // With socket activation, a ping would start an Engine that was stopped.
        let is_connected = *docker.is_connected.borrow();
        let hangs = is_connected && engine.hangs().await;
        hanging.replace(hangs.then(engine_warning));

        // The service can run on a host that has never had Docker.
        absent_checks = if is_connected { 0 } else { absent_checks + 1 };
        let is_dead = absent_checks >= RESTART_CHECKS && DataRoot::load(&store).is_some();
        dead.replace(is_dead.then(dead_engine_warning));

        let failure = engine.lasting_failure().filter(|_| is_connected && !hangs);
        failing_query.replace(failure.as_deref().map(query_warning));

        oversized.replace(label_warnings(&docker.containers.borrow()));
    }
}

/// Docker repeats a container's labels in each of its events, which all share one stream.
fn label_warnings(containers: &Containers) -> Vec<Warning> {
    let mut warnings = Vec::new();
    for container in containers.running().filter(|one| one.labels.has(OVERSIZED)) {
        let message = format!(
            "labels of more than {} MiB can delay Docker's news of all containers: {}",
            MAX_LABEL_BYTES >> 20,
            container.name
        );
        let remedy = "remove the container, or use another image";
        warnings.push(Warning::new(Code::DOCKER_SLOW, message, remedy).about(&container.name));
    }
    warnings
}

fn disk_warning(directory: &Path) -> Option<Warning> {
    let disk = statvfs(directory).ok()?;

    // Some filesystems report zero for what they do not limit.
    let (state, remedy) = if disk.flags().contains(FsFlags::ST_RDONLY) {
        (
            "is read-only",
            "look for disk errors with `dmesg`, and remount it",
        )
    } else if disk.blocks() > 0 && disk.blocks_available() < MIN_FREE_BLOCKS {
        (
            "is full",
            "free up space; `docker system df` shows Docker's share",
        )
    } else if disk.files() > 0 && disk.files_available() == 0 {
        (
            "has no free inodes",
            "delete files; `du --inodes` finds them",
        )
    } else {
        return None;
    };

    let message = format!("the disk of /var/lib/weave {state}, so containers may fail to start");
    Some(Warning::new(Code::STATE_UNWRITABLE, message, remedy))
}

fn query_warning(error: &str) -> Warning {
    let message = format!("a query keeps failing, so names, ports and cleanup may lag: {error}");
    let remedy = "check that `docker ps` responds within a few seconds, and read Docker's log";
    Warning::new(Code::DOCKER_SLOW, message, remedy).outage()
}

fn dead_engine_warning() -> Warning {
    let message = "dockerd is not running or has not finished starting, so no container can start";
    let remedy = "see `journalctl -u docker` for the cause, and run `systemctl start docker`";
    Warning::new(Code::DOCKER_DOWN, message, remedy).outage()
}

fn engine_warning() -> Warning {
    let message = "Docker does not respond, so changes to its containers go unnoticed";
    let remedy =
        "check the host's load and `journalctl -u docker`; if this persists, restart dockerd";
    Warning::new(Code::DOCKER_SLOW, message, remedy)
}
