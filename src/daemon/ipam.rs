//! Starts the IP address allocator and connects it to the mesh.

use std::fs::{File, TryLockError};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::sleep;
use weave_common::warnings::{Code, Warning};
use weave_config::AllocationInit;
use weave_ipam::storage::Storage;
use weave_ipam::watermark::Watermark;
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
        may_be_stray: settings.ipalloc_init == AllocationInit::Consensus(None),
    };

    // A journal from a backup has forgotten which ranges this host has given away since.
    let storage = Storage::new(&context.paths);
    let watermark = storage.watermark.clone();
    if let Err(error) = watermark.discard_outdated_journal(&storage.dir) {
        // The allocator reports the same problem to the operator.
        tracing::debug!(%error, "failed to check whether the IPAM journal is outdated");
    }

    let link = Arc::new(MeshLink {
        mesh: mesh.clone(),
        watermark,
        held: Mutex::new(Some(Vec::new())),
    });
    let sender = Arc::clone(&link);
    let execute = move |command| sender.execute_or_hold(command);
    let (to_allocator, events) = mpsc::channel(EVENT_BUFFER);

    match Ipam::start(config, &storage.dir, execute, events) {
        Ok(ipam) => {
            storage.report_loss(&context.store);

            // A launch that fails may put back an earlier version and its journal, which must not
            // have missed a transfer. It may also take a newcomer out of the mesh again, so the
            // others must not come to depend on its share of the ring.
            let is_tentative = storage.has_original() || !ipam.has_met_others();
            let launch_lock = is_tentative.then(|| context.paths.state());
            tasks.spawn(async move {
                if let Some(lock) = launch_lock {
                    wait_for_launch(&lock).await;
                }
                link.connect(to_allocator).await;
            });
            ipam
        }
        Err(error) => {
            let remedy = "no container can get an address from the plugin until `weave launch` \
                          has succeeded";
            let warning = Warning::new(Code::STATE_UNREADABLE, error.to_string(), remedy).outage();
            context
                .warnings
                .add_permanent(warning.about(WARNING_SUBJECT));
            Ipam::unavailable(error)
        }
    }
}

/// Waits until no `weave launch` holds the lock on the state directory.
async fn wait_for_launch(state: &Path) {
    // Without the directory, there is no launch.
    let Ok(lock) = File::open(state) else {
        return;
    };
    while let Err(TryLockError::WouldBlock) = lock.try_lock_shared() {
        sleep(LAUNCH_POLL_INTERVAL).await;
    }
}

/// The allocator's connection to the mesh.
struct MeshLink {
    mesh: Mesh,
    watermark: Watermark,
    /// The commands that wait for [`connect`](Self::connect), until that is called.
    held: Mutex<Option<Vec<MeshCommand>>>,
}

impl MeshLink {
    /// Executes the held commands, and passes the mesh's events on until the allocator is gone.
    async fn connect(&self, to_allocator: mpsc::Sender<MeshEvent>) {
        // The lock keeps later commands from overtaking these.
        {
            let mut held = self.held.lock();
            for command in held.take().into_iter().flatten() {
                self.execute(command);
            }
        }

        let mut events = self.mesh.subscribe_to(&[Kind::RING]);
        while let Some(event) = events.recv().await {
            if to_allocator.send(event).await.is_err() {
                return;
            }
        }
    }

    fn execute_or_hold(&self, command: MeshCommand) {
        match &mut *self.held.lock() {
            Some(held) => held.push(command),
            None => self.execute(command),
        }
    }

    fn execute(&self, command: MeshCommand) {
        self.watermark.observe(&command);
        match command {
            MeshCommand::Publish(records) => self.mesh.set_records(Kind::RING, &records),
            MeshCommand::Forget(peer) => self.mesh.forget(peer),
            MeshCommand::Send { to, payload } => {
                if let Err(error) = self.mesh.send(to, Kind::RING, payload) {
                    tracing::error!(%error, %to, "failed to send an IPAM update to the mesh");
                }
            }
        }
    }
}
