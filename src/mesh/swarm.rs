//! Derives the mesh's membership from the host's swarm credentials, and persists it.

use std::sync::Arc;
use std::time::Instant;

use rustls_pki_types::UnixTime;
use serde::{Deserialize, Serialize};

use super::persistence::PersistentState;
use super::shell::Shell;
use crate::common::warnings::Warning;
use crate::mesh::session::credentials::Credentials;
use crate::mesh::session::membership::{Membership, Proof, Removed, Swarm};

/// The swarm membership state that survives a restart.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StoredMembership {
    /// The last proof that this host presented. A locked manager cannot sign a new one.
    shown: Option<Proof>,
    removed: Removed,
}

impl Shell {
    /// Updates this host's swarm credentials.
    pub(super) fn set_swarm(&mut self, swarm: Swarm) {
        if self.config.swarm != swarm {
            self.config.swarm = swarm;
            self.renew_membership();
        }
    }

    /// Recomputes this host's membership. If it is in a swarm but cannot prove it, all peers are
    /// rejected.
    pub(super) fn renew_membership(&mut self) {
        let (peer, time) = (self.credentials.identity.id(), UnixTime::now());
        let stored = self.persistent.borrow().membership.clone();
        let removed = Arc::new(stored.removed);
        let build = |swarm| {
            let shown = stored.shown.as_ref();
            Membership::new(swarm, peer, &removed, shown, time)
        };
        let membership = build(self.config.swarm.clone())
            .or_else(|error| build(Swarm::Unproven(error.to_string())))
            .unwrap_or_default();
        let has_password = !self.credentials.passwords.is_empty();
        match membership.unproven().filter(|_| !has_password) {
            Some(reason) => {
                let what = format!(
                    "cannot prove this host's swarm membership, so all peers are rejected: {reason}"
                );
                self.warnings.set("swarm", Warning::new(what, ""));
            }
            None => self.warnings.clear("swarm"),
        }
        let is_restricted = membership.is_in_swarm() && !has_password;
        let now = Instant::now();
        self.state
            .handle_membership(membership, is_restricted, time, now);
    }

    /// Uses `membership` for future handshakes and persists it.
    pub(super) fn set_membership(&mut self, membership: Membership) {
        let before = self.persistent.borrow().membership.clone();
        let nodes: Vec<_> = membership
            .removed
            .until
            .keys()
            .filter(|node| !before.removed.until.contains_key(*node))
            .collect();
        if !nodes.is_empty() {
            tracing::warn!(?nodes, "excluding nodes that were removed from the swarm");
        }
        let stored = StoredMembership {
            shown: membership.proof().cloned().or_else(|| before.shown.clone()),
            removed: Removed::clone(&membership.removed),
        };
        self.credentials = Arc::new(Credentials {
            membership,
            ..Credentials::clone(&self.credentials)
        });
        if stored != before {
            let change = |persistent: &mut PersistentState| persistent.membership = stored;
            self.persistent.send_modify(change);
        }
    }
}
