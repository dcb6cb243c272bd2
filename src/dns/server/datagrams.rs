//! The UDP server: dedicated threads that receive and answer queries in batches.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Instant;

use hickory_proto::op::ResponseCode;
use socket2::{Domain, Protocol, Socket, Type};
use tokio::runtime::Handle;

use super::resolve;
use crate::dns::Shared;
use crate::dns::answer::{Decision, Scratch, error_reply};
use crate::dns::counters::{IGNORED, Sample};
use crate::linux::input_probe;
use crate::linux::udp::{ReceiveBuffers, Transmit, UdpSocket};
use crate::resolver::client::Transport;

/// Receive buffer size per query in bytes. Longer datagrams are not valid queries and are
/// truncated.
///
/// It is deliberately not a multiple of the page size, which would map all queries in a batch to
/// the same few CPU cache sets.
const MAX_QUERY_SIZE: usize = 4096 + 64;

/// Requested socket receive buffer size in bytes.
const RECEIVE_BUFFER_SIZE: usize = 1 << 20;

/// Binds one socket of the `SO_REUSEPORT` group.
fn bind(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = Socket::new(
        Domain::for_address(address),
        Type::DGRAM,
        Some(Protocol::UDP),
    )?;
    socket.set_reuse_port(true)?;
    // Best effort: the kernel caps the size.
    let _ = socket.set_recv_buffer_size(RECEIVE_BUFFER_SIZE);

    socket.bind(&address.into())?;
    Ok(UdpSocket::of(socket))
}

/// A thread that serves one UDP socket until dropped.
///
/// It blocks in the kernel instead of using the async runtime, which would wake a second thread on
/// every wakeup.
pub(super) struct DatagramThread {
    socket: Arc<UdpSocket>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl DatagramThread {
    /// Binds another socket to `address` and starts serving it.
    pub(super) fn start(address: SocketAddr, shared: Arc<Shared>) -> io::Result<Self> {
        let socket = Arc::new(bind(address)?);
        let stop = Arc::new(AtomicBool::new(false));

        let mut datagrams = Datagrams::new(Arc::clone(&socket), shared);
        let stopped = Arc::clone(&stop);
        let thread = thread::Builder::new()
            .name("dns".to_owned())
            .spawn(move || datagrams.serve(&stopped))?;

        Ok(Self {
            socket,
            stop,
            thread: Some(thread),
        })
    }

    /// Returns `false` if the thread has exited after a socket error.
    pub(super) fn is_running(&self) -> bool {
        self.thread
            .as_ref()
            .is_some_and(|thread| !thread.is_finished())
    }
}

impl Drop for DatagramThread {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        self.socket.wake();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// A UDP socket and the buffers for serving it.
struct Datagrams {
    socket: Arc<UdpSocket>,
    shared: Arc<Shared>,
    /// Runs the queries that cannot be answered immediately.
    runtime: Handle,
    buffers: ReceiveBuffers,
    scratch: Scratch,
    replies: Vec<Transmit>,
    samples: Vec<Sample>,
    /// The batch index of, and the decision on, each query that cannot be answered immediately.
    deferred: VecDeque<(usize, Decision)>,
}

impl Datagrams {
    fn new(socket: Arc<UdpSocket>, shared: Arc<Shared>) -> Self {
        Self {
            socket,
            shared,
            runtime: Handle::current(),
            buffers: ReceiveBuffers::of(MAX_QUERY_SIZE),
            scratch: Scratch::new(rand::random()),
            replies: Vec::new(),
            samples: Vec::new(),
            deferred: VecDeque::new(),
        }
    }

    /// Answers queries until `stopped` is set or the socket fails.
    fn serve(&mut self, stopped: &AtomicBool) {
        loop {
            let received = self.socket.wait(&mut self.buffers);
            if stopped.load(Ordering::Relaxed) {
                return;
            }

            match received {
                Ok(count) => {
                    self.handle_batch(count);
                    // If all cores are busy, yielding lets clients run, so the next batch is
                    // larger.
                    thread::yield_now();
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => {
                    tracing::debug!(%error, "failed to receive from a DNS socket");
                    return;
                }
            }
        }
    }

    /// Handles the `count` queries in the receive buffers.
    fn handle_batch(&mut self, count: usize) {
        self.answer_from_zone(count);

        // Count before sending, so that a client never sees a response that the counters lack.
        self.shared.counters.add(&self.samples);
        // Treat send errors, such as a full queue or a vanished client, as packet loss.
        self.socket.send(&self.scratch.out, &self.replies, |_| ());

        while let Some((index, decision)) = self.deferred.pop_front() {
            self.defer(index, decision);
        }
    }

    /// Prepares the replies to a batch under a single read lock, and sets the other queries aside.
    fn answer_from_zone(&mut self, count: usize) {
        self.samples.clear();
        self.scratch.out.clear();
        self.replies.clear();

        // The end of one answer is the start of the next, which halves the reads of the clock.
        let mut started = Instant::now();
        self.shared.read(|zone| {
            for index in 0..count {
                let (received, query) = self.buffers.entry(index);
                let offset = self.scratch.out.len();

                match zone.answer(query, received.from.ip(), Transport::Udp, &mut self.scratch) {
                    Decision::Reply(kind, outcome) => {
                        let now = Instant::now();
                        self.samples.push((kind, outcome, Some(now - started)));
                        started = now;

                        self.replies.push(Transmit {
                            to: received.from,
                            range: offset..self.scratch.out.len(),
                            datagram_size: self.scratch.out.len() - offset,
                            tag: 0,
                        });
                    }
                    // The daemon's own firewall probes are not queries.
                    Decision::Ignore if query == input_probe::PAYLOAD => {}
                    Decision::Ignore => self.samples.push(IGNORED),
                    decision @ (Decision::Forward(_) | Decision::Wait) => {
                        self.deferred.push_back((index, decision));
                    }
                }
            }
        });
    }

    /// Resolves a query in a task of its own, unless too many such tasks are running.
    fn defer(&mut self, index: usize, decision: Decision) {
        let (received, query) = self.buffers.entry(index);
        let from = received.from;

        // The limits are separate, so that unidentified clients cannot crowd out known ones.
        let permits = match decision {
            Decision::Wait => &self.shared.waiting,
            _ => &self.shared.forwarded,
        };
        let Ok(permit) = Arc::clone(permits).try_acquire_owned() else {
            shed(&self.shared, &self.socket, query, from, decision);
            return;
        };

        let socket = Arc::clone(&self.socket);
        let shared = Arc::clone(&self.shared);
        let query = query.to_vec();
        self.runtime.spawn(async move {
            if let Some(reply) = resolve(&shared, &query, from, Transport::Udp).await {
                let _ = socket.send_one(from, &reply);
            }
            drop(permit);
        });
    }
}

/// Disposes of a query that there is no capacity for.
fn shed(shared: &Shared, socket: &UdpSocket, query: &[u8], from: SocketAddr, decision: Decision) {
    let Decision::Forward(kind) = decision else {
        shared.counters.add(&[IGNORED]);
        return;
    };

    let reason = "too many queries are waiting for upstream DNS servers";
    shared.counters.add_failure(kind, reason.to_owned());

    // Fail fast, so that the client can try another server.
    let reply = error_reply(query, ResponseCode::ServFail);
    let _ = socket.send_one(from, &reply);
}
