//! Creates, persists and enters network namespaces.
//!
//! Code that must run in another namespace gets a dedicated thread, so that shared threads never
//! change theirs.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{io, thread};

use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};

use super::{dockerd_mounts, processes};

/// The namespace a thread is in. Unlike `/proc/self`, this is right in every thread.
pub(super) const OF_THIS_THREAD: &str = "/proc/thread-self/ns/net";

/// A handle to a network namespace, which keeps the namespace alive.
#[derive(Debug, Clone)]
pub struct NetNs {
    fd: Arc<OwnedFd>,
}

/// The mount namespace in which a container's network namespace is mounted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SandboxMount {
    /// This process's mount namespace.
    Here,
    /// One of Docker's mount namespaces, but not this process's.
    Elsewhere,
}

impl NetNs {
    /// Returns the namespace of the calling thread.
    pub fn current() -> io::Result<Self> {
        Ok(Self::from_file(File::open(OF_THIS_THREAD)?))
    }

    /// Creates a namespace that exists only as long as it is referenced.
    pub fn anonymous() -> io::Result<Self> {
        on_own_thread(|| {
            unshare(CloneFlags::CLONE_NEWNET)?;
            Self::current()
        })?
    }

    /// Opens the namespace file at `path`.
    ///
    /// # Errors
    /// Fails if the file does not exist or is not a network namespace.
    pub fn open(path: impl AsRef<Path>) -> io::Result<Self> {
        let namespace = Self::from_file(File::open(path)?);
        // Verify that the file is a network namespace by entering it.
        namespace.run(|| ())?;
        Ok(namespace)
    }

    /// Opens a container's namespace by Docker's `SandboxKey`. `run_dir` is the host's `/run`.
    ///
    /// # Errors
    /// If no namespace is mounted at the key, neither on the host nor where dockerd runs.
    pub fn open_sandbox(run_dir: &Path, key: &Path) -> io::Result<Self> {
        let path = find_mounted(sandbox_path(run_dir, key)).ok_or_else(|| {
            let reason = "it is mounted neither on the host nor in dockerd's mount namespace";
            io::Error::new(io::ErrorKind::NotFound, reason)
        })?;
        Self::open(path)
    }

    /// Returns where [`open_sandbox`](Self::open_sandbox) would find a namespace, if anywhere.
    pub fn find_sandbox(run_dir: &Path, key: &Path) -> Option<SandboxMount> {
        let path = sandbox_path(run_dir, key);
        if find_mounted(path.clone())? == path {
            return Some(SandboxMount::Here);
        }
        Some(SandboxMount::Elsewhere)
    }

    /// Whether [`open_sandbox`](Self::open_sandbox) would find a namespace. Docker mounts it only
    /// when the container starts.
    pub fn is_sandbox(run_dir: &Path, key: &Path) -> bool {
        Self::find_sandbox(run_dir, key).is_some()
    }

    /// Opens the namespace mounted at `<run_dir>/netns/<name>`, where `ip netns` lists it.
    ///
    /// If there is none, creates an anonymous namespace. Call [`keep`](Self::keep) to persist it.
    pub fn persistent(run_dir: &Path, name: &str) -> io::Result<Self> {
        match Self::open_persistent(run_dir, name) {
            Ok(Some(namespace)) => Ok(namespace),
            Ok(None) | Err(_) => Self::anonymous(),
        }
    }

    /// Opens the namespace that [`keep`](Self::keep) has mounted, if there is one. The mount may be
    /// in Docker's mount namespace, because the plugin makes it there.
    ///
    /// # Errors
    /// Fails if the namespace exists but cannot be entered.
    pub fn open_persistent(run_dir: &Path, name: &str) -> io::Result<Option<Self>> {
        let path = find_mounted(persistent_path(run_dir, name));
        path.map(Self::open).transpose()
    }

    /// Bind-mounts the namespace at `<run_dir>/netns/<name>`, and returns whether the mount was
    /// missing.
    ///
    /// It is missing if the namespace is new, or after a command such as `ip -all netns delete`.
    ///
    /// # Errors
    /// Fails if mounting fails or a different namespace is mounted there.
    pub fn keep(&self, run_dir: &Path, name: &str) -> io::Result<bool> {
        let path = persistent_path(run_dir, name);

        // Device and inode number identify a namespace (namespaces(7)).
        if dockerd_mounts::file_id(&path) == Some(self.id()?) {
            return Ok(false);
        }

        // Mounting on top would hide a namespace that may still be in use.
        if Self::open(&path).is_ok() {
            let path = path.display();
            let error = format!("a different network namespace is already mounted at {path}");
            return Err(io::Error::new(io::ErrorKind::AlreadyExists, error));
        }

        self.run(|| mount_here(&path))??;
        Ok(true)
    }

    /// Removes the mount created by [`keep`](Self::keep), if it exists. The namespace is destroyed
    /// when its last handle is dropped.
    pub fn forget(run_dir: &Path, name: &str) -> io::Result<()> {
        let path = persistent_path(run_dir, name);
        match umount2(&path, MntFlags::MNT_DETACH) {
            // `EINVAL` means that the file is not a mount point.
            Ok(()) | Err(Errno::EINVAL | Errno::ENOENT) => {}
            Err(errno) => return Err(errno.into()),
        }

        match fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Moves the calling thread into the namespace. The thread must not be reused for other work.
    pub(super) fn enter(&self) -> io::Result<()> {
        Ok(setns(&*self.fd, CloneFlags::CLONE_NEWNET)?)
    }

    /// Returns the device and inode number, which identify the namespace (namespaces(7)).
    ///
    /// # Errors
    /// Fails if the kernel is out of memory.
    pub fn id(&self) -> io::Result<(u64, u64)> {
        let file = nix::sys::stat::fstat(self)?;
        Ok((file.st_dev, file.st_ino))
    }

    /// Runs `f` in the namespace on a temporary thread, and waits for the result.
    ///
    /// Sockets that `f` opens remain bound to the namespace.
    pub fn run<T: Send>(&self, f: impl FnOnce() -> T + Send) -> io::Result<T> {
        on_own_thread(|| {
            self.enter()?;
            Ok(f())
        })?
    }

    /// Like [`run`](Self::run), but needs neither a thread nor privileges if the caller is already in
    /// the namespace.
    pub(super) fn run_in_place<T: Send>(&self, f: impl FnOnce() -> T + Send) -> io::Result<T> {
        if nix::sys::stat::fstat(self)?.st_ino == nix::sys::stat::stat(OF_THIS_THREAD)?.st_ino {
            return Ok(f());
        }
        self.run(f)
    }

    fn from_file(file: File) -> Self {
        Self {
            fd: Arc::new(file.into()),
        }
    }
}

/// Returns the [IDs](NetNs::id) of the namespaces in which a process runs.
pub fn with_processes() -> BTreeSet<(u64, u64)> {
    let of_process = |pid| dockerd_mounts::file_id(Path::new(&format!("/proc/{pid}/ns/net")));
    processes::all().filter_map(of_process).collect()
}

impl AsFd for NetNs {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

impl AsRawFd for NetNs {
    fn as_raw_fd(&self) -> RawFd {
        self.fd.as_raw_fd()
    }
}

/// Runs `f` on a new thread, whose namespaces it may change, and waits for the result.
pub(super) fn on_own_thread<T: Send>(f: impl FnOnce() -> T + Send) -> io::Result<T> {
    thread::scope(|scope| {
        thread::Builder::new()
            .name("netns".to_owned())
            .spawn_scoped(scope, f)?
            .join()
            .map_err(|_| io::Error::other("the thread inside the namespace panicked"))
    })
}

fn persistent_path(run_dir: &Path, name: &str) -> PathBuf {
    run_dir.join("netns").join(name)
}

/// Returns a path to the namespace that is mounted at `path`, here or where Docker runs.
fn find_mounted(path: PathBuf) -> Option<PathBuf> {
    // In other mount namespaces, a mount point is an empty file. All namespaces are on nsfs.
    let device = |path: &Path| fs::metadata(path).map(|file| file.dev()).ok();
    let nsfs = device(Path::new(OF_THIS_THREAD))?;
    if device(&path) == Some(nsfs) {
        return Some(path);
    }

    dockerd_mounts::alternatives(&path)
        .into_iter()
        .find(|path| device(path) == Some(nsfs))
}

/// Translates a `SandboxKey` below the host's `/run` into a path below `run_dir`.
fn sandbox_path(run_dir: &Path, key: &Path) -> PathBuf {
    for host_run_dir in ["/var/run", "/run"] {
        if let Ok(relative) = key.strip_prefix(host_run_dir) {
            return run_dir.join(relative);
        }
    }
    key.to_owned()
}

fn mount_here(path: &Path) -> io::Result<()> {
    if let Some(dir) = path.parent() {
        fs::create_dir_all(dir)?;
    }

    // Any existing file is a stale mount point, left over from before a reboot.
    File::create(path)?;
    let none: Option<&str> = None;
    mount(Some(OF_THIS_THREAD), path, none, MsFlags::MS_BIND, none)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sandboxes_are_found_where_the_host_s_run_is() {
        let of = |key: &str| sandbox_path(Path::new("/t/run"), Path::new(key));
        let expected = Path::new("/t/run/docker/netns/1f2e");
        assert_eq!(of("/var/run/docker/netns/1f2e"), expected);
        assert_eq!(of("/run/docker/netns/1f2e"), expected);
        assert_eq!(of("/proc/12/ns/net"), Path::new("/proc/12/ns/net"));
    }

    #[test]
    fn a_file_that_is_no_namespace_is_refused() {
        assert!(NetNs::open("/etc/hostname").is_err());
        let is_sandbox = |path: &str| NetNs::is_sandbox(Path::new("/run"), Path::new(path));
        assert!(!is_sandbox("/etc/hostname"));
        assert!(!is_sandbox("/nonexistent"));
        assert!(is_sandbox("/proc/self/ns/net"));
    }
}
