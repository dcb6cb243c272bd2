//! Detects the TLS configuration of the local Docker daemon.
//!
//! The command line, environment and configuration file of dockerd are interpreted by the same
//! rules as in dockerd itself (moby, `cmd/dockerd/daemon.go` and `options.go`).

use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::{fs, io};

use nix::sys::socket::{getsockopt, sockopt};
use serde_json::Value;

use crate::config::{Paths, TlsFiles};
use crate::linux::dockerd_mounts;

/// The default for dockerd's `--config-file`.
const CONFIG_FILE: &str = "/etc/docker/daemon.json";

/// The home directory of dockerd if `DEFAULT_HOME` is unset.
const DEFAULT_HOME: &str = "/root";
const WORKING_DIR: &str = "/";

/// Environment variables that select the default directory for TLS files, in order of precedence.
/// If none is set, the directory is `~/.docker`.
const CERT_DIR_VARIABLES: [&str; 2] = ["DOCKER_CERT_PATH", "DOCKER_CONFIG"];
const DOCKER_DIR: &str = ".docker";

/// If this variable is set, dockerd treats `--tls` as `--tlsverify`, even `--tls=false`. It has no
/// effect without that flag.
const TLS_VERIFY_VARIABLE: &str = "DOCKER_TLS_VERIFY";

/// Returns the TLS files that dockerd uses, or `None` if it does not use TLS.
///
/// This only works on the host: a container can see neither dockerd's command line nor `/etc`.
///
/// # Errors
/// If the dockerd process cannot be found, or its configuration file cannot be read.
pub fn detect(paths: &Paths) -> Result<Option<TlsFiles>, String> {
    let mut daemon = Dockerd::find(paths).map_err(|error| {
        format!(
            "cannot detect Docker's TLS settings: {error}; configure the proxy with --tlsverify, \
             --tls or --no-detect-tls"
        )
    })?;
    let named = daemon.option("config-file");
    let file = Path::new(named.unwrap_or(CONFIG_FILE));
    let config_error = |error: &dyn std::fmt::Display| {
        format!(
            "cannot read Docker's configuration file {}: {error}",
            file.display()
        )
    };
    daemon.config = match fs::read(dockerd_mounts::resolve(file)) {
        // An empty file is equivalent to a missing one.
        Ok(text) if text.trim_ascii().is_empty() => Value::Null,
        Ok(text) => serde_json::from_slice(&text).map_err(|error| config_error(&error))?,
        Err(error) if named.is_none() && error.kind() == io::ErrorKind::NotFound => Value::Null,
        Err(error) => return Err(config_error(&error)),
    };
    Ok(daemon.files().map(|files| TlsFiles {
        authority: files.authority.as_deref().map(dockerd_mounts::resolve),
        certificate: dockerd_mounts::resolve(&files.certificate),
        key: dockerd_mounts::resolve(&files.key),
    }))
}

/// The startup configuration of the dockerd process.
#[derive(Debug, Default)]
struct Dockerd {
    args: Vec<String>,
    /// The environment variables, as `NAME=VALUE`.
    environment: Vec<String>,
    /// The contents of the configuration file.
    config: Value,
}

impl Dockerd {
    /// Finds the dockerd process.
    ///
    /// With socket activation, the socket's peer credentials identify systemd rather than dockerd.
    /// The PID file is therefore tried first, provided that the default socket is in use.
    fn find(paths: &Paths) -> io::Result<Self> {
        let default = paths.has_default_docker_socket();
        let file = default.then(|| fs::read_to_string(paths.run().join("docker.pid")).ok());
        if let Some(pid) = file.flatten()
            && let Some(daemon) = Self::from_pid(pid.trim())?
        {
            return Ok(daemon);
        }
        let socket = UnixStream::connect(paths.docker_socket())
            .map_err(|error| io::Error::other(format!("dockerd is not running: {error}")))?;
        let pid = getsockopt(&socket, sockopt::PeerCredentials)?.pid();
        Self::from_pid(&pid.to_string())?.ok_or_else(|| {
            io::Error::other(format!(
                "expected dockerd to own the Docker socket, found process {pid}"
            ))
        })
    }

    /// Reads the command line and environment of a process. Returns `None` if it is not dockerd.
    fn from_pid(pid: &str) -> io::Result<Option<Self>> {
        let process = Path::new("/proc").join(pid);
        let strings = |file| -> io::Result<Vec<String>> {
            let bytes = fs::read(process.join(file))?;
            Ok(bytes
                .split(|byte| *byte == 0)
                .map(|text| String::from_utf8_lossy(text).into_owned())
                .collect())
        };
        let Ok(args) = strings("cmdline") else {
            return Ok(None);
        };
        let program = args
            .first()
            .and_then(|arg| Path::new(arg).file_name())
            .unwrap_or_default()
            .to_string_lossy();
        if !program.starts_with("dockerd") {
            return Ok(None);
        }
        let environment = strings("environ").map_err(|error| {
            io::Error::other(format!(
                "cannot read the environment of process {pid}: {error}"
            ))
        })?;
        Ok(Some(Self {
            args,
            environment,
            config: Value::Null,
        }))
    }

    /// Returns the TLS files, or `None` if TLS is off. Unspecified files get their default paths.
    fn files(&self) -> Option<TlsFiles> {
        let flag_value = |name| {
            find_flag(&self.args, name).map(|(inline_value, _)| inline_value.is_none_or(is_true))
        };
        // Precedence is irrelevant: dockerd refuses to start if an option is set in both places.
        let switch = |name| flag_value(name).or_else(|| self.config.get(name)?.as_bool());
        let tls = match flag_value("tls") {
            Some(_) if self.variable(TLS_VERIFY_VARIABLE).is_some() => Some(true),
            _ => switch("tls"),
        };
        let tlsverify = switch("tlsverify");
        // Any value of `tlsverify` enables TLS, even `--tlsverify=false`.
        if tls != Some(true) && tlsverify.is_none() {
            return None;
        }
        let file = |option, default: &str| {
            let path = self
                .option(option)
                .or_else(|| self.config.get(option)?.as_str())
                .filter(|path| !path.is_empty())
                .map_or_else(|| self.default_dir().join(default), PathBuf::from);
            Path::new(WORKING_DIR).join(path)
        };
        // dockerd verifies client certificates unless that is explicitly disabled.
        let verifies = tlsverify.or(tls) == Some(true);
        Some(TlsFiles {
            authority: verifies.then(|| file("tlscacert", "ca.pem")),
            certificate: file("tlscert", "cert.pem"),
            key: file("tlskey", "key.pem"),
        })
    }

    /// Returns the value of a command-line option.
    fn option(&self, name: &str) -> Option<&str> {
        let (inline_value, next) = find_flag(&self.args, name)?;
        inline_value.or(next)
    }

    fn default_dir(&self) -> PathBuf {
        let named = CERT_DIR_VARIABLES
            .iter()
            .find_map(|name| self.variable(name));
        named.map_or_else(
            || Path::new(self.variable("HOME").unwrap_or(DEFAULT_HOME)).join(DOCKER_DIR),
            PathBuf::from,
        )
    }

    /// Returns the value of an environment variable, unless it is unset or empty.
    fn variable(&self, name: &str) -> Option<&str> {
        let mut variables = self.environment.iter();
        let value = variables.find_map(|text| text.strip_prefix(name)?.strip_prefix('='))?;
        (!value.is_empty()).then_some(value)
    }
}

/// Returns whether Go's `strconv.ParseBool` parses `text` as true.
fn is_true(text: &str) -> bool {
    matches!(text, "1" | "t" | "T" | "true" | "TRUE" | "True")
}

/// Finds the last occurrence of a flag. Returns its `=value`, or else the argument that follows it.
fn find_flag<'a>(args: &'a [String], name: &str) -> Option<(Option<&'a str>, Option<&'a str>)> {
    let flag = format!("--{name}");
    args.iter().enumerate().rev().find_map(|(at, arg)| {
        let rest = arg.strip_prefix(&flag)?;
        match rest.strip_prefix('=') {
            Some(value) => Some((Some(value), None)),
            None if rest.is_empty() => Some((None, args.get(at + 1).map(String::as_str))),
            None => None,
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn daemon(line: &str, variables: &str) -> Dockerd {
        let args = |text: &str| text.split_whitespace().map(str::to_owned).collect();
        Dockerd {
            args: args(line),
            environment: args(variables),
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
    fn flags_and_config_file_follow_dockerd_rules() {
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
    fn environment_follows_dockerd_rules() {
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
    fn reads_arguments_and_environment_from_proc() {
        let dir = tempfile::tempdir().unwrap();
        let program = dir.path().join("dockerd-test");
        fs::copy("/bin/sleep", &program).unwrap();
        let mut command = std::process::Command::new(&program);
        command.arg("60").env_clear().env("DOCKER_CERT_PATH", "/c");
        // The spawn fails while a process that another test has just forked holds the file open.
        let mut child = loop {
            if let Ok(child) = command.spawn() {
                break child;
            }
        };
        // The command line appears in `/proc` shortly after the spawn.
        let mut tries = (0..500).map(|_| {
            std::thread::sleep(std::time::Duration::from_millis(10));
            Dockerd::from_pid(&child.id().to_string()).unwrap()
        });
        let found = tries.find_map(|found| found);
        child.kill().unwrap();
        child.wait().unwrap();
        let found = found.unwrap();
        assert_eq!(found.args[1], "60");
        assert_eq!(found.default_dir(), Path::new("/c"));
        assert!(Dockerd::from_pid("self").unwrap().is_none());
    }

    #[test]
    fn detection_fails_without_dockerd() {
        let dir = tempfile::tempdir().unwrap();
        let error = detect(&Paths::below(dir.path())).unwrap_err();
        assert!(error.contains("is not running"), "{error}");
        // Now the socket belongs to this test, which is not dockerd, and there is no PID file.
        fs::create_dir(dir.path().join("run")).unwrap();
        let socket = dir.path().join("run/docker.sock");
        let _listener = std::os::unix::net::UnixListener::bind(socket).unwrap();
        let error = detect(&Paths::below(dir.path())).unwrap_err();
        assert!(error.contains("expected dockerd"), "{error}");
    }
}
