//! The location of the Docker Engine API socket.

use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use crate::types::ParseError;

/// Default path of the Docker socket.
const DEFAULT_PATH: &str = "/run/docker.sock";

/// The host path of the Docker socket. Parsed from `unix:///PATH` or `/PATH`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DockerSocket(PathBuf);

impl DockerSocket {
    /// Returns the path on the host.
    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Default for DockerSocket {
    fn default() -> Self {
        Self(DEFAULT_PATH.into())
    }
}

impl fmt::Display for DockerSocket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "unix://{}", self.0.display())
    }
}

impl FromStr for DockerSocket {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let path = text.strip_prefix("unix://").unwrap_or(text);
        if !path.starts_with('/') || path.ends_with('/') {
            return Err(ParseError::new("a socket, as unix:///PATH or /PATH", text));
        }

        // `/var/run` is a symlink to `/run` on all current Docker hosts.
        match Path::new(path).strip_prefix("/var/run") {
            Ok(rest) => Ok(Self(Path::new("/run").join(rest))),
            Err(_) => Ok(Self(path.into())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sockets_use_docker_host_syntax() {
        let display = |text: &str| {
            text.parse::<DockerSocket>()
                .map(|socket| socket.to_string())
        };
        for text in ["unix:///var/run/docker.sock", "/run/docker.sock"] {
            assert_eq!(text.parse(), Ok(DockerSocket::default()), "{text}");
        }
        assert_eq!(display("/srv/d.sock").unwrap(), "unix:///srv/d.sock");
        for text in ["", "d.sock", "unix://d.sock", "/run/", "tcp://h:1"] {
            assert!(display(text).is_err(), "{text}");
        }
    }
}
