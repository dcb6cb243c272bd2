//! The socket of one catalog, `NETWORK/docker.sock` in the catalogs' directory.
//!
//! Clients mount the network's directory, because a mount of the socket itself would go stale when
//! that is replaced. The directory is therefore never removed. A client may be able to write to it,
//! so no operation on a path inside it follows a symbolic link, and a second link to the socket, out
//! of the clients' reach, shows whether it has been replaced.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use hyper_util::server::graceful::GracefulShutdown;
use tokio::sync::watch;
use tokio::task::JoinSet;
use weave_common::http_server::{self, Limits};
use weave_common::throttle::Throttle;
use weave_linux::fd_store;

use crate::api::Api;
use crate::listing::Listing;
use crate::metrics::Metrics;
use crate::record::is_valid_name;

/// The name of the socket in its network's directory.
pub const SOCKET_NAME: &str = "docker.sock";

/// Maximum length of a network's name in bytes. It becomes part of a name in the descriptor store,
/// which allows 255.
const MAX_NAME_LEN: usize = 128;

const LIMITS: Limits = Limits {
    // Each client needs one for events, and one or two for requests.
    connections: 128,
    // An event stream never ends.
    connection_lifetime: Duration::MAX,
    // This also closes idle connections, which Go's client does itself after 30 or 90 seconds.
    header_timeout: Duration::from_secs(120),
    max_header_size: 16 << 10,
    throttle: None,
};

/// A listening socket. Dropping it ends its connections, but leaves its file for the next daemon.
#[derive(Debug)]
pub(crate) struct Socket {
    pub path: PathBuf,
    /// The second link to the socket.
    original: PathBuf,
    pub api: Api,
    /// The listing to serve, or `None` to make requests wait.
    pub listing: watch::Sender<Option<Arc<Listing>>>,
    _server: JoinSet<()>,
    _stored: fd_store::Entry,
}

impl Socket {
    /// Serves the socket of `network` below `root`, which is the previous daemon's if possible.
    pub(crate) fn open(root: &Path, network: &str, metrics: Metrics) -> io::Result<Self> {
        if !is_valid_name(network) || network.len() > MAX_NAME_LEN {
            return Err(io::Error::other(
                "its name is not 1 to 128 letters, digits, '_', '.' and '-'",
            ));
        }
        let directory = root.join(network);
        fs::create_dir_all(&directory)?;
        let path = directory.join(SOCKET_NAME);
        // No network's name starts with a dot.
        let original = root.join(format!(".{network}.sock"));

        if original.exists() && !is_same_file(&path, &original) {
            tracing::warn!(
                "restoring the socket of the catalog of network {network}, which another program \
                 has replaced; mount its directory read-only"
            );
        }

        let kind = format!("catalog.{}", network.replace('-', "+"));
        let (listener, stored) = match fd_store::take(&kind).pop() {
            Some(inherited) if is_same_file(&path, &original) => {
                (inherited.socket.into(), inherited.entry)
            }
            _ => {
                let listener = bind(root, &path, &original)?;
                let stored = fd_store::add(&kind, &listener);
                (listener, stored)
            }
        };
        listener.set_nonblocking(true)?;
        let listener = tokio::net::UnixListener::from_std(listener)?;

        let (listing, listings) = watch::channel(None);
        let api = Api::new(listings, metrics);
        let routes = api.routes();
        let throttle = Some(Throttle::new(format!("the catalog of network {network}")));
        let limits = Limits { throttle, ..LIMITS };
        let mut server = JoinSet::new();
        server.spawn(async move {
            http_server::serve(listener, routes, Some(limits), &GracefulShutdown::new()).await;
        });

        Ok(Self {
            path,
            original,
            api,
            listing,
            _server: server,
            _stored: stored,
        })
    }

    /// Serves `listing` from now on, or makes requests wait.
    pub(crate) fn set_listing(&self, mut listing: Option<Listing>) {
        self.listing.send_if_modified(|current| {
            if let (Some(new), Some(previous)) = (&mut listing, &current) {
                new.succeed(previous);
            }
            let is_new = current.as_deref() != listing.as_ref();
            *current = listing.map(Arc::new);
            is_new
        });
    }

    /// Returns whether clients still find this socket at its path.
    pub(crate) fn is_in_place(&self) -> bool {
        is_same_file(&self.path, &self.original)
    }

    /// Closes the socket, and deletes its files.
    pub(crate) fn remove(self) {
        for path in [&self.path, &self.original] {
            if let Err(error) = fs::remove_file(path) {
                tracing::debug!(%error, path = %path.display(), "failed to remove a socket");
            }
        }
    }
}

fn is_same_file(one: &Path, other: &Path) -> bool {
    let identity = |path| fs::symlink_metadata(path).map(|file| (file.dev(), file.ino()));
    matches!((identity(one), identity(other)), (Ok(one), Ok(other)) if one == other)
}

/// Creates a socket that only root can use, out of the clients' reach, and moves it to `path`.
fn bind(root: &Path, path: &Path, original: &Path) -> io::Result<UnixListener> {
    // These files normally do not exist.
    let staged = root.join(".new");
    let _ = fs::remove_file(&staged);
    let _ = fs::remove_file(original);
    // Docker creates a directory when a container mounts a path that does not exist. One that a client
    // has filled is only renamed, because its contents are not ours to delete.
    if fs::remove_dir(path).is_err_and(|error| error.kind() == io::ErrorKind::DirectoryNotEmpty) {
        let aside = format!("replaced-{}", fs::symlink_metadata(path)?.ino());
        fs::rename(path, path.with_file_name(aside))?;
    }

    let listener = UnixListener::bind(&staged)?;
    fs::set_permissions(&staged, Permissions::from_mode(0o600))?;
    fs::hard_link(&staged, original)?;
    fs::rename(&staged, path)?;
    Ok(listener)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{FileTypeExt, symlink};

    use super::*;

    #[tokio::test]
    async fn a_name_cannot_leave_the_directory() {
        let root = tempfile::tempdir().unwrap();
        for name in ["", "..", ".new", "../x", "a/b", "/x", &"a".repeat(129)] {
            assert!(
                Socket::open(root.path(), name, Metrics::default()).is_err(),
                "{name}"
            );
        }
        assert_eq!(fs::read_dir(root.path()).unwrap().count(), 0);
    }

    #[tokio::test]
    async fn the_directory_outlives_its_sockets_and_links_in_it_are_not_followed() {
        let root = tempfile::tempdir().unwrap();
        let (victim, directory) = (root.path().join("victim"), root.path().join("web"));
        fs::write(&victim, "data").unwrap();
        let mode = fs::metadata(&victim).unwrap().mode();

        Socket::open(root.path(), "web", Metrics::default())
            .unwrap()
            .remove();
        assert_eq!(fs::read_dir(&directory).unwrap().count(), 0);
        symlink(&victim, directory.join(SOCKET_NAME)).unwrap();

        let socket = Socket::open(root.path(), "web", Metrics::default()).unwrap();
        let file = fs::symlink_metadata(&socket.path).unwrap();
        assert!(file.file_type().is_socket());
        assert_eq!(file.mode() & 0o777, 0o600);
        assert_eq!(fs::metadata(&victim).unwrap().mode(), mode);

        assert!(socket.is_in_place());
        fs::remove_file(&socket.path).unwrap();
        let _foreign = UnixListener::bind(&socket.path).unwrap();
        assert!(!socket.is_in_place());

        fs::remove_file(&socket.path).unwrap();
        fs::create_dir_all(socket.path.join("filled")).unwrap();
        assert!(
            Socket::open(root.path(), "web", Metrics::default())
                .unwrap()
                .is_in_place()
        );
    }
}
