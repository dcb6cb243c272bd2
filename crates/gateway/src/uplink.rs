//! The sans-IO state machine for the uplink: Docker's network on the uplink bridge, and the host's
//! IPv6 forwarding.
//!
//! The uplink is set up in this order:
//!
//! 1. A plan [needs](Uplink::handle_plan) the network.
//! 2. For IPv6, the daemon [turns forwarding on](Uplink::handle_forwarding). Docker would otherwise
//!    do that itself, with [side effects](super::kernel::forwarding) on the host.
//! 3. The daemon [installs its rules](Uplink::handle_rules_installed). Only then is the network
//!    [requested](Uplink::requested), because it opens the host's firewall.
//! 4. Docker [reports](Uplink::handle_report) the network, and waiting containers start.
//!
//! Forwarding and the bridges stay until both the gateways and Docker's network are gone.

use serde::{Deserialize, Serialize};

/// The name of the Docker network on the uplink bridge.
pub const UPLINK_NETWORK: &str = "weave_uplink";

/// The IP versions of the Docker network on the uplink bridge. Each variant includes the previous
/// ones.
///
/// The network has no containers. It exists to make Docker open the host's firewall for the
/// gateways, because an `accept` in our tables cannot override a `drop` in Docker's.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UplinkNetwork {
    /// There is no network.
    #[default]
    Absent,
    /// The network has only IPv4.
    Ipv4,
    /// The network also has IPv6, which requires IPv6 forwarding on the host.
    DualStack,
}

/// The next step for the host's IPv6 forwarding.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ForwardingStep {
    /// Do nothing, because the daemon has not turned forwarding on.
    Skip,
    /// Turn forwarding on, and then maintain it.
    Enable,
    /// Update the table that limits forwarding, or turn forwarding off if it is unused.
    Maintain,
}

/// The state of this host's uplink.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Uplink {
    /// The network that the last plan needs.
    needed: UplinkNetwork,
    /// Whether the last plan has gateways, including unused ones that linger.
    has_gateways: bool,
    forwarding: ForwardingStep,
    requested: UplinkNetwork,
    /// The network that Docker has, or `None` until Docker has listed its networks.
    reported: Option<UplinkNetwork>,
}

impl Uplink {
    /// Creates the state. The network that the previous daemon has `requested` is kept until the
    /// first plan has been applied.
    pub(super) fn new(requested: UplinkNetwork) -> Self {
        Self {
            needed: UplinkNetwork::Absent,
            has_gateways: false,
            // The previous daemon or a saved ruleset may have left the forwarding table behind.
            forwarding: ForwardingStep::Maintain,
            requested,
            reported: None,
        }
    }

    /// Records the network that a new plan needs, and whether the plan has any gateways.
    pub(super) fn handle_plan(&mut self, needed: UplinkNetwork, has_gateways: bool) {
        // Like Docker, turn forwarding on only once, so that an administrator can turn it off.
        let needs_ipv6 = needed == UplinkNetwork::DualStack;
        if needs_ipv6 && self.needed != needed {
            self.forwarding = ForwardingStep::Enable;
        } else if !needs_ipv6 && self.forwarding == ForwardingStep::Enable {
            // The failed attempt may have left the table behind.
            self.forwarding = ForwardingStep::Maintain;
        }

        self.needed = needed;
        self.has_gateways = has_gateways;
    }

    /// Records that the [forwarding step](Self::forwarding_step) has succeeded.
    pub(super) fn handle_forwarding(&mut self, needs_maintenance: bool) {
        self.forwarding = if needs_maintenance {
            ForwardingStep::Maintain
        } else {
            ForwardingStep::Skip
        };
    }

    /// Records that the host has the rules of the last plan, and whether it `forwards_ipv6`.
    pub(super) fn handle_rules_installed(&mut self, forwards_ipv6: bool) {
        // Docker's nftables backend refuses a dual-stack network while forwarding is off.
        self.requested = if forwards_ipv6 {
            self.needed
        } else {
            self.needed.min(UplinkNetwork::Ipv4)
        };
    }

    /// Records the network that Docker has.
    pub(super) fn handle_report(&mut self, network: UplinkNetwork) {
        self.reported = Some(network);
    }

    /// Returns the network that Docker should have.
    pub fn requested(&self) -> UplinkNetwork {
        self.requested
    }

    pub(super) fn forwarding_step(&self) -> ForwardingStep {
        self.forwarding
    }

    /// Returns whether Docker is known to have the requested network.
    pub(super) fn is_ready(&self) -> bool {
        self.reported >= Some(self.requested)
    }

    /// Returns whether Docker is known to lack the requested network. While Docker starts, it
    /// reports nothing, and restores the network by itself.
    pub(super) fn is_pending(&self) -> bool {
        self.reported.is_some() && !self.is_ready()
    }

    /// Returns whether the bridges and forwarding must stay. Before its first report, Docker may be
    /// restoring its network on the bridge.
    pub(super) fn is_in_use(&self) -> bool {
        self.has_gateways || self.reported != Some(UplinkNetwork::Absent)
    }
}

#[cfg(test)]
mod tests {
    use super::ForwardingStep::{Enable, Maintain, Skip};
    use super::UplinkNetwork::{Absent, DualStack, Ipv4};
    use super::*;

    #[test]
    fn the_network_is_requested_only_after_the_rules_are_installed() {
        for (forwards_ipv6, expected) in [(true, DualStack), (false, Ipv4)] {
            let mut uplink = Uplink::new(Absent);
            uplink.handle_report(Absent);
            uplink.handle_plan(DualStack, true);
            assert_eq!(uplink.requested(), Absent);

            uplink.handle_rules_installed(forwards_ipv6);
            assert_eq!(uplink.requested(), expected);
            assert!(uplink.is_pending());

            uplink.handle_report(expected);
            assert!(uplink.is_ready());
        }
    }

    #[test]
    fn enabling_forwarding_is_retried_until_it_succeeds_or_is_not_needed() {
        let mut uplink = Uplink::new(Absent);
        for (needed, step) in [
            (DualStack, Enable),
            (DualStack, Enable),
            (Ipv4, Maintain),
            (DualStack, Enable),
        ] {
            uplink.handle_plan(needed, true);
            assert_eq!(uplink.forwarding_step(), step);
        }

        for (needs_maintenance, step) in [(true, Maintain), (false, Skip)] {
            uplink.handle_forwarding(needs_maintenance);
            uplink.handle_plan(DualStack, true);
            assert_eq!(uplink.forwarding_step(), step);
        }
    }

    #[test]
    fn a_starting_docker_keeps_the_bridges_and_delays_no_container() {
        let mut uplink = Uplink::new(Ipv4);
        uplink.handle_plan(Absent, false);
        assert!(uplink.is_in_use());
        assert!(!uplink.is_pending() && !uplink.is_ready());

        uplink.handle_report(Ipv4);
        assert!(uplink.is_in_use());
        uplink.handle_report(Absent);
        assert!(!uplink.is_in_use());
    }
}
