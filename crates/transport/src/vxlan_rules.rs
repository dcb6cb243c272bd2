//! Installs the rules for VXLAN, so that no address is allowed unless it is confined as chosen.

use std::collections::BTreeSet;
use std::net::IpAddr;

use tracing::{debug, error};
use weave_common::task::blocking;
use weave_firewall::vxlan_egress::{self, Confinement};
use weave_firewall::vxlan_filter;

/// The rules for one VXLAN port.
#[derive(Debug)]
pub struct VxlanRules {
    port: u16,
    /// The confinement that the kernel has rejected. Its addresses get no VXLAN meanwhile.
    rejected: Option<Confinement>,
}

impl VxlanRules {
    /// Creates a handle, without changing any rules.
    pub fn new(port: u16) -> Self {
        Self {
            port,
            rejected: None,
        }
    }

    /// Replaces the confinement, given the `senders` that the filter should allow. If that fails,
    /// the firewall's reconciler warns.
    pub async fn confine(&mut self, confinement: Confinement, senders: &BTreeSet<IpAddr>) {
        let was_rejected = self.rejected.take().is_some();

        let (port, wanted) = (self.port, confinement.clone());
        if let Err(error) = blocking(move || vxlan_egress::confine(port, &wanted)).await {
            debug!(%error, "blocking VXLAN, because it cannot be confined to the chosen network");
            self.rejected = Some(confinement);
        }

        if (was_rejected || self.rejected.is_some()) && !senders.is_empty() {
            self.allow(senders).await;
        }
    }

    /// Replaces the addresses that the filter allows.
    pub(crate) async fn allow(&self, senders: &BTreeSet<IpAddr>) {
        let (port, allowed) = (self.port, senders - &self.blocked());
        if let Err(error) = blocking(move || vxlan_filter::allow(port, &allowed)).await {
            error!(%error, "failed to update the VXLAN filter; retrying every second");
        }
    }

    pub(crate) fn port(&self) -> u16 {
        self.port
    }

    /// Returns the addresses that the filter must not allow.
    pub(crate) fn blocked(&self) -> BTreeSet<IpAddr> {
        match &self.rejected {
            Some(rejected) => rejected.confined.clone(),
            None => BTreeSet::new(),
        }
    }

    /// Retries a confinement that the kernel has rejected.
    pub(crate) async fn retry(&mut self, senders: &BTreeSet<IpAddr>) {
        if let Some(confinement) = self.rejected.clone() {
            self.confine(confinement, senders).await;
        }
    }
}
