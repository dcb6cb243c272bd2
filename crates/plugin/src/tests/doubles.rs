//! Test doubles: networks with in-memory devices, and a single-peer IPAM.

use std::net::Ipv4Addr;
use std::sync::Arc;

use tokio::sync::{mpsc, watch};
use weave_common::store::Store;
use weave_common::swarm::TaskState;
use weave_common::types::{NetworkId, PeerId};
use weave_docker::engine::Engine;
use weave_gateway::Gateways;
use weave_ipam::{Init, Ipam};
use weave_labels::container_files::ContainerFiles;
use weave_labels::workloads::Workloads;
use weave_mesh::MeshEvent;
use weave_network::Networks;
use weave_policy::Enforcer;
use weave_services::Certainty;

use crate::calls::Drivers;
use crate::failed_starts::FailedStarts;
use crate::fixed_owners::FixedOwners;
use crate::handover::SwarmTasks;

/// Returns drivers that use both doubles and `engine`, and the guards that keep them alive.
pub(crate) fn drivers(engine: Engine) -> (Drivers, (NetworksGuard, IpamGuard)) {
    let (networks, networks_guard) = NetworksGuard::start();
    let (ipam, ipam_guard) = IpamGuard::start();
    let dir = networks_guard.dir.path();
    let files = ContainerFiles::of_empty_host(dir);
    let drivers = assemble(engine, networks, ipam, files, &Store::at(dir));
    (drivers, (networks_guard, ipam_guard))
}

/// Returns drivers that consist of these parts.
pub(crate) fn assemble(
    engine: Engine,
    networks: Networks,
    ipam: Ipam,
    files: ContainerFiles,
    store: &Store,
) -> Drivers {
    let paths = weave_common::paths::Paths::below("/nonexistent");
    Drivers {
        policy: Enforcer::in_memory(networks.clone()),
        gateways: Gateways::in_memory(networks.clone()),
        workloads: Workloads::new(engine.clone(), watch::channel(true).1, files.clone(), store),
        failed_starts: FailedStarts::of_idle_host(engine.clone(), files, store),
        networks,
        ipam,
        engine,
        datapath: weave_datapath::HostDatapath::unavailable(
            weave_datapath::DatapathError::Multiple(Vec::new()),
        ),
        interceptor: None,
        name_owners: None,
        fixed_owners: FixedOwners::default(),
        swarm_tasks: Arc::new(NoTasks),
        failed_waits: Arc::default(),
        repeated_starts: crate::repeated_starts::RepeatedStarts::new(&paths),
        paths,
    }
}

/// A swarm without running tasks.
#[derive(Debug)]
struct NoTasks;

impl SwarmTasks for NoTasks {
    fn find(&self, _: PeerId, _: &NetworkId, _: Ipv4Addr) -> Option<(TaskState, Certainty)> {
        None
    }
}

/// Owns the state directory of a [`Networks`] with in-memory devices.
pub(crate) struct NetworksGuard {
    pub(crate) dir: tempfile::TempDir,
}

impl NetworksGuard {
    pub(crate) fn start() -> (Networks, Self) {
        let dir = tempfile::tempdir().unwrap();
        (Networks::in_memory(dir.path()), Self { dir })
    }
}

/// Owns the state directory and event channel of an [`Ipam`] without other peers.
pub(crate) struct IpamGuard {
    _dir: tempfile::TempDir,
    _events: mpsc::Sender<MeshEvent>,
}

impl IpamGuard {
    pub(crate) fn start() -> (Ipam, Self) {
        let dir = tempfile::tempdir().unwrap();
        let config = weave_ipam::Config {
            me: PeerId::from_bytes([1; 16]),
            nickname: "host1".to_owned(),
            range: "10.32.0.0/12".parse().unwrap(),
            default_subnet: "10.32.0.0/12".parse().unwrap(),
            init: Init::Consensus { expected: 1 },
            takeover_after: None,
            may_be_stray: false,
        };
        let (events, mesh_events) = mpsc::channel(1);
        let ipam = Ipam::start(config, dir.path(), drop, mesh_events).unwrap();
        let guard = Self {
            _dir: dir,
            _events: events,
        };
        (ipam, guard)
    }
}
