//! Entry point of the managed plugin: a supervisor that runs the daemon and restarts it after a
//! crash, a [hang](watchdog) or an upgrade.
//!
//! It holds the daemon's listening sockets meanwhile, as systemd does for the service.
//!
//! Docker restarts plugins too, but not during a shortage, and not twice in a row without
//! [help](super::stand_in).
//!
//! An upgrade replaces the plugin's executable while the supervisor keeps running, so a supervisor
//! can start the daemon of a later release. A release that changes the daemon's arguments, exit
//! codes or capabilities must also change the manifest, which makes an upgrade recreate the plugin.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{SigSet, Signal, kill};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::unistd::{AccessFlags, Pid, access};
use thiserror::Error;
use weave_common::paths::Paths;
use weave_linux::mount_namespace::{self, EnterError};
use weave_linux::notify::Channel;
use weave_linux::open_files;
use weave_linux::shortage::is_shortage;

use super::failed_start;
use super::held_sockets::HeldSockets;
use super::stand_in::StandIn;
use super::supervisor_log::{Log, Stream};
use super::watchdog::{self, Watchdog};

/// Mount point of the plugin's socket directory. On the host, the directory is named after the
/// plugin ID (moby, `daemon/pkg/plugin/manager_linux.go`).
const SOCKET_DIR: &str = "/run/docker/plugins";

/// The executable's path inside the plugin, as in the manifest.
const PROGRAM: &str = "/weave";

const MOUNTINFO: &str = "/proc/self/mountinfo";

/// Minimum interval between two starts of the daemon.
const RESTART_INTERVAL: Duration = Duration::from_secs(1);

/// The exit code with which the daemon asks for an immediate restart: `EX_TEMPFAIL` in sysexits.h.
pub(crate) const RESTART_CODE: u8 = 75;

/// The start of the log message about a crash.
pub(crate) const CRASH_MESSAGE: &str = "the daemon exited unexpectedly";

/// An error that keeps the supervisor from running the daemon.
#[derive(Debug, Error)]
pub(crate) enum SupervisorError {
    /// The process is not a managed plugin.
    #[error("not started by Docker; to run the daemon manually, use `weave daemon`")]
    NotAPlugin,
    /// Docker's file system could not be entered.
    #[error(transparent)]
    Enter(#[from] EnterError),
    /// A file could not be opened or executed.
    #[error("cannot {operation} {}: {source}; {remedy}", path.display())]
    File {
        operation: &'static str,
        path: PathBuf,
        source: io::Error,
        remedy: &'static str,
    },
    /// Signals could not be received.
    #[error("cannot supervise the daemon: {0}; start the plugin again")]
    Process(#[from] io::Error),
}

/// Runs the daemon, restarting it until it exits successfully or a signal requests shutdown.
///
/// If the daemon cannot be started, [reports the cause](failed_start) until shutdown instead.
pub(crate) fn supervise(paths: &Paths) -> Result<(), SupervisorError> {
    let mounts = fs::read_to_string(MOUNTINFO).map_err(|source| SupervisorError::File {
        operation: "read",
        path: MOUNTINFO.into(),
        source,
        remedy: "check that /proc is mounted",
    })?;
    let id = plugin_id(&mounts).ok_or(SupervisorError::NotAPlugin)?;
    let socket_dir = File::open(SOCKET_DIR).map_err(|_| SupervisorError::NotAPlugin)?;
    failed_start::clear(Path::new(SOCKET_DIR));

    match run_daemon(id, &mounts, paths) {
        Err(error @ (SupervisorError::Enter(_) | SupervisorError::File { .. })) => {
            let _ = writeln!(io::stderr(), "the plugin failed to start: {error}");
            Ok(failed_start::report(&error.to_string(), &socket_dir)?)
        }
        result => result,
    }
}

/// Runs the daemon in Docker's mount namespace, and restarts it whenever it crashes.
fn run_daemon(id: &str, plugin_mounts: &str, paths: &Paths) -> Result<(), SupervisorError> {
    // The descriptor still leads to the plugin's files once the root directory has changed.
    let root = File::open("/").map_err(|source| SupervisorError::File {
        operation: "open",
        path: "/".into(),
        source,
        remedy: "check the host's limit on open files",
    })?;
    let installed = PathBuf::from(format!("/proc/self/fd/{}{PROGRAM}", root.as_raw_fd()));
    mount_namespace::enter_parent()?;

    // `wait` receives these synchronously. All further threads inherit the mask.
    let mask: SigSet = [Signal::SIGTERM, Signal::SIGINT, Signal::SIGCHLD]
        .into_iter()
        .collect();
    mask.thread_block().map_err(io::Error::from)?;
    let signals = SignalFd::with_flags(&mask, SfdFlags::SFD_CLOEXEC).map_err(io::Error::from)?;

    let log = Log::open(&paths.plugin_log()).map_err(|source| SupervisorError::File {
        operation: "create the log",
        path: paths.plugin_log(),
        source,
        remedy: "make sure that its directory can be created and is writable for dockerd",
    })?;
    log.line(Stream::Info, "the plugin is starting");

    let program = || program_on_host(&installed, plugin_mounts).unwrap_or(installed.clone());
    let _stand_in = StandIn::start(&program(), id, paths).inspect_err(|error| {
        let message = format!("Docker may give up on the plugin if it is killed twice: {error}");
        log.line(Stream::Info, &message);
    });

    open_files::raise_limit();
    let mut sockets = HeldSockets::default();
    let mut has_started = false;
    loop {
        let started = Instant::now();
        let program = program();
        let (status, shutdown_requested) =
            match run_once(&program, id, &mut sockets, &signals, &log) {
                Ok(end) => end,
                // A shortage of memory or process IDs would keep Docker from restarting us too.
                Err(error) if has_started || is_shortage(&error) => {
                    let message = format!("failed to start the daemon: {error}; retrying");
                    log.line(Stream::Error, &message);
                    if next_signal(&signals, RESTART_INTERVAL).is_some_and(is_shutdown) {
                        return Ok(());
                    }
                    continue;
                }
                Err(source) => {
                    return Err(SupervisorError::File {
                        operation: "execute the daemon",
                        path: program,
                        source,
                        remedy: "install the plugin again",
                    });
                }
            };
        has_started = true;

        if shutdown_requested {
            if is_fault(status) {
                let message = format!("{CRASH_MESSAGE} ({status}) while it was stopping");
                log.line(Stream::Error, &message);
            }
            return Ok(());
        }

        // The daemon exits successfully when it needs Docker to query the plugin's scope again.
        if status.success() {
            let message = "the plugin is stopping because the daemon has shut down";
            log.line(Stream::Info, message);
            return Ok(());
        }

        if status.code() != Some(RESTART_CODE.into()) {
            let message = format!("{CRASH_MESSAGE} ({status}); restarting it");
            log.line(Stream::Error, &message);
            thread::sleep(RESTART_INTERVAL.saturating_sub(started.elapsed()));
        }
    }
}

/// Runs one daemon until it has exited and all of its output is logged. Returns its exit status and
/// whether shutdown was requested.
///
/// # Errors
/// Fails if the daemon cannot be started. It is started last, so it is not running then.
fn run_once(
    program: &Path,
    plugin_id: &str,
    sockets: &mut HeldSockets,
    signals: &SignalFd,
    log: &Log,
) -> io::Result<(ExitStatus, bool)> {
    let has_heartbeat = &AtomicBool::new(false);
    thread::scope(|scope| {
        // Each thread ends once the other end of its channel is closed.
        let copied = |stream| {
            let (reader, writer) = io::pipe()?;
            thread::Builder::new().spawn_scoped(scope, move || log.copy(stream, reader))?;
            io::Result::Ok(writer)
        };
        let (stdout, stderr) = (copied(Stream::Info)?, copied(Stream::Error)?);
        let (channel, stdin) = Channel::pair()?;
        let serve = move || sockets.serve(&channel, has_heartbeat);
        thread::Builder::new().spawn_scoped(scope, serve)?;

        let mut daemon = Command::new(program)
            .arg0(PROGRAM)
            .args(["plugin", plugin_id])
            .stdin(stdin)
            .stdout(stdout)
            .stderr(stderr)
            .spawn()?;
        Ok(wait(&mut daemon, signals, has_heartbeat, log))
    })
}

/// Returns whether a process was ended by a signal that it caused itself, unlike SIGTERM or SIGKILL.
fn is_fault(status: ExitStatus) -> bool {
    matches!(
        status.signal(),
        Some(libc::SIGABRT | libc::SIGBUS | libc::SIGFPE | libc::SIGILL | libc::SIGSEGV)
    )
}

/// A line of `/proc/PID/mountinfo` (proc(5), fields 3 to 5).
struct Mount<'a> {
    device: &'a str,
    /// The mounted directory, relative to the root of its file system.
    source: &'a str,
    target: &'a str,
}

fn mounts(mountinfo: &str) -> impl Iterator<Item = Mount<'_>> {
    mountinfo.lines().filter_map(|line| {
        let mut fields = line.split(' ').skip(2);
        Some(Mount {
            device: fields.next()?,
            source: fields.next()?,
            target: fields.next()?,
        })
    })
}

/// Extracts the plugin ID from the source of the socket directory's mount.
fn plugin_id(mountinfo: &str) -> Option<&str> {
    let mount = mounts(mountinfo).find(|mount| mount.target == SOCKET_DIR)?;
    mount.source.rsplit('/').next()
}

/// Returns the path of the `installed` executable in Docker's mount namespace, if it has one.
///
/// Backtraces and `perf` read symbols from the path that a process was started with, and
/// [`PROGRAM`] does not exist on the host.
fn program_on_host(installed: &Path, plugin_mounts: &str) -> Option<PathBuf> {
    let host_mounts = fs::read_to_string(MOUNTINFO).ok()?;
    let own = file_id(installed)?;

    for root in roots_on_host(plugin_mounts, &host_mounts) {
        let path = root.join(PROGRAM.trim_start_matches('/'));

        // Another mount may hide the file, or forbid executing it.
        if file_id(&path) == Some(own) && access(&path, AccessFlags::X_OK).is_ok() {
            return Some(path);
        }
    }
    None
}

/// Returns the device and inode numbers of a file.
fn file_id(path: &Path) -> Option<(u64, u64)> {
    let metadata = fs::metadata(path).ok()?;
    Some((metadata.dev(), metadata.ino()))
}

/// Returns the paths at which the host has mounted the plugin's root directory.
fn roots_on_host(plugin_mounts: &str, host_mounts: &str) -> Vec<PathBuf> {
    let Some(root) = mounts(plugin_mounts).find(|mount| mount.target == "/") else {
        return Vec::new();
    };

    let mut paths = Vec::new();
    for mount in mounts(host_mounts) {
        if mount.device == root.device
            && let Ok(below) = Path::new(root.source).strip_prefix(mount.source)
        {
            paths.push(Path::new(mount.target).join(below));
        }
    }
    paths
}

/// Waits for the daemon to exit, forwarding SIGTERM and SIGINT to it as SIGTERM, and killing it if it
/// hangs. Returns its exit status and whether shutdown was requested.
fn wait(
    daemon: &mut Child,
    signals: &SignalFd,
    has_heartbeat: &AtomicBool,
    log: &Log,
) -> (ExitStatus, bool) {
    // Our own child can be signalled until it has been waited for, so neither can fail.
    let pid = Pid::from_raw(daemon.id().cast_signed());
    let mut watchdog = Watchdog::default();
    let mut shutdown_requested = false;
    loop {
        let signal = next_signal(signals, watchdog::INTERVAL);
        if signal.is_some_and(is_shutdown) {
            shutdown_requested = true;
            let _ = kill(pid, Signal::SIGTERM);
            log.line(Stream::Info, "the plugin is stopping on request");
        }
        if let Ok(Some(status)) = daemon.try_wait() {
            return (status, shutdown_requested);
        }

        if signal.is_none() && watchdog.hangs(has_heartbeat.swap(false, Ordering::Relaxed), pid) {
            log.line(Stream::Error, "the daemon hangs; killing it");
            let _ = kill(pid, Signal::SIGKILL);
        }
    }
}

/// Returns the next signal, or `None` after `timeout`.
fn next_signal(signals: &SignalFd, timeout: Duration) -> Option<Signal> {
    let mut readable = [PollFd::new(signals.as_fd(), PollFlags::POLLIN)];
    let timeout = PollTimeout::try_from(timeout).ok()?;
    if poll(&mut readable, timeout) != Ok(1) {
        return None;
    }
    let number = signals.read_signal().ok()??.ssi_signo;
    Signal::try_from(number.cast_signed()).ok()
}

fn is_shutdown(signal: Signal) -> bool {
    signal != Signal::SIGCHLD
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_plugin_id_is_read_from_mountinfo() {
        let line = |root: &str| {
            format!(
                "1 0 8:1 / / rw - ext4 /dev/vda rw\n\
                 2 1 0:44 {root} /run/docker/plugins rw shared:44 - tmpfs tmpfs rw\n"
            )
        };
        for root in ["/docker/plugins/3f2a", "/run/docker/plugins/3f2a"] {
            assert_eq!(plugin_id(&line(root)), Some("3f2a"));
        }
        assert_eq!(plugin_id("1 0 8:1 / / rw - ext4 /dev/vda rw\n"), None);
    }

    #[test]
    fn the_root_directory_is_located_on_the_host() {
        let plugin = "9 8 8:2 /@var/lib/docker/plugins/3f2a/rootfs / ro - btrfs /dev/vdb rw\n";
        let host = "1 0 8:1 / / rw - ext4 /dev/vda rw\n\
                    2 1 8:2 /@home /home rw - btrfs /dev/vdb rw\n\
                    3 1 8:2 /@var /var rw - btrfs /dev/vdb rw\n";
        let expected = Path::new("/var/lib/docker/plugins/3f2a/rootfs");
        assert_eq!(roots_on_host(plugin, host), [expected]);
    }
}
