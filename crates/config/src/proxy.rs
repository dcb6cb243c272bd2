//! The addresses of the Docker API proxy.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::str::FromStr;

use weave_common::types::{ParseError, as_text};

/// Default TCP port of the proxy, as in Weave Net 2.x.
const PORT: u16 = 12375;

/// Default socket of the proxy, as in Weave Net 2.x.
const SOCKET: &str = "/var/run/weave/weave.sock";

/// A second name of the default socket, in a directory that containers can bind-mount. The
/// directory holds nothing else and is never removed, not even by `weave reset`.
pub const DEDICATED_PROXY_SOCKET: &str = "/var/run/weave-proxy/weave.sock";

/// A listen address of the proxy, in `DOCKER_HOST` syntax.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProxyAddress {
    /// A Unix socket.
    Unix(PathBuf),
    /// A TCP address.
    Tcp(SocketAddr),
}

#[cfg(feature = "schema")]
weave_common::scalar_schemas!(ProxyAddress: "string");

impl Default for ProxyAddress {
    fn default() -> Self {
        Self::Unix(SOCKET.into())
    }
}

impl ProxyAddress {
    /// Returns whether this is a TCP address.
    #[must_use]
    pub const fn is_tcp(&self) -> bool {
        matches!(self, Self::Tcp(_))
    }

    /// Returns whether both addresses are equal, given that `/var/run` is a symlink to `/run`.
    #[must_use]
    pub fn is_same(&self, other: &Self) -> bool {
        let normalised = |address: &Self| address.to_string().replace("///var/run/", "///run/");
        normalised(self) == normalised(other)
    }

    /// Returns the listen address for clients whose `DOCKER_HOST` is `docker`, or `None` if that is
    /// not a TCP address.
    ///
    /// The proxy uses its default port, on loopback if `docker` is a loopback address and on all
    /// interfaces otherwise.
    #[must_use]
    pub fn for_docker_host(docker: &str) -> Option<Self> {
        let text = docker.strip_prefix("tcp://")?;
        let ip = match text.parse() {
            Ok(Self::Tcp(address)) if address.ip().is_loopback() => address.ip(),
            Ok(Self::Tcp(address)) if address.is_ipv6() => Ipv6Addr::UNSPECIFIED.into(),
            _ => Ipv4Addr::UNSPECIFIED.into(),
        };
        Some(Self::Tcp(SocketAddr::new(ip, PORT)))
    }

    /// Returns the address that a local client connects to, replacing a wildcard with loopback.
    #[must_use]
    pub fn for_local_client(self) -> Self {
        match self {
            Self::Tcp(mut address) if address.ip().is_unspecified() => {
                address.set_ip(match address.ip() {
                    IpAddr::V4(_) => Ipv4Addr::LOCALHOST.into(),
                    IpAddr::V6(_) => Ipv6Addr::LOCALHOST.into(),
                });
                Self::Tcp(address)
            }
            address => address,
        }
    }
}

impl fmt::Display for ProxyAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unix(path) => write!(f, "unix://{}", path.display()),
            Self::Tcp(address) => write!(f, "tcp://{address}"),
        }
    }
}

impl FromStr for ProxyAddress {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let address = match text.strip_prefix("unix://").or(text.strip_prefix("unix:")) {
            Some(path) if path.starts_with('/') && !path.ends_with('/') => {
                Some(Self::Unix(path.into()))
            }
            Some(_) => None,
            None => parse_tcp(text.strip_prefix("tcp://").unwrap_or(text)).map(Self::Tcp),
        };

        let expected = "unix:///PATH, or tcp://IP[:PORT] with an address of this host";
        address.ok_or_else(|| ParseError::new(expected, text))
    }
}

as_text!(ProxyAddress);

/// Parses `IP[:PORT]`, `localhost[:PORT]`, or `:PORT` for all addresses.
fn parse_tcp(text: &str) -> Option<SocketAddr> {
    if let Ok(address) = text.parse() {
        return Some(address);
    }
    if let Ok(ip) = text.trim_matches(['[', ']']).parse() {
        return Some(SocketAddr::new(ip, PORT));
    }

    let (host, port) = text.split_once(':').unwrap_or((text, ""));
    let ip = match host {
        "localhost" => Ipv4Addr::LOCALHOST,
        "" if text.contains(':') => Ipv4Addr::UNSPECIFIED,
        _ => return None,
    };
    let port = match port {
        "" => PORT,
        port => port.parse().ok()?,
    };
    Some((ip, port).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_use_docker_host_syntax() {
        for (text, display) in [
            (
                "unix:///run/weave/weave.sock",
                "unix:///run/weave/weave.sock",
            ),
            ("tcp://127.0.0.1:2375", "tcp://127.0.0.1:2375"),
            ("tcp://127.0.0.1", "tcp://127.0.0.1:12375"),
            ("tcp://:12375", "tcp://0.0.0.0:12375"),
            ("localhost", "tcp://127.0.0.1:12375"),
            ("tcp://[::1]:2375", "tcp://[::1]:2375"),
            ("[::1]", "tcp://[::1]:12375"),
        ] {
            let address: ProxyAddress = text.parse().unwrap();
            assert_eq!(address.to_string(), display);
        }
        for text in [
            "",
            "unix://",
            "unix://x",
            "unix:///x/",
            "tcp://",
            "example:1",
            "tcp://:x",
        ] {
            assert!(text.parse::<ProxyAddress>().is_err(), "{text}");
        }
    }

    #[test]
    fn the_listen_address_is_derived_from_docker_host() {
        let for_docker_host =
            |docker| ProxyAddress::for_docker_host(docker).map(|address| address.to_string());
        assert_eq!(for_docker_host(""), None);
        assert_eq!(for_docker_host("unix:///run/docker.sock"), None);
        for (docker, proxy) in [
            ("tcp://127.0.0.1:2375", "tcp://127.0.0.1:12375"),
            ("tcp://localhost:2375", "tcp://127.0.0.1:12375"),
            ("tcp://[::1]:2375", "tcp://[::1]:12375"),
            ("tcp://host1:2376", "tcp://0.0.0.0:12375"),
            ("tcp://192.0.2.1:2376", "tcp://0.0.0.0:12375"),
        ] {
            assert_eq!(for_docker_host(docker).as_deref(), Some(proxy), "{docker}");
        }
    }

    #[test]
    fn local_clients_use_loopback_for_wildcard_addresses() {
        let client = |text: &str| {
            text.parse::<ProxyAddress>()
                .unwrap()
                .for_local_client()
                .to_string()
        };
        assert_eq!(client("tcp://0.0.0.0:1"), "tcp://127.0.0.1:1");
        assert_eq!(client("tcp://[::]:1"), "tcp://[::1]:1");
        assert_eq!(client("tcp://192.0.2.1:1"), "tcp://192.0.2.1:1");
    }
}
