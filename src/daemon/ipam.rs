//! Starts the IP address allocator and connects it to the mesh.

use std::fs::{File, TryLockError};
use std::path::PathBuf;
use std::time::Duration;

use ipnet::IpNet;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::sleep;
use weave_common::warnings::{Code, Warning};
use weave_ipam::storage::Storage;
use weave_ipam::{Config, Init, Ipam, MeshCommand};
use weave_mesh::{Kind, Mesh, MeshEvent};

use super::context::DaemonContext;
use crate::reconcile::membership::quorum;

/// The subject of the warning that the allocator is not running.
pub(crate) const WARNING_SUBJECT: &str = "ipam";

/// The number of events that wait for the allocator, besides those that the mesh holds.
const EVENT_BUFFER: usize = 256;

/// The interval at which to check whether a launch has ended.
const LAUNCH_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Starts the allocator. On failure, sets a warning and returns one that rejects all requests.
pub(super) fn start(context: &DaemonContext, mesh: &Mesh, tasks: &mut JoinSet<()>) -> Ipam {
    let settings = &context.settings;
    let config = Config {
        me: mesh.id(),
        nickname: settings.nickname.clone(),
        range: IpNet::V4(settings.ipalloc_range),
        default_subnet: settings.default_subnet(),
        // The default depends on the swarm, which is not known yet. See `reconcile::quorum`.
        init: quorum::init(settings).unwrap_or(Init::Observer),
        takeover_after: settings.ipalloc_takeover_after,
    };

    // A journal from a backup has forgotten which ranges this host has given away since.
    let storage = Storage::new(&context.paths);
    let watermark = storage.watermark.clone();
    if let Err(error) = watermark.discard_outdated_journal(&storage.dir) {
        // The allocator reports the same problem to the operator.
        tracing::debug!(%error, "failed to check whether the IPAM journal is outdated");
    }

    let sender = mesh.clone();
    let execute = move |command| {
        watermark.observe(&command);
        execute_mesh_command(&sender, command);
    };
    let (to_allocator, events) = mpsc::channel(EVENT_BUFFER);

    match Ipam::start(config, &storage.dir, execute, events) {
        Ok(ipam) => {
            storage.report_loss(&context.store);
            let launch_lock = storage.has_original().then(|| context.paths.state());
            tasks.spawn(forward_events(mesh.clone(), launch_lock, to_allocator));
            ipam
        }
        Err(error) => {
            let remedy = "no container can get an address from the plugin until `weave launch` \
                          has succeeded";
            let warning = Warning::new(Code::STATE_UNREADABLE, error.to_string(), remedy).outage();
            context.warnings.set(WARNING_SUBJECT, warning);
            Ipam::unavailable(error.to_string())
        }
    }
}

/// Passes the mesh's events to the allocator, once no `weave launch` holds `launch_lock`.
///
/// A launch that fails puts back the journal from before its migration. That journal must not have
/// missed a transfer, so the allocator hears of no peer until the migration is final.
async fn forward_events(
    mesh: Mesh,
    launch_lock: Option<PathBuf>,
    to_allocator: mpsc::Sender<MeshEvent>,
) {
    if let Some(Ok(lock)) = launch_lock.map(File::open) {
        while let Err(TryLockError::WouldBlock) = lock.try_lock_shared() {
            sleep(LAUNCH_POLL_INTERVAL).await;
        }
    }

    let mut events = mesh.subscribe_to(&[Kind::RING]);
    while let Some(event) = events.recv().await {
        if to_allocator.send(event).await.is_err() {
            return;
        }
    }
}

fn execute_mesh_command(mesh: &Mesh, command: MeshCommand) {
    match command {
        MeshCommand::Publish(records) => mesh.set_records(Kind::RING, &records),
        MeshCommand::Forget(peer) => mesh.forget(peer),
        MeshCommand::Send { to, payload } => {
            if let Err(error) = mesh.send(to, Kind::RING, payload) {
                tracing::error!(%error, %to, "failed to send an IPAM update to the mesh");
            }
        }
    }
}
