//! Keeps the proxy's sockets working in containers that bind-mount them.
//!
//! A bind mount refers to an inode, and every `bind(2)` creates a new one. After a restart of the
//! proxy, a container started with `-v /var/run/weave/weave.sock:/var/run/docker.sock` would be
//! left with a dead socket, so the new one is mounted in its place.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;
use weave_common::paths::Paths;
use weave_common::task::blocking;
use weave_common::warnings::{Code, Warning, Warnings};
use weave_config::{DEDICATED_PROXY_SOCKET, ProxyAddress};
use weave_docker::engine::{Engine, EngineError, found};
use weave_docker::mirror::Containers;
use weave_linux::bind_mount;

/// How often the socket files are checked for a new inode.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Additional delay after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// A socket file as it exists at one moment.
#[derive(PartialEq)]
struct Socket {
    canonical_path: PathBuf,
    inode: u64,
}

impl Socket {
    fn at(path: &Path) -> Option<Self> {
        Some(Self {
            canonical_path: fs::canonicalize(path).ok()?,
            inode: fs::metadata(path).ok()?.ino(),
        })
    }

    /// Returns whether a mount of `source` is a mount of this socket.
    fn is_at(&self, source: &Path) -> bool {
        // Matching the name first avoids touching other mounts, such as a hung NFS share.
        source.file_name() == self.canonical_path.file_name()
            && fs::canonicalize(source).is_ok_and(|source| source == self.canonical_path)
    }
}

/// Remounts the sockets among `addresses` whenever they are recreated, until shutdown.
pub async fn refresh(
    addresses: Vec<ProxyAddress>,
    paths: Paths,
    engine: Engine,
    mut containers: watch::Receiver<Containers>,
    warnings: Warnings,
) {
    let mut socket_paths = Vec::new();
    for address in &addresses {
        if let ProxyAddress::Unix(path) = address {
            socket_paths.push(paths.resolve(path));
        }
    }
    socket_paths.push(paths.resolve(Path::new(DEDICATED_PROXY_SOCKET)));

    // Docker's API does not respond while it is starting plugins.
    if containers.wait_for(Containers::is_known).await.is_err() {
        return;
    }

    // The sockets that all containers are known to have. After a failure they stay as they were,
    // so that the next round tries again.
    let mut mounted = Vec::new();
    let source = warnings.source("");
    loop {
        let current: Vec<_> = socket_paths
            .iter()
            .filter_map(|path| Socket::at(path))
            .collect();
        if !current.is_empty() && current != mounted {
            match remount_all(&engine, &current).await {
                Ok(failures) if failures.is_empty() => {
                    source.clear();
                    mounted = current;
                }
                Ok(failures) => {
                    source.replace(failures);
                    sleep(RETRY_DELAY).await;
                }
                Err(error) => {
                    tracing::debug!(%error, "failed to list the mounts of the proxy's socket");
                    sleep(RETRY_DELAY).await;
                }
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Remounts `sockets` in all containers. Returns a warning if that failed in one of them.
async fn remount_all(engine: &Engine, sockets: &[Socket]) -> Result<Vec<Warning>, EngineError> {
    let mut warnings = Vec::new();
    for container in engine.containers().await? {
        let name = container.name();
        for mount in &container.mounts {
            let Some(socket) = sockets.iter().find(|socket| socket.is_at(&mount.source)) else {
                continue;
            };

            // A container that is not running gets the current socket when it starts.
            let pid = match found(engine.container(&container.id).await)? {
                Some(detail) if detail.state.pid != 0 => detail.state.pid,
                _ => continue,
            };

            let source = socket.canonical_path.clone();
            let destination = mount.destination.clone();
            match blocking(move || bind_mount::replace_socket(&source, pid, &destination)).await {
                Ok(true) => tracing::info!(container = name, "remounted the proxy's socket"),
                Ok(false) => {}
                Err(error) => {
                    warnings.push(
                        Warning::new(
                            Code::PROXY_FAILED,
                            format!(
                                "cannot remount the proxy's socket in container {name}: {error}"
                            ),
                            format!(
                                "recreate the container with a mount of the directory that holds \
                             {DEDICATED_PROXY_SOCKET} instead of the socket itself"
                            ),
                        )
                        .about(name),
                    );
                }
            }
        }
    }
    Ok(warnings)
}
