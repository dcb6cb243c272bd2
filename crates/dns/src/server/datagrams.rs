//! The UDP server: dedicated threads that receive and answer queries in batches.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Instant;

use hickory_proto::op::ResponseCode;
use parking_lot::Mutex;
use socket2::{Domain, Protocol, Socket, Type};
use tokio::runtime::Handle;
use weave_linux::udp::{ReceiveBuffers, Received, Transmit, UdpSocket};
use weave_linux::{arrival, fd_store, steering};
use weave_resolver::client::Transport;

use super::floods::Flooders;
use super::resolve;
use crate::Shared;
use crate::acl::Source;
use crate::answer::{Decision, MAX_QUERY_SIZE, Parsed, QueryKind, Scratch, error_reply};
use crate::counters::{IGNORED, Sample};

/// Receive buffer size per query in bytes. Longer datagrams are not valid queries and are
/// truncated.
///
/// It is deliberately not a multiple of the page size, which would map all queries in a batch to
/// the same few CPU cache sets.
const QUERY_BUFFER_SIZE: usize = MAX_QUERY_SIZE + 64;

/// Requested socket receive buffer size in bytes.
const RECEIVE_BUFFER_SIZE: usize = 1 << 20;

/// Serves `address` with `ordinary` threads, and one more for [floods](super::floods).
pub(super) fn start(
    address: SocketAddr,
    ordinary: u32,
    shared: &Arc<Shared>,
) -> io::Result<Vec<DatagramThread>> {
    // The kernel numbers the sockets of a group in the order in which they are bound.
    let mut sockets = Vec::new();
    for index in 0..ordinary {
        sockets.push(Arc::new(bind(address, index)?));
    }
    let flood_socket = Arc::new(bind(address, ordinary)?);
    steering::set_apart(&*flood_socket, ordinary, &[])?;
    sockets.push(Arc::clone(&flood_socket));

    let group = Arc::new(Group {
        ordinary,
        flood_socket,
        flooders: Mutex::default(),
    });
    let start = |socket| DatagramThread::start(socket, Arc::clone(&group), Arc::clone(shared));
    sockets.into_iter().map(start).collect()
}

/// State shared by the sockets of the `SO_REUSEPORT` group.
struct Group {
    /// The number of sockets before the one for floods.
    ordinary: u32,
    /// The socket for floods. It also replies to unidentified clients: if their address is forged,
    /// a reply occupies the send buffer until ARP gives up.
    flood_socket: Arc<UdpSocket>,
    flooders: Mutex<Flooders>,
}

/// Returns the socket with this index in the `SO_REUSEPORT` group, which outlives the daemon.
fn bind(address: SocketAddr, index: u32) -> io::Result<UdpSocket> {
    fd_store::bind(&format!("dns{index}"), address, || open(address)).map(UdpSocket::of)
}

fn open(address: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(
        Domain::for_address(address),
        Type::DGRAM,
        Some(Protocol::UDP),
    )?;
    socket.set_reuse_port(true)?;
    arrival::enable(&socket)?;
    // Best effort: the kernel caps the size.
    let _ = socket.set_recv_buffer_size(RECEIVE_BUFFER_SIZE);

    socket.bind(&address.into())?;
    Ok(socket)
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
    /// Starts serving `socket`.
    fn start(socket: Arc<UdpSocket>, group: Arc<Group>, shared: Arc<Shared>) -> io::Result<Self> {
        let stop = Arc::new(AtomicBool::new(false));

        let mut datagrams = Datagrams::new(Arc::clone(&socket), group, shared);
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
        // Waking the thread would shut down the socket that the next daemon inherits. Let the
        // thread end with the process instead.
        if self.socket.is_passed_on() {
            return;
        }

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
    group: Arc<Group>,
    shared: Arc<Shared>,
    /// Runs the queries that cannot be answered immediately.
    runtime: Handle,
    buffers: ReceiveBuffers,
    scratch: Scratch,
    replies: Vec<Transmit>,
    unidentified_replies: Vec<Transmit>,
    samples: Vec<Sample>,
    /// The batch index of, and the decision on, each query that cannot be answered immediately.
    deferred: Vec<(usize, Decision)>,
}

impl Datagrams {
    fn new(socket: Arc<UdpSocket>, group: Arc<Group>, shared: Arc<Shared>) -> Self {
        Self {
            socket,
            group,
            shared,
            runtime: Handle::current(),
            buffers: ReceiveBuffers::of(QUERY_BUFFER_SIZE),
            scratch: Scratch::new(rand::random()),
            replies: Vec::new(),
            unidentified_replies: Vec::new(),
            samples: Vec::new(),
            deferred: Vec::new(),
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
        if count == self.buffers.batch_size() {
            self.handle_backlog(count);
        }
        self.answer_from_zone(count);

        // Count before sending, so that a client never sees a response that the counters lack.
        self.shared.counters.add(&self.samples);
        // Treat send errors, such as a full queue or a vanished client, as packet loss.
        self.socket.send(&self.scratch.out, &self.replies, |_| ());
        if !self.unidentified_replies.is_empty() {
            let socket = &self.group.flood_socket;
            socket.send(&self.scratch.out, &self.unidentified_replies, |_| ());
        }

        for &(index, decision) in &self.deferred {
            if let Some((received, query)) = self.buffers.entries(count).nth(index) {
                self.defer(received, query, decision);
            }
        }
    }

    /// Sets the clients apart whose queries fill the batch.
    fn handle_backlog(&self, count: usize) {
        let batch = self.buffers.entries(count);
        let sources = batch.map(|(received, _)| received.from.ip()).collect();

        // Hold the lock while updating the kernel, so that an older list cannot replace a newer
        // one.
        let mut flooders = self.group.flooders.lock();
        if let Some(clients) = flooders.handle_backlog(sources, Instant::now()) {
            let result = steering::set_apart(&*self.socket, self.group.ordinary, &clients);
            tracing::debug!(
                ?clients,
                ?result,
                "setting apart the clients that flood weaveDNS"
            );
        }
    }

    /// Prepares the replies to a batch under a single read lock, and sets the other queries aside.
    fn answer_from_zone(&mut self, count: usize) {
        self.samples.clear();
        self.scratch.out.clear();
        self.replies.clear();
        self.unidentified_replies.clear();
        self.deferred.clear();

        let batch = self.buffers.entries(count);
        let batch: Vec<_> = batch
            .map(|(from, bytes)| (from, Parsed::new(bytes)))
            .collect();

        // The end of one answer is the start of the next, which halves the reads of the clock.
        let mut started = Instant::now();
        self.shared.read(|zone| {
            for (index, (received, query)) in batch.iter().enumerate() {
                let offset = self.scratch.out.len();

                match zone.answer(query, source(received), Transport::Udp, &mut self.scratch) {
                    Decision::Reply(kind, outcome) => {
                        let now = Instant::now();
                        self.samples.push((kind, outcome, Some(now - started)));
                        started = now;

                        let replies = if zone.acl.identifies(source(received)) {
                            &mut self.replies
                        } else {
                            &mut self.unidentified_replies
                        };
                        replies.push(Transmit {
                            to: received.from,
                            range: offset..self.scratch.out.len(),
                            datagram_size: self.scratch.out.len() - offset,
                            tag: 0,
                        });
                    }
                    Decision::Ignore => self.samples.push(IGNORED),
                    decision @ (Decision::Forward(_) | Decision::Hold(_) | Decision::Wait) => {
                        self.deferred.push((index, decision));
                    }
                }
            }
        });
    }

    /// Resolves a query in a task of its own, unless too many such tasks are running.
    fn defer(&self, received: Received, query: &[u8], decision: Decision) {
        let source = source(&received);

        // The limits are separate, so that unidentified clients cannot crowd out known ones.
        if decision == Decision::Wait {
            if let Some(slot) = self.shared.waiting.try_acquire(source.interface) {
                return self.spawn(received, query, slot);
            }
        } else {
            let account = self.shared.read(|zone| zone.acl.account(source));
            if let Some(slot) = self.shared.forwarded.try_acquire(account) {
                return self.spawn(received, query, slot);
            }
        }
        shed(
            &self.shared,
            self.socket_for(source),
            query,
            received.from,
            decision,
        );
    }

    /// Returns the socket from which to reply to `source`.
    fn socket_for(&self, source: Source) -> &Arc<UdpSocket> {
        if self.shared.read(|zone| zone.acl.identifies(source)) {
            &self.socket
        } else {
            &self.group.flood_socket
        }
    }

    /// Spawns the task that resolves a query, and then releases `slot`.
    fn spawn(&self, received: Received, query: &[u8], slot: impl Send + 'static) {
        let socket = Arc::clone(self.socket_for(source(&received)));
        let shared = Arc::clone(&self.shared);
        let query = query.to_vec();

        self.runtime.spawn(async move {
            if let Some(reply) = resolve(&shared, &query, source(&received), Transport::Udp).await {
                let _ = socket.send_one(received.from, &reply);
            }
            drop(slot);
        });
    }
}

fn source(received: &Received) -> Source {
    Source {
        address: received.from.ip(),
        interface: received.interface,
    }
}

/// Disposes of a query that there is no capacity for.
fn shed(shared: &Shared, socket: &UdpSocket, query: &[u8], from: SocketAddr, decision: Decision) {
    let kind = match decision {
        Decision::Forward(kind) => kind,
        Decision::Hold(_) => QueryKind::Ptr,
        _ => return shared.counters.add(&[IGNORED]),
    };

    let reason = "too many queries are waiting for upstream DNS servers";
    shared.counters.add_failure(kind, reason.to_owned());

    // Fail fast, so that the client can try another server.
    let reply = error_reply(query, ResponseCode::ServFail);
    let _ = socket.send_one(from, &reply);
}
