//! Keeps sockets open while the daemon restarts, in its service manager's file descriptor store.
//!
//! The manager holds a copy of each socket, and passes them all to the next daemon. Meanwhile, no
//! other process can bind their addresses, and what arrives waits in their queues. Without a
//! manager, all functions work as if the store were empty.
//!
//! A socket's name is its *kind*, which tells who uses it, and its inode number. Everything else is
//! read from the socket itself. A thread sends the messages, so a manager that hangs blocks nobody.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read};
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{OnceLock, mpsc};
use std::thread;
use std::time::Duration;

use nix::sys::stat::fstat;
use parking_lot::Mutex;
use socket2::{Socket, Type};
use tracing::{debug, warn};

use super::notify::{self, Channel, Message};

/// How long to wait for the manager to close sockets whose addresses are needed.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(1);

/// The start of the kinds of sockets in other network namespaces, which end with its inode number.
const NAMESPACE_KIND: &str = "netns";

static CLIENT: OnceLock<Client> = OnceLock::new();

/// A socket of which the manager has a copy.
#[derive(Debug)]
pub struct Stored<T> {
    /// This process's copy.
    pub socket: T,
    /// The handle to the manager's copy.
    pub entry: Entry,
}

/// The manager's copy of a socket, which is closed when this is dropped. The default is none.
#[derive(Debug, Default)]
#[must_use]
pub struct Entry(Option<String>);

#[derive(Debug)]
struct Client {
    messages: mpsc::Sender<Message>,
    /// The sockets of the previous daemon that nobody has taken yet, with their kinds.
    inherited: Mutex<Vec<(String, Stored<Socket>)>>,
    has_removed: AtomicBool,
    is_frozen: AtomicBool,
}

/// Connects to the manager, if there is one, and receives the sockets of the previous daemon.
/// `sandboxes` is the directory in which Docker mounts its network namespaces.
///
/// # Errors
/// Fails if the manager does not respond as expected. The daemon then works without the store.
pub fn open(is_plugin: bool, sandboxes: &Path) -> io::Result<()> {
    let mut passed = notify::passed_by_systemd();
    let channel = if is_plugin {
        Channel::to_supervisor()?
    } else {
        Channel::to_systemd()?
    };
    let Some(channel) = channel else {
        return Ok(());
    };
    while is_plugin && let Some(Message::Store(name, fd)) = channel.receive()? {
        passed.push((name, fd));
    }

    let (messages, queue) = mpsc::channel();
    let sender = thread::Builder::new().name("fd-store".to_owned());
    sender.spawn(move || send_all(&channel, &queue))?;
    let client = CLIENT.get_or_init(|| Client {
        messages,
        inherited: Mutex::default(),
        has_removed: AtomicBool::new(false),
        is_frozen: AtomicBool::new(false),
    });

    let files = fs::read_dir(sandboxes).into_iter().flatten().flatten();
    let mounted: BTreeSet<_> = files
        .filter_map(|file| kind_in(&File::open(file.path()).ok()?).ok())
        .collect();
    for (name, fd) in passed {
        let kind = name.split('-').next().unwrap_or_default().to_owned();
        let mut entry = Entry(Some(name));
        // A daemon that keeps crashing must not keep the namespaces of exited containers alive.
        if is_in_namespace(&kind) && !mounted.contains(&kind) {
            entry = Entry::default();
        }
        let socket = Socket::from(fd);
        client
            .inherited
            .lock()
            .push((kind, Stored { socket, entry }));
    }
    Ok(())
}

/// Tells the manager, on the same connection, that the daemon does not hang.
pub fn send_heartbeat() {
    if let Some(client) = CLIENT.get() {
        client.send(Message::Heartbeat);
    }
}

/// Stores a socket. `kind` must have no hyphen.
pub fn add(kind: &str, socket: &impl AsFd) -> Entry {
    let Some(client) = CLIENT.get() else {
        return Entry::default();
    };

    let named = |fd: OwnedFd| Ok((format!("{kind}-{}", fstat(&fd)?.st_ino), fd));
    match socket.as_fd().try_clone_to_owned().and_then(named) {
        Ok((name, fd)) => {
            client.send(Message::Store(name.clone(), fd));
            Entry(Some(name))
        }
        Err(error) => {
            warn!(kind, %error, "failed to store a socket; it will close with the daemon");
            Entry::default()
        }
    }
}

/// Takes the previous daemon's sockets of one kind.
pub fn take(kind: &str) -> Vec<Stored<Socket>> {
    take_if(|own, _| own == kind)
}

/// Returns the kind of the sockets in a network namespace.
///
/// # Errors
/// Fails if the kernel cannot be queried.
pub fn kind_in(namespace: &impl AsFd) -> io::Result<String> {
    // The number is not reused while a socket keeps the namespace alive.
    Ok(format!("{NAMESPACE_KIND}{}", fstat(namespace)?.st_ino))
}

/// Returns whether a name or kind is that of a socket in another network namespace.
pub fn is_in_namespace(name: &str) -> bool {
    name.starts_with(NAMESPACE_KIND)
}

/// Takes the previous daemon's socket of this kind and type, or stores a new one from `open`.
///
/// # Errors
/// Returns the error of `open`.
pub fn take_or_open(
    kind: &str,
    socket_type: Type,
    open: impl FnOnce() -> io::Result<Socket>,
) -> io::Result<Stored<Socket>> {
    let mut same = take_if(|own, socket| own == kind && socket.r#type().ok() == Some(socket_type));
    let mut stored = match same.pop().filter(|stored| can_receive(&stored.socket)) {
        Some(inherited) => inherited,
        None => Stored {
            socket: open()?,
            entry: Entry::default(),
        },
    };
    if stored.entry.0.is_none() {
        stored.entry = add(kind, &stored.socket);
    }
    Ok(stored)
}

/// Takes the previous daemon's socket of this kind at `address`, or stores a new one from `open`.
///
/// # Errors
/// Returns the error of `open`.
pub fn bind(
    kind: &str,
    address: SocketAddr,
    open: impl Fn() -> io::Result<Socket>,
) -> io::Result<Stored<Socket>> {
    let mut same = take_if(|own, socket| own == kind && address_of(socket) == Some(address));
    if let Some(inherited) = same.pop().filter(|stored| can_receive(&stored.socket)) {
        debug!(kind, %address, "using the previous daemon's socket");
        return Ok(inherited);
    }

    let socket = match open() {
        // The settings may have changed, so that an inherited socket occupies the port.
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
            let has_port = |socket: &Socket| address_of(socket).map(|own| own.port());
            drop(take_if(|own, socket| {
                own == kind && has_port(socket) == Some(address.port())
            }));
            wait_for_removals();
            open()?
        }
        opened => opened?,
    };
    let entry = add(kind, &socket);
    Ok(Stored { socket, entry })
}

/// Returns the address of a socket, unless it has none.
pub fn address_of(socket: &Socket) -> Option<SocketAddr> {
    let address = socket.local_addr().ok()?.as_socket()?;
    (address.port() != 0).then_some(address)
}

/// Waits until the manager has closed the sockets whose entries have been dropped, so that their
/// addresses are free. This blocks, usually for microseconds and at most for a second.
pub fn wait_for_removals() {
    let Some(client) = CLIENT.get() else {
        return;
    };
    if !client.has_removed.swap(false, Ordering::Relaxed) {
        return;
    }

    let wait = || {
        let (mut ours, theirs) = UnixStream::pair()?;
        ours.set_read_timeout(Some(BARRIER_TIMEOUT))?;
        client.send(Message::Barrier(theirs.into()));
        ours.read(&mut [0])
    };
    if let Err(error) = wait() {
        debug!(%error, "the service manager has not confirmed the removal of sockets");
    }
}

/// Closes the previous daemon's sockets that nobody has taken.
pub fn close_inherited() {
    for unused in take_if(|_, _| true) {
        debug!(address = ?address_of(&unused.socket), "closing a socket of the previous daemon");
    }
}

/// Makes the manager keep its copies from now on, even if their entries are dropped. Call this
/// before the daemon shuts down.
pub fn freeze() {
    if let Some(client) = CLIENT.get() {
        client.is_frozen.store(true, Ordering::Relaxed);
    }
}

impl Entry {
    /// Returns whether the next daemon is going to get the socket, which must then stay usable.
    pub(crate) fn is_passed_on(&self) -> bool {
        let is_frozen = |client: &Client| client.is_frozen.load(Ordering::Relaxed);
        self.0.is_some() && CLIENT.get().is_some_and(is_frozen)
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        if !self.is_passed_on()
            && let Some(name) = self.0.take()
            && let Some(client) = CLIENT.get()
        {
            client.send(Message::Remove(name));
            client.has_removed.store(true, Ordering::Relaxed);
        }
    }
}

impl Client {
    fn send(&self, message: Message) {
        // The thread never ends.
        let _ = self.messages.send(message);
    }
}

/// Returns whether a socket still gets datagrams or connections. `ss --kill` ends that.
fn can_receive(socket: &Socket) -> bool {
    let is_datagram = socket.r#type().is_ok_and(|kind| kind == Type::DGRAM);
    address_of(socket).is_some() && (is_datagram || socket.is_listener().unwrap_or(false))
}

fn take_if(is_wanted: impl Fn(&str, &Socket) -> bool) -> Vec<Stored<Socket>> {
    let Some(client) = CLIENT.get() else {
        return Vec::new();
    };
    let mut inherited = client.inherited.lock();
    let taken = inherited.extract_if(.., |(kind, stored)| is_wanted(kind, &stored.socket));
    taken.map(|(_, stored)| stored).collect()
}

fn send_all(channel: &Channel, queue: &mpsc::Receiver<Message>) {
    for message in queue {
        if let Err(error) = channel.send(&message) {
            warn!(?message, %error, "failed to send a message to the service manager");
        }
    }
}
