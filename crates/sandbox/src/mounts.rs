//! Tracks which of the sandboxes of our endpoints are mounted.
//!
//! The kernel reports that the daemon's mount table has changed, but not how. Missing sandboxes are
//! then looked for at once, and all others a little later. Polling is needed only if Docker mounts
//! sandboxes in another mount namespace, which a subscription would keep alive.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::future::OptionFuture;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tracing::{debug, warn};
use weave_common::changes::copy_changes;
use weave_linux::dockerd_mounts;
use weave_linux::netns::{NetNs, SandboxMount};
use weave_linux::notifications::MountNotifications;
use weave_network::JoinedEndpoints;

/// Batching delay for checking that sandboxes are still mounted, which visits all of them.
const CHECK_DELAY: Duration = Duration::from_secs(1);

/// Interval between such checks where an unmount causes no event.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The shortest and longest interval at which a missing sandbox is polled for where a mount causes
/// no event. Before version 28, Docker mounts it at least 80 ms before the entry point runs.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(2);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The time for which a sandbox has been missing, as a multiple of its polling interval.
const POLLS_PER_WAIT: u32 = 200;

/// A cloneable handle that tells which sandboxes are mounted.
#[derive(Debug, Clone)]
pub struct Mounts {
    run_dir: PathBuf,
    /// Whether each sandbox of a joined endpoint is mounted, by its path.
    is_mounted: watch::Receiver<BTreeMap<PathBuf, bool>>,
}

#[derive(Debug)]
struct Tracker {
    run_dir: PathBuf,
    joined: JoinedEndpoints,
    states: BTreeMap<PathBuf, State>,
    /// When to check the mounted sandboxes.
    check_at: Option<Instant>,
    /// `None` if the subscription has failed.
    notifications: Option<MountNotifications>,
    is_mounted: watch::Sender<BTreeMap<PathBuf, bool>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Missing { since: Instant },
    Mounted(SandboxMount),
}

impl Mounts {
    /// Spawns the task that tracks the sandboxes of `joined`, until that channel closes. `run_dir`
    /// is the host's `/run`.
    pub fn start(run_dir: PathBuf, joined: watch::Receiver<JoinedEndpoints>) -> Self {
        let notifications = MountNotifications::open()
            .inspect_err(|error| warn!(%error, "failed to watch the mount table; polling instead"));
        let (sender, is_mounted) = watch::channel(BTreeMap::new());

        let tracker = Tracker {
            run_dir: run_dir.clone(),
            joined: JoinedEndpoints::new(),
            states: BTreeMap::new(),
            check_at: None,
            notifications: notifications.ok(),
            is_mounted: sender,
        };
        tokio::spawn(tracker.run(joined));
        Self {
            run_dir,
            is_mounted,
        }
    }

    /// Returns the host's `/run`, below which the sandboxes are mounted.
    pub fn run_dir(&self) -> &Path {
        &self.run_dir
    }

    /// Returns the sandboxes of joined endpoints that are not mounted. Their container is either
    /// gone or still starting.
    pub fn missing(&self) -> BTreeSet<PathBuf> {
        let all = self.is_mounted.borrow();
        let missing = all.iter().filter(|(_, is_mounted)| !**is_mounted);
        missing.map(|(path, _)| path.clone()).collect()
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<BTreeMap<PathBuf, bool>> {
        self.is_mounted.clone()
    }
}

impl Tracker {
    async fn run(mut self, mut joined: watch::Receiver<JoinedEndpoints>) {
        self.set_sandboxes(&joined.borrow_and_update());
        loop {
            self.check();

            let timer = OptionFuture::from(self.deadline().map(sleep_until));
            let event = self.notifications.as_ref().map(MountNotifications::changed);
            tokio::select! {
                changed = joined.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    self.set_sandboxes(&joined.borrow_and_update());
                }
                Some(result) = OptionFuture::from(event) => {
                    if let Err(error) = result {
                        debug!(%error, "failed to wait for a mount event; polling instead");
                        self.notifications = None;
                    }
                    self.check_at.get_or_insert(Instant::now() + CHECK_DELAY);
                }
                Some(()) = timer => {}
            }
        }
    }

    /// Replaces the tracked sandboxes.
    fn set_sandboxes(&mut self, joined: &JoinedEndpoints) {
        let since = Instant::now();
        for (id, old) in copy_changes(&mut self.joined, joined) {
            if let Some(old) = old
                && joined.values().all(|other| other.sandbox != old.sandbox)
            {
                self.states.remove(&old.sandbox);
            }
            if let Some(new) = joined.get(&id) {
                let state = self.states.entry(new.sandbox.clone());
                state.or_insert(State::Missing { since });
            }
        }
    }

    /// Looks for the missing sandboxes, and for the others if that is due, and publishes the result.
    fn check(&mut self) {
        let now = Instant::now();
        let checks_all = self.check_at.take_if(|at| *at <= now).is_some();

        for (path, state) in &mut self.states {
            let was_mounted = state.is_mounted();
            if was_mounted && !checks_all {
                continue;
            }

            let mount = NetNs::find_sandbox(&self.run_dir, path);
            match mount {
                Some(mount) => *state = State::Mounted(mount),
                None if was_mounted => *state = State::Missing { since: now },
                None => {}
            }
            if mount.is_some() != was_mounted {
                debug!(path = %path.display(), ?mount, "the mount of a sandbox has changed");
            }

            let is_watched = mount == Some(SandboxMount::Here) && self.notifications.is_some();
            if mount.is_some() && !is_watched {
                self.check_at.get_or_insert(now + CHECK_INTERVAL);
            }
        }
        self.publish();
    }

    fn publish(&self) {
        self.is_mounted.send_if_modified(|published| {
            let states = self.states.iter();
            let current = states.map(|(path, state)| (path, state.is_mounted()));
            let known = published
                .iter()
                .map(|(path, is_mounted)| (path, *is_mounted));
            if known.eq(current.clone()) {
                return false;
            }

            *published = current
                .map(|(path, is_mounted)| (path.clone(), is_mounted))
                .collect();
            true
        });
    }

    /// Returns when to [`check`](Self::check) again if there is no event.
    fn deadline(&self) -> Option<Instant> {
        let missing = self.states.values().filter_map(|state| match state {
            State::Missing { since } => Some(*since),
            State::Mounted(_) => None,
        });
        let Some(latest) = missing.max() else {
            return self.check_at;
        };

        // The slow polling remains, because dockerd may just have moved to another namespace.
        let mut interval = MAX_POLL_INTERVAL;
        if self.notifications.is_none() || dockerd_mounts::has_other_namespace() {
            interval = (latest.elapsed() / POLLS_PER_WAIT).clamp(MIN_POLL_INTERVAL, interval);
        }
        let poll_at = Instant::now() + interval;
        Some(self.check_at.map_or(poll_at, |at| at.min(poll_at)))
    }
}

impl State {
    fn is_mounted(self) -> bool {
        matches!(self, Self::Mounted(_))
    }
}

#[cfg(any(test, feature = "test-utils"))]
#[allow(clippy::unwrap_used, reason = "a panic fails the test")]
impl Mounts {
    /// Tracks one sandbox, for as long as the returned sender exists.
    pub fn for_test(sandbox: &Path) -> (Self, watch::Sender<JoinedEndpoints>) {
        let joined = weave_network::Joined {
            network: "n1".parse().unwrap(),
            segment: weave_common::types::SegmentId::of_name("n1"),
            subnets: Vec::new(),
            sandbox: sandbox.to_owned(),
            resolves_names: true,
        };
        let (sender, joined) = watch::channel([("e1".parse().unwrap(), joined)].into());
        (Self::start("/run".into(), joined), sender)
    }
}
