//! The addresses of the Docker API proxy.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::str::FromStr;

use crate::types::{ParseError, as_text};

/// The port of the proxy, which was Weave Net's.
const PORT: u16 = 12375;

/// The socket of the proxy, which was Weave Net's.
const SOCKET: &str = "/var/run/weave/weave.sock";

/// A second name of the default socket, in a directory that containers can bind-mount. The
/// directory holds nothing else and is never removed, not even by `weave reset`.
pub const DEDICATED_PROXY_SOCKET: &str = "/var/run/weave-proxy/weave.sock";

/// Where the proxy listens, written as in `DOCKER_HOST`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProxyAddress {
    /// A socket in the file system.
    Unix(PathBuf),
    /// A TCP address.
    Tcp(SocketAddr),
}

impl Default for ProxyAddress {
    fn default() -> Self {
        Self::Unix(SOCKET.into())
    }
}

impl ProxyAddress {
    /// Whether the address is a TCP address.
    #[must_use]
    pub const fn is_tcp(&self) -> bool {
        matches!(self, Self::Tcp(_))
    }

    /// Whether both addresses are equal, given that `/var/run` is a symlink to `/run`.
    #[must_use]
    pub fn is_same(&self, other: &Self) -> bool {
        let normalized = |address: &Self| address.to_string().replace("///var/run/", "///run/");
        normalized(self) == normalized(other)
    }

    /// Where the proxy is to be for clients that reach Docker at this address: on its own port, on
    /// this host alone where Docker is.
    #[must_use]
    pub fn beside(docker: &str) -> Option<Self> {
        let text = docker.strip_prefix("tcp://")?;
        let any = Ipv4Addr::UNSPECIFIED.into();
        let ip = match text.parse() {
            Ok(Self::Tcp(address)) if address.ip().is_loopback() => address.ip(),
            Ok(Self::Tcp(address)) if address.is_ipv6() => Ipv6Addr::UNSPECIFIED.into(),
            _ => any,
        };
        Some(Self::Tcp(SocketAddr::new(ip, PORT)))
    }

    /// The address at which a client on this host reaches the proxy: a loopback address in place of an unspecified one.
    #[must_use]
    pub fn of_client(self) -> Self {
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
        let error = || {
            ParseError::new(
                "unix:///PATH below /run, or tcp://ADDRESS[:PORT] with an address of this host",
                text,
            )
        };
        if let Some(path) = text.strip_prefix("unix://").or(text.strip_prefix("unix:")) {
            return match path.starts_with('/') && !path.ends_with('/') {
                true => Ok(Self::Unix(path.into())),
                false => Err(error()),
            };
        }
        let text = text.strip_prefix("tcp://").unwrap_or(text);
        if let Ok(address) = text.parse::<SocketAddr>() {
            return Ok(Self::Tcp(address));
        }
        if let Ok(ip) = text.trim_matches(['[', ']']).parse::<IpAddr>() {
            return Ok(Self::Tcp(SocketAddr::new(ip, PORT)));
        }
        let (host, port) = text.split_once(':').unwrap_or((text, ""));
        let port = match port {
            "" => PORT,
            port => port.parse().map_err(|_| error())?,
        };
        match host {
            "localhost" => Ok(Self::Tcp((Ipv4Addr::LOCALHOST, port).into())),
            "" if text.contains(':') => Ok(Self::Tcp((Ipv4Addr::UNSPECIFIED, port).into())),
            _ => Err(error()),
        }
    }
}

as_text!(ProxyAddress);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_written_as_for_docker() {
        for (text, shown) in [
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
            assert_eq!(address.to_string(), shown);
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
    fn the_proxy_is_where_clients_reach_docker() {
        let beside = |docker| ProxyAddress::beside(docker).map(|address| address.to_string());
        assert_eq!(beside(""), None);
        assert_eq!(beside("unix:///run/docker.sock"), None);
        for (docker, proxy) in [
            ("tcp://127.0.0.1:2375", "tcp://127.0.0.1:12375"),
            ("tcp://localhost:2375", "tcp://127.0.0.1:12375"),
            ("tcp://[::1]:2375", "tcp://[::1]:12375"),
            ("tcp://host1:2376", "tcp://0.0.0.0:12375"),
            ("tcp://192.0.2.1:2376", "tcp://0.0.0.0:12375"),
        ] {
            assert_eq!(beside(docker).as_deref(), Some(proxy), "{docker}");
        }
    }

    #[test]
    fn a_client_of_this_host_is_told_an_address_that_it_can_reach() {
        let client = |text: &str| {
            text.parse::<ProxyAddress>()
                .unwrap()
                .of_client()
                .to_string()
        };
        assert_eq!(client("tcp://0.0.0.0:1"), "tcp://127.0.0.1:1");
        assert_eq!(client("tcp://[::]:1"), "tcp://[::1]:1");
        assert_eq!(client("tcp://192.0.2.1:1"), "tcp://192.0.2.1:1");
    }
}
