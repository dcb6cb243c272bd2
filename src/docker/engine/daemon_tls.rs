//! How the Docker daemon of this host speaks TLS: what its command line, its environment and its
//! configuration file say, read as it reads them (moby, `cmd/dockerd/daemon.go` and `options.go`).

use std::fs;
use std::io;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use nix::sys::socket::{getsockopt, sockopt};
use serde_json::Value;

use crate::config::{Paths, TlsFiles};
use crate::linux::dockerd_mounts;

/// The configuration file of Docker's daemon, where its command line names no other.
const CONFIG_FILE: &str = "/etc/docker/daemon.json";

/// The home directory of Docker's daemon where its environment names none, and its working directory.
const HOME: &str = "/root";
const WORKING_DIR: &str = "/";

/// The variables that name the directory of Docker's TLS files, where its settings name no files; the first that is set
/// counts. Without them the directory is `.docker` in the home directory.
const DEFAULT_DIRS: [&str; 2] = ["DOCKER_CERT_PATH", "DOCKER_CONFIG"];
const DIR_OF_HOME: &str = ".docker";

/// The variable that makes Docker take `--tls`, true or false, for `--tlsverify`; alone it turns nothing on.
const VERIFY: &str = "DOCKER_TLS_VERIFY";

/// How the Docker daemon speaks TLS; `None` when it does not. The error says why that is not known.
///
/// Only a process of the host can find out: containers see neither its command line nor `/etc`.
pub fn detect(paths: &Paths) -> Result<Option<TlsFiles>, String> {
    let mut daemon = Daemon::find(paths).map_err(|error| {
        format!(
            "how Docker speaks TLS is not known: {error}; --tlsverify, --tls or --no-detect-tls says \
             how the proxy is to"
        )
    })?;
    let named = daemon.option("config-file");
    let file = Path::new(named.unwrap_or(CONFIG_FILE));
    let cannot = |error: &dyn std::fmt::Display| {
        format!(
            "Docker's configuration {} is not understood: {error}",
            file.display()
        )
    };
    daemon.config = match fs::read(dockerd_mounts::resolve(file)) {
        // A file with nothing in it is none.
        Ok(text) if text.trim_ascii().is_empty() => Value::Null,
        Ok(text) => serde_json::from_slice(&text).map_err(|error| cannot(&error))?,
        Err(error) if named.is_none() && error.kind() == io::ErrorKind::NotFound => Value::Null,
        Err(error) => return Err(cannot(&error)),
    };
    Ok(daemon.files().map(|files| TlsFiles {
        authority: files.authority.as_deref().map(dockerd_mounts::resolve),
        certificate: dockerd_mounts::resolve(&files.certificate),
        key: dockerd_mounts::resolve(&files.key),
    }))
}

/// The Docker daemon's process, as it was started.
#[derive(Debug, Default)]
struct Daemon {
    words: Vec<String>,
    /// The environment of Docker's daemon, each variable as `NAME=VALUE`.
    environment: Vec<String>,
    /// The content of its configuration file.
    config: Value,
}

impl Daemon {
    /// Finds the process of the Docker daemon. Another process may have opened the socket, as systemd does before
    /// Docker runs. So the file with the process's number comes first, if the daemon has the usual socket.
    fn find(paths: &Paths) -> io::Result<Self> {
        let usual = paths.has_usual_docker_socket();
        let file = usual.then(|| fs::read_to_string(paths.run().join("docker.pid")).ok());
        if let Some(pid) = file.flatten()
            && let Some(daemon) = Self::of_process(pid.trim())?
        {
            return Ok(daemon);
        }
        let socket = UnixStream::connect(paths.docker_socket());
        let socket =
            socket.map_err(|error| io::Error::other(format!("it does not run: {error}")))?;
        let pid = getsockopt(&socket, sockopt::PeerCredentials)?.pid();
        Self::of_process(&pid.to_string())?.ok_or_else(|| {
            io::Error::other(format!(
                "expected dockerd behind its socket, found process {pid}"
            ))
        })
    }

    /// Reads the command line and the environment of a process; `None` when it is no Docker daemon.
    fn of_process(pid: &str) -> io::Result<Option<Self>> {
        let process = Path::new("/proc").join(pid);
        let strings = |file| -> io::Result<Vec<String>> {
            let bytes = fs::read(process.join(file))?;
            let strings = bytes.split(|byte| *byte == 0);
            let strings = strings.map(|text| String::from_utf8_lossy(text).into_owned());
            Ok(strings.collect())
        };
        let Ok(words) = strings("cmdline") else {
            return Ok(None);
        };
        let program = words.first().and_then(|word| Path::new(word).file_name());
        let program = program.unwrap_or_default().to_string_lossy();
        if !program.starts_with("dockerd") {
            return Ok(None);
        }
        let environment = strings("environ").map_err(|error| {
            io::Error::other(format!(
                "cannot read the environment of process {pid}: {error}"
            ))
        })?;
        Ok(Some(Self {
            words,
            environment,
            config: Value::Null,
        }))
    }

    /// The files; those that are not named are in a directory of their own.
    fn files(&self) -> Option<TlsFiles> {
        let of_words =
            |name| mention(&self.words, name).map(|(joined, _)| joined.is_none_or(is_true));
        // It refuses to start where both say something.
        let switch = |name| of_words(name).or_else(|| self.config.get(name)?.as_bool());
        let tls = match of_words("tls") {
            Some(_) if self.variable(VERIFY).is_some() => Some(true),
            _ => switch("tls"),
        };
        let tlsverify = switch("tlsverify");
        // Whoever says anything of verifying wants TLS, even `--tlsverify=false`.
        if tls != Some(true) && tlsverify.is_none() {
            return None;
        }
        let file = |option, usual: &str| {
            let named = self
                .option(option)
                .or_else(|| self.config.get(option)?.as_str());
            let named = named.filter(|path| !path.is_empty()).map(PathBuf::from);
            let path = named.unwrap_or_else(|| self.default_dir().join(usual));
            Path::new(WORKING_DIR).join(path)
        };
        // It verifies clients unless it is told not to.
        let verifies = tlsverify.or(tls) == Some(true);
        Some(TlsFiles {
            authority: verifies.then(|| file("tlscacert", "ca.pem")),
            certificate: file("tlscert", "cert.pem"),
            key: file("tlskey", "key.pem"),
        })
    }

    /// What the command line says of an option that has a value.
    fn option(&self, name: &str) -> Option<&str> {
        let (joined, next) = mention(&self.words, name)?;
        joined.or(next)
    }

    fn default_dir(&self) -> PathBuf {
        let named = DEFAULT_DIRS.iter().find_map(|name| self.variable(name));
        named.map_or_else(
            || Path::new(self.variable("HOME").unwrap_or(HOME)).join(DIR_OF_HOME),
            PathBuf::from,
        )
    }

    /// The value of a variable, where it has one.
    fn variable(&self, name: &str) -> Option<&str> {
        let mut variables = self.environment.iter();
        let value = variables.find_map(|text| text.strip_prefix(name)?.strip_prefix('='))?;
        (!value.is_empty()).then_some(value)
    }
}

/// Whether a switch is on by this text, as Go reads it.
fn is_true(text: &str) -> bool {
    matches!(text, "1" | "t" | "T" | "true" | "TRUE" | "True")
}

/// The last mention of a flag: what is joined to it by `=`, and the word after it.
fn mention<'a>(words: &'a [String], name: &str) -> Option<(Option<&'a str>, Option<&'a str>)> {
    let flag = format!("--{name}");
    words.iter().enumerate().rev().find_map(|(at, word)| {
        let rest = word.strip_prefix(&flag)?;
        match rest.strip_prefix('=') {
            Some(value) => Some((Some(value), None)),
            None if rest.is_empty() => Some((None, words.get(at + 1).map(String::as_str))),
            None => None,
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn daemon(line: &str, variables: &str) -> Daemon {
        let words = |text: &str| text.split_whitespace().map(str::to_owned).collect();
        Daemon {
            words: words(line),
            environment: words(variables),
            config: Value::Null,
        }
    }

    fn files(line: &str, config: &str) -> Option<TlsFiles> {
        let mut daemon = daemon(line, "");
        daemon.config = serde_json::from_str(config).unwrap();
        daemon.files()
    }

    fn show(files: Option<TlsFiles>) -> String {
        let files = files.map(|files| {
            let paths = files.named().map(|(_, path)| path.display().to_string());
            paths.collect::<Vec<_>>().join(" ")
        });
        files.unwrap_or_default()
    }

    #[test]
    fn it_is_read_as_docker_reads_it() {
        let verified =
            "dockerd -H fd:// --tlsverify --tlscacert=/t/ca --tlscert /t/c --tlskey=/t/k";
        assert_eq!(show(files(verified, "{}")), "/t/ca /t/c /t/k");
        let config = r#"{"debug": true, "tlsverify": true, "tlscacert": "/e/ca", "tlskey": "k"}"#;
        let shown = show(files("dockerd --tlscert=/t/c", config));
        assert_eq!(shown, "/e/ca /t/c /k");
        let defaults = "/root/.docker/cert.pem /root/.docker/key.pem";
        let shown = show(files("dockerd --tls --tlscacert=/t/ca", "{}"));
        assert_eq!(shown, format!("/t/ca {defaults}"));
        let unverified = files("dockerd --tls --tlsverify=false", "{}");
        assert_eq!(show(unverified), defaults);
        assert_eq!(show(files("dockerd --tlsverify=false", "{}")), defaults);
        for none in ["dockerd", "dockerd --tls=false", "dockerd --tlscert=/t/c"] {
            assert_eq!(files(none, "{}"), None, "{none}");
        }
    }

    #[test]
    fn its_environment_counts_as_it_does_for_docker() {
        let files = |line: &str, variables: &str| show(daemon(line, variables).files());
        let verified = |dir: &str| format!("{dir}/ca.pem {dir}/cert.pem {dir}/key.pem");
        for (variables, dir) in [
            ("DOCKER_CERT_PATH=/c DOCKER_CONFIG=/d HOME=/h", "/c"),
            ("HOME=/h DOCKER_CONFIG=/d DOCKER_CERT_PATH=", "/d"),
            ("HOME=/h", "/h/.docker"),
            ("DOCKER_CERT_PATHS=/c", "/root/.docker"),
            ("DOCKER_CERT_PATH=c", "/c"),
        ] {
            assert_eq!(
                files("dockerd --tls", variables),
                verified(dir),
                "{variables}"
            );
        }
        let verify = "DOCKER_TLS_VERIFY=0 DOCKER_CERT_PATH=/c";
        assert_eq!(files("dockerd", verify), "");
        for line in ["dockerd --tls", "dockerd --tls=false"] {
            assert_eq!(files(line, verify), verified("/c"), "{line}");
        }
        let unverified = "dockerd --tls --tlsverify=false";
        assert_eq!(files(unverified, verify), "/c/cert.pem /c/key.pem");
        let off = "DOCKER_TLS_VERIFY= DOCKER_CERT_PATH=/c";
        assert_eq!(files("dockerd --tls=false", off), "");
    }

    #[test]
    fn a_process_tells_how_it_was_started() {
        let dir = tempfile::tempdir().unwrap();
        let program = dir.path().join("dockerd-test");
        fs::copy("/bin/sleep", &program).unwrap();
        let mut command = std::process::Command::new(&program);
        command.arg("60").env_clear().env("DOCKER_CERT_PATH", "/c");
        // A program that another test is just starting may have the file open for another moment.
        let mut child = loop {
            if let Ok(child) = command.spawn() {
                break child;
            }
        };
        // Its words come a moment after it has begun.
        let mut tries = (0..500).map(|_| {
            std::thread::sleep(std::time::Duration::from_millis(10));
            Daemon::of_process(&child.id().to_string()).unwrap()
        });
        let found = tries.find_map(|found| found);
        child.kill().unwrap();
        child.wait().unwrap();
        let found = found.unwrap();
        assert_eq!(found.words[1], "60");
        assert_eq!(found.default_dir(), Path::new("/c"));
        assert!(Daemon::of_process("self").unwrap().is_none());
    }

    #[test]
    fn where_docker_does_not_run_nothing_is_known() {
        let dir = tempfile::tempdir().unwrap();
        let error = detect(&Paths::below(dir.path())).unwrap_err();
        assert!(error.contains("does not run"), "{error}");
        // What listens is this test, which is no Docker daemon and has no file either.
        fs::create_dir(dir.path().join("run")).unwrap();
        let socket = dir.path().join("run/docker.sock");
        let _listener = std::os::unix::net::UnixListener::bind(socket).unwrap();
        let error = detect(&Paths::below(dir.path())).unwrap_err();
        assert!(error.contains("expected dockerd"), "{error}");
    }
}
