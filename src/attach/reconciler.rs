//! Reconciles attachments with the state of the kernel and Docker.
//!
//! The reconciler restores interfaces that other programs have changed, removes endpoints whose
//! namespace is gone, and releases the addresses of removed containers.

use std::collections::BTreeSet;
use std::collections::btree_map::{BTreeMap, Entry};
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use super::record::Attachment;
use super::{AttachError, Attachments, Shared};
use crate::common::warnings::Warning;
use crate::docker::mirror::Containers;
use crate::linux::netns::NetNs;

/// Polling interval. No event reports a destroyed namespace or another program's changes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Polling interval for interfaces inside containers. It is longer because there may be many.
const CONTAINER_POLL_INTERVAL: Duration = Duration::from_secs(4);

/// Delay before retrying a failed repair.
const REPAIR_RETRY_DELAY: Duration = Duration::from_secs(10);

/// Minimum time between log messages for the same repair, which another program may keep undoing.
const LOG_SUPPRESSION: Duration = Duration::from_secs(600);

/// Warning topics for failed repairs, each with whether it applies to the host or to containers.
const REPAIR_TOPICS: [(&str, bool); 2] =
    [("exposed addresses", true), ("attached addresses", false)];

/// The result of one reconciliation pass.
#[derive(Debug, Default)]
struct PassOutcome {
    /// Whether any container's namespace has disappeared.
    ended: bool,
    /// A description of each repair, with the command that created the attachment.
    repaired: Vec<(String, &'static str)>,
}

impl Attachments {
    /// Restores the host's exposed addresses, then reconciles all attachments until shutdown.
    pub(crate) async fn reconcile(self, mut running: watch::Receiver<Containers>) {
        let shared = &self.shared;
        let mut saved = shared.saved.subscribe();
        shared.reset_nat().await;
        // Do not log the first pass: after a reboot, everything is missing.
        shared.reconcile_once().await;
        let mut logged = BTreeMap::new();
        loop {
            let is_idle = saved.borrow_and_update().is_empty()
                && !shared.needs_commit.load(Ordering::Relaxed);
            let containers_changed = tokio::select! {
                changed = running.changed() => match changed {
                    Ok(()) => true,
                    Err(_) => return,
                },
                _ = saved.changed() => false,
                () = tokio::time::sleep(POLL_INTERVAL), if !is_idle => false,
            };
            let outcome = shared.reconcile_once().await;
            log(&mut logged, outcome.repaired);
            if containers_changed || outcome.ended {
                shared.release_removed_containers().await;
            }
        }
    }
}

/// Logs each repair that has not been logged recently.
fn log(logged: &mut BTreeMap<String, Instant>, repaired: Vec<(String, &str)>) {
    logged.retain(|_, at| at.elapsed() < LOG_SUPPRESSION);
    for (repaired, command) in repaired {
        if let Entry::Vacant(new) = logged.entry(repaired) {
            let repaired = new.key();
            tracing::warn!(
                repaired,
                "restored `{command}` configuration that another program removed"
            );
            new.insert(Instant::now());
        }
    }
}

impl Shared {
    /// Replaces the NAT rules at startup, since an earlier version may have left different ones.
    async fn reset_nat(&self) {
        let all = self.all.lock().await;
        if self.sync_nat(&all).await.is_err() {
            // The next pass retries and raises the warning.
            self.needs_commit.store(true, Ordering::Relaxed);
        }
    }

    /// Runs one reconciliation pass over all attachments.
    async fn reconcile_once(&self) -> PassOutcome {
        let mut outcome = PassOutcome::default();
        let mut all = self.all.lock().await;
        let is_active = |a: &Attachment| a.attached || a.is_host();
        // This runs on every container start and stop, and listing many devices is expensive.
        let ports = if all.iter().any(is_active) {
            self.ports().await
        } else {
            None
        };
        let mut ended = Vec::new();
        for attachment in all.iter_mut().filter(|a| is_active(a)) {
            let has_port = attachment.has_port(ports.as_ref());
            if attachment.is_host() || self.is_alive(attachment) {
                let repaired = self.repair(attachment, has_port).await;
                outcome.repaired.extend(repaired);
            } else if has_port == Some(false) {
                attachment.attached = false;
                attachment.failure = None;
                ended.push(attachment.clone());
            }
        }
        for attachment in &ended {
            self.unplug(attachment).await;
        }
        self.drop_networks(&ended, &all).await;
        outcome.ended = !ended.is_empty();
        for (topic, on_host) in REPAIR_TOPICS {
            let failure = all
                .iter()
                .filter(|a| a.is_host() == on_host)
                .find_map(|attachment| attachment.failure.clone());
            self.deps.warnings.note(topic, failure);
        }
        let needs_commit = self.needs_commit.load(Ordering::Relaxed);
        if needs_commit || outcome.ended || !outcome.repaired.is_empty() {
            // A failure raises a warning and is retried on the next pass.
            let _ = self.commit(&all).await;
        }
        outcome
    }

    /// Checks an attachment's interface if it is due. If it needed repair, returns a description
    /// and the command that created it.
    async fn repair(
        &self,
        attachment: &mut Attachment,
        has_port: Option<bool>,
    ) -> Option<(String, &'static str)> {
        let now = Instant::now();
        if attachment.next_check.is_some_and(|next| now < next) {
            return None;
        }
        let is_host = attachment.is_host();
        let (interval, command, location) = if is_host {
            (Duration::ZERO, "weave expose", String::new())
        } else {
            let location = format!(" in {}", attachment.name);
            (CONTAINER_POLL_INTERVAL, "weave attach", location)
        };
        let (address, interface) = (attachment.address, &attachment.interface);
        let repaired = format!("{address} on interface {interface}{location}");
        let ensured = self.ensure(attachment, has_port, is_host).await;
        let pause = if ensured.is_err() {
            REPAIR_RETRY_DELAY
        } else {
            interval
        };
        attachment.next_check = Some(now + pause);
        let failure = ensured.as_ref().err();
        attachment.failure = failure.map(|error| warning(attachment, error));
        (ensured.ok()?).then_some((repaired, command))
    }

    /// Returns whether the container's network namespace still exists.
    fn is_alive(&self, attachment: &Attachment) -> bool {
        let sandbox = attachment.sandbox.as_ref();
        sandbox.is_some_and(|sandbox| NetNs::is_sandbox(&self.run_dir, sandbox))
    }

    /// Releases the addresses of containers that Docker has removed.
    pub(super) async fn release_removed_containers(&self) {
        let idle: BTreeSet<String> = self
            .saved
            .borrow()
            .iter()
            .filter(|a| !a.attached && !a.is_host())
            .map(|a| a.container.clone())
            .collect();
        for container in idle {
            let inspected = self.deps.engine.container(&container).await;
            if !inspected.is_err_and(|error| error.is_not_found()) {
                continue;
            }
            let _in_progress = self.commands.read().await;
            if let Err(error) = self.remove_addresses(&container, &[]).await {
                tracing::warn!(%error, "failed to release the addresses of a removed container");
            }
        }
    }
}

/// Builds the warning for a failed repair.
fn warning(attachment: &Attachment, error: &AttachError) -> Warning {
    let Attachment { address, name, .. } = attachment;
    let (what, undo) = if attachment.is_host() {
        (
            format!("cannot restore this host's `weave expose` address: {error}"),
            "weave hide",
        )
    } else {
        (
            format!("cannot restore `weave attach` address {address} in container {name}: {error}"),
            "weave detach",
        )
    };
    let remedy = format!("the daemon keeps retrying; to remove the address, run `{undo}`");
    Warning::new(what, remedy)
}
