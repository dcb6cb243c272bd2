//! Resolves paths that dockerd reports when it runs in a mount namespace of its own.
//!
//! Ubuntu's snap and systemd units with `PrivateTmp=` or `MountFlags=slave` start dockerd that way.
//! Its mounts, including the sandboxes, are then invisible to the `weave` command and to a daemon
//! that runs as a service. They remain accessible through `/proc/PID/root` (proc(5)), which requires
//! `CAP_SYS_PTRACE`.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::processes;

/// Maximum age of a scan of `/proc`. A scan takes about 10 µs per process, which is too slow for
/// every lookup. It is repeated early when one of the processes that it found exits.
const MAX_AGE: Duration = Duration::from_secs(30);

/// Maximum age of a scan that found no dockerd.
const MAX_AGE_WITHOUT_DOCKERD: Duration = Duration::from_secs(1);

static LAST_SCAN: Mutex<Option<Scan>> = Mutex::new(None);

/// Translates a path from dockerd's mount namespace into one that this process can open.
///
/// The path is returned unchanged if it refers to the same file in both namespaces, if no dockerd
/// is running, or if it is unknown which of several dockerd processes reported it.
pub fn resolve(path: &Path) -> PathBuf {
    match only_dockerd() {
        Some(dockerd) => resolve_in(dockerd.pid, path),
        None => path.to_owned(),
    }
}

/// Returns the paths of the files that dockerd has open, in its mount namespace. There are none
/// unless exactly one dockerd is running.
pub fn open_files() -> impl Iterator<Item = PathBuf> {
    let dockerd = only_dockerd().into_iter();
    dockerd.flat_map(|dockerd| open_files_of(dockerd.pid))
}

/// Returns the files with this path suffix that any containerd of this host has open, as paths that
/// this process can open. That includes a containerd that is embedded in dockerd.
pub fn containerd_files(suffix: &str) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for pid in processes::all() {
        let is_containerd =
            command(pid).is_some_and(|name| name.starts_with(b"dockerd") || name == b"containerd");
        if is_containerd && is_root_on_host(pid) {
            let open = open_files_of(pid).filter(|file| file.ends_with(suffix));
            files.extend(open.map(|file| resolve_in(pid, &file)));
        }
    }
    files
}

/// Returns `path` as seen in each of Docker's mount namespaces other than this process's own.
pub(super) fn alternatives(path: &Path) -> Vec<PathBuf> {
    in_other_namespaces()
        .map(|process| path_in(process.pid, path))
        .collect()
}

/// Returns whether Docker uses a mount namespace other than this process's own.
pub fn has_other_namespace() -> bool {
    in_other_namespaces().next().is_some()
}

/// Device and inode number, which identify a file or a namespace (namespaces(7)).
pub(super) type FileId = (u64, u64);

/// A dockerd, or a containerd shim. With `--live-restore`, shims keep the mount namespace of a
/// previous dockerd alive, and with it the sandboxes of the containers that it started.
#[derive(Debug, Clone, Copy)]
struct Process {
    pid: u32,
    mount_namespace: FileId,
    is_dockerd: bool,
}

impl Process {
    /// Inspects a process. Returns `None` unless it belongs to this host's Docker Engine.
    fn inspect(pid: u32) -> Option<Self> {
        let is_dockerd = match command(pid)?.as_slice() {
            name if name.starts_with(b"dockerd") => true,
            b"containerd-shim" => false,
            _ => return None,
        };
        if !is_root_on_host(pid) {
            return None;
        }

        Some(Self {
            pid,
            mount_namespace: namespace(pid, "mnt")?,
            is_dockerd,
        })
    }

    fn is_running(&self) -> bool {
        namespace(self.pid, "mnt") == Some(self.mount_namespace)
    }
}

/// One process for each mount namespace that Docker uses; dockerd where there is a choice.
#[derive(Debug)]
struct Scan {
    processes: Vec<Process>,
    at: Instant,
}

impl Scan {
    fn run() -> Self {
        let mut processes: Vec<_> = processes::all().filter_map(Process::inspect).collect();

        // Deduplication keeps the first of each namespace, so dockerd sorts before the shims.
        processes.sort_by_key(|process| (process.mount_namespace, !process.is_dockerd));
        processes.dedup_by_key(|process| process.mount_namespace);
        Self {
            processes,
            at: Instant::now(),
        }
    }

    fn is_current(&self) -> bool {
        let max_age = if self.processes.iter().any(|process| process.is_dockerd) {
            MAX_AGE
        } else {
            MAX_AGE_WITHOUT_DOCKERD
        };
        self.at.elapsed() < max_age && self.processes.iter().all(Process::is_running)
    }
}

pub(super) fn command(pid: u32) -> Option<Vec<u8>> {
    let name = fs::read(format!("/proc/{pid}/comm")).ok()?;
    Some(name.trim_ascii().to_vec())
}

/// Any process can choose its name, and the swarm's CA certificate is read through the one found
/// here. Accept only root on the host: no containers and no rootless Docker.
pub(super) fn is_root_on_host(pid: u32) -> bool {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let is_root = status.lines().any(|line| line.starts_with("Uid:\t0\t"));
    let mut kinds = ["user", "pid", "net"].into_iter();
    is_root && kinds.all(|kind| namespace(pid, kind) == namespace("self", kind))
}

fn open_files_of(pid: u32) -> impl Iterator<Item = PathBuf> {
    let files = fs::read_dir(format!("/proc/{pid}/fd"))
        .into_iter()
        .flatten();
    files.filter_map(|file| fs::read_link(file.ok()?.path()).ok())
}

fn only_dockerd() -> Option<Process> {
    let mut dockerds = docker_processes()
        .into_iter()
        .filter(|process| process.is_dockerd);

    match (dockerds.next(), dockerds.next()) {
        (Some(only), None) => Some(only),
        _ => None,
    }
}

fn in_other_namespaces() -> impl Iterator<Item = Process> {
    let own = namespace("self", "mnt");
    let processes = docker_processes().into_iter();
    processes.filter(move |process| Some(process.mount_namespace) != own)
}

fn docker_processes() -> Vec<Process> {
    let mut last = LAST_SCAN.lock();
    last.take_if(|scan| !scan.is_current());
    last.get_or_insert_with(Scan::run).processes.clone()
}

/// Like [`resolve`], for the process `pid`.
///
/// The result is `path` wherever possible, because a path below `/proc/PID` stops working when
/// the process exits.
pub(super) fn resolve_in(pid: u32, path: &Path) -> PathBuf {
    let inside = path_in(pid, path);
    match file_id(&inside) {
        Some(id) if Some(id) != file_id(path) => inside,
        _ => path.to_owned(),
    }
}

fn path_in(pid: u32, path: &Path) -> PathBuf {
    // The kernel resolves an absolute symlink, such as `/var/run`, against our own root, which
    // would lead out of the other namespace again.
    let canonical = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    let relative = canonical.strip_prefix("/").unwrap_or(&canonical);
    Path::new(&format!("/proc/{pid}/root")).join(relative)
}

fn namespace(process: impl std::fmt::Display, kind: &str) -> Option<FileId> {
    file_id(Path::new(&format!("/proc/{process}/ns/{kind}")))
}

pub(super) fn file_id(path: &Path) -> Option<FileId> {
    let metadata = fs::metadata(path).ok()?;
    Some((metadata.dev(), metadata.ino()))
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};
    use std::os::unix::fs::symlink;
    use std::process::{Child, Command, Stdio};

    use super::*;

    /// Runs `script` in new namespaces. The process stays until its stdin is closed.
    fn unshared(flags: &str, script: &str) -> Child {
        let mut child = Command::new("unshare")
            .args([flags, "sh", "-c", &format!("{script}; echo; read line")])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut stdout = BufReader::new(child.stdout.take().unwrap());
        stdout.read_line(&mut String::new()).unwrap();
        child
    }

    #[test]
    #[ignore = "needs root"]
    fn only_files_that_differ_are_resolved_through_the_process() {
        let dir = tempfile::tempdir().unwrap();
        let [private, link] = ["private", "link"].map(|name| dir.path().join(name));
        fs::create_dir(&private).unwrap();
        symlink(&private, &link).unwrap();
        let script = format!(
            "mount -t tmpfs tmpfs {0}; echo inside >{0}/file",
            private.display()
        );
        let mut child = unshared("-m", &script);

        for path in [&private, &link] {
            let file = resolve_in(child.id(), path).join("file");
            assert_eq!(fs::read_to_string(file).unwrap(), "inside\n");
        }
        assert_eq!(resolve_in(child.id(), dir.path()), dir.path());
        child.wait().unwrap();
        assert_eq!(resolve_in(child.id(), &private), private);
    }

    #[test]
    #[ignore = "needs root"]
    fn a_process_in_a_container_cannot_pose_as_dockerd() {
        for (flags, is_accepted) in [("-m", true), ("-mn", false)] {
            let mut child = unshared(flags, "printf dockerd >/proc/self/comm");
            assert_eq!(Process::inspect(child.id()).is_some(), is_accepted);
            child.wait().unwrap();
        }
    }
}
