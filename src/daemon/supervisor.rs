//! Entry point of the managed plugin: a supervisor that runs the daemon and restarts it after a
//! crash or an upgrade.
//!
//! It holds the daemon's listening sockets meanwhile, as systemd does for the service.
//!
//! Docker restarts plugins too, but permanently disables one that exits within 0.5 s of a restart.
//!
//! An upgrade replaces the plugin's executable while the supervisor keeps running, so a supervisor
//! can start the daemon of a later release. A release that changes the daemon's arguments, exit
//! codes or capabilities must also change the manifest, which makes an upgrade recreate the plugin.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use nix::sys::signal::{SigSet, Signal, kill};
use nix::unistd::{AccessFlags, Pid, access};
use parking_lot::Mutex;
use thiserror::Error;
use weave_linux::mount_namespace::{self, EnterError};
use weave_linux::notify::Channel;
use weave_linux::open_files;

use super::failed_start;
use super::held_sockets::HeldSockets;
use super::log_file::LogWriter;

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
    /// Waiting for the daemon or signalling it failed.
    #[error("cannot supervise the daemon: {0}; start the plugin again")]
    Process(#[from] io::Error),
}

/// Runs the daemon, restarting it until it exits successfully or a signal requests shutdown.
///
/// If the daemon cannot be started, [reports the cause](failed_start) until shutdown instead.
pub(crate) fn supervise(log: &Path) -> Result<(), SupervisorError> {
    let mounts = fs::read_to_string(MOUNTINFO).map_err(|source| SupervisorError::File {
        operation: "read",
        path: MOUNTINFO.into(),
        source,
        remedy: "check that /proc is mounted",
    })?;
    let id = plugin_id(&mounts).ok_or(SupervisorError::NotAPlugin)?;
    let socket_dir = File::open(SOCKET_DIR).map_err(|_| SupervisorError::NotAPlugin)?;
    failed_start::clear(Path::new(SOCKET_DIR));

    match run_daemon(id, &mounts, log) {
        Err(error @ (SupervisorError::Enter(_) | SupervisorError::File { .. })) => {
            let _ = writeln!(io::stderr(), "the plugin failed to start: {error}");
            Ok(failed_start::report(&error.to_string(), &socket_dir)?)
        }
        result => result,
    }
}

/// Runs the daemon in Docker's mount namespace, and restarts it whenever it crashes.
fn run_daemon(id: &str, plugin_mounts: &str, log: &Path) -> Result<(), SupervisorError> {
    // The descriptor still leads to the plugin's files once the root directory has changed.
    let root = File::open("/").map_err(|source| SupervisorError::File {
        operation: "open",
        path: "/".into(),
        source,
        remedy: "check the host's limit on open files",
    })?;
    let installed = PathBuf::from(format!("/proc/self/fd/{}{PROGRAM}", root.as_raw_fd()));
    mount_namespace::enter_parent()?;

    // `wait` receives these synchronously. The threads that copy the output inherit the mask.
    let signals: SigSet = [Signal::SIGTERM, Signal::SIGINT, Signal::SIGCHLD]
        .into_iter()
        .collect();
    signals.thread_block().map_err(io::Error::from)?;

    let log = LogWriter::open(log).map_err(|source| SupervisorError::File {
        operation: "create the log",
        path: log.to_owned(),
        source,
        remedy: "make sure that its directory can be created and is writable for dockerd",
    })?;
    let log = Arc::new(Mutex::new(log));
    log_line("the plugin is starting", io::stdout(), &log);

    open_files::raise_limit();
    let mut sockets = HeldSockets::default();
    let mut has_started = false;
    loop {
        let started = Instant::now();
        let (channel, stdin) = Channel::pair()?;
        let program =
            program_on_host(&installed, plugin_mounts).unwrap_or_else(|| installed.clone());
        let mut daemon = match spawn_daemon(&program, id, stdin) {
            Ok(daemon) => daemon,
            // The cause is then temporary, such as a lack of memory, and Docker restarts us.
            Err(error) if has_started => return Err(error.into()),
            Err(source) => {
                return Err(SupervisorError::File {
                    operation: "execute the daemon",
                    path: program,
                    source,
                    remedy: "check the host's limits on memory and processes",
                });
            }
        };
        has_started = true;

        let copiers = copy_output(&mut daemon, &log);
        let store = thread::spawn(move || {
            // The exit status tells why the daemon has gone.
            let _ = sockets.serve(&channel);
            sockets
        });
        let (status, shutdown_requested) = wait(&mut daemon, &signals, &log)?;
        sockets = store.join().unwrap_or_default();

        // Let the daemon's last lines, such as a panic message, reach the log before ours.
        for copier in copiers {
            let _ = copier.join();
        }

        if shutdown_requested {
            if is_fault(status) {
                let message = format!("{CRASH_MESSAGE} ({status}) while it was stopping");
                log_line(&message, io::stderr(), &log);
            }
            return Ok(());
        }

        // The daemon exits successfully when it needs Docker to query the plugin's scope again.
        if status.success() {
            let message = "the plugin is stopping because the daemon has shut down";
            log_line(message, io::stdout(), &log);
            return Ok(());
        }

        if status.code() != Some(RESTART_CODE.into()) {
            let message = format!("{CRASH_MESSAGE} ({status}); restarting it");
            log_line(&message, io::stderr(), &log);
            thread::sleep(RESTART_INTERVAL.saturating_sub(started.elapsed()));
        }
    }
}

/// Returns whether a process was ended by a signal that it caused itself, unlike SIGTERM or SIGKILL.
fn is_fault(status: ExitStatus) -> bool {
    matches!(
        status.signal(),
        Some(libc::SIGABRT | libc::SIGBUS | libc::SIGFPE | libc::SIGILL | libc::SIGSEGV)
    )
}

fn spawn_daemon(program: &Path, plugin_id: &str, stdin: OwnedFd) -> io::Result<Child> {
    Command::new(program)
        .arg0(PROGRAM)
        .args(["plugin", plugin_id])
        .stdin(stdin)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
}

/// Writes one of the supervisor's own messages to `to` and the log. `tests/lab/lib/crashes.sh`
/// relies on their wording.
fn log_line(message: &str, mut to: impl Write, log: &Mutex<LogWriter>) {
    let line = format!("{message}\n");

    // Neither a closed pipe nor a full disk may stop the supervisor.
    let _ = to.write_all(line.as_bytes());
    let _ = log.lock().append(line.as_bytes());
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

/// Waits for the daemon to exit, forwarding SIGTERM and SIGINT to it as SIGTERM. Returns its exit
/// status and whether shutdown was requested.
fn wait(
    daemon: &mut Child,
    signals: &SigSet,
    log: &Mutex<LogWriter>,
) -> io::Result<(ExitStatus, bool)> {
    let mut shutdown_requested = false;
    loop {
        if signals.wait()? != Signal::SIGCHLD {
            shutdown_requested = true;
            kill(Pid::from_raw(daemon.id().cast_signed()), Signal::SIGTERM)?;
            log_line("the plugin is stopping on request", io::stdout(), log);
        } else if let Some(status) = daemon.try_wait()? {
            return Ok((status, shutdown_requested));
        }
    }
}

/// Spawns the threads that copy the daemon's output to ours and to the log.
fn copy_output(daemon: &mut Child, log: &Arc<Mutex<LogWriter>>) -> Vec<JoinHandle<()>> {
    // Keep the streams separate, because dockerd derives the log level from the stream.
    let mut copiers = Vec::new();
    if let Some(stdout) = daemon.stdout.take() {
        let log = Arc::clone(log);
        copiers.push(thread::spawn(move || copy(stdout, io::stdout(), &log)));
    }
    if let Some(stderr) = daemon.stderr.take() {
        let log = Arc::clone(log);
        copiers.push(thread::spawn(move || copy(stderr, io::stderr(), &log)));
    }
    copiers
}

/// Copies lines from one of the daemon's output streams to `to` and the log, until EOF.
fn copy(from: impl Read, mut to: impl Write, log: &Mutex<LogWriter>) {
    let mut from = BufReader::new(from);
    let mut line = Vec::new();

    while from.read_until(b'\n', &mut line).is_ok_and(|read| read > 0) {
        // Ignore write errors: the pipe has no reader while dockerd is down.
        let _ = to.write_all(&line);
        let _ = log.lock().append(&line);
        line.clear();
    }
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
