//! Reconciles attachments with the state of the kernel and Docker.
//!
//! The reconciler restores interfaces that other programs have changed, removes endpoints whose
//! container has stopped, and releases the addresses of removed containers.

use std::collections::BTreeSet;
use std::collections::btree_map::{BTreeMap, Entry};
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use weave_common::warnings::{Code, Warning};
use weave_docker::mirror::Containers;
use weave_linux::netns::NetNs;

use super::ensure::IfBroken;
use super::record::Attachment;
use super::{AttachError, Attachments, Shared};

/// Polling interval. No event reports a destroyed namespace or another program's changes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Polling interval for interfaces inside containers. It is longer because there may be many.
const CONTAINER_POLL_INTERVAL: Duration = Duration::from_secs(4);

/// Delay before retrying a failed repair.
const REPAIR_RETRY_DELAY: Duration = Duration::from_secs(10);

/// Minimum time between log messages for the same repair, which another program may keep undoing.
const LOG_SUPPRESSION: Duration = Duration::from_secs(600);

/// The result of one reconciliation pass.
#[derive(Debug, Default)]
struct PassOutcome {
    /// Whether any attached container has stopped.
    ended: bool,
    repairs: Vec<Repair>,
}

/// An interface that another program had changed or removed.
#[derive(Debug)]
struct Repair {
    /// The address and its interface.
    description: String,
    /// The command that created the attachment.
    command: &'static str,
}

impl Repair {
    fn of(attachment: &Attachment) -> Self {
        let Attachment {
            address,
            interface,
            name,
            ..
        } = attachment;
        if attachment.is_host() {
            Self {
                description: format!("{address} on interface {interface}"),
                command: "weave expose",
            }
        } else {
            Self {
                description: format!("{address} on interface {interface} in {name}"),
                command: "weave attach",
            }
        }
    }
}

impl Attachments {
    /// Restores the host's exposed addresses, then reconciles all attachments until shutdown.
    pub async fn reconcile(self, mut running: watch::Receiver<Containers>) {
        let shared = &self.shared;
        let mut saved = shared.saved.subscribe();
        shared.reset_nat().await;

        // Do not log the first pass: after a reboot, everything is missing.
        shared.reconcile_once(&running).await;

        let mut logged = BTreeMap::new();
        loop {
            // A host without attachments is not polled.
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

            let outcome = shared.reconcile_once(&running).await;
            log(&mut logged, outcome.repairs);
            if containers_changed || outcome.ended {
                shared.release_removed_containers().await;
            }
        }
    }
}

/// Logs each repair that has not been logged recently.
fn log(logged: &mut BTreeMap<String, Instant>, repairs: Vec<Repair>) {
    logged.retain(|_, at| at.elapsed() < LOG_SUPPRESSION);

    for Repair {
        description,
        command,
    } in repairs
    {
        if let Entry::Vacant(new) = logged.entry(description) {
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
    /// Installs the NAT rules at startup, since they do not survive a reboot.
    async fn reset_nat(&self) {
        let all = self.all.lock().await;
        if self.sync_nat(&all).await.is_err() {
            // The next pass retries and raises the warning.
            self.needs_commit.store(true, Ordering::Relaxed);
        }
    }

    /// Runs one reconciliation pass over all attachments.
    async fn reconcile_once(&self, running: &watch::Receiver<Containers>) -> PassOutcome {
        let mut all = self.all.lock().await;

        // This runs on every container start and stop, and listing many devices is expensive.
        let ports = if all.iter().any(Attachment::needs_interface) {
            self.ports().await
        } else {
            None
        };

        let mut repairs = Vec::new();
        let mut ended = Vec::new();
        for attachment in all.iter_mut().filter(|a| a.needs_interface()) {
            let has_port = attachment.has_port(ports.as_ref());
            if attachment.is_host() || self.is_alive(attachment) {
                if let Some(repair) = self.repair(attachment, has_port).await {
                    repairs.push(repair);
                }
            } else if has_port == Some(false) || has_stopped(attachment, running) {
                // The address stays allocated.
                tracing::debug!(
                    container = attachment.name,
                    "an attached container has stopped"
                );
                attachment.attached = false;
                attachment.failure = None;
                ended.push(attachment.clone());
            }
        }

        for attachment in &ended {
            self.disconnect(attachment).await;
        }
        self.delete_unused_networks(&ended, &all).await;
        self.report_failures(&all);

        let has_changed = !ended.is_empty() || !repairs.is_empty();
        if has_changed || self.needs_commit.load(Ordering::Relaxed) {
            // A failure raises a warning and is retried on the next pass.
            let _ = self.commit(&all).await;
        }

        PassOutcome {
            ended: !ended.is_empty(),
            repairs,
        }
    }

    /// Warns about the first failed repair on the host, and the first in a container.
    fn report_failures(&self, all: &[Attachment]) {
        let failures = all.iter().filter_map(|one| one.failure.clone());
        self.failed_repairs.replace(failures);
    }

    /// Checks an attachment's interface if it is due, and returns the repair that it needed.
    async fn repair(&self, attachment: &mut Attachment, has_port: Option<bool>) -> Option<Repair> {
        let now = Instant::now();
        if attachment.next_check.is_some_and(|next| now < next) {
            return None;
        }

        // Described first, because a replacement may get another interface name.
        let repair = Repair::of(attachment);
        let is_host = attachment.is_host();

        let if_broken = if is_host {
            IfBroken::Replace
        } else {
            IfBroken::Fail
        };
        match self.ensure(attachment, has_port, if_broken).await {
            Ok(was_missing) => {
                let interval = if is_host {
                    Duration::ZERO
                } else {
                    CONTAINER_POLL_INTERVAL
                };
                attachment.next_check = Some(now + interval);
                attachment.failure = None;
                was_missing.then_some(repair)
            }
            Err(error) => {
                attachment.next_check = Some(now + REPAIR_RETRY_DELAY);
                attachment.failure = Some(warning(attachment, &error));
                None
            }
        }
    }

    /// Returns whether the container's network namespace is still mounted.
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
            if !self
                .deps
                .engine
                .confirms_container_removed(&container)
                .await
            {
                continue;
            }

            let _in_progress = self.commands.read().await;
            if let Err(error) = self.remove_addresses(&container, &[]).await {
                tracing::warn!(%error, "failed to release the addresses of a removed container");
            }
        }
    }
}

/// Returns whether Docker reports that the container has stopped since it was attached.
///
/// The veth usually disappears with the container. However, a TCP connection that cannot finish
/// closing keeps the namespace and its veth alive for minutes.
fn has_stopped(attachment: &Attachment, running: &watch::Receiver<Containers>) -> bool {
    let containers = running.borrow();
    let sandbox = attachment.sandbox.as_ref();
    sandbox.is_some_and(|sandbox| containers.has_left_sandbox(&attachment.container, sandbox))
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
    let warning = Warning::new(Code::ATTACH_FAILED, what, remedy).outage();
    if attachment.is_host() {
        return warning;
    }
    warning.about(name)
}
