//! The messages between the daemon and its service manager, which is systemd or the plugin's
//! supervisor. They have the format of sd_notify(3), and can carry a file descriptor.

#![allow(unsafe_code)]

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::atomic::{AtomicBool, Ordering};
use std::{env, process};

use nix::errno::Errno;
use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, recvmsg, sendmsg};
use nix::unistd::dup2_stdin;
use socket2::{Domain, SockRef, Socket, Type};

/// The first descriptor that systemd passes to a service (`SD_LISTEN_FDS_START`).
const FIRST_PASSED: RawFd = 3;

/// Maximum length of a message in bytes. A name has at most 255 (`FDNAME_MAX`).
const MAX_MESSAGE_LEN: usize = 512;

/// A message. Only those that the daemon and its supervisor use are listed.
#[derive(Debug)]
pub enum Message {
    /// The sender has started. From the supervisor, it follows the last stored descriptor.
    Ready,
    /// The sender does not hang.
    Heartbeat,
    /// The receiver is to hold a descriptor under a name.
    Store(String, OwnedFd),
    /// The receiver is to close the descriptor with this name.
    Remove(String),
    /// The receiver is to close this descriptor, which shows that it has handled all earlier
    /// messages.
    Barrier(OwnedFd),
}

/// One end of a connection for [`Message`]s. All methods block.
#[derive(Debug)]
pub struct Channel(OwnedFd);

impl Channel {
    /// Returns the supervisor's end, and the one that becomes the daemon's standard input. The
    /// sockets have no address, so no other process can reach them.
    ///
    /// # Errors
    /// Fails if too many files are open.
    pub fn pair() -> io::Result<(Self, OwnedFd)> {
        let (ours, theirs) = Socket::pair(Domain::UNIX, Type::SEQPACKET, None)?;
        Ok((Self(ours.into()), theirs.into()))
    }

    /// Takes the channel from standard input, or returns `None` if that is something else.
    ///
    /// # Errors
    /// Fails if too many files are open.
    pub(crate) fn to_supervisor() -> io::Result<Option<Self>> {
        let stdin = io::stdin().as_fd().try_clone_to_owned()?;
        if SockRef::from(&stdin).r#type().ok() != Some(Type::SEQPACKET) {
            return Ok(None);
        }

        // Child processes must not inherit it.
        dup2_stdin(File::open("/dev/null")?)?;
        Ok(Some(Self(stdin)))
    }

    /// Connects to systemd, or returns `None` if that has not started this process.
    ///
    /// # Errors
    /// Fails if nothing listens at `NOTIFY_SOCKET`.
    pub fn to_systemd() -> io::Result<Option<Self>> {
        let address = env::var_os("NOTIFY_SOCKET");
        address.map(|address| Self::connect(&address)).transpose()
    }

    /// Sends a message.
    ///
    /// # Errors
    /// Fails if the other end is closed.
    pub fn send(&self, message: &Message) -> io::Result<()> {
        match message {
            Message::Ready => self.send_text("READY=1", None),
            Message::Heartbeat => self.send_text("WATCHDOG=1", None),
            Message::Store(name, fd) => self.send_descriptor(name, fd.as_fd()),
            Message::Remove(name) => {
                self.send_text(&format!("FDSTOREREMOVE=1\nFDNAME={name}"), None)
            }
            Message::Barrier(fd) => self.send_text("BARRIER=1", Some(fd.as_fd())),
        }
    }

    /// Sends [`Message::Store`] for a descriptor that the caller keeps.
    ///
    /// # Errors
    /// Fails if the other end is closed.
    pub fn send_descriptor(&self, name: &str, fd: BorrowedFd<'_>) -> io::Result<()> {
        // systemd would discard a TCP socket that is only bound, because that reports a hangup.
        self.send_text(&format!("FDSTORE=1\nFDPOLL=0\nFDNAME={name}"), Some(fd))
    }

    /// Receives the next message, or returns `None` once the other end is closed. Unknown messages
    /// are skipped, because the sender may be a later release.
    ///
    /// # Errors
    /// Fails if the other end has been closed with unread messages.
    pub fn receive(&self) -> io::Result<Option<Message>> {
        loop {
            let (text, fd) = match self.receive_text() {
                Err(Errno::EINTR) => continue,
                received => received?,
            };
            if text.is_empty() {
                return Ok(None);
            }

            let name = text.lines().find_map(|line| line.strip_prefix("FDNAME="));
            return Ok(Some(match (text.lines().next(), name, fd) {
                (Some("READY=1"), ..) => Message::Ready,
                (Some("WATCHDOG=1"), ..) => Message::Heartbeat,
                (Some("FDSTORE=1"), Some(name), Some(fd)) => Message::Store(name.to_owned(), fd),
                (Some("FDSTOREREMOVE=1"), Some(name), _) => Message::Remove(name.to_owned()),
                (Some("BARRIER=1"), _, Some(fd)) => Message::Barrier(fd),
                _ => continue,
            }));
        }
    }

    fn connect(address: &OsStr) -> io::Result<Self> {
        // A leading `@` denotes the abstract namespace (unix(7)).
        let address = match address.as_bytes().strip_prefix(b"@") {
            Some(name) => SocketAddr::from_abstract_name(name)?,
            None => SocketAddr::from_pathname(address)?,
        };

        let socket = UnixDatagram::unbound()?;
        socket.connect_addr(&address)?;
        Ok(Self(socket.into()))
    }

    fn send_text(&self, text: &str, fd: Option<BorrowedFd<'_>>) -> io::Result<()> {
        let fds = fd.map(|fd| [fd.as_raw_fd()]);
        let rights = fds.as_ref().map(|fds| ControlMessage::ScmRights(fds));
        let data = [IoSlice::new(text.as_bytes())];
        let flags = MsgFlags::MSG_NOSIGNAL;
        loop {
            match sendmsg::<()>(self.0.as_raw_fd(), &data, rights.as_slice(), flags, None) {
                Err(Errno::EINTR) => {}
                sent => return Ok(sent.map(drop)?),
            }
        }
    }

    fn receive_text(&self) -> nix::Result<(String, Option<OwnedFd>)> {
        let mut buffer = [0; MAX_MESSAGE_LEN];
        let mut data = [IoSliceMut::new(&mut buffer)];
        let mut control = nix::cmsg_space!(RawFd);
        let flags = MsgFlags::MSG_CMSG_CLOEXEC;
        let message = recvmsg::<()>(self.0.as_raw_fd(), &mut data, Some(&mut control), flags)?;

        // The control data is truncated, and the descriptor lost, if too many files are open.
        let mut received = None;
        for control in message.cmsgs().into_iter().flatten() {
            if let ControlMessageOwned::ScmRights(fds) = control {
                for fd in fds {
                    // SAFETY: the kernel has just opened the descriptor for this call.
                    received = Some(unsafe { OwnedFd::from_raw_fd(fd) });
                }
            }
        }

        let length = message.bytes;
        Ok((String::from_utf8_lossy(&buffer[..length]).into(), received))
    }
}

/// Returns the descriptors that systemd has passed to this process, with their names
/// (sd_listen_fds(3)). Only the first call returns any.
pub(crate) fn passed_by_systemd() -> Vec<(String, OwnedFd)> {
    static IS_TAKEN: AtomicBool = AtomicBool::new(false);

    let number = |name| env::var(name).ok()?.parse::<u32>().ok();
    if number("LISTEN_PID") != Some(process::id()) || IS_TAKEN.swap(true, Ordering::Relaxed) {
        return Vec::new();
    }
    let count = number("LISTEN_FDS").unwrap_or(0) as usize;
    let names = env::var("LISTEN_FDNAMES").unwrap_or_default();

    let mut passed = Vec::new();
    for (fd, name) in (FIRST_PASSED..).zip(names.split(':')).take(count) {
        // SAFETY: the call only sets a flag, and fails if the descriptor is not open.
        if unsafe { libc::fcntl(fd, libc::F_SETFD, libc::FD_CLOEXEC) } == 0 {
            // SAFETY: systemd has opened it for this process, and `IS_TAKEN` allows one owner.
            passed.push((name.to_owned(), unsafe { OwnedFd::from_raw_fd(fd) }));
        }
    }
    passed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_and_abstract_sockets_are_notified() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        let name = format!("weave-test-{}", process::id());
        let address = SocketAddr::from_abstract_name(&name).unwrap();
        let listeners = [
            (UnixDatagram::bind(&path).unwrap(), path.into_os_string()),
            (
                UnixDatagram::bind_addr(&address).unwrap(),
                format!("@{name}").into(),
            ),
        ];

        for (listener, address) in listeners {
            let channel = Channel::connect(&address).unwrap();
            channel.send(&Message::Ready).unwrap();
            let mut buffer = [0; 16];
            let length = listener.recv(&mut buffer).unwrap();
            assert_eq!(&buffer[..length], b"READY=1");
        }
    }

    #[test]
    fn unknown_and_incomplete_messages_are_skipped() {
        let (receiver, sender) = Channel::pair().unwrap();
        let sender = Channel(sender);
        for text in ["STOPPING=1", "FDSTORE=1\nFDNAME=a", "BARRIER=1"] {
            sender.send_text(text, None).unwrap();
        }
        sender.send(&Message::Remove("a".to_owned())).unwrap();

        let message = receiver.receive().unwrap();
        assert!(matches!(message, Some(Message::Remove(name)) if name == "a"));
    }
}
