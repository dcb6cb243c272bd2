//! What is there from the daemon's first moment on: what answers Docker, and what all parts need. Docker's calls wait for the
//! parts that are built meanwhile.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use tokio::sync::watch;

use super::readiness;
use super::report::Sockets;
use super::switched_parts::{self, Parts};
use crate::config::{LegacySocket, Paths, Rejected, Scope, Settings};
use crate::control::{Warning, Warnings};
use crate::docker::engine::Engine;
use crate::docker::mirror::Mirror;
use crate::docker::plugin::calls::{Calls, Drivers};
use crate::docker::plugin::scope::{Membership, ScopeKeeper};
use crate::store::Store;
use crate::task::Tasks;

/// The plugin's sockets, what their answers depend on, and what all parts need.
#[derive(Debug)]
pub(super) struct Front {
    pub(super) settings: Settings,
    pub(super) rejected: Vec<Rejected>,
    pub(super) paths: Paths,
    /// The identifier of the managed plugin, if the daemon is one.
    pub(super) plugin: Option<String>,
    pub(super) started: Instant,
    pub(super) store: Store,
    pub(super) engine: Engine,
    pub(super) docker: Mirror,
    pub(super) warnings: Warnings,
    pub(super) scope: ScopeKeeper,
    /// The drivers, once they are built.
    pub(super) drivers: watch::Sender<Option<Drivers>>,
    pub(super) sockets: Arc<Sockets>,
    pub(super) parts: Parts,
    /// Keeps the socket of the managed plugin wanted.
    _always: watch::Sender<bool>,
}

impl Front {
    /// Listens on the plugin's sockets until `stopped`.
    pub(super) fn open(
        (settings, rejected): (Settings, Vec<Rejected>),
        paths: Paths,
        plugin: Option<String>,
        membership: Membership,
        stopped: &watch::Receiver<()>,
        tasks: &mut Tasks,
    ) -> Self {
        let store = Store::at(paths.state());
        let engine = Engine::new(paths.docker_socket());
        let docker = Mirror::start(engine.clone(), tasks);
        let warnings = Warnings::default();
        let scope = ScopeKeeper::new(settings.scope, store.clone(), docker.swarm.clone());
        let (drivers, drivers_ready) = watch::channel(None);
        let sockets = Arc::new(Sockets::default());
        let parts = load_parts(&settings, &store, &warnings);
        let (always, is_wanted) = watch::channel(true);
        let mut listen = |path: PathBuf, calls, wanted| {
            let sockets = Arc::clone(&sockets);
            tasks.spawn(switched_parts::serve(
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
        for legacy in parts.sockets() {
            let local = watch::channel(Some(Scope::Local)).1;
            let calls = Calls::new(local, drivers_ready.clone());
            listen(legacy_socket(&paths, *legacy), calls, parts.plugin());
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
            parts,
            _always: always,
        }
    }

    /// Tells the service manager when all wanted sockets are served, or cannot be.
    pub(super) fn tell_ready(&self) -> impl Future<Output = ()> + Send + use<> {
        let legacy = match *self.parts.plugin().borrow() {
            true => self.parts.sockets().len(),
            false => 0,
        };
        let wanted = legacy + usize::from(self.plugin.is_some());
        let sockets = Arc::clone(&self.sockets);
        async move {
            sockets.known(wanted).await;
            readiness::tell();
        }
    }
}

fn load_parts(settings: &Settings, store: &Store, warnings: &Warnings) -> Parts {
    let mut sockets = settings.legacy_sockets.clone();
    if settings.default_network && !sockets.contains(&LegacySocket::Weavemesh) {
        // Its driver.
        sockets.push(LegacySocket::Weavemesh);
    }
    let (parts, lost) = Parts::load(store.clone(), &sockets);
    if let Some(error) = lost {
        let remedy = "remove the file and repeat `weave launch-plugin` or `weave stop-plugin`";
        warnings.set("parts", Warning::new(error.to_string(), remedy));
    }
    parts
}

fn legacy_socket(paths: &Paths, legacy: LegacySocket) -> PathBuf {
    paths
        .legacy_plugins()
        .join(format!("{}.sock", legacy.name()))
}
