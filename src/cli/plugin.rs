//! What Docker starts as the managed plugin: a process that starts the daemon, and starts it again after a crash.
//!
//! Docker would start it again as well, but disables a plugin for good that ends within half a second of a restart.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use clap::Args;
use nix::sys::signal::{SigSet, Signal, kill};
use nix::unistd::Pid;

use super::{FAILED, OK, start};
use crate::config::Paths;
use crate::linux::mount_namespace;
use crate::lock::Mutex;

/// Where Docker mounts the directory of the plugin's socket. On the host, the directory is called by the plugin's
/// identifier (moby, `daemon/pkg/plugin/manager_linux.go`).
const SOCKETS: &str = "/run/docker/plugins";

/// How long it takes at least from one start of the daemon to the next.
const PAUSE: Duration = Duration::from_secs(1);

/// The largest size of the log that is kept, in bytes. The whole log is that of Docker's daemon.
const MAX_LOG: u64 = 256 << 10;

#[derive(Debug, Args)]
pub(super) struct Plugin {
    /// The plugin's identifier, for the process that is the daemon
    id: Option<String>,
}

impl Plugin {
    pub(super) fn run(self, paths: Paths) -> u8 {
        if let Some(id) = self.id {
            // They are blocked in the process that started this one, which waits for them.
            let _ = SigSet::all().thread_unblock();
            return start::plugin(id, paths);
        }
        match keep_daemon(&log_file(&paths)) {
            Ok(()) => OK,
            Err(error) => {
                eprintln!("the plugin cannot run: {error}");
                FAILED
            }
        }
    }
}

/// Where the last lines are that the plugin wrote.
pub(super) fn log_file(paths: &Paths) -> PathBuf {
    paths.run().join("weave/log")
}

/// Runs the daemon until it ends by itself, or is told to.
fn keep_daemon(log: &Path) -> io::Result<()> {
    let mounts = fs::read_to_string("/proc/self/mountinfo")?;
    let id = identifier(&mounts).ok_or_else(|| {
        io::Error::other("expected to be started by Docker; by hand it is `weave daemon`")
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
        // Docker's daemon tells the level of a line by the stream.
        let streams = [
            copy(daemon.stdout.take(), io::stdout(), &log),
            copy(daemon.stderr.take(), io::stderr(), &log),
        ];
        let (status, was_told) = wait(&mut daemon, &signals)?;
        for stream in streams.into_iter().flatten() {
            let _ = stream.join();
        }
        // It ends by itself when Docker has to ask for the plugin's scope again.
        if was_told || status.success() {
            return Ok(());
        }
        let line = format!("the daemon exited unexpectedly ({status}); restarting it\n");
        // Neither a closed pipe nor a full disk may prevent the restart.
        let _ = io::stderr().write_all(line.as_bytes());
        let _ = log.lock().add(line.as_bytes());
        thread::sleep(PAUSE.saturating_sub(started.elapsed()));
    }
}

/// The plugin's identifier, by where its sockets are on the host (proc(5), `/proc/pid/mountinfo`, fields 4 and 5).
fn identifier(mountinfo: &str) -> Option<&str> {
    mountinfo.lines().find_map(|line| {
        let mut fields = line.split(' ').skip(3);
        let on_host = fields.next()?;
        (fields.next() == Some(SOCKETS)).then(|| on_host.rsplit('/').next())?
    })
}

/// Waits for the end of the daemon, and tells it to end when this process is told to. Also returns whether that was so.
fn wait(daemon: &mut Child, signals: &SigSet) -> io::Result<(ExitStatus, bool)> {
    let mut was_told = false;
    loop {
        if signals.wait()? != Signal::SIGCHLD {
            was_told = true;
            kill(Pid::from_raw(daemon.id().cast_signed()), Signal::SIGTERM)?;
        } else if let Some(status) = daemon.try_wait()? {
            return Ok((status, was_told));
        }
    }
}

/// Passes on what the daemon writes, on a thread of its own that ends with it.
fn copy(
    from: Option<impl Read + Send + 'static>,
    mut to: impl Write + Send + 'static,
    log: &Arc<Mutex<Log>>,
) -> Option<JoinHandle<()>> {
    let (mut from, log) = (BufReader::new(from?), Arc::clone(log));
    Some(thread::spawn(move || {
        let mut line = Vec::new();
        while from.read_until(b'\n', &mut line).is_ok_and(|read| read > 0) {
            // Nobody reads it while Docker's daemon is away.
            let _ = to.write_all(&line);
            let _ = log.lock().add(&line);
            line.clear();
        }
    }))
}

/// The file with the last lines.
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
        if self.size > MAX_LOG {
            self.drop_older_half()?;
        }
        self.size += line.len() as u64;
        self.file.write_all(line)
    }

    /// Shortens the file in place, so that the lines before a crash are always available.
    fn drop_older_half(&mut self) -> io::Result<()> {
        let length = self.file.metadata()?.len();
        self.file
            .seek(SeekFrom::Start(length.saturating_sub(MAX_LOG / 2)))?;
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
    fn the_identifier_is_found_where_the_sockets_are_mounted() {
        let line = |root: &str| {
            format!(
                "1 0 8:1 / / rw - ext4 /dev/vda rw\n\
                 2 1 0:44 {root} /run/docker/plugins rw shared:44 - tmpfs tmpfs rw\n"
            )
        };
        for root in ["/docker/plugins/3f2a", "/run/docker/plugins/3f2a"] {
            assert_eq!(identifier(&line(root)), Some("3f2a"));
        }
        assert_eq!(identifier("1 0 8:1 / / rw - ext4 /dev/vda rw\n"), None);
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
            assert!(text.len() as u64 <= MAX_LOG + 4001);
        }
    }
}
