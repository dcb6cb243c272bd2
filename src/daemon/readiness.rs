//! Readiness notification for systemd (sd_notify(3)), which then starts the units that are ordered
//! after the daemon, such as Docker.

use std::ffi::OsStr;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

/// The environment variable that holds the service manager's socket address.
const SOCKET: &str = "NOTIFY_SOCKET";

/// Sends `READY=1` to the service manager, if there is one.
pub(super) fn notify_ready() {
    let Some(socket) = std::env::var_os(SOCKET) else {
        return;
    };

    match send(&socket) {
        Ok(()) => tracing::debug!("notified the service manager of readiness"),
        Err(error) => {
            let socket = socket.display().to_string();
            tracing::error!(socket, %error, "failed to notify the service manager of readiness");
        }
    }
}

fn send(socket: &OsStr) -> io::Result<()> {
    // A leading `@` denotes the abstract namespace (unix(7)).
    let address = match socket.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(socket)?,
    };

    UnixDatagram::unbound()?.send_to_addr(b"READY=1", &address)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_and_abstract_sockets_are_notified() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        let name = format!("weave-test-{}", std::process::id());
        let address = SocketAddr::from_abstract_name(&name).unwrap();
        let listeners = [
            (UnixDatagram::bind(&path).unwrap(), path.into_os_string()),
            (
                UnixDatagram::bind_addr(&address).unwrap(),
                format!("@{name}").into(),
            ),
        ];
        for (listener, socket) in listeners {
            send(&socket).unwrap();
            let mut buffer = [0; 16];
            let length = listener.recv(&mut buffer).unwrap();
            assert_eq!(&buffer[..length], b"READY=1");
        }
    }
}
