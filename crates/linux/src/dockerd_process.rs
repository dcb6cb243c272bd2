//! Finds the dockerd process that serves a socket, without connecting to it.
//!
//! The PID file can be anywhere. With socket activation, the socket's peer is systemd, and a
//! connection would start a stopped Engine. In every setup, though, dockerd has the listening socket
//! open from before it restarts its containers until it begins to shut down.

use std::fs;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use super::dockerd_mounts::{FileId, command, file_id, is_root_on_host, resolve_in};
use super::processes;

/// How the name of the program begins.
const PROGRAM: &[u8] = b"dockerd";

/// The flags of a listening socket in `/proc/net/unix` (`__SO_ACCEPTCON`).
const LISTENING: &str = "00010000";

/// The result of the last successful search, which reads all of `/proc`.
static LAST_FOUND: Mutex<Option<Listener>> = Mutex::new(None);

/// A listening socket that a dockerd has open.
#[derive(Debug)]
struct Listener {
    pid: u32,
    file: FileId,
    /// The link in `/proc/PID/fd`.
    descriptor: PathBuf,
    /// The link's target, which is `socket:[INODE]`.
    target: PathBuf,
}

impl Listener {
    fn is_open(&self) -> bool {
        fs::read_link(&self.descriptor).is_ok_and(|target| target == self.target)
    }
}

/// Returns the ID of the dockerd process that listens at `socket`.
pub fn listening_at(socket: &Path) -> Option<u32> {
    let file = file_id(socket)?;

    let mut last = LAST_FOUND.lock();
    last.take_if(|listener| listener.file != file || !listener.is_open());
    if last.is_none() {
        *last = processes::all()
            .filter(|pid| is_dockerd(*pid) && is_root_on_host(*pid))
            .find_map(|pid| listener_of(pid, file));
    }
    last.as_ref().map(|listener| listener.pid)
}

/// Returns whether a process is dockerd. A script that wraps it has its name, but the first argument
/// of an interpreter.
fn is_dockerd(pid: u32) -> bool {
    if !command(pid).is_some_and(|name| name.starts_with(PROGRAM)) {
        return false;
    }

    let arguments = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let path = arguments
        .split(|byte| *byte == 0)
        .next()
        .unwrap_or_default();
    let name = path.rsplit(|byte| *byte == b'/').next().unwrap_or_default();
    name.starts_with(PROGRAM)
}

/// Returns the socket with which a process listens at `file`.
fn listener_of(pid: u32, file: FileId) -> Option<Listener> {
    let table = fs::read("/proc/net/unix").ok()?;

    // The columns are Num, RefCount, Protocol, Flags, Type, St, Inode and Path (proc_net(5)).
    let mut targets = Vec::new();
    for line in String::from_utf8_lossy(&table).lines() {
        if let [_, _, _, LISTENING, _, _, inode, path] = Vec::from_iter(line.split_whitespace())[..]
            && file_id(&resolve_in(pid, Path::new(path))) == Some(file)
        {
            targets.push(PathBuf::from(format!("socket:[{inode}]")));
        }
    }

    let mut descriptors = fs::read_dir(format!("/proc/{pid}/fd")).ok()?;
    descriptors.find_map(|entry| {
        let descriptor = entry.ok()?.path();
        let target = fs::read_link(&descriptor).ok()?;
        targets.contains(&target).then_some(Listener {
            pid,
            file,
            descriptor,
            target,
        })
    })
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};
    use std::os::fd::OwnedFd;
    use std::os::unix::fs::symlink;
    use std::os::unix::net::UnixListener;
    use std::os::unix::process::CommandExt;
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn dockerd_is_found_by_a_socket_that_another_process_has_created() {
        let dir = tempfile::tempdir().unwrap();
        let [socket, link, other] = ["real", "link", "other"].map(|name| dir.path().join(name));
        let listener = UnixListener::bind(&socket).unwrap();
        let _other = UnixListener::bind(&other).unwrap();
        symlink(&socket, &link).unwrap();
        assert_eq!(listening_at(&socket), None);

        let spawn = |first_argument| {
            let mut child = Command::new("sh")
                .arg0(first_argument)
                .args(["-c", "printf dockerd >/proc/self/comm; echo; read line"])
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .stderr(OwnedFd::from(listener.try_clone().unwrap()))
                .spawn()
                .unwrap();
            let mut stdout = BufReader::new(child.stdout.take().unwrap());
            stdout.read_line(&mut String::new()).unwrap();
            child
        };
        let [mut wrapper, mut child] = ["/bin/sh", "/usr/bin/dockerd"].map(spawn);

        assert_eq!(listening_at(&other), None);
        assert_eq!(listening_at(&link), Some(child.id()));
        child.wait().unwrap();
        assert_eq!(listening_at(&link), None);
        wrapper.wait().unwrap();
    }
}
