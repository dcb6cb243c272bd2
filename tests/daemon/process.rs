//! Runs a daemon with a temporary directory as its host root, in a new network namespace.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output};
use std::time::{Duration, Instant};

use nix::mount::{MntFlags, umount2};
use nix::sched::{CloneFlags, unshare};

/// Address of the status server.
pub(crate) const STATUS: &str = "127.0.0.1:6782";

/// Time allowed for startup on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The file in the host root that receives the daemon's output.
const LOG: &str = "daemon.log";

/// A daemon process, which is killed on drop. The test fails if the daemon has panicked or exited.
pub(crate) struct Daemon {
    process: Child,
    root: tempfile::TempDir,
}

impl Daemon {
    /// Starts a daemon and waits until it responds.
    pub(crate) fn start(args: &[&str], variables: &[(&str, &str)]) -> Self {
        Self::start_from(None, args, variables)
    }

    /// Like [`start`](Self::start), with a copy of the directory `files` as the host root.
    pub(crate) fn start_from(
        files: Option<&Path>,
        args: &[&str],
        variables: &[(&str, &str)],
    ) -> Self {
        // Isolates ports and firewall rules. Threads spawned from now on inherit the namespace.
        unshare(CloneFlags::CLONE_NEWNET).unwrap();
        let mut up = Command::new("ip");
        up.args(["link", "set", "lo", "up"]);
        assert!(up.status().unwrap().success());
        let root = tempfile::tempdir().unwrap();
        for directory in ["run/docker/plugins", "var/lib"] {
            fs::create_dir_all(root.path().join(directory)).unwrap();
        }
        if let Some(files) = files {
            let mut copy = Command::new("cp");
            copy.arg("-rT").args([files, root.path()]);
            assert!(copy.status().unwrap().success());
        }
        let process = weave(root.path())
            .args(["daemon", "--log-level", "error", "--nickname", "middle"])
            .args(args)
            .envs(variables.iter().copied())
            .stderr(File::create(root.path().join(LOG)).unwrap())
            .spawn()
            .unwrap();
        let daemon = Self { process, root };
        let begin = Instant::now();
        while !daemon.command(&["status"]).status.success() {
            assert!(begin.elapsed() < TIMEOUT, "the daemon did not start");
            std::thread::sleep(Duration::from_millis(20));
        }
        daemon
    }

    /// Runs the CLI against this daemon.
    pub(crate) fn command(&self, args: &[&str]) -> Output {
        let output = weave(self.root.path()).args(args).output().unwrap();
        assert!(
            output.status.code().is_some(),
            "weave {args:?} crashed: {output:?}"
        );
        output
    }

    /// Repeats a command, given as words separated by spaces, until its output contains `expected`.
    pub(crate) fn wait_for_output(&self, command: &str, expected: &str) {
        let begin = Instant::now();
        loop {
            let output = self.command(&command.split(' ').collect::<Vec<_>>());
            let output = [output.stdout, output.stderr].concat();
            let output = String::from_utf8_lossy(&output);
            if output.contains(expected) {
                return;
            }
            assert!(
                begin.elapsed() < TIMEOUT,
                "weave {command}: expected {expected} in {output}"
            );
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// Resolves a path relative to the daemon's host root.
    pub(crate) fn path(&self, path: &str) -> PathBuf {
        self.root.path().join(path)
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        let exit = self.process.try_wait();
        let _ = self.process.kill();
        let _ = self.process.wait();
        for namespace in fs::read_dir(self.path("run/netns")).into_iter().flatten() {
            let _ = umount2(&namespace.unwrap().path(), MntFlags::MNT_DETACH);
        }

        let log = fs::read_to_string(self.path(LOG)).unwrap();
        eprint!("{log}");
        if !std::thread::panicking() {
            // A daemon that has panicked may still have been printing its backtrace.
            assert!(!log.contains("panicked at"), "the daemon panicked");
            assert_eq!(exit.unwrap(), None, "the daemon exited");
        }
    }
}

fn weave(root: &Path) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_weave"));
    command.env_clear().env("WEAVE_HOST_ROOT", root);
    command
}

/// Connects to the status server, which starts listening slightly after the control socket.
pub(crate) fn connect() -> TcpStream {
    let begin = Instant::now();
    loop {
        match TcpStream::connect(STATUS) {
            Ok(stream) => return stream,
            Err(error) => assert!(begin.elapsed() < TIMEOUT, "{error}"),
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Sends a `GET` request to the status server and returns the raw response.
pub(crate) fn get(path: &str) -> String {
    let head = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
    exchange(connect(), &head)
}

/// Sends a `POST` request to a Unix socket and returns the raw response.
pub(crate) fn post(socket: &Path, path: &str, body: &str) -> String {
    let stream = UnixStream::connect(socket).unwrap();
    let length = body.len();
    let request = format!(
        "POST {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}"
    );
    exchange(stream, &request)
}

fn exchange(mut stream: impl Read + Write, request: &str) -> String {
    stream.write_all(request.as_bytes()).unwrap();
    let mut response = Vec::new();
    stream.read_to_end(&mut response).unwrap();
    String::from_utf8_lossy(&response).into_owned()
}
