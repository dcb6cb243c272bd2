//! Keeps the proxy's sockets working in containers that bind-mount them.
//!
//! A bind mount refers to an inode, and every `bind(2)` creates a new one. After a restart of the
//! proxy, a container started with `-v /var/run/weave/weave.sock:/var/run/docker.sock` would be
//! left with a dead socket, so the new one is mounted in its place.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;

use crate::common::task::blocking;
use crate::common::warnings::{Warning, Warnings};
use crate::config::{DEDICATED_PROXY_SOCKET, Paths, ProxyAddress};
use crate::docker::engine::{Engine, EngineError, Mount, found};
use crate::docker::mirror::Containers;
use crate::linux::bind_mount;

/// How often the socket files are checked for a new inode.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Additional delay after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(10);

const TOPIC: &str = "proxy bind mounts";

/// Remounts the sockets among `addresses` whenever they are recreated, until shutdown.
pub async fn refresh(
    addresses: Vec<ProxyAddress>,
    paths: Paths,
    engine: Engine,
    mut containers: watch::Receiver<Containers>,
    warnings: Warnings,
) {
    let sockets: Vec<PathBuf> = addresses
        .into_iter()
        .filter_map(|address| match address {
            ProxyAddress::Unix(path) => Some(path),
            ProxyAddress::Tcp(_) => None,
        })
        .chain([DEDICATED_PROXY_SOCKET.into()])
        .map(|path| paths.resolve(&path))
        .collect();
    // Docker's API does not respond while it is starting plugins.
    if containers.wait_for(Containers::is_known).await.is_err() {
        return;
    }
    let mut refreshed = Vec::new();
    loop {
        let current: Vec<_> = sockets
            .iter()
            .filter_map(|path| Some((fs::canonicalize(path).ok()?, fs::metadata(path).ok()?.ino())))
            .collect();
        if !current.is_empty() && current != refreshed {
            match remount_all(&engine, &current).await {
                Ok(None) => {
                    warnings.clear(TOPIC);
                    refreshed = current;
                }
                Ok(Some(warning)) => {
                    warnings.set(TOPIC, warning);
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

/// Remounts `sockets`, given by canonical path and inode. Returns a warning if that failed in a
/// container.
async fn remount_all(
    engine: &Engine,
    sockets: &[(PathBuf, u64)],
) -> Result<Option<Warning>, EngineError> {
    let mut warning = None;
    for container in engine.containers().await? {
        let name = container.name();
        for Mount {
            source,
            destination,
        } in container.mounts.clone()
        {
            // Matching the name first avoids touching other mounts, such as a hung NFS share.
            let Some((socket, _)) = sockets.iter().find(|(socket, _)| {
                socket.file_name() == source.file_name()
                    && fs::canonicalize(&source).is_ok_and(|source| source == *socket)
            }) else {
                continue;
            };
            let detail = found(engine.container(&container.id).await)?;
            let Some(pid) = detail
                .map(|detail| detail.state.pid)
                .filter(|pid| *pid != 0)
            else {
                continue;
            };
            let socket = socket.clone();
            match blocking(move || bind_mount::replace_socket(&socket, pid, &destination)).await {
                Ok(true) => tracing::info!(container = name, "remounted the proxy's socket"),
                Ok(false) => {}
                Err(error) => {
                    warning = Some(Warning::new(
                        format!("cannot remount the proxy's socket in container {name}: {error}"),
                        format!(
                            "recreate the container with a mount of the directory that holds \
                             {DEDICATED_PROXY_SOCKET} instead of the socket itself"
                        ),
                    ));
                }
            }
        }
    }
    Ok(warning)
}
