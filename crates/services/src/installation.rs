//! Keeps the VIP rules of one container up to date, and undoes the changes of other programs.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use thiserror::Error;
use tokio::runtime::Handle;
use tokio::sync::{Mutex, Semaphore, watch};
use tokio::time::{Instant, sleep_until};
use tracing::debug;
use weave_common::task::blocking;
use weave_linux::netns::NetNs;
use weave_linux::nftables::NftError;
use weave_linux::notifications::KernelNotifications;
use weave_sandbox::{Installation, MountedSandbox};

use super::balancer::VipTable;
use super::sandbox::Sandbox;

/// Maximum number of namespaces updated concurrently. The kernel serialises rule changes anyway.
const MAX_CONCURRENT_UPDATES: usize = 2;

/// Delay before retrying a failed rule change.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Retry delay if the kernel lacks a feature that the rules need.
const UNSUPPORTED_RETRY_DELAY: Duration = Duration::from_secs(60);

/// Delay between a change to a container's ruleset and the check of our table. It limits the work
/// that a container can cause.
const VERIFY_DELAY: Duration = Duration::from_secs(1);

/// The VIPs of the networks of each container, by the path of its namespace. `None` means that the
/// container keeps whatever rules it has.
pub(super) type WantedVips = BTreeMap<PathBuf, Option<Vec<Arc<VipTable>>>>;

/// State shared by the installations in all containers.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) wanted: watch::Sender<WantedVips>,
    /// Whether the kernel is known to lack a feature that the rules need.
    pub(super) is_unsupported: AtomicBool,
    updates: Semaphore,
}

/// The VIP rules in one container.
#[derive(Debug)]
pub(super) struct VipRules {
    shared: Arc<Shared>,
    /// Locked during an update, which continues if its caller is cancelled.
    sandbox: Arc<Mutex<Sandbox>>,
}

/// Tells when the rules of a container must be verified.
#[derive(Debug)]
pub(super) struct RulesetWatch {
    /// `None` only while this is dropped.
    notifications: Option<KernelNotifications>,
    verify_at: Option<Instant>,
}

/// Why the rules could not be updated.
#[derive(Debug, Error)]
pub(super) enum UpdateError {
    #[error("cannot enter the namespace: {0}")]
    Namespace(#[source] io::Error),
    #[error("cannot watch the ruleset: {0}")]
    Notifications(#[source] io::Error),
    #[error(transparent)]
    Rules(#[from] NftError),
}

impl Default for Shared {
    fn default() -> Self {
        Self {
            wanted: watch::Sender::default(),
            is_unsupported: AtomicBool::new(false),
            updates: Semaphore::new(MAX_CONCURRENT_UPDATES),
        }
    }
}

impl Shared {
    /// Returns the delay before a failed rule change is repeated.
    pub(super) fn retry_delay(&self) -> Duration {
        if self.is_unsupported.load(Ordering::Relaxed) {
            return UNSUPPORTED_RETRY_DELAY;
        }
        RETRY_DELAY
    }

    fn tables_of(&self, path: &Path) -> Option<Vec<Arc<VipTable>>> {
        self.wanted.borrow().get(path)?.clone()
    }

    /// Waits until the container's tables are known and differ from `applied`.
    async fn wait_for_change(&self, path: &Path, applied: Option<&[Arc<VipTable>]>) {
        let differs = |all: &WantedVips| {
            let tables = all.get(path).and_then(Option::as_deref);
            tables.is_some() && tables != applied
        };
        // This cannot fail, because `self` has the sender.
        let _ = self.wanted.subscribe().wait_for(differs).await;
    }
}

impl VipRules {
    /// `is_inherited` says whether the container may have rules from a previous run of the daemon.
    pub(super) fn new(shared: Arc<Shared>, is_inherited: bool) -> Self {
        let sandbox = if is_inherited {
            Sandbox::inherited()
        } else {
            Sandbox::default()
        };
        Self {
            shared,
            sandbox: Arc::new(Mutex::new(sandbox)),
        }
    }

    /// Installs the VIPs of `tables` in `namespace`.
    async fn apply(&self, namespace: NetNs, tables: &[Arc<VipTable>]) -> Result<(), UpdateError> {
        let wanted = merge(tables);
        let mut sandbox = Arc::clone(&self.sandbox).lock_owned().await;
        if sandbox.is_up_to_date(&wanted) {
            return Ok(());
        }

        debug!(vips = wanted.len(), "updating service rules");
        let span = tracing::Span::current();
        let apply = move || namespace.run(|| span.in_scope(|| sandbox.apply(&wanted)));
        Ok(blocking(apply).await.map_err(UpdateError::Namespace)??)
    }
}

impl Installation for VipRules {
    type Error = UpdateError;

    async fn maintain(&mut self, sandbox: &MountedSandbox) -> Result<(), UpdateError> {
        // Outside a swarm, this waits forever, and the namespace is never entered.
        let path = sandbox.path();
        self.shared.wait_for_change(path, None).await;

        let namespace = sandbox.open().await.map_err(UpdateError::Namespace)?;
        let mut ruleset = RulesetWatch::new(&namespace).map_err(UpdateError::Notifications)?;

        // Changes before the subscription, as while the container was disconnected, went unnoticed.
        let mut is_suspect = self.sandbox.lock().await.has_table();
        loop {
            if is_suspect {
                self.sandbox.lock().await.mark_suspect();
            }

            // The tables are read after the wait for a permit, so that they are the latest.
            let permit = self.shared.updates.acquire().await;
            let Some(tables) = self.shared.tables_of(path) else {
                return Ok(());
            };
            self.apply(namespace.clone(), &tables).await?;
            drop(permit);
            sandbox.report_working();

            is_suspect = tokio::select! {
                () = self.shared.wait_for_change(path, Some(&tables)) => false,
                due = ruleset.verification_due() => {
                    due.map_err(UpdateError::Notifications)?;
                    true
                }
            };
        }
    }

    fn retry_delay(&self, _: &UpdateError, _: u32) -> Duration {
        self.shared.retry_delay()
    }

    async fn remove(self, namespace: NetNs) -> Result<(), UpdateError> {
        let _permit = self.shared.updates.acquire().await;
        self.apply(namespace, &[]).await
    }
}

impl RulesetWatch {
    pub(super) fn new(namespace: &NetNs) -> io::Result<Self> {
        Ok(Self {
            notifications: Some(KernelNotifications::of_firewall_in(namespace)?),
            verify_at: None,
        })
    }

    /// Waits for a change to the ruleset, and then for [`VERIFY_DELAY`]. This is cancel safe.
    pub(super) async fn verification_due(&mut self) -> io::Result<()> {
        if let (Some(notifications), None) = (&self.notifications, self.verify_at) {
            notifications.changed().await?;
        }
        sleep_until(*self.verify_at.get_or_insert(Instant::now() + VERIFY_DELAY)).await;
        self.verify_at = None;
        Ok(())
    }
}

impl Drop for RulesetWatch {
    fn drop(&mut self) {
        // Closing a netfilter socket can wait for an RCU grace period (`nft_rcv_nl_event`).
        let notifications = self.notifications.take();
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn_blocking(move || drop(notifications));
        }
    }
}

/// Returns the VIPs of several networks.
pub(super) fn merge(tables: &[Arc<VipTable>]) -> VipTable {
    let vips = tables.iter().flat_map(|table| table.iter());
    vips.map(|(vip, set)| (*vip, Arc::clone(set))).collect()
}
