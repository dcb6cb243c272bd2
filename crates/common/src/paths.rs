//! The paths of files, directories and sockets on this host.

use std::path::{Path, PathBuf};

use crate::docker_socket::DockerSocket;

/// Environment variable that overrides the host's root directory, for tests.
pub const HOST_ROOT_VARIABLE: &str = "WEAVE_HOST_ROOT";

/// File name of the managed plugin's socket, as in the plugin manifest.
pub const MANAGED_SOCKET_NAME: &str = "weave.sock";

/// The path at which the managed plugin offers the `weave` command.
pub const COMMAND: &str = "/run/weave/bin/weave";

/// The directory for persistent state, relative to the root directory.
const STATE: &str = "var/lib/weave";

/// The path at which a snap sees the host's root directory. On the host itself, this directory is
/// empty (snapd, `cmd/snap-confine/mount-support.c`).
const SNAP_HOST_ROOT: &str = "var/lib/snapd/hostfs";

/// Resolves the host paths that the daemon and the CLI use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Paths {
    /// The host's root directory, or a temporary directory in tests.
    root: PathBuf,
    /// The directory for persistent state.
    state: PathBuf,
    /// The host path of the Docker socket, if it is not the default.
    docker_socket: Option<PathBuf>,
}

impl Paths {
    /// Returns the paths relative to `/`.
    pub fn of_host() -> Self {
        Self::below("/")
    }

    /// Returns the paths relative to an alternative root directory.
    pub fn below(root: impl Into<PathBuf>) -> Self {
        let root = root.into();

        // A plugin of Docker's snap shares `/run` with the host, but has a read-only `/var/lib`.
        let snap_host_root = root.join(SNAP_HOST_ROOT);
        let state = if snap_host_root.join("var/lib").is_dir() {
            snap_host_root.join(STATE)
        } else {
            root.join(STATE)
        };

        Self {
            root,
            state,
            docker_socket: None,
        }
    }

    /// Sets the Docker socket. `None` selects the default.
    #[must_use]
    pub fn with_docker_socket(mut self, socket: Option<&DockerSocket>) -> Self {
        let elsewhere = socket.filter(|socket| **socket != DockerSocket::default());
        self.docker_socket = elsewhere.map(|socket| socket.path().to_owned());
        self
    }

    /// Returns the runtime directory, `/run`.
    pub fn run(&self) -> PathBuf {
        self.root.join("run")
    }

    /// Returns the directory for persistent state, `/var/lib/weave`.
    ///
    /// The state is kept outside Docker, because after a reboot the daemon needs its peers before
    /// the Docker API is available.
    pub fn state(&self) -> PathBuf {
        self.state.clone()
    }

    /// Returns the daemon's control socket, which the CLI connects to.
    pub fn control_socket(&self) -> PathBuf {
        self.root.join("run/weave/control.sock")
    }

    /// Returns the directory in which the daemon caches the records of other hosts.
    pub fn peer_cache(&self) -> PathBuf {
        self.root.join("run/weave/peer-records")
    }

    /// Returns the file that holds the settings which the running dockerd has read from daemon.json.
    pub fn loaded_docker_config(&self) -> PathBuf {
        self.root.join("run/weave/loaded-docker-config")
    }

    /// Returns the file that the plugin's supervisor locks while it runs.
    pub fn supervisor_lock(&self) -> PathBuf {
        self.root.join("run/weave/supervisor.lock")
    }

    /// Returns the file that exists while containers wait for their start to be repeated.
    pub fn refused_starts(&self) -> PathBuf {
        self.root.join("run/weave/refused-starts")
    }

    /// Returns the file that holds the plugin's recent log output.
    pub fn plugin_log(&self) -> PathBuf {
        self.root.join("run/weave/log")
    }

    /// Returns the directory that has a subdirectory with a socket for each network's catalog.
    pub fn catalogs(&self) -> PathBuf {
        self.root.join("run/weave/catalog")
    }

    /// Returns the Docker Engine API socket, by default `/run/docker.sock`.
    pub fn docker_socket(&self) -> PathBuf {
        match &self.docker_socket {
            Some(named) => self.resolve(named),
            None => self.root.join("run/docker.sock"),
        }
    }

    /// Returns the directory in which Docker discovers legacy plugins.
    pub fn legacy_plugins(&self) -> PathBuf {
        self.root.join("run/docker/plugins")
    }

    /// Returns the socket of the managed plugin with this ID.
    ///
    /// Docker mounts the socket's directory into the plugin (moby,
    /// `daemon/pkg/plugin/manager_linux.go`).
    pub fn managed_socket(&self, plugin: &str) -> PathBuf {
        self.legacy_plugins().join(plugin).join(MANAGED_SOCKET_NAME)
    }

    /// Resolves a host path, such as one from a setting, against the root directory.
    pub fn resolve(&self, path: &Path) -> PathBuf {
        if let Ok(rest) = path.strip_prefix(Path::new("/").join(STATE)) {
            return self.state.join(rest);
        }
        if path.starts_with(&self.root) {
            return path.to_owned();
        }

        // `/var/run` is a symlink to `/run` on all current Docker hosts.
        let path = match path.strip_prefix("/var/run") {
            Ok(rest) => Path::new("run").join(rest),
            Err(_) => path.strip_prefix("/").unwrap_or(path).to_owned(),
        };
        self.root.join(path)
    }
}

/// Host paths of a TLS server's PEM files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsFiles {
    /// The CA certificate for verifying clients. `None` disables client authentication.
    pub authority: Option<PathBuf>,
    /// The server's certificate chain.
    pub certificate: PathBuf,
    /// The server's private key.
    pub key: PathBuf,
}

impl TlsFiles {
    /// Returns each file together with the flag that specifies it.
    pub fn named(&self) -> impl Iterator<Item = (&'static str, &PathBuf)> {
        let authority = self.authority.iter().map(|path| ("--tlscacert", path));
        let own = [("--tlscert", &self.certificate), ("--tlskey", &self.key)];
        authority.chain(own)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_paths_are_resolved_against_the_root() {
        let of = |root: &str, path: &str| Paths::below(root).resolve(Path::new(path));
        for path in ["/etc/weave/password", "/var/run/docker.sock"] {
            assert_eq!(of("/", path), Path::new(path));
        }
        assert_eq!(of("/t", "/etc/pw"), Path::new("/t/etc/pw"));
        assert_eq!(of("/t", "/var/run/pw"), Path::new("/t/run/pw"));
        assert_eq!(of("/t", "/t/run/pw"), Path::new("/t/run/pw"));
    }

    #[test]
    fn a_snap_keeps_its_state_on_the_host() {
        let root = tempfile::tempdir().unwrap();
        let host = root.path().join(SNAP_HOST_ROOT);
        std::fs::create_dir_all(&host).unwrap();
        assert_eq!(Paths::below(root.path()).state(), root.path().join(STATE));

        std::fs::create_dir_all(host.join("var/lib")).unwrap();
        let paths = Paths::below(root.path());
        assert_eq!(paths.state(), host.join(STATE));
        let password = paths.resolve(Path::new("/var/lib/weave/password"));
        assert_eq!(password, host.join(STATE).join("password"));
    }

    #[test]
    fn the_docker_socket_is_configurable() {
        let of = |named: &str| {
            let socket = named.parse().unwrap();
            Paths::of_host().with_docker_socket(Some(&socket))
        };
        assert_eq!(of("/var/run/docker.sock"), Paths::of_host());
        let elsewhere = of("unix:///srv/docker/d.sock").docker_socket();
        assert_eq!(elsewhere, Path::new("/srv/docker/d.sock"));
    }
}
