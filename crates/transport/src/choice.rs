//! Selects the transport for a single peer from probe results and the encryption settings.
//!
//! VXLAN is preferred if plaintext is permitted and its probes succeed. Otherwise the tunnel is
//! used. Without that permission VXLAN is never selected, even if the tunnel is down.
//!
//! Both transports are probed continuously and in-band (see
//! [`vxlan_probe`](crate::vxlan_probe)). Probes therefore pass through the same ports,
//! firewalls, NICs and MTU limits as container traffic.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use weave_common::types::PeerId;
use weave_network::{PathFault, Transport};
use weave_tunnel::PathState;

use super::Config;
use super::vxlan_probe::ProbeResult;

/// How long VXLAN must work before traffic switches back to it. Dampens a flapping path.
pub(super) const VXLAN_HOLD_DOWN: Duration = Duration::from_secs(5);

/// Time allowed for the first VXLAN probe response after a peer becomes reachable. Probing cannot
/// start until the peer has created its devices.
pub(super) const FIRST_PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// How long only the tunnel's probes may succeed before VXLAN is considered blocked.
///
/// Both kinds of probe are sent once per second. When a network recovers or a CPU-starved daemon
/// stalls, one of them always changes state before the other.
pub(super) const MAX_PROBE_SKEW: Duration = Duration::from_secs(2);

/// Delay before a new peer is reported as unreachable on all transports. Long enough for the TCP
/// fallback to connect.
pub(super) const UNREACHABLE_AFTER: Duration = Duration::from_secs(10);

/// Whether traffic to a peer may be unencrypted, given the settings of both hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PlaintextPermission {
    /// Both hosts trust the subnet between them.
    Trusted,
    /// Neither host trusts the subnet.
    Forbidden,
    /// Only this host trusts the subnet.
    LocalTrustOnly,
    /// Only the peer trusts the subnet.
    RemoteTrustOnly,
    /// The addresses are trusted, but the route between them uses another interface.
    OffNetwork,
}

impl PlaintextPermission {
    /// Derives the permission from the settings of both hosts.
    pub(super) const fn of(we_trust: bool, they_trust: bool) -> Self {
        match (we_trust, they_trust) {
            (true, true) => Self::Trusted,
            (true, false) => Self::LocalTrustOnly,
            (false, true) => Self::RemoteTrustOnly,
            (false, false) => Self::Forbidden,
        }
    }

    /// Returns whether frames may be sent unencrypted.
    pub(super) const fn allows(self) -> bool {
        matches!(self, Self::Trusted)
    }
}

/// The inputs to transport selection for one peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Evidence {
    /// When the peer became reachable in the mesh, or `None` if it is unreachable.
    ///
    /// An unreachable peer keeps its transport. Its daemon may be down, and unable to respond to
    /// probes, while its containers keep running.
    pub reached_since: Option<Instant>,
    /// Whether frames may be sent unencrypted.
    pub plaintext: PlaintextPermission,
    /// The peer's underlay address, if it has a directly reachable one.
    pub address: Option<IpAddr>,
    /// Whether that address is the preferred one, and has worked before.
    pub has_worked: bool,
    /// Whether the tunnel reaches the peer at an address that the peer does not have.
    pub is_behind_nat: bool,
    /// Whether this host can send and probe VXLAN.
    pub has_vxlan: bool,
    /// Result of the VXLAN probes.
    pub vxlan: ProbeResult,
    /// Result of the tunnel probes.
    pub tunnel: PathState,
}

impl Evidence {
    /// Returns whether the tunnel reaches the peer at another address than VXLAN would use.
    fn is_elsewhere(&self) -> bool {
        match (self.tunnel, self.address) {
            (PathState::Direct(to), Some(own)) => to.ip() != own,
            _ => false,
        }
    }

    /// Returns whether the tunnel has had to leave the preferred address.
    fn takes_detour(&self) -> bool {
        self.has_worked && self.is_elsewhere()
    }

    /// Returns whether the peer has been reachable for at least `duration`.
    fn is_reachable_for(&self, duration: Duration, now: Instant) -> bool {
        self.reached_since
            .is_some_and(|since| now.saturating_duration_since(since) >= duration)
    }

    fn vxlan_replies(&self) -> bool {
        self.vxlan.alive_since.is_some()
    }
}

/// Why a transport was chosen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reason {
    /// Both hosts trust the subnet, and VXLAN works.
    TrustedSubnet,
    /// Plaintext is not permitted.
    Encrypted(PlaintextPermission),
    /// This host cannot send VXLAN.
    NoVxlan,
    /// VXLAN probes get no response. A firewall may drop them, or the peer's own rule.
    VxlanSilent,
    /// Small VXLAN probes succeed, but full-size probes are lost.
    VxlanTooSmall,
    /// Packets are corrupted when their checksum is offloaded to the NIC.
    VxlanCorrupted,
    /// VXLAN has recovered, but less than [`VXLAN_HOLD_DOWN`] ago.
    VxlanUnstable,
    /// No underlay address is known for the peer.
    NoAddress,
    /// The peer is behind a NAT, which only the tunnel can traverse.
    ThroughNat,
    /// The preferred address does not answer, but the tunnel does at this address.
    Detour(IpAddr),
    /// The peer is reachable only through this relay.
    Relayed(PeerId),
    /// The peer is reachable only over TCP.
    OverTcp,
    /// Neither transport works, so the previous one stays in use.
    Unreachable,
}

impl Reason {
    /// Returns the fault that an operator should know about. The tunnel over UDP is not one.
    pub(super) const fn fault(self) -> Option<PathFault> {
        match self {
            Self::Unreachable => Some(PathFault::Down),
            Self::OverTcp => Some(PathFault::Tcp),
            Self::Relayed(_) => Some(PathFault::Relayed),
            _ => None,
        }
    }

    /// Formats the reason for logs and status output.
    ///
    /// `nic` is the interface that leads to the peer, and `name` returns a peer's display name.
    pub(super) fn text(
        self,
        config: &Config,
        nic: Option<&str>,
        name: impl Fn(PeerId) -> String,
    ) -> String {
        let Config {
            port, vxlan_port, ..
        } = config;

        match self {
            Self::TrustedSubnet => "both hosts trust the subnet".to_owned(),
            Self::Encrypted(PlaintextPermission::LocalTrustOnly) => {
                "the other host does not trust the subnet".to_owned()
            }
            Self::Encrypted(PlaintextPermission::RemoteTrustOnly) => {
                "only the other host trusts the subnet".to_owned()
            }
            Self::Encrypted(PlaintextPermission::OffNetwork) => {
                "no interface with a trusted address leads to that host".to_owned()
            }
            Self::Detour(to) => {
                format!("the preferred address does not answer; the tunnel uses {to}")
            }
            Self::Encrypted(_) => "the subnet is not trusted".to_owned(),
            Self::NoVxlan => "this host cannot use VXLAN".to_owned(),
            Self::VxlanSilent => format!("no response on UDP {vxlan_port}"),
            Self::VxlanTooSmall => format!("large packets to UDP {vxlan_port} are dropped"),
            Self::VxlanCorrupted => {
                let nic = nic.unwrap_or("the NIC");
                format!("{nic} corrupts VXLAN packets (checksum offload)")
            }
            Self::VxlanUnstable => {
                format!("UDP {vxlan_port} responds again, but is not yet stable")
            }
            Self::NoAddress => "the other host has no known address".to_owned(),
            Self::ThroughNat => "the other host is behind a NAT".to_owned(),
            Self::Relayed(relay) => format!("traffic is relayed via {}", name(relay)),
            Self::OverTcp => "UDP is blocked; the tunnel uses TCP".to_owned(),
            Self::Unreachable => {
                format!("the other host does not respond on UDP {port} or UDP {vxlan_port}")
            }
        }
    }
}

/// A selected transport and the reason for selecting it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Choice {
    /// The transport that carries frames to the peer.
    pub transport: Transport,
    /// Why this transport was chosen.
    pub reason: Reason,
}

impl Choice {
    const fn vxlan(reason: Reason) -> Self {
        Self {
            transport: Transport::Vxlan,
            reason,
        }
    }

    const fn tunnel(reason: Reason) -> Self {
        Self {
            transport: Transport::Tunnel,
            reason,
        }
    }
}

/// Selection state for one peer.
#[derive(Debug, Default)]
pub(super) struct Chooser {
    choice: Option<Choice>,
    /// Start of the period in which direct tunnel probes have succeeded but VXLAN probes have not.
    tunnel_only_since: Option<Instant>,
}

impl Chooser {
    /// Re-evaluates the choice, and returns it if the transport or the reason changed.
    pub(super) fn handle_evidence(&mut self, evidence: &Evidence, now: Instant) -> Option<Choice> {
        // VXLAN has only one address, so there is no point in waiting for it to catch up elsewhere.
        let tunnel_only = matches!(evidence.tunnel, PathState::Direct(_))
            && !evidence.vxlan_replies()
            && !evidence.is_elsewhere();
        if tunnel_only {
            self.tunnel_only_since.get_or_insert(now);
        } else {
            self.tunnel_only_since = None;
        }

        let choice = if evidence.plaintext.allows() {
            self.choose(evidence, now)
        } else {
            self.choose_encrypted(evidence, now)
        };
        if choice == self.choice {
            return None;
        }

        self.choice = choice;
        choice
    }

    /// Gives up VXLAN at once, whatever the tunnel's probes say. Returns the new choice.
    pub(super) fn leave_network(&mut self) -> Choice {
        let choice = Choice::tunnel(Reason::Encrypted(PlaintextPermission::OffNetwork));
        self.choice = Some(choice);
        choice
    }

    /// Returns the next time at which the choice can change without new evidence.
    pub(super) fn poll_timeout(&self, evidence: &Evidence, now: Instant) -> Option<Instant> {
        if self.choice.map(|choice| choice.reason) == Some(Reason::VxlanUnstable)
            && let Some(answered) = evidence.vxlan.alive_since
            && let Some(intact) = evidence.vxlan.intact_since
        {
            let stable_at = answered.max(intact) + VXLAN_HOLD_DOWN;
            // The deadline can be in the past, because an unreachable peer keeps its choice.
            return (stable_at > now).then_some(stable_at);
        }

        // These are the waits of `choose` and `choose_encrypted`.
        let reached_since = evidence.reached_since?;
        let tunnel_only_since = self.tunnel_only_since.unwrap_or(reached_since);
        let deadlines = [
            reached_since + FIRST_PROBE_TIMEOUT,
            tunnel_only_since + MAX_PROBE_SKEW,
            reached_since + UNREACHABLE_AFTER,
        ];

        // Expired deadlines have already been handled.
        deadlines.into_iter().find(|at| *at > now)
    }

    /// Chooses for a peer that requires encryption. Only the reason is in question.
    fn choose_encrypted(&self, evidence: &Evidence, now: Instant) -> Option<Choice> {
        let reason = match evidence.tunnel {
            PathState::Direct(to) if evidence.takes_detour() => Reason::Detour(to.ip()),
            PathState::Direct(_) => Reason::Encrypted(evidence.plaintext),
            PathState::Relayed(via) => Reason::Relayed(via),
            PathState::OverTcp => Reason::OverTcp,
            PathState::Down => {
                // Give the tunnel time to come up, unless that would prolong the use of plaintext.
                let patience = match self.choice {
                    Some(_) => FIRST_PROBE_TIMEOUT,
                    None => UNREACHABLE_AFTER,
                };
                if !evidence.is_reachable_for(patience, now) && !self.uses(Transport::Vxlan) {
                    return self.choice;
                }
                Reason::Unreachable
            }
        };
        Some(Choice::tunnel(reason))
    }

    /// Chooses for a peer that may use either transport. Returns `None` if it is too early to say.
    fn choose(&self, evidence: &Evidence, now: Instant) -> Option<Choice> {
        if evidence.reached_since.is_none() || self.awaits_vxlan_reply(evidence, now) {
            return self.choice;
        }

        let Some(objection) = self.vxlan_objection(evidence, now) else {
            return Some(Choice::vxlan(Reason::TrustedSubnet));
        };

        // VXLAN has a fault, so use the tunnel if it works, and report the most telling reason.
        let reason = match evidence.tunnel {
            PathState::Direct(to) if evidence.takes_detour() => Reason::Detour(to.ip()),
            PathState::Direct(_) if objection == Reason::VxlanSilent && evidence.is_behind_nat => {
                Reason::ThroughNat
            }
            PathState::Direct(_) => objection,
            PathState::Relayed(via) => Reason::Relayed(via),
            // The tunnel is slow over TCP, but still better than VXLAN that corrupts packets or
            // drops large ones.
            PathState::OverTcp if evidence.vxlan_replies() => objection,
            PathState::OverTcp => Reason::OverTcp,
            PathState::Down => return self.choose_without_tunnel(evidence, objection, now),
        };
        Some(Choice::tunnel(reason))
    }

    /// Returns whether VXLAN has not replied, but it is too early to conclude that it is blocked.
    fn awaits_vxlan_reply(&self, evidence: &Evidence, now: Instant) -> bool {
        if !evidence.has_vxlan || evidence.vxlan_replies() {
            return false;
        }
        if !evidence.is_reachable_for(FIRST_PROBE_TIMEOUT, now) {
            return true;
        }

        // The tunnel's probes may merely be ahead. That matters only if VXLAN could be given up.
        let may_be_skew = self
            .tunnel_only_since
            .is_some_and(|since| now.saturating_duration_since(since) < MAX_PROBE_SKEW);
        may_be_skew && !self.uses(Transport::Tunnel)
    }

    /// Selects a transport while the tunnel is down: VXLAN if it responds at all, even with faults,
    /// and otherwise the previous transport.
    fn choose_without_tunnel(
        &self,
        evidence: &Evidence,
        objection: Reason,
        now: Instant,
    ) -> Option<Choice> {
        if evidence.address.is_some() && evidence.vxlan_replies() {
            // The hold-down is pointless without an alternative.
            let reason = match objection {
                Reason::VxlanUnstable => Reason::TrustedSubnet,
                fault => fault,
            };
            return Some(Choice::vxlan(reason));
        }

        // Do not call a new peer unreachable while the fallbacks are still being tried.
        let is_new = self.choice.is_none() && !evidence.is_reachable_for(UNREACHABLE_AFTER, now);
        if is_new && !evidence.vxlan_replies() {
            return None;
        }

        let transport = self.choice.map_or(Transport::Tunnel, |one| one.transport);
        Some(Choice {
            transport,
            reason: Reason::Unreachable,
        })
    }

    /// Returns the reason not to use VXLAN, if there is one.
    fn vxlan_objection(&self, evidence: &Evidence, now: Instant) -> Option<Reason> {
        if !evidence.has_vxlan {
            return Some(Reason::NoVxlan);
        }
        if evidence.address.is_none() {
            return Some(Reason::NoAddress);
        }

        let vxlan = &evidence.vxlan;
        let Some(alive_since) = vxlan.alive_since else {
            return Some(Reason::VxlanSilent);
        };
        if !vxlan.full_size {
            return Some(Reason::VxlanTooSmall);
        }
        let Some(intact_since) = vxlan.intact_since else {
            return Some(Reason::VxlanCorrupted);
        };

        // The hold-down applies only to switching back, not to the first choice.
        let healthy_for = now.saturating_duration_since(alive_since.max(intact_since));
        let untried = Reason::Encrypted(PlaintextPermission::Forbidden);
        let is_first = self.choice.is_some_and(|choice| choice.reason == untried);
        if self.uses(Transport::Tunnel) && !is_first && healthy_for < VXLAN_HOLD_DOWN {
            return Some(Reason::VxlanUnstable);
        }
        None
    }

    fn uses(&self, transport: Transport) -> bool {
        self.choice
            .is_some_and(|choice| choice.transport == transport)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RELAY: PeerId = PeerId::from_bytes([2; 16]);

    fn address() -> IpAddr {
        "192.0.2.7".parse().unwrap()
    }

    fn direct() -> PathState {
        PathState::Direct((address(), 6783).into())
    }

    fn relayed() -> PathState {
        PathState::Relayed(RELAY)
    }

    fn evidence(since: Option<Instant>) -> Evidence {
        Evidence {
            reached_since: Some(Instant::now() - FIRST_PROBE_TIMEOUT * 2),
            plaintext: PlaintextPermission::Trusted,
            address: Some(address()),
            has_worked: false,
            is_behind_nat: false,
            has_vxlan: true,
            vxlan: ProbeResult {
                alive_since: since,
                full_size: true,
                intact_since: since,
            },
            tunnel: direct(),
        }
    }

    #[test]
    fn vxlan_is_selected_immediately_at_first_and_after_a_hold_down_later() {
        let start = Instant::now();
        let mut chooser = Chooser::default();
        let works = chooser.handle_evidence(&evidence(Some(start)), start);
        assert_eq!(works.unwrap().transport, Transport::Vxlan);
        let silent = start + MAX_PROBE_SKEW;
        assert_eq!(chooser.handle_evidence(&evidence(None), silent), None);
        let start = chooser.poll_timeout(&evidence(None), silent).unwrap();
        assert_eq!(start, silent + MAX_PROBE_SKEW);
        let blocked = chooser.handle_evidence(&evidence(None), start).unwrap();
        assert_eq!(
            (blocked.transport, blocked.reason),
            (Transport::Tunnel, Reason::VxlanSilent)
        );
        let back = evidence(Some(start));
        let unstable = chooser.handle_evidence(&back, start).unwrap();
        assert_eq!(
            (unstable.transport, unstable.reason),
            (Transport::Tunnel, Reason::VxlanUnstable)
        );
        let due = chooser.poll_timeout(&back, start).unwrap();
        assert_eq!(due, start + VXLAN_HOLD_DOWN);
        let again = chooser.handle_evidence(&back, due).unwrap();
        assert_eq!(
            (again.transport, again.reason),
            (Transport::Vxlan, Reason::TrustedSubnet)
        );
    }

    #[test]
    fn peer_lost_during_the_hold_down_keeps_its_choice() {
        let start = Instant::now();
        let mut chooser = Chooser::default();
        let mut evidence = evidence(Some(start));
        evidence.vxlan.full_size = false;
        let _ = chooser.handle_evidence(&evidence, start);
        evidence.vxlan.full_size = true;
        let unstable = chooser.handle_evidence(&evidence, start).unwrap();
        assert_eq!(unstable.reason, Reason::VxlanUnstable);
        let later = start + VXLAN_HOLD_DOWN;
        evidence.reached_since = None;
        assert_eq!(chooser.handle_evidence(&evidence, later), None);
        assert_eq!(chooser.poll_timeout(&evidence, later), None);
        // The peer is reachable again, but has not responded to VXLAN probes yet.
        evidence.reached_since = Some(later);
        evidence.vxlan.alive_since = None;
        assert_eq!(chooser.handle_evidence(&evidence, later), None);
        let due = chooser.poll_timeout(&evidence, later).unwrap();
        assert_eq!(due, later + FIRST_PROBE_TIMEOUT);
    }

    #[test]
    fn plaintext_requires_both_hosts_to_trust_the_subnet() {
        let start = Instant::now();
        for we_trust in [false, true] {
            for they_trust in [false, true] {
                let mut evidence = evidence(Some(start));
                evidence.plaintext = PlaintextPermission::of(we_trust, they_trust);
                for tunnel in [PathState::Down, direct(), relayed()] {
                    evidence.tunnel = tunnel;
                    let mut chooser = Chooser::default();
                    let _ = chooser.handle_evidence(&evidence, start + VXLAN_HOLD_DOWN * 2);
                    let is_plaintext = chooser.choice.unwrap().transport == Transport::Vxlan;
                    assert_eq!(is_plaintext, we_trust && they_trust);
                }
            }
        }
    }

    #[test]
    fn loss_of_large_packets_selects_the_tunnel() {
        let start = Instant::now();
        let mut evidence = evidence(Some(start));
        evidence.vxlan.full_size = false;
        let mut chooser = Chooser::default();
        let choice = chooser.handle_evidence(&evidence, start).unwrap();
        assert_eq!(
            (choice.transport, choice.reason),
            (Transport::Tunnel, Reason::VxlanTooSmall)
        );
        evidence.tunnel = PathState::Down;
        let choice = chooser.handle_evidence(&evidence, start).unwrap();
        assert_eq!(choice.transport, Transport::Vxlan);
    }

    #[test]
    fn a_peer_whose_daemon_is_down_keeps_its_transport() {
        let start = Instant::now();
        let mut chooser = Chooser::default();
        let works = chooser.handle_evidence(&evidence(Some(start)), start);
        let mut silent = evidence(None);
        silent.reached_since = None;
        silent.tunnel = PathState::Down;
        assert_eq!(
            chooser.handle_evidence(&silent, start + VXLAN_HOLD_DOWN),
            None
        );
        // The peer is reachable again, and the tunnel responds before VXLAN does.
        let back = start + VXLAN_HOLD_DOWN * 2;
        silent.reached_since = Some(back);
        silent.tunnel = direct();
        assert_eq!(chooser.handle_evidence(&silent, back), None);
        assert_eq!(chooser.choice, works);
        let due = chooser.poll_timeout(&silent, back).unwrap();
        assert_eq!(due, back + FIRST_PROBE_TIMEOUT);
        let choice = chooser.handle_evidence(&silent, due).unwrap();
        assert_eq!(choice.transport, Transport::Tunnel);
    }

    #[test]
    fn last_transport_is_kept_when_all_probes_fail() {
        let start = Instant::now();
        let mut chooser = Chooser::default();
        let _ = chooser.handle_evidence(&evidence(Some(start)), start);
        let mut silent = evidence(None);
        silent.tunnel = PathState::Down;
        let choice = chooser.handle_evidence(&silent, start).unwrap();
        assert_eq!(
            (choice.transport, choice.reason),
            (Transport::Vxlan, Reason::Unreachable)
        );
    }

    #[test]
    fn vxlan_may_recover_later_than_the_tunnel() {
        let start = Instant::now();
        let mut chooser = Chooser::default();
        let _ = chooser.handle_evidence(&evidence(Some(start)), start);
        let mut silent = evidence(None);
        silent.tunnel = PathState::Down;
        let _ = chooser.handle_evidence(&silent, start + VXLAN_HOLD_DOWN);
        let kept = chooser.choice;
        let back = start + VXLAN_HOLD_DOWN * 2;
        assert_eq!(chooser.handle_evidence(&evidence(None), back), None);
        let both = chooser.handle_evidence(&evidence(Some(back)), back);
        assert_eq!(both.unwrap().transport, kept.unwrap().transport);

        // This time VXLAN does not recover.
        let _ = chooser.handle_evidence(&silent, back);
        assert_eq!(chooser.handle_evidence(&evidence(None), back), None);
        let due = chooser.poll_timeout(&evidence(None), back).unwrap();
        let choice = chooser.handle_evidence(&evidence(None), due).unwrap();
        assert_eq!(
            (due, choice.transport, choice.reason),
            (
                back + MAX_PROBE_SKEW,
                Transport::Tunnel,
                Reason::VxlanSilent
            )
        );
    }

    #[test]
    fn busy_peer_may_respond_on_the_tunnel_first() {
        let start = Instant::now();
        let mut chooser = Chooser::default();
        assert_eq!(chooser.handle_evidence(&evidence(None), start), None);
        let later = start + MAX_PROBE_SKEW / 2;
        let choice = chooser.handle_evidence(&evidence(Some(later)), later);
        assert_eq!(choice.unwrap().reason, Reason::TrustedSubnet);
    }

    #[test]
    fn peer_without_a_direct_path_is_relayed() {
        let start = Instant::now();
        let mut evidence = evidence(None);
        evidence.tunnel = relayed();
        let mut chooser = Chooser::default();
        let choice = chooser.handle_evidence(&evidence, start).unwrap();
        assert_eq!(
            (choice.transport, choice.reason),
            (Transport::Tunnel, Reason::Relayed(RELAY))
        );
        assert_eq!(chooser.handle_evidence(&evidence, start), None);
    }
}
