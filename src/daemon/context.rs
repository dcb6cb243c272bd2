//! The state that exists from the start of the daemon: settings, shared clients and plugin sockets.
//!
//! The sockets accept requests immediately. Those that need a driver wait until it has been built.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use tokio::sync::watch;
use tokio::task::JoinSet;

use super::readiness;
use crate::common::store::Store;
use crate::common::warnings::{Warning, Warnings};
use crate::config::{LegacySocket, Paths, Rejected, Scope, Settings};
use crate::control::toggles::Toggles;
use crate::docker::engine::Engine;
use crate::docker::mirror::Mirror;
use crate::plugin::calls::{Calls, Drivers};
use crate::plugin::scope::{Membership, ScopeSelector};
use crate::plugin::sockets::{self, Sockets};

/// The plugin sockets and the dependencies that all subsystems share.
#[derive(Debug)]
pub(super) struct DaemonContext {
    pub(super) settings: Settings,
    pub(super) rejected: Vec<Rejected>,
    pub(super) paths: Paths,
    /// The ID of the managed plugin, if the daemon runs as one.
    pub(super) plugin: Option<String>,
    pub(super) started: Instant,
    pub(super) store: Store,
    pub(super) engine: Engine,
    pub(super) docker: Mirror,
    pub(super) warnings: Warnings,
    pub(super) scope: ScopeSelector,
    /// The drivers, once they are built.
    pub(super) drivers: watch::Sender<Option<Drivers>>,
    pub(super) sockets: Arc<Sockets>,
    pub(super) toggles: Arc<Toggles>,
    /// Keeps the managed plugin's socket enabled. Dropping the sender would close it.
    _always: watch::Sender<bool>,
}

impl DaemonContext {
    /// Creates the context and serves the plugin sockets until `stopped` fires.
    pub(super) fn open(
        (settings, rejected): (Settings, Vec<Rejected>),
        paths: Paths,
        plugin: Option<String>,
        membership: Membership,
        stopped: &watch::Receiver<()>,
        tasks: &mut JoinSet<()>,
    ) -> Self {
        let store = Store::at(paths.state());
        let engine = Engine::new(paths.docker_socket());
        let docker = Mirror::start(engine.clone(), tasks);
        let warnings = Warnings::default();
        let scope = ScopeSelector::new(settings.scope, store.clone(), docker.swarm.clone());
        let (drivers, drivers_ready) = watch::channel(None);
        let sockets = Arc::new(Sockets::default());
        let toggles = load_toggles(&settings, &store, &warnings);
        let (always, is_wanted) = watch::channel(true);
        let mut listen = |path: PathBuf, calls, wanted| {
            let sockets = Arc::clone(&sockets);
            tasks.spawn(sockets::serve(
                path,
                calls,
                sockets,
                wanted,
                stopped.clone(),
            ));
        };
        if let Some(plugin) = &plugin {
            let calls = Calls::managed(scope.clone(), drivers_ready.clone());
            listen(paths.managed_socket(plugin), calls, is_wanted);
        }
        for legacy in toggles.sockets() {
            let local = watch::channel(Some(Scope::Local)).1;
            let calls = Calls::new(local, drivers_ready.clone());
            listen(legacy_socket(&paths, *legacy), calls, toggles.plugin());
        }
        let deciding = scope.clone();
        tasks.spawn(async move { deciding.decide(membership).await });
        Self {
            settings,
            rejected,
            paths,
            plugin,
            started: Instant::now(),
            store,
            engine,
            docker,
            warnings,
            scope,
            drivers,
            sockets,
            toggles: Arc::new(toggles),
            _always: always,
        }
    }

    /// Notifies the service manager once every enabled socket is bound or has failed to bind.
    pub(super) fn notify_when_ready(&self) -> impl Future<Output = ()> + Send + use<> {
        let legacy = if *self.toggles.plugin().borrow() {
            self.toggles.sockets().len()
        } else {
            0
        };
        let wanted = legacy + usize::from(self.plugin.is_some());
        let sockets = Arc::clone(&self.sockets);
        async move {
            sockets.known(wanted).await;
            readiness::notify_ready();
        }
    }
}

fn load_toggles(settings: &Settings, store: &Store, warnings: &Warnings) -> Toggles {
    let mut sockets = settings.legacy_sockets.clone();
    if settings.default_network && !sockets.contains(&LegacySocket::Weavemesh) {
        // The default network uses the `weavemesh` driver.
        sockets.push(LegacySocket::Weavemesh);
    }
    let (toggles, load_error) = Toggles::load(store.clone(), &sockets);
    if let Some(error) = load_error {
        let remedy = "remove the file and repeat `weave launch-plugin` or `weave stop-plugin`";
        warnings.set("parts", Warning::new(error.to_string(), remedy));
    }
    toggles
}

fn legacy_socket(paths: &Paths, legacy: LegacySocket) -> PathBuf {
    paths
        .legacy_plugins()
        .join(format!("{}.sock", legacy.name()))
}
