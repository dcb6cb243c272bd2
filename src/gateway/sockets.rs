//! Reserves the published ports on the host.
//!
//! The sockets never receive anything. They exist so that a conflict with a process or with Docker
//! is detected, whichever of the two comes first.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};

use socket2::{Domain, Type};
use thiserror::Error;

use super::label::Port;
use super::layout::Socket;
use crate::linux::ip_version::IpVersion;
use crate::policy::Protocol;

/// Where this host would like to open a port.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Wanted {
    /// The name of a container that asks for it.
    pub container: String,
    /// Whether a container of this host asks for it.
    pub is_local: bool,
    /// The versions of IP in which it is meant for all addresses.
    pub everywhere: BTreeSet<IpVersion>,
    /// The known addresses for which it is meant.
    pub addresses: BTreeSet<IpAddr>,
    /// Further addresses at which no process or local container may have it.
    pub must_be_free: BTreeSet<IpAddr>,
}

/// The addresses at which each port is reserved. The unspecified address stands for all but the
/// loopback addresses.
pub(super) type Reserved = BTreeMap<Port, BTreeSet<IpAddr>>;

/// The sockets that this daemon has bound, with one for each port of a range. Dropping a `T` closes
/// one.
#[derive(Debug)]
pub(super) struct Reservations<T>(BTreeMap<Port, BTreeMap<IpAddr, Vec<T>>>);

#[derive(Debug, Error)]
#[error("{address}: {source}")]
struct BindError {
    address: IpAddr,
    source: io::Error,
}

impl<T> Reservations<T> {
    pub(super) fn new() -> Self {
        Self(BTreeMap::new())
    }

    /// Binds the `wanted` ports, and closes all other sockets. Returns what is bound, and a
    /// description of each port that is not.
    pub(super) fn reserve(
        &mut self,
        wanted: &BTreeMap<Port, Wanted>,
        bind: impl Fn(Socket) -> io::Result<T>,
    ) -> (Reserved, Vec<String>) {
        self.0.retain(|port, _| wanted.contains_key(port));

        let (mut reserved, mut problems) = (Reserved::new(), Vec::new());
        for (port, one) in wanted {
            let before = self.0.remove(port).unwrap_or_default();
            let result = self
                .check_free(*port, wanted, &bind)
                .and_then(|()| self.reserve_port(*port, one, before, &bind));
            match result {
                Ok(addresses) => drop(reserved.insert(*port, addresses)),
                Err(error) => problems.push(format!(
                    "cannot publish port {port} of container {} at {error}",
                    one.container
                )),
            }
        }
        (reserved, problems)
    }

    /// Fails if a process or a local container has one of a port's numbers where it must be free.
    /// This is repeated while the port is open, because the other can come later.
    fn check_free(
        &self,
        port: Port,
        wanted: &BTreeMap<Port, Wanted>,
        bind: impl Fn(Socket) -> io::Result<T>,
    ) -> Result<(), BindError> {
        for &address in &wanted[&port].must_be_free {
            // These entries are for other hosts' containers too.
            let covering = [address, IpVersion::of(address).unspecified()];
            let mut shared = BTreeSet::new();
            for (other, bound) in &self.0 {
                if !wanted[other].is_local
                    && other.shares_number(&port)
                    && covering.iter().any(|own| bound.contains_key(own))
                {
                    shared.extend(other.numbers());
                }
            }

            for socket in sockets(port, address).filter(|s| !shared.contains(&s.port)) {
                bind(socket).map_err(|source| BindError { address, source })?;
            }
        }
        Ok(())
    }

    /// Binds a port at all wanted addresses or at none, so that a name of the host never leads to
    /// two different servers. Only loopback addresses are exempt, where DNS resolvers tend to be.
    fn reserve_port(
        &mut self,
        port: Port,
        wanted: &Wanted,
        mut before: BTreeMap<IpAddr, Vec<T>>,
        bind: impl Fn(Socket) -> io::Result<T>,
    ) -> Result<BTreeSet<IpAddr>, BindError> {
        let bind_all = |address| {
            let all: io::Result<Vec<T>> = sockets(port, address).map(&bind).collect();
            all.map_err(|source| BindError { address, source })
        };

        let mut bound = BTreeMap::new();
        let mut take = |address| {
            before
                .remove(&address)
                .map_or_else(|| bind_all(address), Ok)
        };
        for version in &wanted.everywhere {
            // If a process has it at any address, the known addresses tell at which.
            if let Ok(sockets) = take(version.unspecified()) {
                bound.insert(version.unspecified(), sockets);
            }
        }

        let mut addresses: BTreeSet<_> = bound.keys().copied().collect();
        let mut loopback_error = None;
        for &address in &wanted.addresses {
            if bound.contains_key(&IpVersion::of(address).unspecified()) {
                addresses.extend(Some(address).filter(IpAddr::is_loopback));
                continue;
            }

            match take(address) {
                Ok(sockets) => {
                    bound.insert(address, sockets);
                    addresses.insert(address);
                }
                Err(error) if address.is_loopback() => loopback_error = Some(error),
                Err(error) => return Err(error),
            }
        }

        if let Some(error) = loopback_error.filter(|_| addresses.is_empty()) {
            return Err(error);
        }
        self.0.insert(port, bound);
        Ok(addresses)
    }
}

/// Returns a socket for each of a port's numbers.
fn sockets(port: Port, address: IpAddr) -> impl Iterator<Item = Socket> {
    let first = Socket {
        address,
        protocol: port.protocol,
        port: port.first,
    };
    first.range(port)
}

/// Binds a socket that no other can share.
pub(super) fn bind(socket: Socket) -> io::Result<socket2::Socket> {
    let address = SocketAddr::new(socket.address, socket.port);
    let kind = match socket.protocol {
        Protocol::Tcp => Type::STREAM,
        Protocol::Udp => Type::DGRAM,
    };
    let bound = socket2::Socket::new(Domain::for_address(address), kind, None)?;

    // The address may be tentative, or about to move to this host.
    if address.is_ipv6() {
        bound.set_only_v6(true)?;
        bound.set_freebind_v6(true)?;
    } else {
        bound.set_freebind_v4(true)?;
    }

    // The closed connections of a previous server must not be in the way. Afterwards, the option
    // would let another socket share the port, because this one does not listen.
    bound.set_reuse_address(socket.protocol == Protocol::Tcp)?;
    bound.bind(&address.into())?;
    bound.set_reuse_address(false)?;
    Ok(bound)
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, UdpSocket};

    use super::*;
    use crate::linux::netns::tests::{in_namespace, sh};

    fn addresses(texts: &[&str]) -> BTreeSet<IpAddr> {
        texts.iter().map(|text| text.parse().unwrap()).collect()
    }

    fn everywhere() -> Wanted {
        Wanted {
            container: "web".to_owned(),
            is_local: true,
            everywhere: IpVersion::BOTH.into(),
            addresses: addresses(&["127.0.0.1", "192.0.2.1", "2001:db8::1"]),
            must_be_free: BTreeSet::new(),
        }
    }

    /// Returns the addresses at which the ports 80 and 81 are reserved, if a process has the second
    /// at `taken`.
    fn reserve(wanted: Wanted, taken: &str) -> Option<BTreeSet<IpAddr>> {
        let taken: IpAddr = taken.parse().unwrap();
        let bind = |socket: Socket| {
            let is_wildcard = taken.is_unspecified() || socket.address.is_unspecified();
            let overlaps = is_wildcard && taken.is_ipv4() == socket.address.is_ipv4();
            if socket.port == 81 && (overlaps || socket.address == taken) {
                return Err(io::ErrorKind::AddrInUse.into());
            }
            Ok(())
        };

        let wanted = [("80-81".parse().unwrap(), wanted)].into();
        let (reserved, problems) = Reservations::new().reserve(&wanted, bind);
        assert_eq!(reserved.len() + problems.len(), 1);
        reserved.into_values().next()
    }

    #[test]
    fn a_process_keeps_its_port_in_both_versions_of_ip() {
        for taken in ["0.0.0.0", "::", "192.0.2.1", "2001:db8::1"] {
            assert_eq!(reserve(everywhere(), taken), None, "{taken}");
        }

        let only_ipv6 = Wanted {
            everywhere: [IpVersion::V6].into(),
            must_be_free: addresses(&["192.0.2.1"]),
            ..Wanted::default()
        };
        assert_eq!(reserve(only_ipv6.clone(), "0.0.0.0"), None);
        assert_eq!(reserve(only_ipv6, "127.0.0.1"), Some(addresses(&["::"])));
    }

    #[test]
    fn a_process_at_a_loopback_address_leaves_the_others_free() {
        for (taken, expected) in [
            ("127.0.0.1", &["192.0.2.1", "::"][..]),
            ("127.0.0.53", &["127.0.0.1", "192.0.2.1", "::"]),
        ] {
            assert_eq!(reserve(everywhere(), taken), Some(addresses(expected)));
        }
    }

    #[test]
    #[ignore = "needs root"]
    fn a_remote_container_leaves_the_other_version_of_a_local_port_alone() {
        in_namespace(|| {
            let only = |version, free: &[&str], is_local| Wanted {
                is_local,
                everywhere: [version].into(),
                must_be_free: addresses(free),
                ..Wanted::default()
            };
            let ipv6: Port = "[::/0]:80-81/udp".parse().unwrap();
            let mut reservations = Reservations::new();
            let mut is_open = |is_ipv4_local| {
                let ipv4 = "0.0.0.0/0:80/udp".parse().unwrap();
                let wanted = BTreeMap::from([
                    (ipv4, only(IpVersion::V4, &[], is_ipv4_local)),
                    (ipv6, only(IpVersion::V6, &["192.0.2.1"], false)),
                ]);
                reservations.reserve(&wanted, bind);
                reservations.reserve(&wanted, bind).0.contains_key(&ipv6)
            };

            assert!(is_open(false));
            assert!(!is_open(true));
            assert!(is_open(false));

            let _process = UdpSocket::bind("0.0.0.0:81").unwrap();
            assert!(!is_open(false));
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn conflicts_show_in_both_directions() {
        in_namespace(|| {
            sh("ip link set lo up");
            let _tcp = TcpListener::bind("0.0.0.0:80").unwrap();
            let _udp = UdpSocket::bind("0.0.0.0:80").unwrap();

            let wanted = ["80", "80/udp", "81", "81/udp"];
            let wanted = wanted.map(|port| (port.parse().unwrap(), everywhere()));
            let mut reservations = Reservations::new();
            let (reserved, problems) = reservations.reserve(&wanted.into(), bind);
            assert_eq!((reserved.len(), problems.len()), (2, 2));

            assert!(TcpListener::bind("127.0.0.1:81").is_err());
            assert!(UdpSocket::bind("[::]:81").is_err());
        });
    }
}
