//! The control thread's state for one peer: its candidate paths and the choice between them.

use std::net::SocketAddr;
use std::time::Instant;

use nix::libc;
use weave_common::types::PeerId;
use weave_linux::udp::UdpSocket;

use crate::crypto::key_rotation::PeerKeys;
use crate::crypto::seal::SendKey;
use crate::packet::wire::{BodyKind, Probe, RelayHeader};
use crate::path::downtime::Downtime;
use crate::path::probe::{BASE_PLPMTU, Prober};
use crate::path::table::{Path, PeerEntry};
use crate::{PathState, PeerPaths, TunnelPeerStatus};

// The candidate paths of a peer, in order of preference.
pub(super) const DIRECT: usize = 0;
pub(super) const RELAYED: usize = 1;
pub(super) const OVER_TCP: usize = 2;
/// The preferred address, while the direct path has another. It becomes that path once it replies.
pub(super) const PREFERRED: usize = 3;
const PATH_COUNT: usize = 4;

/// The paths that might reach a peer, indexed by the constants above.
pub(super) type Candidates = [Option<Candidate>; PATH_COUNT];

#[derive(Clone, Copy)]
pub(super) struct Candidate {
    /// Address of the peer, of the relay, or of the stand-in for a TCP connection.
    pub(super) to: SocketAddr,
    pub(super) relay: Option<RelayHeader>,
    /// The state to report if this path is selected.
    pub(super) state: PathState,
}

pub(super) struct Peer {
    /// The state published to the workers.
    pub(super) entry: PeerEntry,
    /// The paths set by the daemon, or `None` if only the remote side wants the connection.
    pub(super) paths: Option<PeerPaths>,
    /// One prober for each of the [`Candidates`].
    pub(super) probers: [Option<Prober>; PATH_COUNT],
    /// This host's address as observed by the peer.
    pub(super) observed_address: Option<SocketAddr>,
    /// When to give up on the current keys. Set while all paths are down.
    pub(super) renew_at: Option<Instant>,
    /// The result of [`poll_timeout`](Self::poll_timeout) when the paths were last evaluated.
    pub(super) timer: Option<Instant>,
    pub(super) downtime: Downtime,
}

impl Peer {
    pub(super) fn new(id: PeerId) -> Self {
        Self {
            entry: PeerEntry::new(id),
            paths: None,
            probers: [const { None }; PATH_COUNT],
            observed_address: None,
            renew_at: None,
            timer: None,
            downtime: Downtime::default(),
        }
    }

    /// Returns the relay that the daemon has chosen for this peer.
    pub(super) fn relay(&self) -> Option<PeerId> {
        self.paths?.relay
    }

    /// Applies an address that the mesh reports, without needlessly interrupting a working path.
    pub(super) fn offer_address(&mut self, address: Option<SocketAddr>) {
        if self.is_alive(DIRECT) {
            if self.is_at_preferred() || address == self.entry.address {
                return;
            }

            // A new prober starts at once, and its first reply moves the path.
            if address == self.unused_preferred() {
                self.probers[PREFERRED] = None;
                return;
            }
        }

        self.entry.address = address;
        self.probers[DIRECT] = None;
    }

    /// Returns the preferred address, unless the direct path already has it.
    pub(super) fn unused_preferred(&self) -> Option<SocketAddr> {
        let preferred = self.paths?.preferred;
        preferred.filter(|_| preferred != self.entry.address)
    }

    /// Returns whether the direct path has the preferred address, and works.
    pub(super) fn is_at_preferred(&self) -> bool {
        let preferred = self.paths.and_then(|paths| paths.preferred);
        preferred.is_some() && preferred == self.entry.address && self.is_alive(DIRECT)
    }

    pub(super) fn is_alive(&self, path: usize) -> bool {
        self.probers[path].as_ref().is_some_and(Prober::is_alive)
    }

    /// Schedules a round of probes on every path.
    pub(super) fn verify(&mut self, now: Instant) {
        for prober in self.probers.iter_mut().flatten() {
            prober.verify(now);
        }
    }

    /// Returns `true` if there are keys, but no path gets replies with them.
    pub(super) fn is_silent(&self) -> bool {
        self.entry.send.is_some() && !self.probers.iter().flatten().any(Prober::is_alive)
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.probers
            .iter()
            .flatten()
            .filter_map(Prober::poll_timeout)
            .chain(self.renew_at)
            .min()
    }

    /// Selects the most preferred candidate whose probes succeed.
    pub(super) fn select_path(&self, candidates: &Candidates) -> (PathState, Option<Path>) {
        if self.entry.send.is_none() {
            return (PathState::Down, None);
        }

        for (candidate, prober) in candidates.iter().zip(&self.probers) {
            if let (Some(candidate), Some(prober)) = (candidate, prober)
                && prober.is_alive()
            {
                let path = Path {
                    to: candidate.to,
                    relay: candidate.relay,
                    mtu: prober.mtu(),
                    settled: prober.is_settled(),
                };
                return (candidate.state, Some(path));
            }
        }

        // No path is confirmed. Sending to the direct address anyway is better than dropping, since
        // it may work before a probe says so.
        let unconfirmed = self.entry.address.map(|to| Path {
            to,
            relay: None,
            mtu: BASE_PLPMTU,
            settled: false,
        });
        (PathState::Down, unconfirmed)
    }

    pub(super) fn status(&self, keys: &PeerKeys, now: Instant) -> TunnelPeerStatus {
        let entry = &self.entry;
        let (path, address, via) = match entry.state {
            PathState::Down => ("down", entry.address, None),
            PathState::Direct(to) => ("direct", Some(to), None),
            PathState::Relayed(via) => ("relayed", None, Some(via.to_string())),
            PathState::OverTcp => ("tcp", None, None),
        };

        // A peer that is down may still have a path, but its MTU is only a guess.
        let confirmed = match entry.state {
            PathState::Down => None,
            _ => entry.path,
        };

        // The selected path is the first that is alive.
        let selected = self
            .probers
            .iter()
            .flatten()
            .find(|prober| prober.is_alive());
        let loss = selected.and_then(|prober| prober.loss(now));

        let handshakes = keys.counts(entry.id);
        let key_age = keys.established_at(entry.id).map(|since| now - since);

        TunnelPeerStatus {
            peer: entry.id,
            nickname: String::new(),
            path: path.to_owned(),
            address,
            via,
            mtu: confirmed.map(|path| path.inner_mtu()),
            settled: confirmed.is_some_and(|path| path.settled),
            loss_percent: loss
                .map(|loss| loss.percent)
                .max(self.downtime.percent(now)),
            has_heavy_loss: loss.is_some_and(|loss| loss.is_heavy),
            cipher: entry.send.as_ref().map(|key| key.cipher().to_string()),
            key_age_seconds: key_age.map(|age| age.as_secs()),
            handshakes: handshakes.established,
            handshakes_retransmitted: handshakes.retransmitted,
            handshakes_refused: handshakes.refused,
            sent: entry.counters.sent.snapshot(),
            received: entry.counters.received.snapshot(),
            relayed: entry.counters.relayed.snapshot(),
            drops: entry.counters.drops.snapshot(),
        }
    }
}

impl Candidate {
    /// Runs the timers of this path's prober, and sends the probes that are due.
    pub(super) fn probe(
        &self,
        prober: &mut Prober,
        socket: &UdpSocket,
        key: &SendKey,
        now: Instant,
    ) {
        prober.handle_timeout(now);

        while let Some(request) = prober.poll_transmit(now) {
            let probe = Probe {
                seq: request.seq,
                seen: None,
            };
            let size = request.size.into();
            let Some(packet) = key.seal_probe(self.relay, BodyKind::Probe, &probe, size) else {
                return;
            };

            // Any other error is treated like a loss on the network.
            if let Err(error) = socket.send_one(self.to, &packet)
                && error.raw_os_error() == Some(libc::EMSGSIZE)
            {
                prober.handle_too_large(request.seq, now);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_working_detour_survives_the_moves_of_the_session() {
        let [detour, preferred, other] =
            [1, 2, 3].map(|host| Some(SocketAddr::from(([192, 0, 2, host], 6783))));
        let now = Instant::now();
        let mut prober = Prober::new(0, BASE_PLPMTU, now);
        let probe = prober.poll_transmit(now).unwrap();
        prober.handle_reply(probe.seq, now);

        let mut peer = Peer::new(PeerId::from_bytes([2; 16]));
        peer.paths.get_or_insert_default().preferred = preferred;
        peer.entry.address = detour;
        peer.probers[DIRECT] = Some(prober);

        for address in [detour, preferred] {
            peer.offer_address(address);
            assert_eq!((peer.entry.address, peer.is_alive(DIRECT)), (detour, true));
        }
        peer.offer_address(other);
        assert_eq!((peer.entry.address, peer.is_alive(DIRECT)), (other, false));
    }
}
