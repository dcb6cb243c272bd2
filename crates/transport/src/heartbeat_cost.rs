//! Measures the failover time and the CPU time of heartbeats to many peers. The state machine and the
//! probe thread are the daemon's, and a socket on the loopback interface stands for all peers.

use std::collections::BTreeSet;
use std::io;
use std::net::UdpSocket;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::eventfd::{EfdFlags, EventFd};
use nix::time::{ClockId, clock_gettime};
use weave_common::types::PeerId;
use weave_datapath::probe_io::{Message, ProbeIo};
use weave_mesh::PathCondition;
use weave_network::Transport;

use super::heartbeat::{Heartbeat, Heartbeats};
use super::vxlan_probe::{Report, VxlanProbes};

const FAILURES: u32 = 9;

/// The time from one failure to the next. It is no multiple of the heartbeats' interval.
const PERIOD: Duration = Duration::from_millis(2530);

/// A socket that is connected to itself, so that each probe comes back as its own reply.
struct Loopback {
    socket: UdpSocket,
    wake: Arc<EventFd>,
    /// The number of the peer that does not reply.
    dead: Arc<AtomicU32>,
}

impl ProbeIo for Loopback {
    fn send(&mut self, to: PeerId, probe: &Message, _: u16, _: bool) -> io::Result<()> {
        if to != peer(self.dead.load(Ordering::Relaxed)) {
            let datagram = [&to.as_bytes()[..], &probe.seq.to_be_bytes()].concat();
            self.socket.send(&datagram)?;
        }
        Ok(())
    }

    fn receive(&mut self, timeout: Duration) -> io::Result<(Message, PeerId)> {
        let mut sources =
            [self.socket.as_fd(), self.wake.as_fd()].map(|fd| PollFd::new(fd, PollFlags::POLLIN));
        poll(&mut sources, PollTimeout::try_from(timeout).unwrap())?;
        if sources[1].any() == Some(true) {
            self.wake.read()?;
        }

        let mut datagram = [0; 24];
        self.socket.recv(&mut datagram)?;
        let (from, seq) = datagram.split_at(16);
        let reply = Message {
            seq: u64::from_be_bytes(seq.try_into().unwrap()),
            is_reply: true,
        };
        Ok((reply, PeerId::from_bytes(from.try_into().unwrap())))
    }

    fn waker(&self) -> Box<dyn Fn() + Send + Sync> {
        let wake = Arc::clone(&self.wake);
        Box::new(move || _ = wake.write(1).unwrap())
    }
}

fn peer(number: u32) -> PeerId {
    PeerId::from_bytes(u128::from(number).to_be_bytes())
}

fn cpu_time() -> Duration {
    clock_gettime(ClockId::CLOCK_PROCESS_CPUTIME_ID)
        .unwrap()
        .into()
}

/// Silences one peer after another, and returns how long it took to suspect each.
fn failovers(peers: u32) -> Vec<Duration> {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.connect(socket.local_addr().unwrap()).unwrap();
    socket.set_nonblocking(true).unwrap();
    let dead = Arc::new(AtomicU32::new(0));
    let link = Loopback {
        socket,
        wake: Arc::new(EventFd::from_flags(EfdFlags::EFD_NONBLOCK).unwrap()),
        dead: Arc::clone(&dead),
    };
    let (sender, reports) = channel();
    let output = move |peer, report| _ = sender.send((peer, report));
    let probes = VxlanProbes::start(link, output).unwrap();

    let (mut heartbeats, start) = (Heartbeats::default(), Instant::now());
    let all = BTreeSet::from_iter((1..=peers).map(peer));
    heartbeats.handle_shared(&all, start);
    for &id in &all {
        heartbeats.handle_reachability(id, true, start);
        heartbeats.handle_transport(id, Transport::Vxlan, false, start);
    }

    // There is no peer 0, so nothing fails in the first period.
    let mut times = Vec::new();
    for number in 0..=FAILURES {
        let begin = Instant::now();
        dead.store(number, Ordering::Relaxed);
        for &id in &all {
            heartbeats.monitor(id, begin);
        }

        while begin.elapsed() < PERIOD {
            let now = Instant::now();
            for Heartbeat { peer, seq, .. } in heartbeats.poll_transmit(now) {
                probes.send_heartbeat(peer, seq);
            }
            let paths = heartbeats.poll_paths(now);
            if paths.contains(&(peer(number), PathCondition::Suspected)) {
                times.push(now - begin);
            }

            let deadline = heartbeats.poll_timeout(now).unwrap().min(begin + PERIOD);
            let first = reports.recv_timeout(deadline.saturating_duration_since(now));
            for (id, report) in first.into_iter().chain(reports.try_iter()) {
                if let Report::HeartbeatReply(seq) = report {
                    heartbeats.handle_reply(id, seq, Instant::now());
                }
            }
        }
    }
    times
}

#[test]
#[ignore = "a benchmark"]
fn manual_failover_and_cpu_time_with_many_peers() {
    println!("peers  median failover  worst failover  CPU time, of one core");
    for peers in [25, 100, 200, 1000] {
        let (begin, used) = (Instant::now(), cpu_time());
        let mut times = failovers(peers);
        let share = (cpu_time() - used).div_duration_f64(begin.elapsed()) * 100.0;

        assert_eq!(times.len(), FAILURES as usize);
        times.sort_unstable();
        let (median, worst) = (times[times.len() / 2], times[times.len() - 1]);
        println!("{peers:5}  {median:15.2?}  {worst:14.2?}  {share:19.2} %");
    }
}
