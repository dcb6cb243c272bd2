//! Starts the IP address allocator and connects it to the mesh.

use ipnet::IpNet;
use weave_common::warnings::{Code, Warning};
use weave_ipam::watermark::Watermark;
use weave_ipam::{Config, Init, Ipam, MeshCommand};
use weave_mesh::{Kind, Mesh};

use super::context::DaemonContext;
use crate::reconcile::membership::quorum;

/// Directory of the allocator's journal, relative to the state directory.
const DIRECTORY: &str = "ipam";

/// Starts the allocator. On failure, sets a warning and returns one that rejects all requests.
pub(super) fn start(context: &DaemonContext, mesh: &Mesh) -> Ipam {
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
    let directory = context.paths.state().join(DIRECTORY);
    let watermark = Watermark::new(context.runtime_store.clone());
    if let Err(error) = watermark.discard_outdated_journal(&directory) {
        // The allocator reports the same problem to the operator.
        tracing::debug!(%error, "failed to check whether the IPAM journal is outdated");
    }

    let sender = mesh.clone();
    let execute = move |command| {
        watermark.observe(&command);
        execute_mesh_command(&sender, command);
    };
    let events = mesh.subscribe_to(&[Kind::RING]);

    match Ipam::start(config, &directory, execute, events) {
        Ok(ipam) => ipam,
        Err(error) => {
            let remedy = "repair or remove the directory, then restart the daemon; until then \
                          `--ipam-driver` with this plugin does not work";
            let warning = Warning::new(Code::STATE_UNREADABLE, error.to_string(), remedy).outage();
            context.warnings.set("ipam", warning);
            Ipam::unavailable(error.to_string())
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
