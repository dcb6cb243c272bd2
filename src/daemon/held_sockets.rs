//! The supervisor's side of the [file descriptor store](fd_store).

use std::collections::BTreeMap;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::{io, thread};

use weave_linux::fd_store;
use weave_linux::notify::{Channel, Message};

/// The sockets that outlive a daemon, by name. The supervisor never uses them.
#[derive(Debug, Default)]
pub(super) struct HeldSockets(BTreeMap<String, OwnedFd>);

impl HeldSockets {
    /// Passes the sockets to a daemon that has just started, and follows its requests until it has
    /// exited. Each of its heartbeats sets `has_heartbeat`.
    ///
    /// # Errors
    /// Fails if the daemon has exited before it has received all sockets. They are kept.
    pub(super) fn serve(&mut self, daemon: &Channel, has_heartbeat: &AtomicBool) -> io::Result<()> {
        for (name, socket) in &self.0 {
            daemon.send_descriptor(name, socket.as_fd())?;
        }
        daemon.send(&Message::Ready)?;

        while let Some(message) = daemon.receive()? {
            match message {
                Message::Store(name, socket) => drop(self.0.insert(name, socket)),
                Message::Remove(name) => self.remove(&name),
                Message::Barrier(fd) => drop(fd),
                Message::Heartbeat => has_heartbeat.store(true, Ordering::Relaxed),
                Message::Ready => {}
            }
        }
        Ok(())
    }

    fn remove(&mut self, name: &str) {
        let socket = self.0.remove(name);

        // Closing a listener resets its queued connections, through the container's own rules, which
        // can be slow. Without a thread, the socket is closed here.
        if fd_store::is_in_namespace(name) {
            let _ = thread::Builder::new().spawn(move || drop(socket));
        }
    }
}
