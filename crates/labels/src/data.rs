//! Decides whether a container holds data of its own, which a namesake on another host would lack.
//!
//! That is so if it can write to a named volume on this host's disk, or to a bind mount in a path
//! that its image declares as a volume. Anonymous volumes don't count, because many stateless
//! images declare `/tmp`.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::Value;
use tracing::debug;
use weave_common::nicknames::short_list;
use weave_docker::container_config::ContainerConfig;
use weave_docker::engine::{ContainerImage, Engine};

/// The file systems of the local driver's option `type` that are shared between hosts, or empty at
/// every start.
const NOT_OWN: [&str; 8] = [
    "nfs",
    "nfs4",
    "cifs",
    "smb3",
    "ceph",
    "glusterfs",
    "tmpfs",
    "ramfs",
];

/// The directories for temporary files and sockets.
const VOLATILE: [&str; 3] = ["/tmp", "/run", "/var/run"];

/// The length of the random name that Docker gives an anonymous volume. Compose mounts such a volume
/// by that name when it recreates a container.
const ANONYMOUS_NAME_LEN: usize = 64;

/// Timeout for inspecting an image. A plugin call has time for several such requests.
const IMAGE_TIMEOUT: Duration = Duration::from_secs(2);

/// A container's mounts that may hold its data.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DataMounts {
    volumes: Vec<String>,
    /// The source and the destination of each bind mount.
    binds: Vec<(String, PathBuf)>,
}

impl DataMounts {
    /// Finds the mounts in a container's stored configuration. `root` is Docker's data root.
    pub(super) fn of_config(stored: &ContainerConfig, root: &Path) -> Self {
        let mut mounts = Self::default();
        for (destination, mount) in &stored.mount_points {
            if !mount.is_writable {
                continue;
            }

            if mount.kind == "bind" && is_in_volume(destination, stored.config.volumes.keys()) {
                let source = mount.source.clone();
                mounts.binds.push((source, destination.clone()));
            } else if mount.driver == "local"
                && !is_volatile(destination)
                && is_own_volume(&mount.name, root)
            {
                mounts.volumes.push(mount.name.clone());
            }
        }
        mounts
    }

    /// Says where the data is, as in `volume shop_data`. Returns `None` if there is none.
    pub async fn describe(&self, engine: &Engine, image: &ContainerImage) -> Option<String> {
        if !self.volumes.is_empty() {
            return Some(format!("volume {}", short_list(&self.volumes)));
        }
        if self.binds.is_empty() {
            return None;
        }

        // Some clients declare every bind mount as a volume of the container.
        let declared = declared_by(engine, image).await;
        let mut binds = self.binds.iter();
        let (source, _) =
            binds.find(|(_, path)| declared.as_ref().is_none_or(|all| is_in_volume(path, all)))?;
        Some(format!("directory {source}"))
    }
}

/// Returns whether a bind mount is at one of the `declared` paths, or is a directory below one, such
/// as PostgreSQL's `PGDATA`. A configuration file or a socket is no data.
fn is_in_volume<'a>(path: &Path, declared: impl IntoIterator<Item = &'a PathBuf>) -> bool {
    // The name of a directory can be a version, such as `9.6`.
    let extension = path.extension().unwrap_or_default().as_encoded_bytes();
    let may_be_data = extension.iter().all(u8::is_ascii_digit) && !is_volatile(path);
    let mut declared = declared.into_iter();
    declared.any(|volume| path == volume || (may_be_data && path.starts_with(volume)))
}

fn is_volatile(path: &Path) -> bool {
    VOLATILE.iter().any(|one| path.starts_with(one))
}

fn is_own_volume(name: &str, root: &Path) -> bool {
    if name.len() == ANONYMOUS_NAME_LEN && name.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return false;
    }

    // Only a volume with options has this file (moby, `volume/local`).
    let options = fs::read(root.join("volumes").join(name).join("opts.json")).unwrap_or_default();
    let options: Value = serde_json::from_slice(&options).unwrap_or_default();
    !NOT_OWN.iter().any(|kind| options["MountType"] == *kind)
}

/// Returns the volumes that an image declares, or `None` if Docker cannot tell.
async fn declared_by(engine: &Engine, image: &ContainerImage) -> Option<Vec<PathBuf>> {
    let engine = engine.clone().with_timeout(IMAGE_TIMEOUT);
    let platform = image
        .manifest
        .as_ref()
        .and_then(|one| one.platform.as_ref());
    match engine.image(&image.id, platform).await {
        Ok(image) if image.os.is_empty() => None,
        Ok(image) => Some(
            image
                .config
                .volumes
                .into_keys()
                .map(PathBuf::from)
                .collect(),
        ),
        Err(error) => {
            debug!(%error, image = image.name, "failed to read the volumes of an image");
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use weave_docker::testing::FakeEngine;

    use super::*;

    #[tokio::test]
    async fn only_writable_storage_on_this_host_is_data() {
        let root = tempfile::tempdir().unwrap();
        for (name, kind) in [("remote", "nfs"), ("disk", "ext4")] {
            let directory = root.path().join("volumes").join(name);
            fs::create_dir_all(&directory).unwrap();
            let options = json!({"MountType": kind}).to_string();
            fs::write(directory.join("opts.json"), options).unwrap();
        }
        let described = json!({"Os": "linux", "Config": {"Volumes": {"/data/": {}}}}).to_string();
        let fake = FakeEngine::start(Some("1.41"), [("/images/db/json", described)]);
        let image = ContainerImage {
            id: "db".to_owned(),
            ..ContainerImage::default()
        };

        let volume = |name: &str, driver: &str, is_writable: bool| json!({"Type": "volume", "Name": name, "Driver": driver, "RW": is_writable});
        let bind = |is_writable: bool| json!({"Type": "bind", "Source": "/srv", "RW": is_writable});
        for (path, mount, expected) in [
            ("/any", volume("own", "local", true), Some("volume own")),
            ("/any", volume("disk", "local", true), Some("volume disk")),
            ("/data", volume("own", "local", false), None),
            ("/data", volume("own", "rexray", true), None),
            ("/data", volume("remote", "local", true), None),
            ("/data", volume(&"0f".repeat(32), "local", true), None),
            ("/data", bind(true), Some("directory /srv")),
            ("/data/pgdata", bind(true), Some("directory /srv")),
            ("/data/9.6", bind(true), Some("directory /srv")),
            ("/run/php", volume("sockets", "local", true), None),
            ("/data/server.conf", bind(true), None),
            ("/data", bind(false), None),
            ("/any", bind(true), None),
            ("/by-client", bind(true), None),
        ] {
            let config = json!({
                "Config": {"Volumes": {"/data/": {}, "/by-client": {}}},
                "MountPoints": {path: mount},
            });
            let stored = serde_json::from_value(config.clone()).unwrap();
            let mounts = DataMounts::of_config(&stored, root.path());
            let data = mounts.describe(&fake.engine(), &image).await;
            assert_eq!(data.as_deref(), expected, "{config}");
        }
    }
}
