//! Intercepts the queries that containers send to Docker's embedded DNS server.
//!
//! Docker resolves only the containers of its own Engine, and a network driver cannot add names.
//! The daemon therefore opens sockets inside each container's network namespace, and diverts the
//! queries to them (`redirect.rs`). It answers the names that it knows on the container's networks,
//! and passes the rest to Docker (`responder.rs`). The socket identifies the client, and no packet
//! leaves the namespace, so the host's firewall and routes do not matter.
//!
//! All of a container's name resolution depends on this, so it runs on a thread of its own.

mod redirect;
mod responder;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tracing::{Instrument, debug, warn, warn_span};

use self::redirect::{RENEWAL_INTERVAL, Redirect, RedirectError};
use self::responder::Responder;
use super::answer::Zone;
use super::sandbox::Sandboxes;
use super::{Dns, Shared};
use crate::common::backoff::Backoff;
use crate::common::task::blocking;
use crate::common::tick;
use crate::common::types::EndpointId;
use crate::linux::netns::NetNs;

/// Maximum number of namespaces that are entered at a time. Replacing a table waits for the kernel
/// for tens of milliseconds, and a restarted daemon replaces all of them.
const MAX_BLOCKING_THREADS: usize = 16;

/// How long a container's start waits for its queries to be intercepted. That takes a millisecond
/// on an idle host.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(4);

/// How long after the daemon's start the queries of running containers may wait for their names to
/// be restored. It is less than the five seconds after which most resolvers give up on a query.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(4);

/// Delay before the rules are installed again after a failure.
const RETRY_BACKOFF: Backoff =
    Backoff::exponential(Duration::from_millis(100), Duration::from_secs(60));

/// Delay before intercepting again in a container whose firewall has dropped the daemon's packets.
/// Each attempt can cost the container a query.
const FIREWALL_RETRY_DELAY: Duration = Duration::from_secs(600);

/// The shortest and longest interval at which a namespace is polled for. Before version 28, Docker
/// mounts it after `Join` without an event, at least 80 ms before the entry point runs.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(2);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The time spent waiting for a namespace, as a multiple of the interval at which it is polled for.
const POLLS_PER_WAIT: u32 = 200;

/// Number of renewals after which the namespace is checked to be still mounted. Otherwise the
/// sockets would keep it alive if Docker never reported the container's end.
const RENEWALS_PER_CHECK: u32 = 5;

/// Delay before removing the table of a container that has left all our networks. Most such
/// containers are exiting, and their namespace disappears anyway.
const CLEANUP_DELAY: Duration = Duration::from_secs(1);

/// Whether the queries of each sandbox are intercepted, or else why not. A sandbox is missing until
/// the first attempt.
pub(crate) type Outcomes = BTreeMap<PathBuf, Result<(), String>>;

/// A cloneable handle to the interception of queries.
#[derive(Debug, Clone)]
pub(crate) struct Interceptor {
    run_dir: PathBuf,
    sandboxes: watch::Sender<Sandboxes>,
    outcomes: watch::Receiver<Outcomes>,
    renewal: Arc<Notify>,
}

/// What the tasks of all sandboxes share.
#[derive(Debug)]
struct Context {
    run_dir: PathBuf,
    shared: Arc<Shared>,
    sandboxes: watch::Receiver<Sandboxes>,
    started: Instant,
    /// Requests an early renewal of all leases.
    renewal: Arc<Notify>,
}

impl Interceptor {
    /// Starts the thread, which runs until the process exits. `run_dir` is the host's `/run`.
    ///
    /// # Errors
    /// Fails if the thread or its runtime cannot be created.
    pub(crate) fn start(dns: &Dns, run_dir: PathBuf) -> io::Result<Self> {
        let (sandboxes, receiver) = watch::channel(Sandboxes::new());
        let renewal = Arc::new(Notify::new());
        let context = Arc::new(Context {
            run_dir: run_dir.clone(),
            shared: Arc::clone(&dns.shared),
            sandboxes: receiver,
            started: Instant::now(),
            renewal: Arc::clone(&renewal),
        });

        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .max_blocking_threads(MAX_BLOCKING_THREADS)
            .build()?;
        std::thread::Builder::new()
            .name("dns-intercept".to_owned())
            .spawn(move || runtime.block_on(supervise(context)))?;

        Ok(Self {
            run_dir,
            sandboxes,
            outcomes: dns.shared.outcomes.subscribe(),
            renewal,
        })
    }

    /// Renews all leases in the background. Call this at shutdown, so that a successor has as long
    /// as possible to take over.
    pub(crate) fn renew_leases(&self) {
        self.renewal.notify_waiters();
    }

    /// Replaces the sandboxes whose queries are intercepted.
    pub(crate) fn set_sandboxes(&self, sandboxes: Sandboxes) {
        self.sandboxes.send_replace(sandboxes);
    }

    /// Subscribes to the outcomes.
    pub(crate) fn outcomes(&self) -> watch::Receiver<Outcomes> {
        self.outcomes.clone()
    }

    /// Waits until the names on the network of `endpoint` resolve in the sandbox at `path`, or
    /// until that has failed. Returns at once if Docker has not mounted the namespace yet.
    pub(crate) async fn wait_until_ready(&self, path: &Path, endpoint: &EndpointId) {
        if !NetNs::is_sandbox(&self.run_dir, path) {
            return;
        }

        let (mut sandboxes, mut outcomes) = (self.sandboxes.subscribe(), self.outcomes());
        let has_endpoint =
            |all: &Sandboxes| all.get(path).is_some_and(|s| s.has_endpoint(endpoint));
        let ready = async {
            sandboxes.wait_for(has_endpoint).await.is_ok()
                && outcomes
                    .wait_for(|all| all.contains_key(path))
                    .await
                    .is_ok()
        };

        if timeout(INSTALL_TIMEOUT, ready).await != Ok(true) {
            warn!(
                "timed out setting up name resolution; the container's first queries for other \
                 hosts may fail"
            );
        }
    }
}

/// Keeps one task running for each sandbox. Never returns, because that would release the leases.
async fn supervise(context: Arc<Context>) {
    let mut sandboxes = context.sandboxes.clone();
    let mut tasks = JoinSet::new();
    // Tells the task of each sandbox whether the sandbox is still wanted.
    let mut running = BTreeMap::<PathBuf, watch::Sender<bool>>::new();

    loop {
        {
            let wanted = sandboxes.borrow_and_update();
            for (path, sender) in &running {
                let is_wanted = wanted.contains_key(path);
                sender.send_if_modified(|was| std::mem::replace(was, is_wanted) != is_wanted);
            }

            for path in wanted.keys() {
                if !running.contains_key(path) {
                    let (sender, is_wanted) = watch::channel(true);
                    running.insert(path.clone(), sender);

                    let span = warn_span!("sandbox", path = %path.display());
                    let task = manage(Arc::clone(&context), path.clone(), is_wanted);
                    tasks.spawn(task.instrument(span));
                }
            }
        }

        tokio::select! {
            Ok(()) = sandboxes.changed() => {}
            Some(Ok(path)) = tasks.join_next() => {
                running.remove(&path);
            }
            else => std::future::pending().await,
        }
    }
}

/// Intercepts the queries of a sandbox for as long as that is wanted, and then cleans up. Returns
/// `path`.
async fn manage(
    context: Arc<Context>,
    path: PathBuf,
    mut is_wanted: watch::Receiver<bool>,
) -> PathBuf {
    loop {
        tokio::select! {
            () = intercept(&context, &path) => {}
            _ = is_wanted.wait_for(|is_wanted| !is_wanted) => {}
        }
        context.set_outcome(&path, None);

        let is_wanted_again = is_wanted.wait_for(|is_wanted| *is_wanted);
        if !matches!(timeout(CLEANUP_DELAY, is_wanted_again).await, Ok(Ok(_))) {
            break;
        }
    }

    blocking(move || {
        if let Ok(namespace) = NetNs::open_sandbox(&context.run_dir, &path)
            && let Err(error) = Redirect::remove(&namespace)
        {
            debug!(%error, "failed to remove the rules for DNS");
        }
        path
    })
    .await
}

/// Installs the rules in a sandbox and serves its queries, again after every failure. Never
/// returns.
async fn intercept(context: &Context, path: &Path) {
    let mut failures = 0;
    loop {
        wait_for_namespace(&context.run_dir, path).await;

        let (run_dir, key) = (context.run_dir.clone(), path.to_owned());
        let install = move || {
            let namespace = NetNs::open_sandbox(&run_dir, &key);
            Redirect::install(namespace.map_err(RedirectError::Namespace)?)
        };
        let redirect = match blocking(install).await {
            Ok(redirect) => redirect,
            Err(error) => {
                debug!(%error, "cannot intercept DNS queries");
                context.set_outcome(path, Some(Err(error.to_string())));
                sleep(RETRY_BACKOFF.delay(failures)).await;
                failures = failures.saturating_add(1);
                continue;
            }
        };
        failures = 0;
        debug!("intercepting DNS queries");
        context.set_outcome(path, Some(Ok(())));

        let responder = Responder {
            shared: &context.shared,
            sandboxes: &context.sandboxes,
            path,
            redirect: &redirect,
        };
        let serve = async {
            // The queries wait in the sockets meanwhile.
            if redirect.is_inherited() {
                let deadline = context.started + RESTORE_TIMEOUT;
                let _ = timeout_at(deadline, responder.wait_until(Zone::is_restored_for)).await;
            }
            responder.run().await;
        };
        tokio::select! {
            () = serve => {}
            () = renew_lease(context, path, &redirect) => {
                context.set_outcome(path, None);
                continue;
            }
        }

        // Docker's own packets may pass, so releasing the lease restores its names.
        drop(redirect);
        context.set_outcome(path, Some(Err(RedirectError::Firewall.to_string())));
        sleep(FIREWALL_RETRY_DELAY).await;
    }
}

async fn wait_for_namespace(run_dir: &Path, path: &Path) {
    let started = Instant::now();
    while !NetNs::is_sandbox(run_dir, path) {
        let interval = started.elapsed() / POLLS_PER_WAIT;
        sleep(interval.clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL)).await;
    }
}

/// Renews the lease, until the table or the namespace is gone.
async fn renew_lease(context: &Context, path: &Path, redirect: &Redirect) {
    loop {
        for _ in 0..RENEWALS_PER_CHECK {
            tokio::select! {
                () = tick::sleep(RENEWAL_INTERVAL) => {}
                () = context.renewal.notified() => {}
            }

            // Queries need the zone, so the lease must expire if its lock is stuck.
            if !context.shared.read(|_| redirect.renew()) {
                debug!("the lease was not renewed; restoring the rules for DNS");
                return;
            }
        }

        if !NetNs::is_sandbox(&context.run_dir, path) {
            debug!("the container's namespace is no longer mounted");
            return;
        }
    }
}

impl Context {
    fn set_outcome(&self, path: &Path, outcome: Option<Result<(), String>>) {
        self.shared.outcomes.send_if_modified(|outcomes| {
            let old = match outcome.clone() {
                Some(outcome) => outcomes.insert(path.to_owned(), outcome),
                None => outcomes.remove(path),
            };
            old != outcome
        });
    }
}

#[cfg(test)]
mod tests;
