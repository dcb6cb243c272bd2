//! Sockets in the file system that replace what a dead process left, and never a living one's.

use std::fs;
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use thiserror::Error;
use tokio::net::UnixListener;

/// Why a socket could not be made.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum SocketError {
    /// Another process answers there, such as another instance of this program.
    #[error("another process already answers on {path}", path = .0.display())]
    InUse(PathBuf),
    /// There is a file that is not a socket.
    #[error("{path} is in the way: expected a socket or nothing", path = .0.display())]
    NotASocket(PathBuf),
    /// The file system refused.
    #[error("cannot make socket {path}: {source}", path = path.display())]
    Io {
        /// The path of the socket.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
}

/// The socket's name in the file system.
#[derive(Debug)]
pub(crate) struct SocketFile {
    path: PathBuf,
    inode: u64,
}

impl SocketFile {
    /// Listens at this path. A socket there that nobody answers on is replaced. Until `open_up` has
    /// run on it, it is for root alone.
    pub(crate) fn bind(
        path: PathBuf,
        open_up: impl FnOnce(&Path) -> io::Result<()>,
    ) -> Result<(UnixListener, Self), SocketError> {
        make_way(&path)?;
        match listen(&path, open_up) {
            Ok((listener, inode)) => Ok((listener, Self { path, inode })),
            Err(source) => Err(SocketError::Io { path, source }),
        }
    }

    /// Gives the socket a second name on the same file system, replacing a stale socket there.
    pub(crate) fn link(&self, path: PathBuf) -> Result<Self, SocketError> {
        make_way(&path)?;
        let linked = temporary_name(&path).and_then(|new| {
            fs::hard_link(&self.path, &new)?;
            fs::rename(&new, &path)
        });
        let inode = self.inode;
        match linked {
            Ok(()) => Ok(Self { path, inode }),
            Err(source) => Err(SocketError::Io { path, source }),
        }
    }
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        // A successor may have put its own in this place.
        if fs::symlink_metadata(&self.path).is_ok_and(|file| file.ino() == self.inode) {
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// Checks that `path` can be replaced: it must be free, a dead socket or an empty directory.
fn make_way(path: &Path) -> Result<(), SocketError> {
    let Ok(metadata) = fs::symlink_metadata(path) else {
        return Ok(());
    };
    // Docker creates an empty directory when a container bind-mounts a path that does not exist.
    if metadata.is_dir() && fs::remove_dir(path).is_ok() {
        return Ok(());
    }
    if !metadata.file_type().is_socket() {
        return Err(SocketError::NotASocket(path.to_owned()));
    }
    match is_answered(path) {
        Ok(true) => Err(SocketError::InUse(path.to_owned())),
        Ok(false) => Ok(()),
        Err(source) => Err(SocketError::Io {
            path: path.to_owned(),
            source,
        }),
    }
}

/// Whether somebody listens. Does not block, as connecting would where the queue is full.
fn is_answered(path: &Path) -> io::Result<bool> {
    let socket = socket2::Socket::new(
        socket2::Domain::UNIX,
        socket2::Type::STREAM.nonblocking(),
        None,
    )?;
    match socket.connect(&socket2::SockAddr::unix(path)?) {
        Ok(()) => Ok(true),
        Err(error) => match error.kind() {
            io::ErrorKind::WouldBlock => Ok(true),
            io::ErrorKind::ConnectionRefused | io::ErrorKind::NotFound => Ok(false),
            _ => Err(error),
        },
    }
}

/// Binds beside the path and renames: what stands at the path is never open to others, and a stale
/// socket is replaced.
fn listen(
    path: &Path,
    open_up: impl FnOnce(&Path) -> io::Result<()>,
) -> io::Result<(UnixListener, u64)> {
    let new = temporary_name(path)?;
    let listener = UnixListener::bind(&new)?;
    fs::set_permissions(&new, fs::Permissions::from_mode(0o600))?;
    open_up(&new)?;
    let inode = fs::symlink_metadata(&new)?.ino();
    fs::rename(&new, path)?;
    Ok((listener, inode))
}

/// Returns an unused name beside `path`, creating the directory if necessary.
fn temporary_name(path: &Path) -> io::Result<PathBuf> {
    if let Some(dir) = path.parent() {
        fs::create_dir_all(dir)?;
    }
    // Not `.sock`: the Engine takes every file of that name for a plugin.
    let new = path.with_extension("new");
    match fs::remove_file(&new) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    Ok(new)
}
