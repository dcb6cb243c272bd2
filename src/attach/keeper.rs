//! Keeps attachments in order: restores interfaces that other programs change, removes those whose namespace has ended,
//! and releases the addresses of containers that are gone for good.

use std::collections::BTreeSet;
use std::collections::btree_map::{BTreeMap, Entry};
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use super::record::Attachment;
use super::{Attachments, Shared};
use crate::control::{ControlError, Warning};
use crate::docker::mirror::Containers;
use crate::gather::Gather;
use crate::linux::netns::NetNs;

/// How often it is looked whether attachments are as they should be: nobody tells of a namespace's
/// end, nor of what other programs change.
const LOOK: Duration = Duration::from_secs(1);

/// How often it is looked inside containers, of which there may be many.
const LOOK_INSIDE: Duration = Duration::from_secs(4);

/// How long nothing is tried after an interface could not be repaired.
const PAUSE: Duration = Duration::from_secs(10);

/// How long the same repair is not logged again: another program may undo it each time.
const QUIET: Duration = Duration::from_secs(600);

/// The topics of the warnings that an interface cannot be repaired: of this host, and of a container.
const UNREPAIRED: [(&str, bool); 2] = [("exposed addresses", true), ("attached addresses", false)];

/// What was found when all attachments were looked at.
#[derive(Debug, Default)]
struct Found {
    /// Whether namespaces of containers have ended.
    ended: bool,
    /// What was missing and is there again, each with the command that had made it.
    repaired: Vec<(String, &'static str)>,
}

impl Attachments {
    /// Brings this host's addresses back and keeps all, for ever; takes note of what has ended.
    pub(crate) async fn keep(self, mut running: watch::Receiver<Containers>) {
        let shared = &self.shared;
        let mut saved = shared.saved.subscribe();
        shared.translate_anew().await;
        // What is missing now is not logged: after a start of the machine, everything is.
        shared.look().await;
        let mut logged = BTreeMap::new();
        loop {
            let is_idle = saved.borrow_and_update().is_empty();
            let is_idle = is_idle && !shared.unfinished.load(Ordering::Relaxed);
            let told = tokio::select! {
                changed = running.changed() => match changed {
                    Ok(()) => true,
                    Err(_) => return,
                },
                _ = saved.changed() => false,
                () = tokio::time::sleep(LOOK), if !is_idle => false,
            };
            let found = shared.look().await;
            log(&mut logged, found.repaired);
            if told || found.ended {
                shared.drop_removed().await;
            }
        }
    }
}

/// Logs what was repaired, unless it was logged lately.
fn log(logged: &mut BTreeMap<String, Instant>, repaired: Vec<(String, &str)>) {
    logged.retain(|_, at| at.elapsed() < QUIET);
    for (repaired, command) in repaired {
        if let Entry::Vacant(new) = logged.entry(repaired) {
            let repaired = new.key();
            tracing::warn!(
                repaired,
                "another program had removed what `{command}` made"
            );
            new.insert(Instant::now());
        }
    }
}

impl Shared {
    /// An earlier version may have left other rules.
    async fn translate_anew(&self) {
        let all = self.all.lock().await;
        if self.translate(&all).await.is_err() {
            // It is tried again, and told.
            self.unfinished.store(true, Ordering::Relaxed);
        }
    }

    /// Looks at all attachments, and makes them what they should be.
    async fn look(&self) -> Found {
        let mut found = Found::default();
        let mut all = self.all.lock().await;
        let is_kept = |a: &Attachment| a.attached || a.is_of_host();
        // Every start and stop of a container leads here, and a host may have many devices.
        let ports = match all.iter().any(is_kept) {
            true => self.ports().await,
            false => None,
        };
        let mut ended = Vec::new();
        for attachment in all.iter_mut().filter(|a| is_kept(a)) {
            let has_port = attachment.has_port(ports.as_ref());
            if attachment.is_of_host() || self.is_alive(attachment) {
                let repaired = self.repair(attachment, has_port).await;
                found.repaired.extend(repaired);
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
        found.ended = !ended.is_empty();
        for (topic, of_host) in UNREPAIRED {
            let mut meant = all.iter().filter(|a| a.is_of_host() == of_host);
            let failure = meant.find_map(|attachment| attachment.failure.clone());
            self.parts.warnings.note(topic, failure);
        }
        let is_unfinished = self.unfinished.load(Ordering::Relaxed);
        if is_unfinished || found.ended || !found.repaired.is_empty() {
            // What fails is told, and tried again.
            let _ = self.take_note(&all).await;
        }
        found
    }

    /// Repairs the interface of an attachment if it is time to look at it. Returns what was missing, with the command that
    /// had made it.
    async fn repair(
        &self,
        attachment: &mut Attachment,
        has_port: Option<bool>,
    ) -> Option<(String, &'static str)> {
        let now = Instant::now();
        if attachment.next_look.is_some_and(|next| now < next) {
            return None;
        }
        let is_of_host = attachment.is_of_host();
        let (interval, command, of) = match is_of_host {
            true => (Duration::ZERO, "weave expose", String::new()),
            false => (
                LOOK_INSIDE,
                "weave attach",
                format!(" in {}", attachment.name),
            ),
        };
        let (address, interface) = (attachment.address, &attachment.interface);
        let repaired = format!("{address} of interface {interface}{of}");
        let ensured = self.ensure(attachment, has_port, is_of_host).await;
        let pause = if ensured.is_err() { PAUSE } else { interval };
        attachment.next_look = Some(now + pause);
        let failure = ensured.as_ref().err();
        attachment.failure = failure.map(|error| warning(attachment, error));
        (ensured.ok()?).then_some((repaired, command))
    }

    /// Whether the namespace of an attachment's container is there.
    fn is_alive(&self, attachment: &Attachment) -> bool {
        let sandbox = attachment.sandbox.as_ref();
        sandbox.is_some_and(|sandbox| NetNs::is_sandbox(&self.run_dir, sandbox))
    }

    /// Gives the addresses back of containers that docker knows no more.
    pub(super) async fn drop_removed(&self) {
        let idle: BTreeSet<String> = self
            .saved
            .borrow()
            .iter()
            .filter(|a| !a.attached && !a.is_of_host())
            .map(|a| a.container.clone())
            .gather();
        for container in idle {
            let asked = self.parts.engine.container(&container).await;
            if !asked.is_err_and(|error| error.is_not_found()) {
                continue;
            }
            let _in_progress = self.commands.read().await;
            if let Err(error) = self.remove_of(&container, &[]).await {
                tracing::warn!(%error, "cannot release the addresses of a container that is gone");
            }
        }
    }
}

/// The warning that an interface cannot be repaired.
fn warning(attachment: &Attachment, error: &ControlError) -> Warning {
    let Attachment { address, name, .. } = attachment;
    let (what, end) = match attachment.is_of_host() {
        true => (
            format!("this host does not have what `weave expose` gave it: {error}"),
            "weave hide",
        ),
        false => (
            format!(
                "a container does not have what `weave attach` gave it: {address} in {name}: {error}"
            ),
            "weave detach",
        ),
    };
    let remedy = format!("the daemon tries again; `{end}` gives the address up");
    Warning::new(what, remedy)
}
