//! Decides the scope of networks: the Engine's own (local) or the swarm's (global).
//!
//! A managed plugin has one scope, which the Engine reads when it starts the plugin.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use crate::config::Scope;
use crate::docker::engine::Engine;
use crate::docker::mirror::Swarm;
use crate::store::Store;

/// How long the Engine may take to say whether it is in a swarm, where nothing else tells it. At the first start its API is
/// up and answers within milliseconds.
const TIME_LIMIT: Duration = Duration::from_secs(2);

/// How long the Engine's place in a swarm must ask for another scope before the plugin starts anew:
/// joining may yet fail.
const SETTLE: Duration = Duration::from_secs(2);

/// The document that remembers when the plugin ended itself, in seconds since 1970.
const ENDS: &str = "scope-ends";

/// How long the Engine may take to start the plugin again. An Engine that leaves a swarm says so first, and removes its files
/// last.
const RESTART: Duration = Duration::from_secs(60);

/// How long requests from before a restart may still arrive after the Engine has read the new
/// scope. It retries them after one second and then after two (moby, `pkg/plugins/client.go`).
const STALE_REQUESTS: Duration = Duration::from_secs(2);

/// How often the plugin may end itself within [`ENDS_WITHIN`]: an Engine that says one thing when the
/// plugin starts and another later must not keep it from running.
const MAX_ENDS: usize = 3;
const ENDS_WITHIN: Duration = Duration::from_secs(600);

/// What the Engine's files say of its place in a swarm.
#[derive(Debug, Clone, Copy)]
pub struct Membership {
    /// Whether the host is in a swarm.
    pub is_member: bool,
    /// Whether the files are certainly the Engine's.
    pub is_certain: bool,
}

/// Decides the scope once and watches whether it would be decided otherwise; cloning gives
/// another handle.
#[derive(Debug, Clone)]
pub struct ScopeKeeper {
    setting: Scope,
    store: Store,
    decided: watch::Sender<Option<Scope>>,
    /// The Engine's swarm, as the Engine told last.
    swarm: watch::Receiver<Option<Swarm>>,
    /// When the Engine first requested the scope from this process.
    announced: Arc<OnceLock<Instant>>,
}

impl ScopeKeeper {
    /// A keeper of this setting.
    pub fn new(setting: Scope, store: Store, swarm: watch::Receiver<Option<Swarm>>) -> Self {
        Self {
            setting,
            store,
            decided: watch::Sender::new((setting != Scope::Auto).then_some(setting)),
            swarm,
            announced: Arc::default(),
        }
    }

    /// The decision, as soon as there is one: local or global.
    pub fn subscribe(&self) -> watch::Receiver<Option<Scope>> {
        self.decided.subscribe()
    }

    /// Decides: by the setting, else by whether the host is in a swarm. Where the files leave that open, as when the plugin has
    /// just ended because of it, the Engine is waited for.
    pub async fn decide(&self, membership: Membership) {
        if self.setting != Scope::Auto {
            return;
        }
        let on_disk = of_membership(membership.is_member);
        let scope = match membership.is_certain && !self.has_just_ended() {
            true => on_disk,
            false => {
                let mut swarm = self.swarm.clone();
                let told = swarm.wait_for(|now| asked_for(now).is_some());
                let told = timeout(TIME_LIMIT, told).await.ok();
                told.and_then(|told| asked_for(&*told.ok()?))
                    .unwrap_or(on_disk)
            }
        };
        self.decided.send_replace(Some(scope));
        tracing::info!(%scope, "scope decided");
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
        let may_be_stale = is_global || announced.is_none_or(|at| at.elapsed() < STALE_REQUESTS);
        if may_be_stale && self.has_just_ended() {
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
        self.other(&swarm).is_some()
    }

    /// What an operator should do, where the decision no longer fits.
    pub fn warning(&self) -> Option<String> {
        let change = match self.other(&self.swarm.borrow())? {
            Scope::Global => "has joined a swarm; its networks are still local",
            _ => "has left its swarm; its networks are still global",
        };
        Some(format!(
            "this engine {change} (WEAVE_SCOPE=auto): disable and enable the plugin to change that"
        ))
    }

    /// Waits until the plugin must start anew to have the right scope. The Engine starts a managed plugin again whose
    /// process has ended, and only then asks for its scope.
    pub async fn outdated(&self) {
        let mut swarm = self.swarm.clone();
        loop {
            // Both fail when the daemon ends.
            let _ = swarm.wait_for(|now| self.other(now).is_some()).await;
            let fits = swarm.wait_for(|now| self.other(now).is_none());
            if timeout(SETTLE, fits).await.is_err() {
                if self.may_end() {
                    return;
                }
                // The warning tells what to do.
                let _ = swarm.wait_for(|now| self.other(now).is_none()).await;
            }
        }
    }

    /// The scope that the plugin should have in place of the one it has.
    fn other(&self, swarm: &Option<Swarm>) -> Option<Scope> {
        let decided = (*self.decided.borrow())?;
        let wanted = asked_for(swarm)?;
        (self.setting == Scope::Auto && decided != wanted).then_some(wanted)
    }

    /// Whether the plugin may end itself once more; takes note of it, without which it may not.
    fn may_end(&self) -> bool {
        let ends = with_end(self.ends(), now());
        ends.is_some_and(|ends| self.store.save(ENDS, &ends).is_ok())
    }

    fn has_just_ended(&self) -> bool {
        let last_end = self.ends().pop();
        last_end.is_some_and(|at| at.abs_diff(now()) < RESTART.as_secs())
    }

    fn ends(&self) -> Vec<u64> {
        self.store.load(ENDS).ok().flatten().unwrap_or_default()
    }
}

/// The scope that fits the Engine's place in a swarm, where it is known.
fn asked_for(swarm: &Option<Swarm>) -> Option<Scope> {
    swarm.as_ref()?.info.is_member().map(of_membership)
}

const fn of_membership(is_member: bool) -> Scope {
    match is_member {
        true => Scope::Global,
        false => Scope::Local,
    }
}

/// The plugin's recent ends and one more now; `None` where there have been too many.
fn with_end(mut ends: Vec<u64>, now: u64) -> Option<Vec<u64>> {
    ends.retain(|end| end.abs_diff(now) < ENDS_WITHIN.as_secs());
    (ends.len() < MAX_ENDS).then(|| {
        ends.push(now);
        ends
    })
}

/// Seconds since 1970.
fn now() -> u64 {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    now.unwrap_or_default().as_secs()
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;
    use crate::docker::engine::tests::FakeEngine;

    /// A keeper, and the Engine that tells it of its swarm.
    fn keeper(
        dir: &tempfile::TempDir,
        setting: Scope,
    ) -> (ScopeKeeper, watch::Sender<Option<Swarm>>) {
        let (engine, swarm) = watch::channel(None);
        let store = Store::open(dir.path()).unwrap();
        (ScopeKeeper::new(setting, store, swarm), engine)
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
    async fn auto_is_global_in_a_swarm_and_local_on_a_lone_engine() {
        let (certain, uncertain) = (true, false);
        for (is_member, is_certain, told, expected, takes) in [
            // An Engine that starts does not answer.
            (true, certain, None, Scope::Global, Duration::ZERO),
            (false, certain, None, Scope::Local, Duration::ZERO),
            // The files may be another Engine's, from before.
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
            // A busy one may not answer at the first start.
            (true, uncertain, swarm("error"), Scope::Global, TIME_LIMIT),
            (false, uncertain, None, Scope::Local, TIME_LIMIT),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let (keeper, engine) = keeper(&dir, Scope::Auto);
            assert_eq!(*keeper.subscribe().borrow(), None);
            engine.send_replace(told);
            let begin = Instant::now();
            let membership = Membership {
                is_member,
                is_certain,
            };
            keeper.decide(membership).await;
            assert_eq!(*keeper.subscribe().borrow(), Some(expected));
            assert_eq!((begin.elapsed(), keeper.warning()), (takes, None));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_plugin_starts_anew_when_the_engine_joins_or_leaves_for_good() {
        for (state, before, after) in [
            ("active", false, Scope::Global),
            ("inactive", true, Scope::Local),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let (keeper, engine) = keeper(&dir, Scope::Auto);
            keeper.decide(certainly(before)).await;
            engine.send_replace(swarm("error"));
            assert_eq!(keeper.warning(), None);
            engine.send_replace(swarm(state));
            let warning = keeper.warning().unwrap();
            assert!(
                warning.contains("disable and enable the plugin"),
                "{warning}"
            );
            keeper.outdated().await;
            // An Engine that leaves a swarm removes its files last.
            let (next, engine) = self::keeper(&dir, Scope::Auto);
            engine.send_replace(swarm(state));
            next.decide(certainly(before)).await;
            assert_eq!(*next.subscribe().borrow(), Some(after));
        }
        // Joining failed.
        let dir = tempfile::tempdir().unwrap();
        let (keeper, engine) = keeper(&dir, Scope::Auto);
        keeper.decide(certainly(false)).await;
        engine.send_replace(swarm("pending"));
        let failure = async {
            sleep(SETTLE / 2).await;
            engine.send_replace(swarm("inactive"));
            sleep(10 * SETTLE).await;
        };
        tokio::select! {
            () = keeper.outdated() => panic!("it has the right scope"),
            () = failure => {}
        }
    }

    #[tokio::test]
    async fn networks_are_refused_while_the_engine_may_use_the_old_scope() {
        for (state, was_member) in [("active", false), ("inactive", true)] {
            let info = format!(r#"{{"Swarm":{{"LocalNodeState":"{state}"}}}}"#);
            let fake = FakeEngine::start(None, [("/info", info)]);
            let engine = fake.engine().with_deadline(Duration::from_secs(600));
            let dir = tempfile::tempdir().unwrap();
            let (old, _events) = keeper(&dir, Scope::Auto);
            old.decide(certainly(was_member)).await;
            old.set_announced();
            assert!(old.is_changing(&engine).await, "{state}");

            assert!(old.may_end());
            let (new, events) = keeper(&dir, Scope::Auto);
            events.send_replace(swarm(state));
            new.decide(certainly(!was_member)).await;
            assert!(new.is_changing(&engine).await, "{state}");
            new.set_announced();
            sleep(STALE_REQUESTS).await;
            assert_eq!(new.is_changing(&engine).await, !was_member, "{state}");

            let (fixed, _events) = keeper(&dir, Scope::Local);
            assert!(!fixed.is_changing(&engine).await, "{state}");
        }
    }

    #[test]
    fn the_plugin_does_not_end_itself_again_and_again() {
        let mut ends = Vec::new();
        for now in [1000, 1001, 1002] {
            ends = with_end(ends, now).unwrap();
        }
        assert_eq!(with_end(ends.clone(), 1003), None);
        assert_eq!(with_end(ends, 1601), Some(vec![1002, 1601]));
    }

    #[tokio::test]
    async fn a_setting_needs_no_engine_and_no_time() {
        let dir = tempfile::tempdir().unwrap();
        let (keeper, engine) = keeper(&dir, Scope::Global);
        assert_eq!(*keeper.subscribe().borrow(), Some(Scope::Global));
        engine.send_replace(swarm("inactive"));
        assert_eq!(keeper.warning(), None);
    }
}
