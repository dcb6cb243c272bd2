//! A container's cgroups, in both versions of the interface (cgroups(7)).

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use nix::unistd::Pid;
use thiserror::Error;

const OWN_CGROUPS: &str = "/proc/self/cgroup";
const MOUNT_POINT: &str = "/sys/fs/cgroup";

/// The values of `cpu.shares` in cgroup v1 and of `cpu.weight` in cgroup v2 for a new cgroup.
const DEFAULT_SHARES: u32 = 1024;
const DEFAULT_WEIGHT: u32 = 100;

/// An error from accessing a cgroup.
#[derive(Debug, Error)]
pub enum CgroupError {
    /// The process has no CPU cgroup that is named after its container.
    #[error("the container runtime has not given it a CPU cgroup of its own")]
    Shared,
    /// A file is missing, as it is if the CPU controller is disabled, or is not accessible.
    #[error("cannot {operation} {}: {source}", path.display())]
    File {
        /// The verb for the failed operation.
        operation: &'static str,
        /// The file that was accessed.
        path: PathBuf,
        /// The kernel's error.
        source: io::Error,
    },
}

/// The file that determines a cgroup's share of the CPU time while its siblings compete for it.
#[derive(Debug, PartialEq, Eq)]
pub struct CpuWeight {
    path: PathBuf,
    default: u32,
}

impl CpuWeight {
    /// Finds the weight of the container with this ID, in which the calling process must run.
    ///
    /// # Errors
    /// Fails if the container shares its cgroup with other processes.
    pub fn of_container(id: &str) -> Result<Self, CgroupError> {
        let cgroups = fs::read_to_string(OWN_CGROUPS);
        let cgroups = cgroups.map_err(failed("read", Path::new(OWN_CGROUPS)))?;
        Self::find(&cgroups, id).ok_or(CgroupError::Shared)
    }

    /// Multiplies the weight by `factor`, from 2 to 100, unless it already differs from the
    /// default. Returns whether it did.
    ///
    /// # Errors
    /// Fails if the CPU controller is disabled, or its files are read-only.
    pub fn raise_default(&self, factor: u32) -> Result<bool, CgroupError> {
        let current = fs::read_to_string(&self.path).map_err(failed("read", &self.path))?;
        if current.trim() != self.default.to_string() {
            return Ok(false);
        }

        let raised = (self.default * factor).to_string();
        OpenOptions::new()
            .write(true)
            .open(&self.path)
            .and_then(|mut file| file.write_all(raised.as_bytes()))
            .map_err(failed("write", &self.path))?;
        Ok(true)
    }

    /// Finds the container's cgroup in the contents of `/proc/PID/cgroup`.
    fn find(cgroups: &str, id: &str) -> Option<Self> {
        // Both versions can be mounted at once, and the controller then belongs to version 1.
        let (mount, cgroup, file, default) = match cgroup_with(cgroups, "cpu") {
            Some(cgroup) => ("cpu", cgroup, "cpu.shares", DEFAULT_SHARES),
            None => ("", cgroup_with(cgroups, "")?, "cpu.weight", DEFAULT_WEIGHT),
        };

        // crun puts the processes one level below the cgroup that competes with other containers.
        let mut path = Path::new(MOUNT_POINT).join(mount);
        for name in cgroup.split('/').filter(|name| !name.is_empty()) {
            path.push(name);
            if name == id || name.ends_with(&format!("-{id}.scope")) {
                path.push(file);
                return Some(Self { path, default });
            }
        }
        None
    }
}

/// Moves `process` into the cgroups of `other`, in each hierarchy that is mounted.
///
/// # Errors
/// Fails if the cgroups are read-only.
pub fn move_beside(process: Pid, other: Pid) -> Result<(), CgroupError> {
    let list = PathBuf::from(format!("/proc/{other}/cgroup"));
    let cgroups = fs::read_to_string(&list).map_err(failed("read", &list))?;
    for line in cgroups.lines() {
        let Some((controllers, cgroup)) = entry(line) else {
            continue;
        };

        // Beside version 1, version 2 has a mount point of its own.
        let mut mount = Path::new(MOUNT_POINT).join(controllers.trim_start_matches("name="));
        if controllers.is_empty() && !mount.join("cgroup.procs").exists() {
            mount.push("unified");
        }
        let path = mount
            .join(cgroup.trim_start_matches('/'))
            .join("cgroup.procs");
        if path.exists() {
            fs::write(&path, process.to_string()).map_err(failed("write", &path))?;
        }
    }
    Ok(())
}

/// Splits a line of `/proc/PID/cgroup` into the hierarchy's controllers and the cgroup.
fn entry(line: &str) -> Option<(&str, &str)> {
    line.split_once(':')?.1.split_once(':')
}

/// Returns the cgroup in the hierarchy that has `controller`. That of version 2 lists none.
fn cgroup_with<'a>(cgroups: &'a str, controller: &str) -> Option<&'a str> {
    cgroups.lines().find_map(|line| {
        let (controllers, cgroup) = entry(line)?;
        let mut controllers = controllers.split(',');
        controllers.any(|name| name == controller).then_some(cgroup)
    })
}

fn failed(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> CgroupError {
    move |source| CgroupError::File {
        operation,
        path: path.to_owned(),
        source,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_cgroup_with_each_driver_and_version() {
        for (cgroups, path, default) in [
            (
                "0::/system.slice/runc-c0ffee.scope\n",
                "system.slice/runc-c0ffee.scope/cpu.weight",
                100,
            ),
            (
                "0::/system.slice/crun-c0ffee.scope/container\n",
                "system.slice/crun-c0ffee.scope/cpu.weight",
                100,
            ),
            (
                "1:name=systemd:/\n0::/system.slice/c0ffee\n",
                "system.slice/c0ffee/cpu.weight",
                100,
            ),
            (
                "5:cpuset:/c0ffee\n4:cpu,cpuacct:/docker.service/c0ffee\n0::/c0ffee\n",
                "cpu/docker.service/c0ffee/cpu.shares",
                1024,
            ),
        ] {
            let path = Path::new(MOUNT_POINT).join(path);
            let expected = CpuWeight { path, default };
            assert_eq!(CpuWeight::find(cgroups, "c0ffee"), Some(expected));
        }
    }

    #[test]
    fn never_finds_the_cgroup_of_something_else() {
        for cgroups in [
            "",
            "0::/\n",
            "0::/system.slice/containerd.service\n",
            "0::/system.slice/docker-0c0ffee.scope\n",
            "2:cpu:/system.slice/docker.service\n1:memory:/c0ffee\n0::/c0ffee\n",
        ] {
            for id in ["c0ffee", ""] {
                assert_eq!(CpuWeight::find(cgroups, id), None, "{cgroups}");
            }
        }
    }

    #[test]
    fn raises_only_the_default_weight() {
        let dir = tempfile::tempdir().unwrap();
        let weight = CpuWeight {
            path: dir.path().join("cpu.weight"),
            default: DEFAULT_WEIGHT,
        };
        let error = weight.raise_default(10).unwrap_err().to_string();
        assert!(error.contains("cpu.weight"), "{error}");

        for (before, after) in [("100\n", "1000"), ("1000\n", "1000\n"), ("50\n", "50\n")] {
            fs::write(&weight.path, before).unwrap();
            assert_eq!(weight.raise_default(10).unwrap(), before != after);
            assert_eq!(fs::read_to_string(&weight.path).unwrap(), after);
        }
    }
}
