//! The state that exists from the start of the daemon: settings, shared clients and plugin sockets.
//!
//! The sockets accept requests immediately, because Docker disables a plugin that is slow to
//! respond. Requests that need a driver wait until it has been built.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use weave_common::paths::Paths;
use weave_common::store::Store;
use weave_common::warnings::{WarningSource, Warnings};
use weave_config::{LegacySocket, LoadedSettings, Scope, Settings};
use weave_docker::engine::Engine;
use weave_docker::mirror::Mirror;
use weave_linux::notify::{Channel, Message};
use weave_plugin::calls::{Calls, Drivers};
use weave_plugin::scope::{Membership, ScopeSelector};
use weave_plugin::sockets::{self, Sockets};

use crate::control::toggles::Toggles;

/// The plugin sockets and the dependencies that all subsystems share.
#[derive(Debug)]
pub(super) struct DaemonContext {
    /// The settings at startup, with which the subsystems are constructed.
    pub(super) settings: Settings,
    /// The settings in effect, which a reload replaces.
    pub(super) loaded: watch::Sender<LoadedSettings>,
    /// Notified when a command asks the daemon to restart.
    pub(super) restart: Arc<Notify>,
    pub(super) paths: Paths,
    /// The ID of the managed plugin, if the daemon runs as one.
    pub(super) plugin: Option<String>,
    pub(super) started: Instant,
    /// The store for state that survives a reboot.
    pub(super) store: Store,
    /// The store for state that lasts as long as the kernel's devices do.
    pub(super) runtime_store: Store,
    pub(super) engine: Engine,
    pub(super) docker: Mirror,
    pub(super) warnings: Warnings,
    /// The warning about the filter for VXLAN senders, which is installed before its task starts.
    pub(super) failed_filter: WarningSource,
    /// The outage for a password that was refused, which a reload can end.
    pub(super) refused_password: WarningSource,
    pub(super) scope: ScopeSelector,
    /// The drivers, once they are built.
    pub(super) drivers: watch::Sender<Option<Drivers>>,
    pub(super) sockets: Arc<Sockets>,
    pub(super) toggles: Arc<Toggles>,
    /// Keeps the managed plugin's socket enabled. Dropping the sender would close it.
    managed_socket_enabled: watch::Sender<bool>,
}

impl DaemonContext {
    /// Creates the context and serves the plugin sockets until `stopped` fires.
    pub(super) fn open(
        loaded: LoadedSettings,
        paths: Paths,
        store: Store,
        plugin: Option<String>,
        membership: Membership,
        stopped: &watch::Receiver<()>,
        tasks: &mut JoinSet<()>,
    ) -> Self {
        let settings = loaded.settings.clone();
        let runtime_store = store.beside(paths.run().join("weave"));
        let engine = Engine::new(paths.docker_socket());
        let docker = Mirror::start(
            engine.for_background(),
            paths.clone(),
            &runtime_store,
            tasks,
        );
        let warnings = Warnings::default();
        let scope = ScopeSelector::new(settings.scope, store.clone(), docker.swarm.clone());
        let toggles = load_toggles(&settings, &store);

        let context = Self {
            settings,
            loaded: watch::Sender::new(loaded),
            restart: Arc::default(),
            paths,
            plugin,
            started: Instant::now(),
            store,
            runtime_store,
            engine,
            docker,
            failed_filter: warnings.source("vxlan filter"),
            refused_password: warnings.source("password"),
            warnings,
            scope,
            drivers: watch::Sender::new(None),
            sockets: Arc::default(),
            toggles: Arc::new(toggles),
            managed_socket_enabled: watch::Sender::new(true),
        };
        context.serve_sockets(stopped, tasks);

        // The decision may have to wait for Docker, so it must not hold up the rest of startup.
        let scope = context.scope.clone();
        tasks.spawn(async move { scope.decide(membership).await });

        context
    }

    /// Spawns a server for the managed plugin's socket and for each legacy socket.
    fn serve_sockets(&self, stopped: &watch::Receiver<()>, tasks: &mut JoinSet<()>) {
        if let Some(plugin) = &self.plugin {
            tasks.spawn(sockets::serve(
                self.paths.managed_socket(plugin),
                Calls::managed(self.scope.clone(), self.drivers.subscribe()),
                Arc::clone(&self.sockets),
                self.managed_socket_enabled.subscribe(),
                stopped.clone(),
            ));
        }

        for legacy in self.toggles.sockets() {
            tasks.spawn(sockets::serve(
                legacy_socket(&self.paths, *legacy),
                Calls::with_scope(Scope::Local, self.drivers.subscribe()),
                Arc::clone(&self.sockets),
                self.toggles.plugin(),
                stopped.clone(),
            ));
        }
    }

    /// Notifies the service manager once every enabled socket is bound or has failed to bind.
    pub(super) fn notify_when_ready(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut enabled = usize::from(self.plugin.is_some());
        if *self.toggles.plugin().borrow() {
            enabled += self.toggles.sockets().len();
        }

        let sockets = Arc::clone(&self.sockets);
        async move {
            sockets.wait_for_binds(enabled).await;
            notify_ready();
        }
    }
}

/// Tells systemd, if it has started the daemon, to start the units that follow, such as Docker.
fn notify_ready() {
    let notify = |systemd: Channel| systemd.send(&Message::Ready);
    if let Err(error) = Channel::to_systemd().and_then(|systemd| systemd.map_or(Ok(()), notify)) {
        tracing::error!(%error, "failed to notify the service manager of readiness");
    }
}

/// Loads the components' switches.
fn load_toggles(settings: &Settings, store: &Store) -> Toggles {
    let mut sockets = settings.legacy_sockets.clone();
    if settings.default_network && !sockets.contains(&LegacySocket::Weavemesh) {
        // The default network uses the `weavemesh` driver.
        sockets.push(LegacySocket::Weavemesh);
    }

    Toggles::load(store.clone(), &sockets)
}

fn legacy_socket(paths: &Paths, legacy: LegacySocket) -> PathBuf {
    paths
        .legacy_plugins()
        .join(format!("{}.sock", legacy.name()))
}
