//! Selects the network driver's scope: local (standalone host) or global (swarm).
//!
//! A managed plugin has a single scope, which Docker reads only when it starts the plugin. Most
//! users need the scope that matches their Engine, so by default one plugin serves both. To change
//! scope, the plugin exits and Docker restarts it.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tracing::{debug, info};
use weave_common::store::{Discard, Document, Store};
use weave_common::warnings::{Code, Warning};
use weave_config::Scope;
use weave_docker::engine::Engine;
use weave_docker::mirror::Swarm;

/// How long to wait for Docker to report its swarm state when the files on disk are inconclusive.
/// When the plugin is first enabled, the API is up and responds within milliseconds.
const SWARM_STATE_TIMEOUT: Duration = Duration::from_secs(2);

/// How long the swarm state must require a different scope before the plugin restarts. A join in
/// progress may still fail.
const RESTART_DEBOUNCE: Duration = Duration::from_secs(2);

/// The recent restarts for a change of scope, as Unix timestamps in seconds.
const RESTARTS_DOCUMENT: Document<Vec<u64>, Discard> = Document::new("scope-restarts");

/// How long after a restart the swarm files on disk are distrusted. When Docker leaves a swarm, it
/// reports the change first and removes the files last.
const RECENT_RESTART: Duration = Duration::from_secs(60);

/// How long requests from before a restart may still arrive after the Engine has read the new
/// scope. It retries them after one second and then after two (moby, `pkg/plugins/client.go`).
const STALE_REQUEST_WINDOW: Duration = Duration::from_secs(2);

/// Maximum number of restarts within [`RESTART_LIMIT_WINDOW`]. This prevents a restart loop if
/// Docker's swarm state at plugin startup keeps contradicting what it reports later.
const MAX_RESTARTS: usize = 3;
const RESTART_LIMIT_WINDOW: Duration = Duration::from_secs(600);

/// Swarm membership according to Docker's files on disk.
#[derive(Debug, Clone, Copy)]
pub struct Membership {
    /// Whether the host is in a swarm.
    pub is_member: bool,
    /// Whether the files are known to belong to the running Docker daemon.
    pub is_certain: bool,
}

/// Selects the scope once, then detects when it no longer matches the swarm state. Clones share the
/// same state.
#[derive(Debug, Clone)]
pub struct ScopeSelector {
    setting: Scope,
    store: Store,
    decided: watch::Sender<Option<Scope>>,
    /// The swarm state that Docker last reported.
    swarm: watch::Receiver<Option<Swarm>>,
    /// When the Engine first requested the scope from this process.
    announced: Arc<OnceLock<Instant>>,
}

impl ScopeSelector {
    /// Creates a selector. Any `setting` other than [`Scope::Auto`] fixes the scope immediately.
    pub fn new(setting: Scope, store: Store, swarm: watch::Receiver<Option<Swarm>>) -> Self {
        let decided = match setting {
            Scope::Auto => None,
            fixed => Some(fixed),
        };

        Self {
            setting,
            store,
            decided: watch::Sender::new(decided),
            swarm,
            announced: Arc::default(),
        }
    }

    /// Returns a receiver for the selected scope, which is `None` until it is local or global.
    pub fn subscribe(&self) -> watch::Receiver<Option<Scope>> {
        self.decided.subscribe()
    }

    /// Selects the scope from swarm membership, unless the setting fixes it.
    ///
    /// If the files on disk are unreliable, as they are right after a restart for a scope change,
    /// this waits briefly for Docker to report its swarm state.
    pub async fn decide(&self, membership: Membership) {
        if self.setting != Scope::Auto {
            return;
        }

        let on_disk = scope_for_membership(membership.is_member);
        let scope = if membership.is_certain && !self.has_just_restarted() {
            on_disk
        } else {
            debug!(%on_disk, "the swarm files may be outdated; waiting for Docker's swarm state");
            self.wait_for_reported_scope().await.unwrap_or(on_disk)
        };

        self.decided.send_replace(Some(scope));
        info!(%scope, "selected the network scope");
    }

    /// Returns the scope that Docker's swarm state requires, if Docker reports it in time.
    async fn wait_for_reported_scope(&self) -> Option<Scope> {
        let mut swarm = self.swarm.clone();
        let reported = swarm.wait_for(|now| required_scope(now).is_some());

        let Ok(Ok(state)) = timeout(SWARM_STATE_TIMEOUT, reported).await else {
            return None;
        };
        required_scope(&state)
    }

    /// Records that the Engine has requested the scope.
    pub(super) fn set_announced(&self) {
        self.announced.get_or_init(Instant::now);
    }

    /// Returns whether a new network that no swarm manager has allocated would get a scope that no
    /// longer matches the Engine's swarm membership. It would keep that scope permanently.
    pub(super) async fn is_changing(&self, engine: &Engine) -> bool {
        if self.setting != Scope::Auto {
            return false;
        }

        // Requests that began before the Engine read the new scope still use the old one. With
        // global scope, a request for an unallocated network can only be one of those.
        let is_global = *self.decided.borrow() == Some(Scope::Global);
        let announced = self.announced.get();
        let may_be_stale =
            is_global || announced.is_none_or(|at| at.elapsed() < STALE_REQUEST_WINDOW);
        if may_be_stale && self.has_just_restarted() {
            return true;
        }

        // Installers create a network before the event of their `docker swarm init` has reached us.
        let swarm = match engine.info().await {
            Ok(info) => Some(Swarm {
                info: info.swarm,
                ..Swarm::default()
            }),
            Err(_) => self.swarm.borrow().clone(),
        };
        self.pending_scope(&swarm).is_some()
    }

    /// Returns a warning for the operator if the scope no longer matches the swarm state.
    pub fn warning(&self) -> Option<Warning> {
        let change = match self.pending_scope(&self.swarm.borrow())? {
            Scope::Global => "has joined a swarm; its networks are still local",
            _ => "has left its swarm; its networks are still global",
        };

        let message = format!("this engine {change} (WEAVE_SCOPE=auto)");
        let remedy = "disable and enable the plugin to change the scope";
        Some(Warning::new(Code::SCOPE_OUTDATED, message, remedy))
    }

    /// Waits until the plugin must exit to change its scope. Docker restarts a managed plugin that
    /// exits, and only then requests the scope again.
    pub async fn outdated(&self) {
        let mut swarm = self.swarm.clone();
        loop {
            // Both waits fail only at shutdown.
            let _ = swarm
                .wait_for(|now| self.pending_scope(now).is_some())
                .await;

            let reverted = swarm.wait_for(|now| self.pending_scope(now).is_none());
            if timeout(RESTART_DEBOUNCE, reverted).await.is_ok() {
                debug!("the swarm state matches the scope again; not restarting");
                continue;
            }

            if self.try_record_restart() {
                return;
            }

            // No restart is allowed. The operator is notified by `warning`.
            let _ = swarm
                .wait_for(|now| self.pending_scope(now).is_none())
                .await;
        }
    }

    /// Returns the scope that `swarm` requires, if it differs from the selected one.
    fn pending_scope(&self, swarm: &Option<Swarm>) -> Option<Scope> {
        let decided = (*self.decided.borrow())?;
        let required = required_scope(swarm)?;
        if self.setting != Scope::Auto || required == decided {
            return None;
        }
        Some(required)
    }

    /// Records a restart. Returns `false` if the limit is reached or the record cannot be saved.
    fn try_record_restart(&self) -> bool {
        let Some(restarts) = with_restart(self.restarts(), now()) else {
            debug!("too many recent restarts to change the scope");
            return false;
        };

        // Without the record, nothing would stop a restart loop.
        if let Err(error) = RESTARTS_DOCUMENT.save(&self.store, &restarts) {
            debug!(%error, "failed to record a restart; not changing the scope");
            return false;
        }
        true
    }

    fn has_just_restarted(&self) -> bool {
        let last_restart = self.restarts().pop();
        last_restart.is_some_and(|at| at.abs_diff(now()) < RECENT_RESTART.as_secs())
    }

    fn restarts(&self) -> Vec<u64> {
        RESTARTS_DOCUMENT.load(&self.store)
    }
}

/// Returns the scope that matches the swarm state, if that state is known.
fn required_scope(swarm: &Option<Swarm>) -> Option<Scope> {
    swarm.as_ref()?.info.is_member().map(scope_for_membership)
}

const fn scope_for_membership(is_member: bool) -> Scope {
    if is_member {
        Scope::Global
    } else {
        Scope::Local
    }
}

/// Returns the recent restarts with `now` appended, or `None` if the limit is reached.
fn with_restart(mut restarts: Vec<u64>, now: u64) -> Option<Vec<u64>> {
    restarts.retain(|restart| restart.abs_diff(now) < RESTART_LIMIT_WINDOW.as_secs());
    if restarts.len() >= MAX_RESTARTS {
        return None;
    }

    restarts.push(now);
    Some(restarts)
}

/// Returns the current Unix time in seconds.
fn now() -> u64 {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    now.unwrap_or_default().as_secs()
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;
    use weave_docker::testing::FakeEngine;

    use super::*;

    /// Returns a selector and the sender that reports Docker's swarm state to it.
    fn selector(
        dir: &tempfile::TempDir,
        setting: Scope,
    ) -> (ScopeSelector, watch::Sender<Option<Swarm>>) {
        let (engine, swarm) = watch::channel(None);
        let store = Store::open(dir.path()).unwrap();
        (ScopeSelector::new(setting, store, swarm), engine)
    }

    fn swarm(state: &str) -> Option<Swarm> {
        let mut swarm = Swarm::default();
        swarm.info.local_node_state = state.to_owned();
        Some(swarm)
    }

    fn certainly(is_member: bool) -> Membership {
        Membership {
            is_member,
            is_certain: true,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn auto_is_global_in_a_swarm_and_local_on_a_standalone_host() {
        let (certain, uncertain) = (true, false);
        for (is_member, is_certain, reported, expected, takes) in [
            // Docker does not respond while it is starting.
            (true, certain, None, Scope::Global, Duration::ZERO),
            (false, certain, None, Scope::Local, Duration::ZERO),
            // The files may be left over from another Docker daemon.
            (
                false,
                uncertain,
                swarm("active"),
                Scope::Global,
                Duration::ZERO,
            ),
            (
                true,
                uncertain,
                swarm("inactive"),
                Scope::Local,
                Duration::ZERO,
            ),
            // A busy Docker daemon may not respond in time.
            (
                true,
                uncertain,
                swarm("error"),
                Scope::Global,
                SWARM_STATE_TIMEOUT,
            ),
            (false, uncertain, None, Scope::Local, SWARM_STATE_TIMEOUT),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let (selector, engine) = selector(&dir, Scope::Auto);
            assert_eq!(*selector.subscribe().borrow(), None);
            engine.send_replace(reported);
            let begin = Instant::now();
            let membership = Membership {
                is_member,
                is_certain,
            };
            selector.decide(membership).await;
            assert_eq!(*selector.subscribe().borrow(), Some(expected));
            assert_eq!((begin.elapsed(), selector.warning()), (takes, None));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn plugin_restarts_after_a_lasting_membership_change() {
        for (state, before, after) in [
            ("active", false, Scope::Global),
            ("inactive", true, Scope::Local),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let (selector, engine) = selector(&dir, Scope::Auto);
            selector.decide(certainly(before)).await;
            engine.send_replace(swarm("error"));
            assert_eq!(selector.warning(), None);
            engine.send_replace(swarm(state));
            let warning = selector.warning().unwrap();
            assert!(
                warning.remedy.contains("disable and enable the plugin"),
                "{warning}"
            );
            selector.outdated().await;
            // When Docker leaves a swarm, it removes its files last.
            let (next, engine) = self::selector(&dir, Scope::Auto);
            engine.send_replace(swarm(state));
            next.decide(certainly(before)).await;
            assert_eq!(*next.subscribe().borrow(), Some(after));
        }
        // Joining failed.
        let dir = tempfile::tempdir().unwrap();
        let (selector, engine) = selector(&dir, Scope::Auto);
        selector.decide(certainly(false)).await;
        engine.send_replace(swarm("pending"));
        let failure = async {
            sleep(RESTART_DEBOUNCE / 2).await;
            engine.send_replace(swarm("inactive"));
            sleep(10 * RESTART_DEBOUNCE).await;
        };
        tokio::select! {
            () = selector.outdated() => panic!("it has the right scope"),
            () = failure => {}
        }
    }

    #[tokio::test]
    async fn networks_are_refused_while_the_engine_may_use_the_old_scope() {
        for (state, was_member) in [("active", false), ("inactive", true)] {
            let info = format!(r#"{{"Swarm":{{"LocalNodeState":"{state}"}}}}"#);
            let fake = FakeEngine::start(None, [("/info", info)]);
            let engine = fake.engine().with_timeout(Duration::from_secs(600));
            let dir = tempfile::tempdir().unwrap();
            let (old, _events) = selector(&dir, Scope::Auto);
            old.decide(certainly(was_member)).await;
            old.set_announced();
            assert!(old.is_changing(&engine).await, "{state}");

            assert!(old.try_record_restart());
            let (new, events) = selector(&dir, Scope::Auto);
            events.send_replace(swarm(state));
            new.decide(certainly(!was_member)).await;
            assert!(new.is_changing(&engine).await, "{state}");
            new.set_announced();
            sleep(STALE_REQUEST_WINDOW).await;
            assert_eq!(new.is_changing(&engine).await, !was_member, "{state}");

            let (fixed, _events) = selector(&dir, Scope::Local);
            assert!(!fixed.is_changing(&engine).await, "{state}");
        }
    }

    #[test]
    fn restarts_are_rate_limited() {
        let mut restarts = Vec::new();
        for now in [1000, 1001, 1002] {
            restarts = with_restart(restarts, now).unwrap();
        }
        assert_eq!(with_restart(restarts.clone(), 1003), None);
        assert_eq!(with_restart(restarts, 1601), Some(vec![1002, 1601]));
    }

    #[tokio::test]
    async fn explicit_scope_applies_immediately() {
        let dir = tempfile::tempdir().unwrap();
        let (selector, engine) = selector(&dir, Scope::Global);
        assert_eq!(*selector.subscribe().borrow(), Some(Scope::Global));
        engine.send_replace(swarm("inactive"));
        assert_eq!(selector.warning(), None);
    }
}
