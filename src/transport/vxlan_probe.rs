//! Tests whether VXLAN works to each peer by sending probes on a reserved VNI
//! ([`PROBE_VNI`](crate::datapath::probe_io::PROBE_VNI)).
//!
//! Probes follow the same path as container traffic, so anything that blocks that traffic also
//! blocks them. Some probes rely on NIC offloads, as container packets do (see
//! [`offload_probe`](super::offload_probe)).
//!
//! Probes are not authenticated. An attacker who forges them can only shift traffic between the
//! transports, and no probes are sent where a password rules out VXLAN.
//!
//! A path is probed when it is added and on each call to [`VxlanProbes::verify`].

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::mpsc::{Receiver, Sender, TryRecvError, channel};
use std::time::{Duration, Instant};
use std::{io, thread};

use super::offload_probe::OffloadProber;
use crate::common::types::PeerId;
use crate::datapath::probe_io::{MAX_PROBE_SIZE, Message, ProbeIo};
use crate::tunnel::path::probe::Prober;

/// Minimum interval between scans for timed-out probes, of which a thousand may be in flight.
const MIN_SCAN_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum time to block waiting for a probe. Also bounds how long the thread takes to shut down.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay after a receive error.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long the previous result is kept after probing of a peer restarts.
const RESTART_HOLD_TIME: Duration = Duration::from_secs(2);
/// How long after a reply the path is assumed to work, even if the peer's probes suggest that our
/// packets are not reaching it.
const REPLY_VALIDITY: Duration = Duration::from_secs(5);
/// Sequence number bit that marks offloaded probes.
const OFFLOADED: u64 = 1 << 31;

/// Parameters for probing one peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Target {
    /// The peer's underlay address.
    pub address: IpAddr,
    /// Size of the largest frame that containers exchange with the peer, in bytes.
    pub size: u16,
    /// Changing this value invalidates earlier results and restarts probing.
    pub generation: u64,
}

/// The state of VXLAN to one peer, as measured by probes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ProbeResult {
    /// Start of the current period of uninterrupted replies, or `None` if the path is down.
    pub alive_since: Option<Instant>,
    /// Whether full-size probes get through. Assumed to be `true` until disproved.
    pub full_size: bool,
    /// Time since which offloaded packets have arrived intact, or `None` if they do not.
    pub intact_since: Option<Instant>,
}

enum Command {
    Set(BTreeMap<PeerId, Target>),
    Verify(BTreeSet<PeerId>),
}

/// Handle to the probe thread, which exits shortly after the handle is dropped.
pub struct VxlanProbes {
    commands: Sender<Command>,
    wake: Box<dyn Fn() + Send + Sync>,
}

impl VxlanProbes {
    /// Starts the probe thread. `output` is called whenever a result changes and must not block.
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned.
    pub fn start(
        link: impl ProbeIo,
        output: impl Fn(PeerId, ProbeResult) + Send + 'static,
    ) -> io::Result<Self> {
        let (commands, queue) = channel();
        let wake = link.waker();
        let state = ProbeThread {
            link,
            peers: BTreeMap::new(),
            active: BTreeSet::new(),
            started: 0,
            output: Box::new(output),
        };
        thread::Builder::new()
            .name("weave-vxlan".to_owned())
            .spawn(move || state.run(&queue))?;
        Ok(Self { commands, wake })
    }

    /// Replaces the set of probed peers. Probing restarts for any peer whose target has changed.
    pub fn set(&self, peers: BTreeMap<PeerId, Target>) {
        self.command(Command::Set(peers));
    }

    /// Checks that VXLAN still reaches these peers. Peers that are not being probed are ignored.
    pub fn verify(&self, peers: BTreeSet<PeerId>) {
        self.command(Command::Verify(peers));
    }

    fn command(&self, command: Command) {
        // Cannot fail: the thread runs until the sender is dropped.
        let _ = self.commands.send(command);
        (self.wake)();
    }
}

struct ProbeThread<W> {
    link: W,
    peers: BTreeMap<PeerId, Peer>,
    /// Peers with a probe that is due or in flight.
    active: BTreeSet<PeerId>,
    started: u64,
    output: Box<dyn Fn(PeerId, ProbeResult) + Send>,
}

struct Peer {
    target: Target,
    prober: Prober,
    offload: OffloadProber,
    /// Time of the last reply.
    last_reply: Option<Instant>,
    reported: ProbeResult,
    /// Until this time the previous result stands, because restarted probing is still inconclusive.
    hold_until: Instant,
}

impl<W: ProbeIo> ProbeThread<W> {
    fn run(mut self, commands: &Receiver<Command>) {
        let mut due = Instant::now();
        loop {
            let now = Instant::now();
            match commands.try_recv() {
                Ok(command) => {
                    self.handle_command(command, now);
                    due = now;
                    continue;
                }
                Err(TryRecvError::Empty) => {}
                Err(TryRecvError::Disconnected) => return,
            }
            if due <= now {
                let active = std::mem::take(&mut self.active).into_iter();
                let timeouts = active.filter_map(|id| self.drive_peer(id, now));
                due = timeouts
                    .fold(now + IDLE_TIMEOUT, Instant::min)
                    .max(now + MIN_SCAN_INTERVAL);
            }
            match self.link.receive(due.saturating_duration_since(now)) {
                Ok((probe, from)) => {
                    let now = Instant::now();
                    self.handle_probe(probe, from, now);
                    due = self.drive_peer(from, now).map_or(due, |at| at.min(due));
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                // The device may be down. Sleep to avoid a busy loop.
                Err(_) => thread::sleep(RETRY_DELAY),
            }
        }
    }

    fn handle_command(&mut self, command: Command, now: Instant) {
        match command {
            Command::Set(targets) => {
                self.peers.retain(|id, _| targets.contains_key(id));
                for (id, target) in targets {
                    let before = self.peers.get(&id);
                    if before.is_some_and(|before| before.target == target) {
                        continue;
                    }
                    let reported =
                        before.map_or_else(ProbeResult::default, |before| before.reported);
                    self.started += 1;
                    let state = Peer {
                        target,
                        prober: Prober::new(
                            self.started << 32,
                            target.size.min(MAX_PROBE_SIZE),
                            now,
                        ),
                        offload: OffloadProber::new(self.started << 32 | OFFLOADED),
                        last_reply: None,
                        reported,
                        hold_until: now + RESTART_HOLD_TIME,
                    };
                    self.peers.insert(id, state);
                    self.active.insert(id);
                }
            }
            Command::Verify(peers) => {
                for id in peers {
                    if let Some(peer) = self.peers.get_mut(&id) {
                        peer.verify(now);
                        self.active.insert(id);
                    }
                }
            }
        }
    }

    fn handle_probe(&mut self, message: Message, from: PeerId, now: Instant) {
        if !message.is_reply {
            let reply = Message {
                is_reply: true,
                ..message
            };
            let _ = self.link.send(from, &reply, 0, false);
        }
        let Some(peer) = self.peers.get_mut(&from) else {
            return;
        };
        let plain = message.seq & OFFLOADED == 0;
        if message.is_reply {
            if plain {
                peer.prober.handle_reply(message.seq, now);
            } else {
                peer.offload.handle_reply(message.seq, now);
            }
            peer.last_reply = Some(now);
        } else {
            // A peer that receives replies sends only offloaded probes (see `Peer::verify`), so a
            // plain probe suggests that our packets are being lost. Also probe again if the path
            // looks down, because our earlier probes may have arrived before the peer was ready.
            let is_recent = |at: Instant| now.saturating_duration_since(at) < REPLY_VALIDITY;
            if (!plain && peer.prober.alive()) || peer.last_reply.is_some_and(is_recent) {
                return;
            }
            peer.verify(now);
        }
    }

    /// Sends any due probes to a peer and reports a changed result. Returns the peer's next
    /// deadline.
    fn drive_peer(&mut self, id: PeerId, now: Instant) -> Option<Instant> {
        let peer = self.peers.get_mut(&id)?;
        peer.probe(id, &mut self.link, now);
        if let Some(result) = peer.result(now) {
            (self.output)(id, result);
        }
        let timeout = peer.poll_timeout()?;
        self.active.insert(id);
        Some(timeout)
    }
}

impl Peer {
    /// Verifies the path with an offloaded probe. That is sufficient on a healthy path, so plain
    /// probes are added only if the path is not known to be fully working.
    fn verify(&mut self, now: Instant) {
        let works = self.prober.alive() && self.prober.full_size() == Some(true);
        if !(works && self.offload.intact_since().is_some()) {
            self.prober.verify(now);
        }
        self.offload.verify();
    }

    fn probe(&mut self, id: PeerId, link: &mut impl ProbeIo, now: Instant) {
        let (prober, offload) = (&mut self.prober, &mut self.offload);
        prober.handle_timeout(now);
        if offload.handle_timeout(prober.last_acked(), prober.rtt(), now) {
            prober.handle_silence(now);
        }
        if prober.alive()
            && let Some(seq) = offload.poll_transmit(now)
        {
            let message = Message {
                seq,
                is_reply: false,
            };
            let sent = link.send(id, &message, prober.mtu(), true);
            if sent.is_err_and(|error| error.kind() == io::ErrorKind::Unsupported) {
                offload.handle_unsupported(now);
                prober.verify(now);
            }
        }
        while let Some(request) = prober.poll_transmit(now) {
            let message = Message {
                seq: request.seq,
                is_reply: false,
            };
            let sent = link.send(id, &message, request.size, false);
            let too_large = Some(nix::libc::EMSGSIZE);
            if sent.is_err_and(|error| error.raw_os_error() == too_large) {
                prober.handle_too_large(request.seq, now);
            }
        }
    }

    /// Returns the current result if it differs from the last one reported.
    fn result(&mut self, now: Instant) -> Option<ProbeResult> {
        let (alive_since, full_size) = (self.prober.alive_since(), self.prober.full_size());
        let settled = self.offload.settled();
        // A CPU-starved host replies late. If the path replies at all, assume that it works fully
        // until a probe shows otherwise.
        let result = ProbeResult {
            alive_since,
            full_size: full_size.unwrap_or(true),
            intact_since: if settled {
                self.offload.intact_since()
            } else {
                alive_since
            },
        };
        if full_size == Some(true) && settled {
            self.hold_until = now;
        }
        if result == self.reported || now < self.hold_until {
            return None;
        }
        self.reported = result;
        Some(result)
    }

    /// Returns the next deadline, assuming that no reply or verification request arrives first.
    fn poll_timeout(&self) -> Option<Instant> {
        let differs = self.reported.alive_since != self.prober.alive_since();
        let hold_until = differs.then_some(self.hold_until);
        let probes = [self.prober.poll_timeout(), self.offload.poll_timeout()];
        probes.into_iter().chain([hold_until]).flatten().min()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// One end of an in-memory link between two peers.
    struct LinkEnd {
        peer: PeerId,
        to: Sender<Message>,
        from: Receiver<Message>,
    }

    impl ProbeIo for LinkEnd {
        fn send(&mut self, _: PeerId, probe: &Message, _: u16, _: bool) -> io::Result<()> {
            let gone = |_| io::ErrorKind::NotConnected.into();
            self.to.send(*probe).map_err(gone)
        }

        fn receive(&mut self, timeout: Duration) -> io::Result<(Message, PeerId)> {
            let probe = self.from.recv_timeout(timeout.min(MIN_SCAN_INTERVAL));
            let probe = probe.map_err(|_| io::Error::from(io::ErrorKind::WouldBlock))?;
            Ok((probe, self.peer))
        }

        /// No wakeup is needed, because `receive` only blocks briefly.
        fn waker(&self) -> Box<dyn Fn() + Send + Sync> {
            Box::new(|| ())
        }
    }

    #[test]
    fn detects_a_working_path_and_its_failure() {
        let (one, two) = (PeerId::from_bytes([1; 16]), PeerId::from_bytes([2; 16]));
        let ((to_one, at_one), (to_two, at_two)) = (channel(), channel());
        let end = |peer, to, from| LinkEnd { peer, to, from };
        let (found, results) = channel();
        let responder = VxlanProbes::start(end(one, to_one, at_two), |_, _| {}).unwrap();
        let report = move |_, result| {
            let _ = found.send(result);
        };
        let probing = VxlanProbes::start(end(two, to_two, at_one), report).unwrap();
        let target = Target {
            address: [192, 0, 2, 1].into(),
            size: 1402,
            generation: 0,
        };
        probing.set([(two, target)].into());
        let next = || {
            (0..600)
                .find_map(|_| {
                    probing.verify(BTreeSet::from([two]));
                    results.recv_timeout(Duration::from_millis(100)).ok()
                })
                .unwrap()
        };
        while next().alive_since.is_none() {}
        drop(responder);
        while next().alive_since.is_some() {}
    }

    proptest! {
        #[test]
        fn message_round_trips(seq: u64, is_reply: bool) {
            let message = Message { seq, is_reply };
            prop_assert_eq!(Message::decode(&message.encode()), Some(message));
        }

        #[test]
        fn no_bytes_make_the_parser_panic(bytes: Vec<u8>) {
            let _ = Message::decode(&bytes);
        }
    }
}
