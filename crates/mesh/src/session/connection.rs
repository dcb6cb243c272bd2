//! The task that drives one TCP connection: dialling, the handshake, and the read and write loops.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use rustls_pki_types::UnixTime;
use thiserror::Error;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::mpsc;
use tokio::time::timeout;
use weave_common::types::PeerId;
use weave_linux::tcp;

use super::credentials::Credentials;
use super::framing::{self, FrameError, Opener, Sealer};
use super::handshake::{Established, Handshake, Role};
use super::refusal::{Penalty, Refusal};
use super::{ConnId, Session, keepalive};
use crate::gossip::message::{DecodeError, Message};
use crate::{MeshCounters, datagrams};

const DIAL_TIMEOUT: Duration = Duration::from_secs(3);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for a single write to the socket.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for flushing the send queue of a closing connection.
pub(crate) const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// High watermark of the send queue, in bytes. Above it, deltas are dropped until the queue has
/// drained; the peer then recovers them through anti-entropy.
const HIGH_WATERMARK: usize = 4 * 1024 * 1024;

/// Low watermark of the send queue, in bytes.
const LOW_WATERMARK: usize = 512 * 1024;

/// Approximate number of queued bytes that are encrypted and written in one batch.
const WRITE_BATCH_SIZE: usize = 64 * 1024;

const READ_BUFFER_SIZE: usize = 8 * 1024;

/// Receives the output of connection tasks.
pub(crate) trait Handler: Clone + Send + Sync + 'static {
    fn handle_event(&self, conn: ConnId, event: ConnectionEvent);

    /// Handles a received message. The connection is not read until this completes.
    fn handle_message(&self, conn: ConnId, message: Message) -> impl Future<Output = ()> + Send;
}

/// A change in the state of a connection.
#[derive(Debug)]
pub(crate) enum ConnectionEvent {
    /// The handshake has completed.
    Established(Session),
    /// The connection attempt or the handshake with this address failed.
    Failed(SocketAddr, Failure),
    /// The connection carries tunnel datagrams instead of a session.
    Datagrams(TcpStream),
    /// A keepalive reply is overdue, so something must be sent.
    Silent,
    /// The send queue has drained after deltas were dropped.
    CaughtUp,
    /// The session was closed by the remote peer or by a transport failure.
    Closed(SessionError),
}

/// A failed connection attempt or handshake.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) refusal: Refusal,
    /// The cost to the remote address.
    pub(crate) penalty: Penalty,
    /// The remote peer, if it has proved its identity.
    pub(crate) peer: Option<PeerId>,
}

/// The reason why a session ended, unless this side closed it.
#[derive(Debug, Error)]
pub(crate) enum SessionError {
    #[error("connection closed by the remote host")]
    Closed,
    #[error("write timed out: the remote host is not reading")]
    WriteTimeout,
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error(transparent)]
    Decode(#[from] DecodeError),
}

/// How the exchange at the start of a connection ended.
enum Opening {
    /// The handshake completed on a socket with this local address.
    Completed(SocketAddr),
    Refused(Refusal),
    /// The connection carries tunnel datagrams, and has no handshake.
    Datagrams,
}

/// The send queue of a connection. Dropping it closes the connection once it has been flushed.
#[derive(Debug)]
pub(crate) struct SendQueue {
    messages: mpsc::UnboundedSender<Bytes>,
    level: Arc<QueueLevel>,
}

/// The receiving half of a [`SendQueue`], owned by the connection task.
#[derive(Debug)]
pub(crate) struct SendQueueReceiver {
    messages: mpsc::UnboundedReceiver<Bytes>,
    level: Arc<QueueLevel>,
    counters: Arc<Mutex<MeshCounters>>,
}

/// The size of a send queue, and whether deltas have been dropped from it.
#[derive(Debug, Default)]
struct QueueLevel {
    bytes: AtomicUsize,
    dropped_deltas: AtomicBool,
}

/// The send queue is full because the peer is not reading.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Overflow;

/// Creates the send queue for a connection that reports its traffic to `counters`.
pub(crate) fn queue(counters: &Arc<Mutex<MeshCounters>>) -> (SendQueue, SendQueueReceiver) {
    let (sender, receiver) = mpsc::unbounded_channel();
    let level = Arc::new(QueueLevel::default());

    let queue = SendQueue {
        messages: sender,
        level: Arc::clone(&level),
    };
    let outbox = SendQueueReceiver {
        messages: receiver,
        level,
        counters: Arc::clone(counters),
    };
    (queue, outbox)
}

impl SendQueue {
    /// Queues a message. Deltas are silently dropped while the queue is congested.
    ///
    /// # Errors
    ///
    /// Fails if other messages have filled the queue to twice the high watermark.
    pub(crate) fn push(&self, message: &Message) -> Result<(), Overflow> {
        let queued = self.level.bytes.load(Ordering::Relaxed);
        if matches!(message, Message::Delta(_)) {
            // Once a delta is dropped, later ones may build on it, so they are dropped too.
            let dropped_deltas = self.level.dropped_deltas.load(Ordering::Relaxed);
            if dropped_deltas || queued > HIGH_WATERMARK {
                self.level.dropped_deltas.store(true, Ordering::Relaxed);
                return Ok(());
            }
        } else if queued > 2 * HIGH_WATERMARK {
            return Err(Overflow);
        }

        let encoded = Bytes::from(message.encode());
        self.level.bytes.fetch_add(encoded.len(), Ordering::Relaxed);

        // If the connection task has ended, it reports that itself.
        let _ = self.messages.send(encoded);
        Ok(())
    }
}

impl SendQueueReceiver {
    async fn next(&mut self) -> Option<Bytes> {
        self.messages.recv().await.inspect(|m| self.dequeued(m))
    }

    fn try_next(&mut self) -> Option<Bytes> {
        self.messages.try_recv().ok().inspect(|m| self.dequeued(m))
    }

    fn dequeued(&self, message: &Bytes) {
        self.level.bytes.fetch_sub(message.len(), Ordering::Relaxed);
    }

    /// Returns true, once, when deltas were dropped and the queue has drained to the low watermark.
    fn has_caught_up(&self) -> bool {
        self.level.bytes.load(Ordering::Relaxed) <= LOW_WATERMARK
            && self.level.dropped_deltas.swap(false, Ordering::Relaxed)
    }
}

/// Dials a peer and runs the connection until either side closes it.
pub(crate) async fn dial(
    conn: ConnId,
    source: Option<IpAddr>,
    address: SocketAddr,
    local: Arc<Credentials>,
    outbox: SendQueueReceiver,
    handler: impl Handler,
) {
    let cause = match timeout(DIAL_TIMEOUT, tcp::connect(source, address)).await {
        Ok(Ok(stream)) => {
            run(
                conn,
                stream,
                address,
                Role::Initiator,
                local,
                outbox,
                handler,
            )
            .await;
            return;
        }
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("timed out after {} s", DIAL_TIMEOUT.as_secs()),
    };

    let failure = Failure {
        refusal: Refusal::Unreachable(cause),
        penalty: Penalty::None,
        peer: None,
    };
    handler.handle_event(conn, ConnectionEvent::Failed(address, failure));
}

/// Performs the handshake and runs the session until either side closes it.
pub(crate) async fn run(
    conn: ConnId,
    mut stream: TcpStream,
    remote: SocketAddr,
    role: Role,
    local: Arc<Credentials>,
    outbox: SendQueueReceiver,
    handler: impl Handler,
) {
    let (local_address, established) = match authenticate(&mut stream, role, &local).await {
        Ok(Some(authenticated)) => authenticated,
        Ok(None) => {
            handler.handle_event(conn, ConnectionEvent::Datagrams(stream));
            return;
        }
        Err(failure) => {
            handler.handle_event(conn, ConnectionEvent::Failed(remote, failure));

            // Let the refusal reach the other side, so that it can report the reason too.
            linger(stream).await;
            return;
        }
    };

    // The mesh must know the session before its first message arrives.
    let session = Session {
        peer: established.peer,
        nickname: established.details.nickname.clone(),
        member: established.member.clone(),
        password: established.password.clone(),
        rotation: established.rotation,
        instance: established.details.instance,
        remote,
        local: canonical(local_address),
        listen_port: established.details.port,
    };
    handler.handle_event(conn, ConnectionEvent::Established(session));

    run_session(conn, stream, established, outbox, handler).await;
}

/// Performs the handshake, with a timeout, and returns the local address and the result.
///
/// Returns `None` if the connection carries tunnel datagrams instead of a session.
async fn authenticate(
    stream: &mut TcpStream,
    role: Role,
    local: &Arc<Credentials>,
) -> Result<Option<(SocketAddr, Established)>, Failure> {
    let mut handshake = Handshake::new(role, Arc::clone(local), UnixTime::now());
    let opening = timeout(HANDSHAKE_TIMEOUT, open(stream, role, &mut handshake)).await;
    let peer = handshake.peer();

    let (penalty, refusal) = match opening {
        Ok(Ok(Opening::Completed(local_address))) => match handshake.into_established() {
            Some(established) => return Ok(Some((local_address, established))),
            None => (Penalty::None, Refusal::abandoned("incomplete exchange")),
        },
        Ok(Ok(Opening::Datagrams)) => return Ok(None),
        Ok(Ok(Opening::Refused(refusal))) => (refusal.penalty(), refusal),
        Ok(Err(error)) => (handshake.disconnect_penalty(), Refusal::abandoned(error)),
        // A stalled handshake occupies a slot, so it costs as much as a wrong password.
        Err(_) => (
            Penalty::AuthFailure,
            Refusal::abandoned("timed out after 5 s"),
        ),
    };
    Err(Failure {
        refusal,
        penalty,
        peer,
    })
}

/// Finds out what a new connection carries, and runs the handshake if it is a session.
async fn open(
    stream: &mut TcpStream,
    role: Role,
    handshake: &mut Handshake,
) -> io::Result<Opening> {
    // Sessions and tunnel datagrams share the port, and differ in their first bytes.
    let prefix = match role {
        Role::Initiator => Vec::new(),
        Role::Responder => datagrams::read_prefix(stream).await?,
    };
    if datagrams::is_datagram_prefix(&prefix) {
        return Ok(Opening::Datagrams);
    }

    // Send small messages without delay.
    stream.set_nodelay(true)?;
    keepalive::enable(stream)?;
    let local_address = stream.local_addr()?;

    match run_handshake(stream, handshake, &prefix).await? {
        Ok(()) => Ok(Opening::Completed(local_address)),
        Err(refusal) => Ok(Opening::Refused(refusal)),
    }
}

/// Drives the handshake over the stream. `start` holds the bytes that have already been read.
async fn run_handshake(
    stream: &mut TcpStream,
    handshake: &mut Handshake,
    start: &[u8],
) -> io::Result<Result<(), Refusal>> {
    let mut result = handshake.handle_bytes(start);
    let mut buffer = [0; 2048];
    loop {
        // Send before checking the result, because a refusal has output too.
        if let Some(bytes) = handshake.poll_transmit() {
            stream.write_all(&bytes).await?;
        }
        if result.is_err() || handshake.is_done() {
            return Ok(result);
        }

        let len = stream.read(&mut buffer).await?;
        if len == 0 {
            return Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                "connection closed by the remote host",
            ));
        }
        result = handshake.handle_bytes(&buffer[..len]);
    }
}

/// Shuts down the write half and drains the input until the peer closes too. Closing a socket with
/// unread input would reset the connection and discard data that is still in flight.
async fn linger(mut stream: TcpStream) {
    let drain = async {
        stream.shutdown().await?;
        let mut rest = [0; 512];
        while stream.read(&mut rest).await? > 0 {}
        Ok::<_, io::Error>(())
    };
    // The connection is closed regardless of the outcome.
    let _ = timeout(CLOSE_TIMEOUT, drain).await;
}

async fn run_session(
    conn: ConnId,
    stream: TcpStream,
    established: Established,
    outbox: SendQueueReceiver,
    handler: impl Handler,
) {
    let (sealer, opener) = framing::split(established.transport, &established.trailing);
    let counters = Arc::clone(&outbox.counters);

    // The two loops borrow the halves of the stream, so the watchdog needs its own descriptor.
    let socket = stream.as_fd().try_clone_to_owned();
    let (mut reader, mut writer) = stream.into_split();
    let send_probe = || handler.handle_event(conn, ConnectionEvent::Silent);
    let watchdog = async {
        match socket {
            Ok(socket) => keepalive::wait_until_dead(socket, send_probe).await,
            Err(error) => error,
        }
    };

    let result = tokio::select! {
        result = read_loop(conn, &mut reader, opener, &counters, &handler) => result,
        result = write_loop(conn, &mut writer, sealer, outbox, &handler) => result,
        error = watchdog => Err(error.into()),
    };

    match result {
        // The mesh closed the send queue, so it needs no event. Its goodbye must still arrive.
        Ok(()) => {
            if let Ok(stream) = reader.reunite(writer) {
                linger(stream).await;
            }
        }
        Err(error) => handler.handle_event(conn, ConnectionEvent::Closed(error)),
    }
}

/// Passes received messages to the mesh. Returns only with an error, when the connection ends.
async fn read_loop(
    conn: ConnId,
    reader: &mut OwnedReadHalf,
    mut opener: Opener,
    counters: &Mutex<MeshCounters>,
    handler: &impl Handler,
) -> Result<(), SessionError> {
    loop {
        // Drain the buffer first, because the handshake may have read beyond its own end.
        while let Some(bytes) = opener.next_message()? {
            let message = Message::decode(&bytes)?;
            // The handler may wait for a long time, and a message can be megabytes long.
            drop(bytes);
            match message {
                Some(message) => handler.handle_message(conn, message).await,
                None => tracing::debug!("skipping an unknown message type from a newer peer"),
            }
        }

        // Allocate only once there is something to read, so that idle sessions hold no buffers.
        opener.release();
        reader.readable().await?;
        let buffer = opener.buffer();
        buffer.reserve(READ_BUFFER_SIZE);

        match reader.try_read_buf(buffer) {
            Ok(0) => return Err(SessionError::Closed),
            Ok(len) => counters.lock().received_bytes += len as u64,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error.into()),
        }
    }
}

/// Writes queued messages until the queue is closed and empty.
async fn write_loop(
    conn: ConnId,
    writer: &mut OwnedWriteHalf,
    mut sealer: Sealer,
    mut outbox: SendQueueReceiver,
    handler: &impl Handler,
) -> Result<(), SessionError> {
    while let Some(first) = outbox.next().await {
        // Batch the messages that are already queued, so that they share frames and a write.
        sealer.push(&first)?;
        while sealer.pending() < WRITE_BATCH_SIZE
            && let Some(message) = outbox.try_next()
        {
            sealer.push(&message)?;
        }
        let mut wire = Vec::new();
        sealer.seal(&mut wire)?;

        match timeout(WRITE_TIMEOUT, writer.write_all(&wire)).await {
            Ok(written) => written?,
            Err(_) => return Err(SessionError::WriteTimeout),
        }
        outbox.counters.lock().sent_bytes += wire.len() as u64;

        // The peer does not know that deltas were dropped, so the mesh must tell it.
        if outbox.has_caught_up() {
            handler.handle_event(conn, ConnectionEvent::CaughtUp);
        }
    }
    Ok(())
}

/// Converts an IPv4-mapped IPv6 address, as reported by a dual-stack socket, to IPv4.
pub(crate) fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::pin::pin;

    use tokio::net::TcpListener;
    use weave_common::types::PeerId;

    use super::*;
    use crate::gossip::message::Delta;
    use crate::session::handshake::tests::credentials;

    fn updates() -> Message {
        let key = crate::Key::new(crate::Kind::NAME, "a");
        let value = Some(vec![0; 32 * 1024].into());
        let entry = crate::gossip::message::Entry {
            key,
            version: 1,
            value,
        };
        Message::Delta(Delta {
            owner: PeerId::from_bytes([1; 16]),
            epoch: 1,
            from: 0,
            to: 1,
            collected: 0,
            entries: vec![entry],
            signature: None,
        })
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_handshake_times_out_without_spinning() {
        let begun = b"\xd7wnr\x03\x03\x00\x20half of a message".as_slice();
        for sent in [0, 1, 3, 4, 6, 7, begun.len()] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap();
            let mut client = TcpStream::connect(address).await.unwrap();
            client.write_all(&begun[..sent]).await.unwrap();
            let (mut stream, _) = listener.accept().await.unwrap();
            let credentials = credentials(None);
            let mut begun = pin!(authenticate(&mut stream, Role::Responder, &credentials));
            let mut polls = 0;
            let begun = poll_fn(|context| {
                polls += 1;
                assert!(polls < 100, "busy loop after {sent} bytes");
                begun.as_mut().poll(context)
            });
            assert_eq!(begun.await.unwrap_err().penalty, Penalty::AuthFailure);
        }
    }

    #[test]
    fn a_congested_queue_drops_deltas_until_it_drains() {
        let (queue, mut outbox) = queue(&Arc::default());
        (0..1000).for_each(|_| queue.push(&updates()).unwrap());
        let level = outbox.level.bytes.load(Ordering::Relaxed);
        assert!(level < HIGH_WATERMARK + 64 * 1024, "{level}");
        assert!(!outbox.has_caught_up());
        queue.push(&Message::Ping(1)).unwrap();
        while outbox.try_next().is_some() {}
        assert!(outbox.has_caught_up());
        assert!(!outbox.has_caught_up());
        queue.push(&updates()).unwrap();
        assert!(outbox.try_next().is_some());
    }

    #[test]
    fn a_queue_is_bounded_for_all_message_types() {
        let (queue, outbox) = queue(&Arc::default());
        let routed = Message::Routed(crate::gossip::message::Routed {
            from: PeerId::from_bytes([1; 16]),
            to: PeerId::from_bytes([2; 16]),
            ttl: 1,
            kind: crate::Kind::TUNNEL,
            payload: vec![0; 32 * 1024].into(),
            sequence: 0,
            signature: None,
        });
        let pushed = (0..1000)
            .take_while(|_| queue.push(&routed).is_ok())
            .count();
        assert!(pushed < 1000);
        let level = outbox.level.bytes.load(Ordering::Relaxed);
        assert!(level <= 2 * HIGH_WATERMARK + 64 * 1024, "{level}");
    }
}
