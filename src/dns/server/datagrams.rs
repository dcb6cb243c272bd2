//! Queries in datagrams: threads that do nothing but answer them.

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
use crate::dns::answer::{Desk, Verdict, error_reply};
use crate::dns::counters::{Counted, IGNORED};
use crate::linux::input_probe;
use crate::linux::udp::{ReceiveBuffers, Transmit, UdpSocket};
use crate::resolver::client::Transport;
use crate::task;

/// The largest query: larger ones are cut off, and are none of DNS. Not a whole number of pages:
/// then queries that are received together would share few lines of a core's cache.
const MAX_QUERY: usize = 4096 + 64;

/// Bytes of datagrams that wait for their turn.
const QUEUE: usize = 1 << 20;

/// One of the sockets that share the datagrams.
fn bind(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = Socket::new(
        Domain::for_address(address),
        Type::DGRAM,
        Some(Protocol::UDP),
    )?;
    socket.set_reuse_port(true)?;
    // The kernel gives what it is allowed to.
    let _ = socket.set_recv_buffer_size(QUEUE);
    socket.bind(&address.into())?;
    Ok(UdpSocket::of(socket))
}

/// A thread that serves datagrams until this is dropped. It sleeps in the kernel until there are some:
/// a runtime would wake a second thread for each that it wakes for them.
pub(super) struct DatagramThread {
    socket: Arc<UdpSocket>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl DatagramThread {
    /// Binds one more socket to this address, and serves it.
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

    /// Whether the socket has not failed.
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

/// One socket for datagrams, and what serving it takes.
struct Datagrams {
    socket: Arc<UdpSocket>,
    shared: Arc<Shared>,
    /// Where queries wait that are not answered at once.
    runtime: Handle,
    buffers: ReceiveBuffers,
    desk: Desk,
    replies: Vec<Transmit>,
    counted: Vec<Counted>,
    /// Queries that are not answered at once, with what keeps them from it.
    later: Vec<(usize, Verdict)>,
}

impl Datagrams {
    fn new(socket: Arc<UdpSocket>, shared: Arc<Shared>) -> Self {
        Self {
            socket,
            shared,
            runtime: Handle::current(),
            buffers: ReceiveBuffers::of(MAX_QUERY),
            desk: Desk::new(rand::random()),
            replies: Vec::new(),
            counted: Vec::new(),
            later: Vec::new(),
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
                    // Where all cores are busy, clients get to run now, and more queries are answered together.
                    thread::yield_now();
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => {
                    tracing::debug!(%error, "a DNS socket failed");
                    return;
                }
            }
        }
    }

    /// Answers what has come, all of it from the same knowledge.
    fn answer(&mut self, count: usize) {
        self.counted.clear();
        self.desk.out.clear();
        self.replies.clear();
        self.later.clear();
        let mut begin = Instant::now();
        self.shared.read(|zone| {
            for at in 0..count {
                let (received, query) = self.buffers.entry(at);
                let start = self.desk.out.len();
                let source = received.from.ip();
                match zone.answer(query, source, Transport::Udp, &mut self.desk) {
                    Verdict::Reply(asked, outcome) => {
                        let end = Instant::now();
                        self.counted.push((asked, outcome, Some(end - begin)));
                        begin = end;
                        self.replies.push(Transmit {
                            to: received.from,
                            range: start..self.desk.out.len(),
                            segment: self.desk.out.len() - start,
                            tag: 0,
                        });
                    }
                    // The daemon's own firewall probes are not queries.
                    Verdict::Ignore if query == input_probe::PAYLOAD => {}
                    Verdict::Ignore => self.counted.push(IGNORED),
                    verdict => self.later.push((at, verdict)),
                }
            }
        });
        // Answers are counted before they are sent, so that a client that has one finds it in the counters.
        self.shared.counters.add(&self.counted);
        // A full queue, or an asker that is gone: as good as lost on the way.
        let lost = |_| ();
        self.socket.send(&self.desk.out, &self.replies, false, lost);
        for (at, verdict) in self.later.drain(..) {
            let slots = match verdict {
                Verdict::Wait => &self.shared.waiting,
                _ => &self.shared.forwarded,
            };
            let (received, query) = self.buffers.entry(at);
            let Ok(slot) = Arc::clone(slots).try_acquire_owned() else {
                if let Verdict::Forward(asked) = verdict {
                    let reason = "too many queries wait for the host's DNS servers";
                    self.shared.counters.failed(asked, reason.to_owned());
                    // Who asks can try another server at once.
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
            self.runtime.spawn(task::boxed(answer));
        }
    }
}
