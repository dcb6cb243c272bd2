//! Detects the TLS configuration of the local Docker daemon.
//!
//! The command line, environment and configuration file of dockerd are interpreted by the same
//! rules as in dockerd itself (moby, `cmd/dockerd/daemon.go` and `options.go`).

use std::io;
use std::path::{Path, PathBuf};

use thiserror::Error;
use weave_common::paths::{Paths, TlsFiles};
use weave_linux::dockerd_mounts;

use super::dockerd::{ConfigFileError, Dockerd};

/// The home directory of dockerd if `HOME` is unset.
const DEFAULT_HOME: &str = "/root";
/// The directory against which dockerd's relative paths are resolved.
const WORKING_DIR: &str = "/";

/// Environment variables that select the default directory for TLS files, in order of precedence.
/// If none is set, the directory is `~/.docker`.
const CERT_DIR_VARIABLES: [&str; 2] = ["DOCKER_CERT_PATH", "DOCKER_CONFIG"];
const DOCKER_DIR: &str = ".docker";

/// If this variable is set, dockerd treats `--tls` as `--tlsverify`, even `--tls=false`. It has no
/// effect without that flag.
const TLS_VERIFY_VARIABLE: &str = "DOCKER_TLS_VERIFY";

/// An error from [`detect`].
#[derive(Debug, Error)]
pub enum DetectError {
    /// The process of dockerd cannot be found or inspected.
    #[error(
        "cannot detect Docker's TLS settings: {0}; configure the proxy with --tlsverify, --tls or \
         --no-detect-tls"
    )]
    Process(io::Error),
    /// Docker's configuration file cannot be used.
    #[error(transparent)]
    ConfigFile(#[from] ConfigFileError),
}

/// Returns the TLS files that dockerd uses, or `None` if it does not use TLS.
///
/// This only works on the host: a container can see neither dockerd's command line nor `/etc`.
///
/// # Errors
/// If the dockerd process cannot be found, or its configuration file cannot be read.
pub fn detect(paths: &Paths) -> Result<Option<TlsFiles>, DetectError> {
    let mut daemon = Dockerd::find(paths).map_err(DetectError::Process)?;
    daemon.config = daemon.read_config()?;

    // The paths are those of dockerd's mount namespace, which may not be ours.
    Ok(daemon.files().map(|files| TlsFiles {
        authority: files.authority.as_deref().map(dockerd_mounts::resolve),
        certificate: dockerd_mounts::resolve(&files.certificate),
        key: dockerd_mounts::resolve(&files.key),
    }))
}

impl Dockerd {
    /// Returns the TLS files, or `None` if TLS is off. Unspecified files get their default paths.
    fn files(&self) -> Option<TlsFiles> {
        let is_forced = self.flag("tls").is_some() && self.variable(TLS_VERIFY_VARIABLE).is_some();
        let has_tls = is_forced || self.switch("tls") == Some(true);

        // Any value of `tlsverify` enables TLS, even `--tlsverify=false`.
        let tlsverify = self.switch("tlsverify");
        if !has_tls && tlsverify.is_none() {
            return None;
        }

        // dockerd verifies client certificates unless that is explicitly disabled.
        let authority = match tlsverify {
            Some(false) => None,
            Some(true) | None => Some(self.file("tlscacert", "ca.pem")),
        };
        Some(TlsFiles {
            authority,
            certificate: self.file("tlscert", "cert.pem"),
            key: self.file("tlskey", "key.pem"),
        })
    }

    /// Returns the path that an option names, or else that of `default` in the default directory.
    fn file(&self, option: &str, default: &str) -> PathBuf {
        let named = self
            .option(option)
            .or_else(|| self.config.get(option)?.as_str());
        let path = match named {
            None | Some("") => self.default_dir().join(default),
            Some(path) => PathBuf::from(path),
        };
        Path::new(WORKING_DIR).join(path)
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
}

#[cfg(test)]
mod tests {
    use std::fs;

    use serde_json::Value;

    use super::*;

    fn daemon(line: &str, variables: &str) -> Dockerd {
        let args = |text: &str| text.split_whitespace().map(str::to_owned).collect();
        Dockerd {
            identity: String::new(),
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
    fn detection_fails_without_dockerd() {
        let dir = tempfile::tempdir().unwrap();
        let error = detect(&Paths::below(dir.path())).unwrap_err().to_string();
        assert!(error.contains("is not running"), "{error}");
        // Now the socket belongs to this test, which is not dockerd, and there is no PID file.
        fs::create_dir(dir.path().join("run")).unwrap();
        let socket = dir.path().join("run/docker.sock");
        let _listener = std::os::unix::net::UnixListener::bind(socket).unwrap();
        let error = detect(&Paths::below(dir.path())).unwrap_err().to_string();
        assert!(error.contains("expected dockerd"), "{error}");
    }
}
