//! Installs the rules for VXLAN, so that no address is allowed unless it is confined to its exits.

use std::collections::BTreeSet;
use std::net::IpAddr;

use tracing::{debug, error};
use weave_common::task::blocking;
use weave_firewall::vxlan_egress::{self, Confinement, Exits};
use weave_firewall::vxlan_filter;

/// The rules for one VXLAN port.
#[derive(Debug)]
pub struct VxlanRules {
    port: u16,
    /// The confinement that the kernel has rejected. No address gets VXLAN meanwhile.
    rejected: Option<Confinement>,
    /// The source address and its destinations that the existing flows use, if known.
    translation: Option<(Option<IpAddr>, BTreeSet<IpAddr>)>,
}

impl VxlanRules {
    /// Creates a handle, without changing any rules.
    pub fn new(port: u16) -> Self {
        Self {
            port,
            rejected: None,
            translation: None,
        }
    }

    /// Blocks VXLAN until the peers' paths are known, unless the previous daemon's rules still
    /// apply. After a reboot, the filter allows the former peers before their VPN has started.
    ///
    /// Returns the exits that those rules allow.
    pub async fn resume(&mut self) -> Exits {
        if let Some(exits) = blocking(vxlan_egress::installed_exits).await {
            return exits;
        }
        self.confine(Confinement::default(), &BTreeSet::new()).await;
        Exits::new()
    }

    /// Replaces the confinement, given the `senders` that the filter should allow. If that fails,
    /// the firewall's reconciler warns.
    pub(crate) async fn confine(&mut self, confinement: Confinement, senders: &BTreeSet<IpAddr>) {
        let was_rejected = self.rejected.take().is_some();

        let (port, wanted) = (self.port, confinement.clone());
        if let Err(error) = blocking(move || vxlan_egress::confine(port, &wanted)).await {
            debug!(%error, "blocking VXLAN, because it cannot be confined to its interfaces");
            self.rejected = Some(confinement);
        } else {
            self.update_flows(confinement).await;
        }

        if (was_rejected || self.rejected.is_some()) && !senders.is_empty() {
            self.allow(senders).await;
        }
    }

    /// Replaces the addresses that the filter allows.
    pub(crate) async fn allow(&self, senders: &BTreeSet<IpAddr>) {
        let (port, mut allowed) = (self.port, senders.clone());
        if self.is_blocked() {
            allowed.clear();
        }
        if let Err(error) = blocking(move || vxlan_filter::allow(port, &allowed)).await {
            error!(%error, "failed to update the VXLAN filter; retrying every second");
        }
    }

    pub(crate) fn port(&self) -> u16 {
        self.port
    }

    /// Returns whether the filter must not allow any address.
    pub(crate) fn is_blocked(&self) -> bool {
        self.rejected.is_some()
    }

    /// Retries a confinement that the kernel has rejected.
    pub(crate) async fn retry(&mut self, senders: &BTreeSet<IpAddr>) {
        if let Some(confinement) = self.rejected.clone() {
            self.confine(confinement, senders).await;
        }
    }

    /// Applies a new source address to the existing flows, which would keep theirs while in use.
    async fn update_flows(&mut self, confinement: Confinement) {
        let translation = Some((confinement.source, confinement.translated.clone()));
        if self.translation == translation {
            return;
        }

        let port = self.port;
        match blocking(move || vxlan_egress::delete_stale_flows(port, &confinement)).await {
            Ok(()) => self.translation = translation,
            Err(error) => debug!(%error, "failed to delete the stale VXLAN flows"),
        }
    }
}
