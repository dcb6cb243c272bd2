//! Entry point of the managed plugin: a supervisor that runs the daemon and restarts it after a
//! crash.
//!
//! Docker restarts plugins too, but permanently disables one that exits within 0.5 s of a restart.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use nix::sys::signal::{SigSet, Signal, kill};
use nix::unistd::Pid;
use parking_lot::Mutex;

use crate::config::Paths;
use crate::linux::mount_namespace;

/// Mount point of the plugin's socket directory. On the host, the directory is named after the
/// plugin ID (moby, `daemon/pkg/plugin/manager_linux.go`).
const SOCKET_DIR: &str = "/run/docker/plugins";

/// Minimum interval between two starts of the daemon.
const RESTART_INTERVAL: Duration = Duration::from_secs(1);

/// Size in bytes at which the log file is truncated. dockerd's log has the complete output.
const MAX_LOG_SIZE: u64 = 256 << 10;

/// Returns the path of the file that holds the plugin's recent log output.
pub(crate) fn log_file(paths: &Paths) -> PathBuf {
    paths.run().join("weave/log")
}

/// Runs the daemon, restarting it until it exits successfully or a signal requests shutdown.
pub(crate) fn supervise(log: &Path) -> io::Result<()> {
    let mounts = fs::read_to_string("/proc/self/mountinfo")?;
    let id = plugin_id(&mounts).ok_or_else(|| {
        io::Error::other("not started by Docker; to run the daemon manually, use `weave daemon`")
    })?;
    mount_namespace::enter_host()?;
    let signals: SigSet = [Signal::SIGTERM, Signal::SIGINT, Signal::SIGCHLD]
        .into_iter()
        .collect();
    signals.thread_block()?;
    let log = Arc::new(Mutex::new(Log::open(log)?));
    loop {
        let started = Instant::now();
        let mut daemon = Command::new("/proc/self/exe")
            .arg0("/weave")
            .args(["plugin", id])
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()?;
        // Keep the streams separate, because dockerd derives the log level from the stream.
        let streams = [
            copy(daemon.stdout.take(), io::stdout(), &log),
            copy(daemon.stderr.take(), io::stderr(), &log),
        ];
        let (status, shutdown_requested) = wait(&mut daemon, &signals)?;
        for stream in streams.into_iter().flatten() {
            let _ = stream.join();
        }
        // The daemon exits successfully when it needs Docker to query the plugin's scope again.
        if shutdown_requested || status.success() {
            return Ok(());
        }
        let line = format!("the daemon exited unexpectedly ({status}); restarting it\n");
        // Neither a closed pipe nor a full disk may prevent the restart.
        let _ = io::stderr().write_all(line.as_bytes());
        let _ = log.lock().add(line.as_bytes());
        thread::sleep(RESTART_INTERVAL.saturating_sub(started.elapsed()));
    }
}

/// Extracts the plugin ID from the source of the socket directory's mount (proc(5),
/// `/proc/pid/mountinfo`, fields 4 and 5).
fn plugin_id(mountinfo: &str) -> Option<&str> {
    mountinfo.lines().find_map(|line| {
        let mut fields = line.split(' ').skip(3);
        let on_host = fields.next()?;
        (fields.next() == Some(SOCKET_DIR)).then(|| on_host.rsplit('/').next())?
    })
}

/// Waits for the daemon to exit, forwarding SIGTERM and SIGINT to it as SIGTERM. Returns its exit
/// status and whether shutdown was requested.
fn wait(daemon: &mut Child, signals: &SigSet) -> io::Result<(ExitStatus, bool)> {
    let mut shutdown_requested = false;
    loop {
        if signals.wait()? != Signal::SIGCHLD {
            shutdown_requested = true;
            kill(Pid::from_raw(daemon.id().cast_signed()), Signal::SIGTERM)?;
        } else if let Some(status) = daemon.try_wait()? {
            return Ok((status, shutdown_requested));
        }
    }
}

/// Spawns a thread that copies one of the daemon's output streams to `to` and the log, until EOF.
fn copy(
    from: Option<impl Read + Send + 'static>,
    mut to: impl Write + Send + 'static,
    log: &Arc<Mutex<Log>>,
) -> Option<JoinHandle<()>> {
    let (mut from, log) = (BufReader::new(from?), Arc::clone(log));
    Some(thread::spawn(move || {
        let mut line = Vec::new();
        while from.read_until(b'\n', &mut line).is_ok_and(|read| read > 0) {
            // Ignore write errors: the pipe has no reader while dockerd is down.
            let _ = to.write_all(&line);
            let _ = log.lock().add(&line);
            line.clear();
        }
    }))
}

/// A size-limited log file that retains the most recent lines.
struct Log {
    file: File,
    size: u64,
}

impl Log {
    fn open(path: &Path) -> io::Result<Self> {
        if let Some(directory) = path.parent() {
            fs::create_dir_all(directory)?;
        }
        let file = File::options()
            .read(true)
            .append(true)
            .create(true)
            .open(path)?;
        let size = file.metadata()?.len();
        Ok(Self { file, size })
    }

    fn add(&mut self, line: &[u8]) -> io::Result<()> {
        if self.size > MAX_LOG_SIZE {
            self.drop_older_half()?;
        }
        self.size += line.len() as u64;
        self.file.write_all(line)
    }

    /// Shortens the file in place, so that the lines before a crash are always available.
    fn drop_older_half(&mut self) -> io::Result<()> {
        let length = self.file.metadata()?.len();
        self.file
            .seek(SeekFrom::Start(length.saturating_sub(MAX_LOG_SIZE / 2)))?;
        let mut reader = BufReader::new(&self.file);
        reader.skip_until(b'\n')?;
        let mut recent = Vec::new();
        reader.read_to_end(&mut recent)?;
        self.file.set_len(0)?;
        self.size = recent.len() as u64;
        self.file.write_all(&recent)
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
    fn the_log_is_bounded_and_keeps_the_most_recent_lines() {
        let dir = tempfile::tempdir().unwrap();
        let path = log_file(&Paths::below(dir.path()));
        let line = |number: usize| format!("{number:04000}\n");
        for number in 0..200 {
            let mut log = Log::open(&path).unwrap();
            log.add(line(number).as_bytes()).unwrap();
            let text = fs::read_to_string(&path).unwrap();
            let recent: String = (number.saturating_sub(30)..=number).map(line).collect();
            assert!(text.ends_with(&recent), "after line {number}");
            assert!(text.lines().all(|line| line.len() == 4000));
            assert!(text.len() as u64 <= MAX_LOG_SIZE + 4001);
        }
    }
}
