//! The handles that the reconciliation tasks share.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;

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
use crate::plugin::sharing::SharingResolver;
use crate::policy::Enforcer;
use crate::sandbox::Mounts;
use crate::services::Services;

/// Delay before listing Docker's plugins again.
const RETRY_DELAY: Duration = Duration::from_secs(1);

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
    /// Returns the resolver that decides which hosts share a network.
    pub(super) fn sharing(&self) -> SharingResolver<'_> {
        SharingResolver {
            engine: &self.engine,
            ipam: &self.ipam,
            networks: &self.networks,
        }
    }

    /// Returns the name of the managed plugin, which is also the name of its drivers, or `None` if
    /// the daemon does not run as one. Retries until Docker lists the plugin.
    pub(super) async fn plugin_name(&self) -> Option<String> {
        let id = self.plugin.as_ref()?;

        loop {
            match self.engine.plugins().await {
                Ok(plugins) => match plugins.into_iter().find(|plugin| plugin.id == *id) {
                    Some(plugin) => return Some(plugin.name),
                    None => tracing::debug!("Docker does not list this plugin"),
                },
                Err(error) => tracing::debug!(%error, "failed to list Docker's plugins"),
            }
            sleep(RETRY_DELAY).await;
        }
    }
}
