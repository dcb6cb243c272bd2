//! Intercepts the queries that containers send to Docker's embedded DNS server.
//!
//! Docker resolves only the containers of its own Engine, and a network driver cannot add names.
//! The daemon therefore opens sockets inside each container's network namespace, and diverts the
//! queries to them (`redirect.rs`). It answers the names that it knows on the container's networks,
//! and passes the rest to Docker (`responder.rs`). The socket identifies the client, and no packet
//! leaves the namespace, so the host's firewall and routes do not matter.
//!
//! For a container with outbound policy, it also resolves the external names (`egress.rs`).
//!
//! All of a container's name resolution depends on this, so it runs on a thread of its own.

mod egress;
mod isolation;
mod redirect;
mod responder;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout, timeout_at};
use tracing::{debug, warn};
use weave_common::backoff::Backoff;
use weave_common::changes::copy_changes;
use weave_common::task::blocking;
use weave_common::tick;
use weave_common::types::EndpointId;
use weave_linux::netns::NetNs;
use weave_sandbox::{Installation, MountedSandbox, Mounts, Outcomes};

use self::isolation::{Isolation, Switch};
use self::redirect::{RENEWAL_INTERVAL, Redirect, RedirectError};
use self::responder::Responder;
use super::answer::Zone;
use super::sandbox::{Sandbox, Sandboxes};
use super::{Dns, Shared};
use crate::outbound::OutboundPolicy;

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

/// A cloneable handle to the interception of queries.
#[derive(Debug, Clone)]
pub struct Interceptor {
    run_dir: PathBuf,
    sandboxes: watch::Sender<Sandboxes>,
    outcomes: watch::Receiver<Outcomes>,
    renewal: Arc<Notify>,
}

/// State shared by the tasks of all sandboxes.
#[derive(Debug)]
struct Context {
    shared: Arc<Shared>,
    egress: Box<dyn OutboundPolicy>,
    sandboxes: watch::Receiver<Sandboxes>,
    started: Instant,
    /// Requests an early renewal of all leases.
    renewal: Arc<Notify>,
}

/// The interception in one sandbox.
#[derive(Debug)]
struct Interception {
    context: Arc<Context>,
    isolation: Isolation,
}

impl Interceptor {
    /// Starts the thread, which runs until the process exits, so that the leases outlast it.
    ///
    /// # Errors
    /// Fails if the thread or its runtime cannot be created.
    pub fn start(dns: &Dns, mounts: Mounts, egress: Box<dyn OutboundPolicy>) -> io::Result<Self> {
        let (sandboxes, receiver) = watch::channel(Sandboxes::new());
        let renewal = Arc::new(Notify::new());
        let context = Arc::new(Context {
            shared: Arc::clone(&dns.shared),
            egress,
            sandboxes: receiver.clone(),
            started: Instant::now(),
            renewal: Arc::clone(&renewal),
        });

        let run_dir = mounts.run_dir().to_owned();
        let create = move |_: &Path| Interception {
            context: Arc::clone(&context),
            isolation: Isolation::default(),
        };
        let run = weave_sandbox::run(mounts, receiver, dns.shared.outcomes.clone(), create);

        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .max_blocking_threads(MAX_BLOCKING_THREADS)
            .build()?;
        std::thread::Builder::new()
            .name("dns-intercept".to_owned())
            .spawn(move || runtime.block_on(run))?;

        Ok(Self {
            run_dir,
            sandboxes,
            outcomes: dns.shared.outcomes.subscribe(),
            renewal,
        })
    }

    /// Renews all leases in the background. Call this at shutdown, so that a successor has as long
    /// as possible to take over.
    pub fn renew_leases(&self) {
        self.renewal.notify_waiters();
    }

    /// Replaces the sandboxes whose queries are intercepted.
    pub fn set_sandboxes(&self, sandboxes: &Sandboxes) {
        self.sandboxes
            .send_if_modified(|own| !copy_changes(own, sandboxes).is_empty());
    }

    /// Subscribes to the outcomes.
    pub fn outcomes(&self) -> watch::Receiver<Outcomes> {
        self.outcomes.clone()
    }

    /// Waits until the queries in the sandbox at `path` are intercepted and the names on the network
    /// of `endpoint` resolve, or until that has failed. Returns at once if Docker has not mounted
    /// the namespace yet.
    pub async fn wait_until_ready(&self, path: &Path, endpoint: Option<&EndpointId>) {
        if !NetNs::is_sandbox(&self.run_dir, path) {
            return;
        }

        let (mut sandboxes, mut outcomes) = (self.sandboxes.subscribe(), self.outcomes());
        let has_endpoint = |all: &Sandboxes| {
            let sandbox = all.get(path);
            sandbox.is_some_and(|sandbox| endpoint.is_none_or(|id| sandbox.has_endpoint(id)))
        };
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

impl Installation for Interception {
    type Error = RedirectError;

    async fn maintain(&mut self, sandbox: &MountedSandbox) -> Result<(), RedirectError> {
        let namespace = sandbox.open().await.map_err(RedirectError::Namespace)?;
        let fallback = has_fallback(&self.context.sandboxes.borrow(), sandbox.path());
        let redirect = blocking(move || Redirect::install(namespace, fallback)).await?;
        debug!("intercepting DNS queries");
        sandbox.report_working();

        let serve = Arc::clone(&self.context).serve(
            sandbox.path().to_owned(),
            redirect,
            fallback,
            self.isolation.switch(),
        );
        self.isolation
            .run(serve)
            .await
            .map_err(RedirectError::Thread)?
    }

    fn retry_delay(&self, error: &RedirectError, failures: u32) -> Duration {
        match error {
            RedirectError::Firewall => FIREWALL_RETRY_DELAY,
            _ => RETRY_BACKOFF.delay(failures),
        }
    }

    async fn remove(self, namespace: NetNs) -> Result<(), RedirectError> {
        blocking(move || Redirect::remove(&namespace)).await
    }
}

impl Context {
    /// Serves the queries of the sandbox at `path`. `fallback` is the mode in which its rules were
    /// installed. Returns `Ok` if its table is gone.
    async fn serve(
        self: Arc<Self>,
        path: PathBuf,
        redirect: Redirect,
        fallback: bool,
        switch: Switch,
    ) -> Result<(), RedirectError> {
        let responder = Responder {
            shared: &self.shared,
            egress: self.egress.as_ref(),
            sandboxes: &self.sandboxes,
            path: &path,
            redirect: &redirect,
            switch: &switch,
        };
        let serve = async {
            // Wait until the zone is restored. Meanwhile, queries queue in the inherited sockets.
            if redirect.is_inherited() {
                let deadline = self.started + RESTORE_TIMEOUT;
                let _ = timeout_at(deadline, responder.wait_until(Zone::is_restored_for)).await;
            }
            responder.run().await;
        };

        tokio::select! {
            // The container's firewall blocks our packets, but may accept Docker's. Releasing the
            // lease returns the queries to Docker.
            () = serve => Err(RedirectError::Firewall),
            () = self.renew_lease(&path, &redirect, fallback) => Ok(()),
        }
    }

    /// Renews the lease, until the table is gone. The fallback ends as soon as the sandbox needs
    /// more than Docker can answer.
    async fn renew_lease(&self, path: &Path, redirect: &Redirect, mut fallback: bool) {
        let mut sandboxes = self.sandboxes.clone();
        loop {
            let needs_more = async {
                sandboxes
                    .wait_for(|all| !has_fallback(all, path))
                    .await
                    .is_ok()
            };
            tokio::select! {
                () = tick::sleep(RENEWAL_INTERVAL) => {}
                () = self.renewal.notified() => {}
                true = needs_more, if fallback => {}
            }
            fallback = has_fallback(&self.sandboxes.borrow(), path);

            // Queries need the zone, so the lease must expire if its lock is stuck. The container's
            // rules can make the renewal slow, so that must not hold the lock.
            self.shared.read(|_| ());
            if !redirect.renew(fallback) {
                debug!("the lease was not renewed; restoring the rules for DNS");
                return;
            }
        }
    }
}

fn has_fallback(sandboxes: &Sandboxes, path: &Path) -> bool {
    sandboxes.get(path).is_none_or(Sandbox::has_fallback)
}

#[cfg(test)]
mod tests;
