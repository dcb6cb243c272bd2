//! Decides from which hosts VXLAN is accepted, and to which peers it is probed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use tracing::debug;
use weave_common::types::PeerId;
use weave_network::EncryptionSettings;

use super::{Action, PathSelector, bring_forward};
use crate::vxlan_probe::{ProbeResult, Target};

/// Delay before retrying a failed setup of the VXLAN probes.
const PROBE_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Minimum interval between updates of the VXLAN filter, which come in bursts while a mesh forms.
/// VXLAN from a new host is dropped until the next update.
const FILTER_UPDATE_INTERVAL: Duration = Duration::from_millis(500);

/// How long after startup VXLAN is still accepted from hosts that were allowed before the restart
/// but have not reappeared in the mesh. Their daemons may be restarting too.
const FORMER_SENDER_GRACE_PERIOD: Duration = Duration::from_secs(600);

/// Length of an Ethernet header in bytes.
const ETHERNET_HEADER_LEN: u16 = 14;

impl PathSelector {
    /// Handles the result of [`Action::Probe`]. A failure is retried after [`PROBE_RETRY_DELAY`].
    pub(crate) fn handle_probe_setup(&mut self, succeeded: bool, now: Instant) {
        self.probe_retry_at = if succeeded {
            None
        } else {
            Some(now + PROBE_RETRY_DELAY)
        };
        self.changed = true;
    }

    /// Sets where plaintext is allowed. `senders` are the hosts that the VXLAN filter still allows.
    pub(crate) fn handle_encryption(
        &mut self,
        encryption: EncryptionSettings,
        senders: BTreeSet<IpAddr>,
        now: Instant,
    ) {
        for peer in self.peers.values_mut() {
            peer.trust_changed_at = Some(now);
        }

        self.config.encryption = encryption;
        self.config.former_senders = &self.config.former_senders & &senders;
        self.senders = senders;
        self.changed = true;
    }

    /// Returns the hosts that the VXLAN filter allows.
    pub(crate) fn senders(&self) -> &BTreeSet<IpAddr> {
        &self.senders
    }

    /// Updates the VXLAN filter to allow every peer for which plaintext is permitted.
    pub(super) fn update_senders(&mut self, now: Instant) {
        // An address must be confined before it is allowed.
        if self.confinement.is_none() {
            return;
        }
        let mut senders = self.permitted_senders();

        // Just after our own restart, the mesh does not know all legitimate senders yet.
        let former_until = *self
            .former_until
            .get_or_insert(now + FORMER_SENDER_GRACE_PERIOD);
        if now < former_until {
            senders.extend(&self.config.former_senders);
            bring_forward(&mut self.decide_at, Some(former_until));
        }

        if senders == self.senders {
            return;
        }
        if self.filter_update_at.is_some_and(|at| now < at) {
            bring_forward(&mut self.decide_at, self.filter_update_at);
            return;
        }

        debug!(senders = senders.len(), "updating the VXLAN filter");
        self.filter_update_at = Some(now + FILTER_UPDATE_INTERVAL);
        self.senders = senders.clone();
        self.actions.push_back(Action::AllowSenders(senders));
    }

    /// Returns the addresses of all peers that may send plaintext, whether or not they do.
    ///
    /// Each peer selects its transport independently and may switch to VXLAN before this host does.
    /// Unreachable peers stay allowed, because their containers keep sending while their daemon
    /// restarts.
    fn permitted_senders(&self) -> BTreeSet<IpAddr> {
        self.peers
            .values()
            .filter(|peer| self.plaintext(peer).allows())
            .flat_map(|peer| peer.all_addresses())
            .filter(|address| self.config.encryption.allows_vxlan_to(*address))
            .collect()
    }

    /// Requests new VXLAN probe targets if they have changed, or if a failed setup is due again.
    pub(super) fn update_probes(&mut self, now: Instant) {
        if self.probe_retry_at.is_some_and(|at| now < at) {
            bring_forward(&mut self.decide_at, self.probe_retry_at);
            return;
        }

        let targets = self.probe_targets();
        let is_retry = self.probe_retry_at.is_some();
        if !is_retry && self.probed.as_ref() == Some(&targets) {
            return;
        }

        // Nothing would ever correct the result for a peer that is no longer probed.
        for (id, peer) in &mut self.peers {
            if !targets.contains_key(id) {
                peer.vxlan = ProbeResult::default();
            }
        }

        // During a retry, VXLAN counts as unavailable until the shell reports success.
        if is_retry {
            self.probe_retry_at = Some(now + PROBE_RETRY_DELAY);
        }

        debug!(
            targets = targets.len(),
            is_retry, "updating the VXLAN probe targets"
        );
        self.probed = Some(targets.clone());
        self.actions.push_back(Action::Probe(targets));
    }

    /// Returns the peers that share a segment and may use plaintext.
    fn probe_targets(&self) -> BTreeMap<PeerId, Target> {
        let mut targets = BTreeMap::new();
        for (id, container_mtu) in &self.shared {
            if let Some(peer) = self.peers.get(id)
                && let Some(address) = peer.address
                && self.plaintext(peer).allows()
            {
                let target = Target {
                    address,
                    size: container_mtu.saturating_add(ETHERNET_HEADER_LEN),
                    generation: peer.generation,
                };
                targets.insert(*id, target);
            }
        }
        targets
    }
}
