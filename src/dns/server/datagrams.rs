//! The UDP server: dedicated threads that receive and answer queries in batches.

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
use crate::dns::answer::{Scratch, Verdict, error_reply};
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
        self.thread.as_ref().is_some_and(|t| !t.is_finished())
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
    counted: Vec<Sample>,
    /// The batch index and verdict of each query that cannot be answered immediately.
    deferred: Vec<(usize, Verdict)>,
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
            counted: Vec::new(),
            deferred: Vec::new(),
        }
    }

    fn serve(&mut self, stopped: &AtomicBool) {
        loop {
            let received = self.socket.wait(&mut self.buffers);
            if stopped.load(Ordering::Relaxed) {
                return;
            }
            match received {
                Ok(count) => {
                    self.answer(count);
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

    /// Answers a batch of `count` queries under a single read lock.
    fn answer(&mut self, count: usize) {
        self.counted.clear();
        self.scratch.out.clear();
        self.replies.clear();
        self.deferred.clear();
        let mut begin = Instant::now();
        self.shared.read(|zone| {
            for at in 0..count {
                let (received, query) = self.buffers.entry(at);
                let start = self.scratch.out.len();
                let source = received.from.ip();
                match zone.answer(query, source, Transport::Udp, &mut self.scratch) {
                    Verdict::Reply(kind, outcome) => {
                        let end = Instant::now();
                        self.counted.push((kind, outcome, Some(end - begin)));
                        begin = end;
                        self.replies.push(Transmit {
                            to: received.from,
                            range: start..self.scratch.out.len(),
                            segment: self.scratch.out.len() - start,
                            tag: 0,
                        });
                    }
                    // The daemon's own firewall probes are not queries.
                    Verdict::Ignore if query == input_probe::PAYLOAD => {}
                    Verdict::Ignore => self.counted.push(IGNORED),
                    verdict => self.deferred.push((at, verdict)),
                }
            }
        });
        // Count before sending, so that a client never sees a response that the counters lack.
        self.shared.counters.add(&self.counted);
        // Treat send errors, such as a full queue or a vanished client, as packet loss.
        let lost = |_| ();
        self.socket.send(&self.scratch.out, &self.replies, lost);
        for (at, verdict) in self.deferred.drain(..) {
            let slots = match verdict {
                Verdict::Wait => &self.shared.waiting,
                _ => &self.shared.forwarded,
            };
            let (received, query) = self.buffers.entry(at);
            let Ok(slot) = Arc::clone(slots).try_acquire_owned() else {
                if let Verdict::Forward(kind) = verdict {
                    let reason = "too many queries are waiting for upstream DNS servers";
                    self.shared.counters.failed(kind, reason.to_owned());
                    // Fail fast, so that the client can try another server.
                    let reply = error_reply(query, ResponseCode::ServFail);
                    let _ = self.socket.send_one(received.from, &reply);
                } else {
                    self.shared.counters.add(&[IGNORED]);
                }
                continue;
            };
            let (socket, shared) = (Arc::clone(&self.socket), Arc::clone(&self.shared));
            let (from, query) = (received.from, query.to_vec());
            let answer = async move {
                if let Some(reply) = resolve(&shared, &query, from, Transport::Udp).await {
                    let _ = socket.send_one(from, &reply);
                }
                drop(slot);
            };
            self.runtime.spawn(answer);
        }
    }
}
