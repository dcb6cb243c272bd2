//! The handles to all subsystems, for the modules that work with all of them.

use std::sync::Arc;
use std::time::Instant;

use tokio::sync::{Mutex, watch};
use weave_attach::Attachments;
use weave_catalog::Catalog;
use weave_common::paths::Paths;
use weave_common::store::Store;
use weave_common::types::PeerId;
use weave_common::warnings::Warnings;
use weave_config::{LegacySocket, LoadedSettings, Settings};
use weave_datapath::HostDatapath;
use weave_dns::{Dns, Interceptor};
use weave_docker::engine::Engine;
use weave_docker::mirror::Mirror;
use weave_gateway::{Egress, Gateways};
use weave_health::Health;
use weave_ipam::Ipam;
use weave_labels::container_files::ContainerFiles;
use weave_labels::workloads::Workloads;
use weave_mesh::Mesh;
use weave_network::Networks;
use weave_plugin::default_network::NameInSwarm;
use weave_plugin::scope::ScopeSelector;
use weave_plugin::sockets::Sockets;
use weave_policy::Enforcer;
use weave_proxy::Proxy;
use weave_sandbox::Mounts;
use weave_services::Services;
use weave_transport::path_mtu::PathMtus;

use crate::locals::Locals;
use crate::stages::Stages;

/// The settings, Docker's state and the subsystems of a running daemon.
#[derive(Debug)]
pub(crate) struct Subsystems {
    pub(crate) started: Instant,
    /// The settings at startup. Those that can be reloaded must be read from `loaded`.
    pub(crate) settings: Settings,
    /// The settings in effect.
    pub(crate) loaded: watch::Sender<LoadedSettings>,
    pub(crate) paths: Paths,
    pub(crate) store: Store,
    pub(crate) warnings: Warnings,
    /// A client for background tasks, whose timeout is too long for a caller to wait for.
    pub(crate) engine: Engine,
    pub(crate) docker: Mirror,
    /// The ID of the managed plugin, if the daemon runs as one.
    pub(crate) plugin: Option<String>,
    pub(crate) legacy_sockets: Vec<LegacySocket>,
    pub(crate) sockets: Arc<Sockets>,
    pub(crate) scope: ScopeSelector,
    /// Whether the default network should exist.
    pub(crate) wants_network: watch::Receiver<bool>,
    /// Whether the swarm has a network with the name of the default network.
    pub(crate) default_name: watch::Sender<NameInSwarm>,
    pub(crate) mesh: Mesh,
    pub(crate) datapath: Arc<HostDatapath>,
    pub(crate) path_mtus: Arc<Mutex<PathMtus>>,
    pub(crate) networks: Networks,
    pub(crate) policy: Enforcer,
    pub(crate) gateways: Gateways,
    pub(crate) egress: Egress,
    pub(crate) files: ContainerFiles,
    pub(crate) workloads: Workloads,
    /// The running containers, with their labels and endpoints.
    pub(crate) locals: watch::Sender<Locals>,
    pub(crate) mounts: Mounts,
    pub(crate) services: Services,
    pub(crate) health: Health,
    pub(crate) catalog: Catalog,
    pub(crate) ipam: Ipam,
    /// weaveDNS, if enabled.
    pub(crate) dns: Option<Dns>,
    pub(crate) interceptor: Option<Interceptor>,
    pub(crate) attachments: Attachments,
    pub(crate) proxy: Proxy,
}

impl Subsystems {
    pub(crate) fn stages(&self) -> Stages {
        Stages::new(self.dns.as_ref())
    }

    /// Frees the names of the hosts that an operator has removed.
    pub(crate) fn free_names_of(&self, hosts: impl IntoIterator<Item = PeerId>) {
        if let Some(dns) = &self.dns {
            hosts.into_iter().for_each(|host| dns.free_host(host));
        }
    }
}
