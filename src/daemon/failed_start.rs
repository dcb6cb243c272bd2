//! Reports why the supervisor could not start the daemon.
//!
//! If the plugin exited instead, Docker would wait 23 s for its socket, report only that the socket
//! is missing, and disable the plugin. So the plugin stays up, rejects every call with the cause,
//! and writes the cause to a file for the `weave` command.
//!
//! The file is next to the plugin's socket. That directory is the only one that the plugin shares
//! with the host from its first instruction, and Docker deletes it when the plugin exits.

use std::fs::{self, File};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::{future, io, thread};

use nix::sys::signal::{SigSet, Signal};
use nix::unistd::fchdir;
use weave_common::paths::{MANAGED_SOCKET_NAME, Paths};
use weave_plugin::calls::Calls;
use weave_plugin::plugin_socket::PluginSocket;

/// Name of the file that holds the cause.
const FILE_NAME: &str = "weave.error";

/// Returns the cause of the failure, if the plugin is running without a daemon.
pub(crate) fn cause(paths: &Paths) -> Option<String> {
    for entry in fs::read_dir(paths.legacy_plugins()).ok()?.flatten() {
        let directory = entry.path();

        // Where `/run` is not a tmpfs, the file can outlive a plugin that was killed.
        if let Ok(cause) = fs::read_to_string(directory.join(FILE_NAME))
            && UnixStream::connect(directory.join(MANAGED_SOCKET_NAME)).is_ok()
        {
            return Some(cause);
        }
    }
    None
}

/// Removes the cause of an earlier failure from the plugin's socket directory.
pub(super) fn clear(socket_dir: &Path) {
    // The file rarely exists.
    let _ = fs::remove_file(socket_dir.join(FILE_NAME));
}

/// Reports `cause` until the process receives SIGTERM or SIGINT.
///
/// `socket_dir` is a handle, because the directory's path depends on the mount namespace in which
/// the start failed.
pub(super) fn report(cause: &str, socket_dir: &File) -> io::Result<()> {
    // Block the signals before spawning a thread, which inherits the mask.
    let signals: SigSet = [Signal::SIGTERM, Signal::SIGINT].into_iter().collect();
    signals.thread_block()?;

    // Docker reports the plugin as enabled once the socket exists, so the file must come first.
    fchdir(socket_dir)?;
    fs::write(FILE_NAME, cause)?;

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let socket = {
        let _context = runtime.enter();
        PluginSocket::bind(format!("./{MANAGED_SOCKET_NAME}")).map_err(io::Error::other)?
    };
    let calls = Calls::failed(cause);
    thread::spawn(move || runtime.block_on(socket.serve(calls, future::pending())));

    signals.wait()?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use super::*;

    #[test]
    fn only_a_running_plugin_has_a_cause() {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::below(root.path());
        let socket = paths.managed_socket("3f2a");
        let directory = socket.parent().unwrap();
        fs::create_dir_all(directory).unwrap();
        fs::write(directory.join(FILE_NAME), "no access").unwrap();
        assert_eq!(cause(&paths), None);

        let _listener = UnixListener::bind(&socket).unwrap();
        assert_eq!(cause(&paths).unwrap(), "no access");

        clear(directory);
        assert_eq!(cause(&paths), None);
    }
}
