//! Unix socket files. A stale socket is replaced atomically; a live one is never touched.

use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::{fs, io};

use thiserror::Error;
use tokio::net::UnixListener;

/// An error creating a Unix socket.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum SocketError {
    /// Another process, such as a second daemon, is listening on the path.
    #[error("another process is already listening on {path}", path = .0.display())]
    InUse(PathBuf),
    /// The path exists and is not a socket.
    #[error("cannot create socket {path}: the path exists and is not a socket", path = .0.display())]
    NotASocket(PathBuf),
    /// A system call failed.
    #[error("cannot create socket {path}: {source}", path = path.display())]
    Io {
        /// The path of the socket.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
}

/// A guard that removes the socket file when dropped.
#[derive(Debug)]
pub struct SocketFile {
    path: PathBuf,
    inode: u64,
}

impl SocketFile {
    /// Listens on `path`, replacing a stale socket.
    ///
    /// The socket is created with mode 0600. `grant_access` may change its owner or mode before it
    /// is moved into place.
    pub fn bind(
        path: PathBuf,
        grant_access: impl FnOnce(&Path) -> io::Result<()>,
    ) -> Result<(UnixListener, Self), SocketError> {
        ensure_replaceable(&path)?;
        match listen(&path, grant_access) {
            Ok((listener, inode)) => Ok((listener, Self { path, inode })),
            Err(source) => Err(SocketError::Io { path, source }),
        }
    }

    /// Gives the socket a second name on the same file system, replacing a stale socket there.
    pub fn link(&self, path: PathBuf) -> Result<Self, SocketError> {
        ensure_replaceable(&path)?;

        // Unlike a rename, a new link cannot replace an existing file.
        let linked = temporary_name(&path).and_then(|new| {
            fs::hard_link(&self.path, &new)?;
            fs::rename(&new, &path)
        });
        if let Err(source) = linked {
            return Err(SocketError::Io { path, source });
        }

        Ok(Self {
            path,
            inode: self.inode,
        })
    }
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        // A newer daemon may already have replaced the socket.
        if fs::symlink_metadata(&self.path).is_ok_and(|file| file.ino() == self.inode) {
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// Checks that `path` can be replaced: it must be free, a dead socket or an empty directory.
fn ensure_replaceable(path: &Path) -> Result<(), SocketError> {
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

    match is_listening(path) {
        Ok(true) => Err(SocketError::InUse(path.to_owned())),
        Ok(false) => Ok(()),
        Err(source) => Err(SocketError::Io {
            path: path.to_owned(),
            source,
        }),
    }
}

/// Returns whether a process is listening on `path`. Connects without blocking, in case the
/// listener's backlog is full.
fn is_listening(path: &Path) -> io::Result<bool> {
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

/// Binds to a temporary name and renames it to `path`. This replaces a stale socket atomically, and
/// the socket never appears at `path` with the wrong permissions.
fn listen(
    path: &Path,
    grant_access: impl FnOnce(&Path) -> io::Result<()>,
) -> io::Result<(UnixListener, u64)> {
    let new = temporary_name(path)?;
    let listener = UnixListener::bind(&new)?;
    fs::set_permissions(&new, fs::Permissions::from_mode(0o600))?;
    grant_access(&new)?;

    let inode = fs::symlink_metadata(&new)?.ino();
    fs::rename(&new, path)?;
    Ok((listener, inode))
}

/// Returns an unused name beside `path`, creating the directory if necessary.
fn temporary_name(path: &Path) -> io::Result<PathBuf> {
    if let Some(dir) = path.parent() {
        fs::create_dir_all(dir)?;
    }

    // Avoid the extension `.sock`: the Engine treats every such file as a plugin.
    let new = path.with_extension("new");
    match fs::remove_file(&new) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(new),
    }
}
