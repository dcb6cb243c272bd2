//! Tests whether VXLAN works to each peer by sending probes on a reserved VNI
//! (`PROBE_VNI`).
//!
//! Probes follow the same path as container traffic, so anything that blocks that traffic also
//! blocks them. Some probes rely on NIC offloads, as container packets do (see
//! `offload_probe`).
//!
//! Probes are not authenticated. An attacker who forges them can only shift traffic between the
//! transports, and no probes are sent where plaintext is not permitted.
//!
//! A path is probed when it is added and on each call to [`VxlanProbes::verify`].

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::mpsc::{Receiver, Sender, TryRecvError, channel};
use std::time::{Duration, Instant};
use std::{io, mem, thread};

use nix::libc;
use tracing::debug;
use weave_common::types::PeerId;
use weave_datapath::probe_io::{MAX_PROBE_SIZE, Message, ProbeIo};
use weave_tunnel::path::probe::{ProbeRequest, Prober};

use super::offload_probe::OffloadProber;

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

/// What the probe thread reports about a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Report {
    /// The result has changed.
    Result(ProbeResult),
    /// The peer has replied to the [heartbeat](VxlanProbes::send_heartbeat) with this sequence number.
    HeartbeatReply(u32),
}

enum Command {
    Heartbeat(PeerId, u32),
    SetTargets(BTreeMap<PeerId, Target>),
    Verify(BTreeSet<PeerId>),
}

/// Handle to the probe thread, which exits shortly after the handle is dropped.
pub struct VxlanProbes {
    commands: Sender<Command>,
    wake: Box<dyn Fn() + Send + Sync>,
}

impl VxlanProbes {
    /// Starts the probe thread. `output` must not block.
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned.
    pub fn start(
        link: impl ProbeIo,
        output: impl Fn(PeerId, Report) + Send + 'static,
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
        self.command(Command::SetTargets(peers));
    }

    /// Checks that VXLAN still reaches these peers. Peers that are not being probed are ignored.
    pub fn verify(&self, peers: BTreeSet<PeerId>) {
        self.command(Command::Verify(peers));
    }

    /// Sends a small probe whose fate does not affect the result.
    pub fn send_heartbeat(&self, peer: PeerId, seq: u32) {
        self.command(Command::Heartbeat(peer, seq));
    }

    fn command(&self, command: Command) {
        // Cannot fail: the thread runs until the sender is dropped.
        let _ = self.commands.send(command);
        (self.wake)();
    }
}

struct ProbeThread<L> {
    link: L,
    peers: BTreeMap<PeerId, Peer>,
    /// Peers with a probe that is due or in flight.
    active: BTreeSet<PeerId>,
    /// Number of times that probing has started. It forms the upper half of the sequence numbers,
    /// so that replies from before a restart match no prober.
    started: u64,
    output: Box<dyn Fn(PeerId, Report) + Send>,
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

impl<L: ProbeIo> ProbeThread<L> {
    /// Handles commands, timers and incoming probes until the handle is dropped.
    fn run(mut self, commands: &Receiver<Command>) {
        let mut scan_at = Instant::now();
        loop {
            let now = Instant::now();

            // Take all queued commands first, so that one scan serves them all.
            match commands.try_recv() {
                Ok(command) => {
                    self.handle_command(command, now);
                    scan_at = now;
                    continue;
                }
                Err(TryRecvError::Empty) => {}
                Err(TryRecvError::Disconnected) => return,
            }

            if scan_at <= now {
                scan_at = self.scan(now);
            }

            // A new command interrupts this wait through the waker.
            match self.link.receive(scan_at.saturating_duration_since(now)) {
                Ok((message, from)) => {
                    let now = Instant::now();
                    if message.is_reply {
                        self.handle_reply(message.seq, from, now);
                    } else {
                        self.handle_probe(message.seq, from, now);
                    }

                    if let Some(deadline) = self.drive_peer(from, now) {
                        scan_at = scan_at.min(deadline);
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                // The device may be down. Sleep to avoid a busy loop.
                Err(_) => thread::sleep(RETRY_DELAY),
            }
        }
    }

    /// Drives all active peers, and returns the time of the next scan.
    fn scan(&mut self, now: Instant) -> Instant {
        let mut next = now + IDLE_TIMEOUT;
        for id in mem::take(&mut self.active) {
            if let Some(deadline) = self.drive_peer(id, now) {
                next = next.min(deadline);
            }
        }
        next.max(now + MIN_SCAN_INTERVAL)
    }

    fn handle_command(&mut self, command: Command, now: Instant) {
        match command {
            Command::Heartbeat(peer, seq) => {
                let probe = Message {
                    seq: seq.into(),
                    is_reply: false,
                };
                // An error is like a loss on the network.
                let _ = self.link.send(peer, &probe, 0, false);
            }
            Command::SetTargets(targets) => {
                self.peers.retain(|id, _| targets.contains_key(id));
                for (id, target) in targets {
                    self.set_target(id, target, now);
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

    /// Starts probing a peer from scratch, unless its target is unchanged.
    fn set_target(&mut self, id: PeerId, target: Target, now: Instant) {
        let reported = match self.peers.get(&id) {
            Some(previous) if previous.target == target => return,
            Some(previous) => previous.reported,
            None => ProbeResult::default(),
        };
        debug!(peer = %id.short(), address = %target.address, size = target.size, "probing VXLAN");

        self.started += 1;
        let first_seq = self.started << 32;
        let peer = Peer {
            target,
            prober: Prober::new(first_seq, target.size.min(MAX_PROBE_SIZE), now),
            offload: OffloadProber::new(first_seq | OFFLOADED),
            last_reply: None,
            reported,
            hold_until: now + RESTART_HOLD_TIME,
        };
        self.peers.insert(id, peer);
        self.active.insert(id);
    }

    fn handle_reply(&mut self, seq: u64, from: PeerId, now: Instant) {
        // Only heartbeats have no number of a prober in the upper half.
        if let Ok(seq) = u32::try_from(seq) {
            (self.output)(from, Report::HeartbeatReply(seq));
            return;
        }
        let Some(peer) = self.peers.get_mut(&from) else {
            return;
        };

        if is_offloaded(seq) {
            peer.offload.handle_reply(seq, now);
        } else {
            peer.prober.handle_reply(seq, now);
        }
        peer.last_reply = Some(now);
    }

    /// Replies to a peer's probe, and probes back if it casts doubt on our own result.
    fn handle_probe(&mut self, seq: u64, from: PeerId, now: Instant) {
        // The peer treats a missing reply like any other loss.
        let reply = Message {
            seq,
            is_reply: true,
        };
        let _ = self.link.send(from, &reply, 0, false);

        let Some(peer) = self.peers.get_mut(&from) else {
            return;
        };

        // A peer that receives replies sends only offloaded probes (see `Peer::verify`), so a plain
        // probe suggests that our packets are being lost. Also probe again if the path looks down,
        // because our earlier probes may have arrived before the peer was ready.
        let is_plain = !is_offloaded(seq) && u32::try_from(seq).is_err();
        let is_in_doubt = is_plain || !peer.prober.is_alive();
        let has_recent_reply = peer
            .last_reply
            .is_some_and(|at| now.saturating_duration_since(at) < REPLY_VALIDITY);
        if is_in_doubt && !has_recent_reply {
            peer.verify(now);
        }
    }

    /// Sends any due probes to a peer and reports a changed result. Returns the peer's next
    /// deadline.
    fn drive_peer(&mut self, id: PeerId, now: Instant) -> Option<Instant> {
        let peer = self.peers.get_mut(&id)?;
        peer.send_probes(id, &mut self.link, now);

        if let Some(result) = peer.take_new_result(now) {
            debug!(
                peer = %id.short(),
                alive = result.alive_since.is_some(),
                full_size = result.full_size,
                offloads_intact = result.intact_since.is_some(),
                "VXLAN probe result changed"
            );
            (self.output)(id, Report::Result(result));
        }

        let deadline = peer.poll_timeout()?;
        self.active.insert(id);
        Some(deadline)
    }
}

impl Peer {
    /// Verifies the path with an offloaded probe. That is sufficient on a healthy path, so plain
    /// probes are added only if the path is not known to be fully working.
    fn verify(&mut self, now: Instant) {
        let is_healthy = self.prober.is_alive()
            && self.prober.full_size() == Some(true)
            && self.offload.intact_since().is_some();
        if !is_healthy {
            self.prober.verify(now);
        }
        self.offload.verify();
    }

    /// Runs the timers of both probers, and sends the probes that are due.
    fn send_probes(&mut self, id: PeerId, link: &mut impl ProbeIo, now: Instant) {
        let Self {
            prober, offload, ..
        } = self;

        // Only a plain probe can tell broken offloads from a broken path.
        prober.handle_timeout(now);
        let needs_plain_probe = offload.handle_timeout(prober.last_acked(), prober.rtt(), now);
        if needs_plain_probe {
            prober.handle_silence(now);
        }

        // Offloads are tested only on a path that works, and at a size that is known to fit.
        if prober.is_alive()
            && let Some(seq) = offload.poll_transmit(now)
        {
            let probe = Message {
                seq,
                is_reply: false,
            };
            if let Err(error) = link.send(id, &probe, prober.mtu(), true)
                && error.kind() == io::ErrorKind::Unsupported
            {
                // Nothing was sent, so a plain probe has to verify the path.
                offload.handle_unsupported(now);
                prober.verify(now);
            }
        }

        while let Some(ProbeRequest { seq, size }) = prober.poll_transmit(now) {
            let probe = Message {
                seq,
                is_reply: false,
            };
            if let Err(error) = link.send(id, &probe, size, false)
                && error.raw_os_error() == Some(libc::EMSGSIZE)
            {
                prober.handle_too_large(seq, now);
            }
        }
    }

    /// Returns the current result if it differs from the last one reported.
    fn take_new_result(&mut self, now: Instant) -> Option<ProbeResult> {
        // A CPU-starved host replies late. If the path replies at all, assume that it works fully
        // until a probe shows otherwise.
        let alive_since = self.prober.alive_since();
        let intact_since = if self.offload.is_settled() {
            self.offload.intact_since()
        } else {
            alive_since
        };
        let result = ProbeResult {
            alive_since,
            full_size: self.prober.full_size().unwrap_or(true),
            intact_since,
        };

        // After a restart of probing, the previous result stands until the new one is conclusive.
        if self.prober.full_size() == Some(true) && self.offload.is_settled() {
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
        // A result that is being held back must be reported when the hold ends.
        let is_held_back = self.reported.alive_since != self.prober.alive_since();
        let deadlines = [
            self.prober.poll_timeout(),
            self.offload.poll_timeout(),
            is_held_back.then_some(self.hold_until),
        ];
        deadlines.into_iter().flatten().min()
    }
}

const fn is_offloaded(seq: u64) -> bool {
    seq & OFFLOADED != 0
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
        let is_alive = |report| matches!(report, Report::Result(one) if one.alive_since.is_some());
        while !is_alive(next()) {}

        probing.send_heartbeat(two, 7);
        while next() != Report::HeartbeatReply(7) {}

        drop(responder);
        while is_alive(next()) {}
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
