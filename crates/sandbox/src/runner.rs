//! The life cycle of an [`Installation`] in each sandbox.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::future::pending;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tracing::{Instrument, debug, warn_span};
use weave_common::changes::copy_changes;
use weave_common::task::blocking;
use weave_linux::netns::NetNs;

use super::mounts::Mounts;

/// Delay before cleaning up in a container that has left all our networks. Most such containers are
/// exiting, and their namespace disappears anyway.
const CLEANUP_DELAY: Duration = Duration::from_secs(1);

/// Whether an installation works in each sandbox, or else why not. A sandbox is absent until the
/// first attempt, and while it is not mounted.
pub type Outcomes = BTreeMap<PathBuf, Result<(), String>>;

/// The resources that one feature maintains in one sandbox, such as rules and sockets.
pub trait Installation: Send + 'static {
    /// The reason why the installation does not work.
    type Error: Display + Send;

    /// Installs the resources, calls [`MountedSandbox::report_working`], and keeps them up to date.
    /// After `Ok`, this is called again at once.
    ///
    /// The future is cancelled when the sandbox is unmounted or no longer wanted. Whatever keeps
    /// the namespace alive, such as a socket, must therefore belong to the future and not to
    /// `self`.
    fn maintain(
        &mut self,
        sandbox: &MountedSandbox,
    ) -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// Returns the delay after `error`, which follows this many other `failures`.
    fn retry_delay(&self, error: &Self::Error, failures: u32) -> Duration;

    /// Removes the resources from a sandbox that is no longer wanted, but still exists.
    fn remove(self, namespace: NetNs) -> impl Future<Output = Result<(), Self::Error>> + Send;
}

/// The sandbox of an [`Installation`].
#[derive(Debug)]
pub struct MountedSandbox {
    run_dir: PathBuf,
    path: PathBuf,
    outcomes: watch::Sender<Outcomes>,
}

/// The current phase of a sandbox's task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    AwaitMount,
    Maintain,
    CleanUp,
}

/// Maintains an installation from `create` in each sandbox whose path is a key of `wanted`. Never
/// returns. The tasks run on the caller's runtime.
pub async fn run<T: Clone + PartialEq, I: Installation>(
    mounts: Mounts,
    mut wanted: watch::Receiver<BTreeMap<PathBuf, T>>,
    outcomes: watch::Sender<Outcomes>,
    create: impl Fn(&Path) -> I,
) {
    let mut is_mounted = mounts.subscribe();
    let mut tasks = JoinSet::new();
    let mut phases = BTreeMap::<PathBuf, watch::Sender<Phase>>::new();
    let (mut known_wanted, mut known_mounted) = (BTreeMap::new(), BTreeMap::new());
    let mut changed = Vec::new();

    loop {
        let changes = copy_changes(&mut known_wanted, &wanted.borrow_and_update());
        changed.extend(changes.into_iter().map(|(path, _)| path));
        let changes = copy_changes(&mut known_mounted, &is_mounted.borrow_and_update());
        changed.extend(changes.into_iter().map(|(path, _)| path));

        for path in changed.drain(..) {
            let phase = match (known_wanted.contains_key(&path), known_mounted.get(&path)) {
                (false, _) => Phase::CleanUp,
                (true, Some(true)) => Phase::Maintain,
                (true, _) => Phase::AwaitMount,
            };

            if let Some(sender) = phases.get(&path) {
                sender.send_if_modified(|old| std::mem::replace(old, phase) != phase);
            } else if phase != Phase::CleanUp {
                let (sender, phase) = watch::channel(phase);
                phases.insert(path.clone(), sender);

                let span = warn_span!("sandbox", path = %path.display());
                let installation = create(&path);
                let sandbox = MountedSandbox {
                    run_dir: mounts.run_dir().to_owned(),
                    path,
                    outcomes: outcomes.clone(),
                };
                tasks.spawn(manage(installation, sandbox, phase).instrument(span));
            }
        }

        tokio::select! {
            Ok(()) = wanted.changed() => {}
            Ok(()) = is_mounted.changed() => {}
            Some(Ok(path)) = tasks.join_next() => {
                // The sandbox may have become wanted again during its cleanup.
                phases.remove(&path);
                changed.push(path);
            }
            else => pending().await,
        }
    }
}

impl MountedSandbox {
    /// Returns Docker's `SandboxKey`.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Opens the namespace, which the result keeps alive.
    ///
    /// # Errors
    /// Fails if it has just been unmounted, or cannot be entered.
    pub async fn open(&self) -> io::Result<NetNs> {
        let (run_dir, path) = (self.run_dir.clone(), self.path.clone());
        blocking(move || NetNs::open_sandbox(&run_dir, &path)).await
    }

    /// Reports that the installation works.
    pub fn report_working(&self) {
        self.set_outcome(Some(Ok(())));
    }

    fn is_working(&self) -> bool {
        self.outcomes.borrow().get(&self.path) == Some(&Ok(()))
    }

    fn set_outcome(&self, outcome: Option<Result<(), String>>) {
        self.outcomes.send_if_modified(|outcomes| {
            let old = match outcome.clone() {
                Some(outcome) => outcomes.insert(self.path.clone(), outcome),
                None => outcomes.remove(&self.path),
            };
            old != outcome
        });
    }
}

/// Follows the phases of a sandbox until it has been cleaned up. Returns its path.
async fn manage(
    mut installation: impl Installation,
    sandbox: MountedSandbox,
    mut phase: watch::Receiver<Phase>,
) -> PathBuf {
    loop {
        let current = *phase.borrow_and_update();
        let next = async { phase.wait_for(|phase| *phase != current).await.is_ok() };

        let goes_on = match current {
            Phase::AwaitMount => next.await,
            Phase::Maintain => tokio::select! {
                () = maintain(&mut installation, &sandbox) => true,
                goes_on = next => goes_on,
            },
            Phase::CleanUp => timeout(CLEANUP_DELAY, next).await == Ok(true),
        };
        sandbox.set_outcome(None);
        if !goes_on {
            break;
        }
    }

    if let Ok(namespace) = sandbox.open().await
        && let Err(error) = installation.remove(namespace).await
    {
        debug!(%error, "failed to clean up in a sandbox");
    }
    sandbox.path
}

/// Maintains an installation, again after every failure. Never returns.
async fn maintain(installation: &mut impl Installation, sandbox: &MountedSandbox) {
    let mut failures = 0;
    loop {
        let result = installation.maintain(sandbox).await;
        if sandbox.is_working() {
            failures = 0;
        }
        let Err(error) = result else {
            sandbox.set_outcome(None);
            continue;
        };

        let delay = installation.retry_delay(&error, failures);
        debug!(%error, ?delay, "failed to maintain a sandbox; retrying");
        sandbox.set_outcome(Some(Err(error.to_string())));
        failures = failures.saturating_add(1);
        sleep(delay).await;
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::*;

    /// Generous, to tolerate a heavily loaded machine.
    const TIMEOUT: Duration = Duration::from_secs(60);

    /// Fails once, and reports the calls that it gets.
    struct Recorder {
        calls: mpsc::UnboundedSender<&'static str>,
        has_failed: bool,
    }

    impl Installation for Recorder {
        type Error = &'static str;

        async fn maintain(&mut self, sandbox: &MountedSandbox) -> Result<(), Self::Error> {
            self.calls.send("maintain").unwrap();
            if !std::mem::replace(&mut self.has_failed, true) {
                return Err("the first attempt fails");
            }
            sandbox.report_working();
            pending().await
        }

        fn retry_delay(&self, _: &Self::Error, _: u32) -> Duration {
            Duration::ZERO
        }

        async fn remove(self, _: NetNs) -> Result<(), Self::Error> {
            self.calls.send("remove").unwrap();
            Ok(())
        }
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn an_installation_follows_the_mount_of_its_sandbox() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("netns/app");
        let namespace = NetNs::anonymous().unwrap();

        let (mounts, _joined) = Mounts::for_test(&path);
        let (wanted, receiver) = watch::channel(BTreeMap::from([(path.clone(), ())]));
        let (sender, mut outcomes) = watch::channel(Outcomes::new());
        let (calls, mut received) = mpsc::unbounded_channel();
        tokio::spawn(run(mounts.clone(), receiver, sender, move |_| Recorder {
            calls: calls.clone(),
            has_failed: false,
        }));

        let steps = async {
            mounts
                .subscribe()
                .wait_for(|all| !all.is_empty())
                .await
                .unwrap();
            assert!(received.is_empty());

            namespace.keep(dir.path(), "app").unwrap();
            let works = |all: &Outcomes| all.get(&path) == Some(&Ok(()));
            outcomes.wait_for(works).await.unwrap();
            assert_eq!(mounts.missing().len(), 0);

            // Only an event can reveal this.
            NetNs::forget(dir.path(), "app").unwrap();
            outcomes.wait_for(Outcomes::is_empty).await.unwrap();

            namespace.keep(dir.path(), "app").unwrap();
            outcomes.wait_for(works).await.unwrap();
            wanted.send_replace(BTreeMap::new());
            for expected in ["maintain", "maintain", "maintain", "remove"] {
                assert_eq!(received.recv().await, Some(expected));
            }
        };
        let result = timeout(TIMEOUT, steps).await;
        NetNs::forget(dir.path(), "app").unwrap();
        result.unwrap();
    }
}
