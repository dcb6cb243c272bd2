//! Probes through VXLAN itself: frames between the hosts' ends of a VXLAN device that no segment
//! uses ([`PROBE_VNI`]).
//!
//! Probes take the way that frames would take, so that whatever stops frames stops them. Some are made as containers
//! make packets, with work left to the network card: see [`offload_probe`](super::offload_probe). Probes are not
//! authenticated: whoever can forge them can move traffic between the transports, and no more; where a password forbids
//! VXLAN, none are sent.
//!
//! A path is probed when it is new, and when somebody [asks](VxlanProbes::ask) whether it still works.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::sync::mpsc::{Receiver, Sender, TryRecvError, channel};
use std::thread;
use std::time::{Duration, Instant};

use super::offload_probe::OffloadProber;
use crate::datapath::tunnel::path::probe::Prober;
use crate::types::{PeerId, Vni};

/// The VNI of probes through VXLAN: no segment is given it.
pub const PROBE_VNI: Vni = Vni::LAST;

/// The first bytes of each probe.
const MAGIC: [u8; 4] = *b"wvxp";
/// The least time between two looks for probes that are overdue: there may be a thousand on their way.
const PAUSE: Duration = Duration::from_millis(20);
/// The longest wait for a probe, and so until the thread notices that it is to end.
const IDLE: Duration = Duration::from_secs(2);
/// The pause after the wire has failed.
const RETRY: Duration = Duration::from_millis(100);
/// How long probes that began anew may take to be answered.
const BEGIN: Duration = Duration::from_secs(2);
/// How long an answer proves that a peer is reached, although the peer seems not to be answered itself.
const PROOF: Duration = Duration::from_secs(5);
/// Bytes of the largest probe: Ethernet's jumbo frames.
pub const LARGEST: u16 = 9216;
/// What distinguishes the numbers of probes with offloads from those of the others.
const OFFLOADED: u64 = 1 << 31;

/// What carries probes to peers and from them.
pub trait Wire: Send + 'static {
    /// Sends a probe to a peer, as a frame of this size if it fits in. With `offloads` it is sent as a container's TCP
    /// segment is sent: twice as large as such a frame can be, its checksum and its cutting into two frames left to the
    /// network card.
    ///
    /// # Errors
    /// `EMSGSIZE` when this host's own device does not take that much, `Unsupported` when its kernel takes no such
    /// packets.
    fn send(&mut self, to: PeerId, probe: &Message, size: u16, offloads: bool) -> io::Result<()>;

    /// Waits for a probe, up to this long; returns whose it is as well.
    ///
    /// # Errors
    /// `WouldBlock` when none came.
    fn receive(&mut self, time_limit: Duration) -> io::Result<(Message, PeerId)>;

    /// Returns a function by which another thread ends the current or the next wait of [`receive`](Self::receive).
    fn waker(&self) -> Box<dyn Fn() + Send + Sync>;
}

/// A probe or its answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Message {
    /// The number of the probe.
    pub seq: u64,
    /// Whether this is the answer to a probe.
    pub answer: bool,
}

impl Message {
    /// Bytes of a message.
    pub const LEN: usize = 16;

    /// The message's bytes, without padding.
    pub fn encode(&self) -> [u8; Self::LEN] {
        let mut bytes = [0; Self::LEN];
        bytes[..4].copy_from_slice(&MAGIC);
        bytes[4] = u8::from(self.answer);
        bytes[8..].copy_from_slice(&self.seq.to_be_bytes());
        bytes
    }

    /// Reads a message; `None` when it is not one.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let bytes: &[u8; Self::LEN] = bytes.first_chunk()?;
        if bytes[..4] != MAGIC || bytes[4] > 1 {
            return None;
        }
        Some(Self {
            seq: u64::from_be_bytes(*bytes.last_chunk()?),
            answer: bytes[4] == 1,
        })
    }
}

/// How VXLAN to a peer is probed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Target {
    /// The peer's underlay address.
    pub address: IpAddr,
    /// Bytes of the largest frame that containers exchange with it.
    pub size: u16,
    /// A number that changes when earlier findings no longer hold.
    pub generation: u64,
}

/// The findings about VXLAN to one peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Finding {
    /// Since when probes have been answered without a break.
    pub answered_since: Option<Instant>,
    /// Whether probes of full size are answered, as far as that is known.
    pub full_size: bool,
    /// Since when packets have arrived intact whose checksums are left to the network card; `None`
    /// while they do not.
    pub intact_since: Option<Instant>,
}

enum Command {
    Set(BTreeMap<PeerId, Target>),
    Ask(BTreeSet<PeerId>),
}

/// The running probes; they stop soon after this is dropped.
pub struct VxlanProbes {
    commands: Sender<Command>,
    wake: Box<dyn Fn() + Send + Sync>,
}

impl VxlanProbes {
    /// Probes over this wire. `output` is told each change, and must not wait.
    ///
    /// # Errors
    /// When the kernel gives no thread.
    pub fn start(
        wire: impl Wire,
        output: impl Fn(PeerId, Finding) + Send + 'static,
    ) -> io::Result<Self> {
        let (commands, queue) = channel();
        let wake = wire.waker();
        let state = State {
            wire,
            peers: BTreeMap::new(),
            busy: BTreeSet::new(),
            started: 0,
            output: Box::new(output),
        };
        let thread = thread::Builder::new().name("weave-vxlan".to_owned());
        thread.spawn(move || state.run(&queue))?;
        Ok(Self { commands, wake })
    }

    /// Probes exactly these peers: from the beginning where one is probed in another way than before.
    pub fn set(&self, peers: BTreeMap<PeerId, Target>) {
        self.command(Command::Set(peers));
    }

    /// Finds out whether VXLAN still reaches these peers, as far as they are probed.
    pub fn ask(&self, peers: BTreeSet<PeerId>) {
        self.command(Command::Ask(peers));
    }

    fn command(&self, command: Command) {
        // The thread ends only when the sending half is gone.
        let _ = self.commands.send(command);
        (self.wake)();
    }
}

struct State<W> {
    wire: W,
    peers: BTreeMap<PeerId, Peer>,
    /// Those peers to which a probe is to be sent, or is on its way.
    busy: BTreeSet<PeerId>,
    started: u64,
    output: Box<dyn Fn(PeerId, Finding) + Send>,
}

struct Peer {
    target: Target,
    prober: Prober,
    offload: OffloadProber,
    /// When it answered last.
    answered_at: Option<Instant>,
    told: Finding,
    /// Until when the last finding is kept, because probes that began anew have not shown enough yet.
    hold: Instant,
}

impl<W: Wire> State<W> {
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
                let busy = std::mem::take(&mut self.busy).into_iter();
                let timeouts = busy.filter_map(|id| self.work(id, now));
                due = timeouts.fold(now + IDLE, Instant::min).max(now + PAUSE);
            }
            match self.wire.receive(due.saturating_duration_since(now)) {
                Ok((probe, from)) => {
                    let now = Instant::now();
                    self.handle_probe(probe, from, now);
                    due = self.work(from, now).map_or(due, |at| at.min(due));
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                // The device may have gone down; it must not keep a processor busy.
                Err(_) => thread::sleep(RETRY),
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
                    let told = before.map_or_else(Finding::default, |before| before.told);
                    self.started += 1;
                    let state = Peer {
                        target,
                        prober: Prober::new(self.started << 32, target.size.min(LARGEST), now),
                        offload: OffloadProber::new(self.started << 32 | OFFLOADED),
                        answered_at: None,
                        told,
                        hold: now + BEGIN,
                    };
                    self.peers.insert(id, state);
                    self.busy.insert(id);
                }
            }
            Command::Ask(peers) => {
                for id in peers {
                    if let Some(peer) = self.peers.get_mut(&id) {
                        peer.ask(now);
                        self.busy.insert(id);
                    }
                }
            }
        }
    }

    fn handle_probe(&mut self, message: Message, from: PeerId, now: Instant) {
        if !message.answer {
            let answer = Message {
                answer: true,
                ..message
            };
            let _ = self.wire.send(from, &answer, 0, false);
        }
        let Some(peer) = self.peers.get_mut(&from) else {
            return;
        };
        let plain = message.seq & OFFLOADED == 0;
        if message.answer {
            match plain {
                true => peer.prober.handle_answer(message.seq, now),
                false => peer.offload.handle_answer(message.seq, now),
            }
            peer.answered_at = Some(now);
        } else {
            // A peer that gets answers sends no plain ones, see `Peer::ask`: it may be that none get through. And
            // what this host sent before the peer was ready got no answer.
            let proof = |at: Instant| now.saturating_duration_since(at) < PROOF;
            if (!plain && peer.prober.alive()) || peer.answered_at.is_some_and(proof) {
                return;
            }
            peer.ask(now);
        }
    }

    /// Sends what is due to a peer and tells what changed; returns when there is something to do for it again.
    fn work(&mut self, id: PeerId, now: Instant) -> Option<Instant> {
        let peer = self.peers.get_mut(&id)?;
        peer.probe(id, &mut self.wire, now);
        if let Some(finding) = peer.finding(now) {
            (self.output)(id, finding);
        }
        let timeout = peer.poll_timeout()?;
        self.busy.insert(id);
        Some(timeout)
    }
}

impl Peer {
    /// Asks the path as containers would use it, which proves as much as other probes. Those are needed where
    /// such a probe gets no answer.
    fn ask(&mut self, now: Instant) {
        let works = self.prober.alive() && self.prober.full_size() == Some(true);
        if !(works && self.offload.intact_since().is_some()) {
            self.prober.ask(now);
        }
        self.offload.ask();
    }

    fn probe(&mut self, id: PeerId, wire: &mut impl Wire, now: Instant) {
        let (prober, offload) = (&mut self.prober, &mut self.offload);
        prober.handle_timeout(now);
        if offload.handle_timeout(prober.answered(), prober.rtt(), now) {
            prober.handle_silence(now);
        }
        if prober.alive()
            && let Some(seq) = offload.poll_transmit(now)
        {
            let message = Message { seq, answer: false };
            let sent = wire.send(id, &message, prober.mtu(), true);
            if sent.is_err_and(|error| error.kind() == io::ErrorKind::Unsupported) {
                offload.handle_unsupported(now);
                prober.ask(now);
            }
        }
        while let Some(request) = prober.poll_transmit(now) {
            let message = Message {
                seq: request.seq,
                answer: false,
            };
            let sent = wire.send(id, &message, request.size, false);
            let too_large = Some(nix::libc::EMSGSIZE);
            if sent.is_err_and(|error| error.raw_os_error() == too_large) {
                prober.handle_too_large(request.seq, now);
            }
        }
    }

    /// What is to be told, if that has changed.
    fn finding(&mut self, now: Instant) -> Option<Finding> {
        let (answered_since, full_size) = (self.prober.alive_since(), self.prober.full_size());
        let settled = self.offload.settled();
        // A host without processor time answers late. What is answered at all works, until it is found out that it
        // does not.
        let finding = Finding {
            answered_since,
            full_size: full_size.unwrap_or(true),
            intact_since: match settled {
                true => self.offload.intact_since(),
                false => answered_since,
            },
        };
        if full_size == Some(true) && settled {
            self.hold = now;
        }
        if finding == self.told || now < self.hold {
            return None;
        }
        self.told = finding;
        Some(finding)
    }

    /// When there is something to do, if no answer comes and nobody asks.
    fn poll_timeout(&self) -> Option<Instant> {
        let differs = self.told.answered_since != self.prober.alive_since();
        let hold = differs.then_some(self.hold);
        let probes = [self.prober.poll_timeout(), self.offload.poll_timeout()];
        probes.into_iter().chain([hold]).flatten().min()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// One end of a wire between two peers.
    struct End {
        peer: PeerId,
        to: Sender<Message>,
        from: Receiver<Message>,
    }

    impl Wire for End {
        fn send(&mut self, _: PeerId, probe: &Message, _: u16, _: bool) -> io::Result<()> {
            let gone = |_| io::ErrorKind::NotConnected.into();
            self.to.send(*probe).map_err(gone)
        }

        fn receive(&mut self, time_limit: Duration) -> io::Result<(Message, PeerId)> {
            let probe = self.from.recv_timeout(time_limit.min(PAUSE));
            let probe = probe.map_err(|_| io::Error::from(io::ErrorKind::WouldBlock))?;
            Ok((probe, self.peer))
        }

        /// No wait is long.
        fn waker(&self) -> Box<dyn Fn() + Send + Sync> {
            Box::new(|| ())
        }
    }

    #[test]
    fn what_gets_through_is_found_and_its_end_is_noticed() {
        let (one, two) = (PeerId::from_bytes([1; 16]), PeerId::from_bytes([2; 16]));
        let ((to_one, at_one), (to_two, at_two)) = (channel(), channel());
        let end = |peer, to, from| End { peer, to, from };
        let (found, findings) = channel();
        let answering = VxlanProbes::start(end(one, to_one, at_two), |_, _| {}).unwrap();
        let report = move |_, finding| {
            let _ = found.send(finding);
        };
        let probing = VxlanProbes::start(end(two, to_two, at_one), report).unwrap();
        let target = Target {
            address: [192, 0, 2, 1].into(),
            size: 1402,
            generation: 0,
        };
        probing.set([(two, target)].into());
        let next = || {
            let mut turns = (0..600).map(|_| {
                probing.ask(BTreeSet::from([two]));
                findings.recv_timeout(Duration::from_millis(100)).ok()
            });
            turns.find_map(|finding| finding).unwrap()
        };
        while next().answered_since.is_none() {}
        drop(answering);
        while next().answered_since.is_some() {}
    }

    proptest! {
        #[test]
        fn messages_survive_the_wire(seq: u64, answer: bool) {
            let message = Message { seq, answer };
            prop_assert_eq!(Message::decode(&message.encode()), Some(message));
        }

        #[test]
        fn no_bytes_make_the_parser_panic(bytes: Vec<u8>) {
            let _ = Message::decode(&bytes);
        }
    }
}
