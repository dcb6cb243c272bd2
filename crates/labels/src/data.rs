//! Finds the data of a container, which a namesake on another host would lack.
//!
//! That is every named volume and every bind-mounted directory that it can write to, and that is on
//! this host's own disk. Anonymous volumes don't count, because many stateless images declare `/tmp`.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::stat::{major, minor};
use serde_json::Value;
use tokio::time::timeout;
use weave_common::task::blocking;
use weave_docker::container_config::ContainerConfig;

/// The file systems that hosts share.
const SHARED: [&str; 14] = [
    "nfs",
    "nfs4",
    "cifs",
    "smb3",
    "ceph",
    "glusterfs",
    "lustre",
    "gfs2",
    "ocfs2",
    "fuse.ceph-fuse",
    "fuse.glusterfs",
    "fuse.juicefs",
    "fuse.s3fs",
    "fuse.sshfs",
];

/// The types of a volume that is empty at every start.
const IN_MEMORY: [&str; 2] = ["tmpfs", "ramfs"];

/// The host's directories for sockets, devices and the kernel's state.
const NOT_ON_DISK: [&str; 5] = ["/run", "/var/run", "/dev", "/proc", "/sys"];

/// The length of the random name that Docker gives an anonymous volume. Compose mounts such a volume
/// by that name when it recreates a container.
const ANONYMOUS_NAME_LEN: usize = 64;

/// How long a look at the bind mounts may take. A network file system can hang.
const TIMEOUT: Duration = Duration::from_secs(2);

/// A container's writable mounts that may hold its data.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DataMounts {
    volumes: Vec<String>,
    /// The sources of the bind mounts.
    binds: Vec<PathBuf>,
}

impl DataMounts {
    /// Finds the mounts in a container's stored configuration. `root` is Docker's data root.
    pub(super) fn of_config(stored: &ContainerConfig, root: &Path) -> Self {
        let mut mounts = Self::default();
        for mount in stored.mount_points.values().filter(|one| one.is_writable) {
            let source = PathBuf::from(&mount.source);
            if mount.kind == "bind" && !NOT_ON_DISK.iter().any(|one| source.starts_with(one)) {
                mounts.binds.push(source);
            } else if mount.driver == "local" && is_own_volume(&mount.name, root) {
                mounts.volumes.push(mount.name.clone());
            }
        }
        mounts
    }

    /// Says where the data is, as in `volume shop_data` and `directory /srv/shop`. Returns `None` if a
    /// file system does not respond.
    pub async fn describe(&self) -> Option<BTreeSet<String>> {
        let mut data = BTreeSet::from_iter(self.volumes.iter().map(|one| format!("volume {one}")));
        if self.binds.is_empty() {
            return Some(data);
        }

        let mut binds = self.binds.clone();
        let own = blocking(move || {
            let mountinfo = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
            binds.retain(|source| is_own_directory(source, &mountinfo));
            binds
        });
        let own = timeout(TIMEOUT, own).await.ok()?;
        data.extend(own.iter().map(|one| format!("directory {}", one.display())));
        Some(data)
    }
}

/// Returns whether a path is a directory on none of the [`SHARED`] file systems in `mountinfo`
/// (proc(5)). In doubt it is.
fn is_own_directory(path: &Path, mountinfo: &str) -> bool {
    let Ok(metadata) = fs::metadata(path) else {
        return true;
    };

    let device = format!("{}:{}", major(metadata.dev()), minor(metadata.dev()));
    let mut mounts = mountinfo.lines();
    let mount = mounts.find(|line| line.split(' ').nth(2) == Some(&device));
    let kind = mount.and_then(|line| line.split_once(" - ")?.1.split(' ').next());
    metadata.is_dir() && kind.is_none_or(|kind| !SHARED.contains(&kind))
}

fn is_own_volume(name: &str, root: &Path) -> bool {
    if name.len() == ANONYMOUS_NAME_LEN && name.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return false;
    }

    // Only a volume with options has this file (moby, `volume/local`).
    let options = fs::read(root.join("volumes").join(name).join("opts.json")).unwrap_or_default();
    let options: Value = serde_json::from_slice(&options).unwrap_or_default();
    let mut foreign = SHARED.iter().chain(&IN_MEMORY);
    !foreign.any(|kind| options["MountType"] == *kind)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn data_is_what_a_container_can_write_to_on_its_hosts_disk() {
        let root = tempfile::tempdir().unwrap();
        for (name, kind) in [("remote", "nfs"), ("memory", "tmpfs"), ("disk", "ext4")] {
            let directory = root.path().join("volumes").join(name);
            fs::create_dir_all(&directory).unwrap();
            let options = json!({"MountType": kind}).to_string();
            fs::write(directory.join("opts.json"), options).unwrap();
        }
        let directory = root.path().join("volumes");
        let file = directory.join("disk/opts.json");

        let volume = |name: &str, driver: &str, is_writable: bool| json!({"Type": "volume", "Name": name, "Driver": driver, "RW": is_writable});
        let bind = |source: &Path, is_writable: bool| json!({"Type": "bind", "Source": source, "RW": is_writable});
        for (mount, is_data) in [
            (volume("own", "local", true), true),
            (volume("disk", "local", true), true),
            (volume("own", "local", false), false),
            (volume("own", "rexray", true), false),
            (volume("remote", "local", true), false),
            (volume("memory", "local", true), false),
            (volume(&"0f".repeat(32), "local", true), false),
            (bind(&directory, true), true),
            (bind(&directory.join("not-created-yet"), true), true),
            (bind(&directory, false), false),
            (bind(&file, true), false),
            (bind(Path::new("/var/run/postgresql"), true), false),
            (bind(Path::new("/dev/dri"), true), false),
            (json!({"Type": "tmpfs", "RW": true}), false),
        ] {
            let stored = json!({"MountPoints": {"/any": mount}});
            let mounts =
                DataMounts::of_config(&serde_json::from_value(stored).unwrap(), root.path());
            let data = mounts.describe().await.unwrap();
            assert_eq!(!data.is_empty(), is_data, "{mount}");
        }
    }

    #[test]
    fn a_directory_on_a_network_file_system_is_no_data() {
        let directory = tempfile::tempdir().unwrap();
        let device = directory.path().metadata().unwrap().dev();
        for (kind, is_own) in [("ext4", true), ("nfs4", false), ("fuse.mergerfs", true)] {
            let (major, minor) = (major(device), minor(device));
            let line = format!("36 35 {major}:{minor} / /mnt rw shared:1 - {kind} source rw");
            assert_eq!(is_own_directory(directory.path(), &line), is_own, "{kind}");
        }
    }
}
