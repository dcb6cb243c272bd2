//! Keeps the VIP rules of the host itself up to date, for the networks of `weave expose`.

use std::sync::Arc;

use futures_util::future::OptionFuture;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::debug;
use weave_common::task::blocking;
use weave_firewall::tables::VIRTUAL_IPS;
use weave_linux::netns::NetNs;

use super::balancer::VipTable;
use super::installation::{RulesetWatch, Shared, UpdateError, merge};
use super::sandbox::Sandbox;

/// The rules that the host should have.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) enum HostVips {
    /// It keeps whatever rules the previous daemon has left.
    #[default]
    Unknown,
    /// It has exposed no swarm network, and needs no table.
    Hidden,
    /// The VIPs of the exposed networks.
    Exposed(Vec<Arc<VipTable>>),
}

/// The VIP rules in the daemon's own network namespace.
#[derive(Debug)]
pub(super) struct HostRules {
    pub(super) wanted: watch::Sender<HostVips>,
    sandbox: Mutex<Sandbox>,
    error: Mutex<Option<String>>,
}

impl Default for HostRules {
    fn default() -> Self {
        Self {
            wanted: watch::Sender::default(),
            sandbox: Mutex::new(Sandbox::with_table(VIRTUAL_IPS)),
            error: Mutex::default(),
        }
    }
}

impl HostRules {
    /// Returns why the VIPs of an exposed network could not be installed, if so.
    pub(super) fn error(&self) -> Option<String> {
        let is_exposed = matches!(*self.wanted.borrow(), HostVips::Exposed(_));
        self.error.lock().clone().filter(|_| is_exposed)
    }

    /// Maintains the rules, again after every failure. Never returns.
    pub(super) async fn run(self: Arc<Self>, shared: Arc<Shared>) {
        while let Err(error) = self.maintain().await {
            debug!(%error, "failed to update the host's service VIPs; retrying");
            *self.error.lock() = Some(error.to_string());
            sleep(shared.retry_delay()).await;
        }
    }

    async fn maintain(self: &Arc<Self>) -> Result<(), UpdateError> {
        let mut changes = self.wanted.subscribe();
        let mut ruleset = None;
        loop {
            let wanted = changes.borrow_and_update().clone();
            if !matches!(wanted, HostVips::Exposed(_)) {
                ruleset = None;
            } else if ruleset.is_none() {
                let namespace = NetNs::current().map_err(UpdateError::Namespace)?;
                ruleset = Some(RulesetWatch::new(&namespace).map_err(UpdateError::Notifications)?);
            }

            let rules = Arc::clone(self);
            blocking(move || match wanted {
                HostVips::Unknown => Ok(()),
                HostVips::Hidden => rules.sandbox.lock().remove(),
                HostVips::Exposed(tables) => rules.sandbox.lock().apply(&merge(&tables)),
            })
            .await?;
            *self.error.lock() = None;

            let verification = ruleset.as_mut().map(RulesetWatch::verification_due);
            tokio::select! {
                // This cannot fail, because `self` has the sender.
                _ = changes.changed() => {}
                Some(due) = OptionFuture::from(verification) => {
                    due.map_err(UpdateError::Notifications)?;
                    self.sandbox.lock().mark_suspect();
                }
            }
        }
    }
}
