//! The handles from which the reconciliation tasks are started.

use std::sync::Arc;

use tokio::sync::watch;

use super::plugin_name::PluginName;
use crate::attach::Attachments;
use crate::common::store::Store;
use crate::common::warnings::Warnings;
use crate::config::{LegacySocket, LoadedSettings, Paths, Settings};
use crate::datapath::HostDatapath;
use crate::dns::{Dns, Interceptor};
use crate::docker::engine::Engine;
use crate::docker::mirror::Mirror;
use crate::docker::workloads::Workloads;
use crate::gateway::Gateways;
use crate::health::Health;
use crate::ipam::Ipam;
use crate::mesh::Mesh;
use crate::network::Networks;
use crate::plugin::scope::ScopeSelector;
use crate::policy::Enforcer;
use crate::sandbox::Mounts;
use crate::services::Services;

/// Docker's state, and the subsystems that must follow it.
#[derive(Debug)]
pub(crate) struct Context {
    /// The settings at startup. Those that can be reloaded must be read from `loaded`.
    pub(crate) settings: Settings,
    pub(crate) loaded: watch::Receiver<LoadedSettings>,
    pub(crate) paths: Paths,
    pub(crate) store: Store,
    pub(crate) warnings: Warnings,
    pub(crate) engine: Engine,
    pub(crate) docker: Mirror,
    /// The ID of the managed plugin, if the daemon runs as one.
    pub(crate) plugin: Option<String>,
    pub(crate) legacy_sockets: Vec<LegacySocket>,
    pub(crate) scope: ScopeSelector,
    /// Whether the default network should exist.
    pub(crate) wants_network: watch::Receiver<bool>,
    pub(crate) mesh: Mesh,
    pub(crate) datapath: Arc<HostDatapath>,
    pub(crate) networks: Networks,
    pub(crate) policy: Enforcer,
    pub(crate) gateways: Gateways,
    pub(crate) workloads: Workloads,
    pub(crate) mounts: Mounts,
    pub(crate) services: Services,
    pub(crate) health: Health,
    pub(crate) ipam: Ipam,
    /// weaveDNS, if enabled.
    pub(crate) dns: Option<Dns>,
    pub(crate) interceptor: Option<Interceptor>,
    pub(crate) attachments: Attachments,
}

impl Context {
    pub(super) fn plugin_name(&self) -> PluginName {
        PluginName {
            engine: self.engine.clone(),
            id: self.plugin.clone(),
        }
    }
}
