//! Reserves the published ports on the host.
//!
//! The sockets never receive anything. They exist so that a conflict with a process or with Docker
//! is detected, whichever of the two comes first. They [outlive the daemon](fd_store), so that no
//! process can take a port during a restart.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::io;
use std::net::{IpAddr, Shutdown, SocketAddr};

use socket2::{Domain, Type};
use thiserror::Error;
use weave_linux::fd_store::{self, Stored};
use weave_linux::ip_version::IpVersion;
use weave_policy::Protocol;

use super::label::PublishedPort;
use super::layout::Socket;

/// The kind of the sockets in the file descriptor store.
const KIND: &str = "port";

/// The addresses at which this host should reserve a port.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Wanted {
    /// The name of a container that publishes the port.
    pub container: String,
    /// Whether a local container publishes the port.
    pub is_local: bool,
    /// The IP versions for which to bind the wildcard address.
    pub everywhere: BTreeSet<IpVersion>,
    /// The specific addresses at which to open the port.
    pub addresses: BTreeSet<IpAddr>,
    /// The addresses that are skipped while a process has the port there, like those of loopback.
    pub optional: BTreeSet<IpAddr>,
    /// Further addresses at which no process or local container may use the port.
    pub must_be_free: BTreeSet<IpAddr>,
}

/// The addresses at which each port is reserved. The unspecified address stands for all but the
/// loopback addresses.
pub(super) type Reserved = BTreeMap<PublishedPort, BTreeSet<IpAddr>>;

/// The sockets that this daemon has bound, with one for each port of a range.
#[derive(Debug)]
pub(super) struct Reservations<B: Binder> {
    binder: B,
    bound: BTreeMap<PublishedPort, BTreeMap<IpAddr, Vec<B::Reservation>>>,
    /// The sockets of the previous daemon, until the first call to [`reserve`](Self::reserve).
    inherited: BTreeMap<Socket, B::Reservation>,
}

/// The source of sockets.
pub(super) trait Binder {
    /// A socket, which is closed when this is dropped.
    type Reservation: Debug;

    /// Binds a socket.
    fn bind(&self, socket: Socket) -> io::Result<Self::Reservation>;

    /// Fails if a socket could not be bound.
    fn check(&self, socket: Socket) -> io::Result<()>;
}

/// Binds the sockets of this host.
#[derive(Debug)]
pub(super) struct HostBinder;

/// An error at the first address that could not be bound.
#[derive(Debug, Error)]
#[error("{address}: {source}")]
pub(super) struct BindError {
    address: IpAddr,
    pub source: io::Error,
}

/// A port that could not be reserved.
#[derive(Debug)]
pub(super) struct Unbound {
    pub port: PublishedPort,
    /// The name of a container that publishes the port.
    pub container: String,
    pub error: BindError,
}

impl Reservations<HostBinder> {
    /// Takes over the sockets of the previous daemon.
    pub(super) fn inherit() -> Self {
        let mut inherited = BTreeMap::new();
        for stored in fd_store::take(KIND) {
            let protocol = match stored.socket.r#type() {
                Ok(Type::STREAM) => Protocol::Tcp,
                _ => Protocol::Udp,
            };
            if let Some(address) = fd_store::address_of(&stored.socket) {
                inherited.insert(Socket::at(address, protocol), stored);
            }
        }
        Self {
            binder: HostBinder,
            bound: BTreeMap::new(),
            inherited,
        }
    }
}

impl<B: Binder> Reservations<B> {
    /// Binds the `wanted` ports, and closes all other sockets. Returns the reserved addresses, and
    /// each port that could not be bound.
    pub(super) fn reserve(
        &mut self,
        wanted: &BTreeMap<PublishedPort, Wanted>,
    ) -> (Reserved, Vec<Unbound>) {
        self.bound.retain(|port, _| wanted.contains_key(port));

        let (mut reserved, mut problems) = (Reserved::new(), Vec::new());
        for (port, one) in wanted {
            let before = self.bound.remove(port).unwrap_or_default();
            let result = self
                .check_free(*port, wanted)
                .and_then(|()| self.reserve_port(*port, one, before));
            match result {
                Ok(addresses) => drop(reserved.insert(*port, addresses)),
                Err(error) => problems.push(Unbound {
                    port: *port,
                    container: one.container.clone(),
                    error,
                }),
            }
        }
        // A bind may have conflicted with an unwanted inherited socket. Close these sockets and
        // retry.
        let had_leftovers = !self.inherited.is_empty();
        self.inherited.clear();
        if had_leftovers && !problems.is_empty() {
            return self.reserve(wanted);
        }
        (reserved, problems)
    }

    /// Fails if a process or a local container uses the port at an address in
    /// [`Wanted::must_be_free`]. The check is repeated while the port is open, because a conflict
    /// can arise later.
    fn check_free(
        &self,
        port: PublishedPort,
        wanted: &BTreeMap<PublishedPort, Wanted>,
    ) -> Result<(), BindError> {
        for &address in &wanted[&port].must_be_free {
            // Our own reservations for other remote containers are not conflicts.
            let covering = [address, IpVersion::of(address).unspecified()];
            let mut shared = BTreeSet::new();
            for (other, bound) in &self.bound {
                if other.shares_number(&port)
                    && !wanted[other].is_local
                    && covering.iter().any(|own| bound.contains_key(own))
                {
                    shared.extend(other.numbers());
                }
            }

            for socket in sockets(port, address).filter(|s| !shared.contains(&s.port)) {
                // Skip inherited sockets; the next pass assigns them to entries.
                let is_inherited =
                    |address| self.inherited.contains_key(&Socket { address, ..socket });
                if !covering.into_iter().any(is_inherited) {
                    self.binder
                        .check(socket)
                        .map_err(|source| BindError { address, source })?;
                }
            }
        }
        Ok(())
    }

    /// Binds a port at all wanted addresses or at none, so that a name of the host never leads to
    /// two different servers. Only loopback and [optional](Wanted::optional) addresses are exempt,
    /// because stub resolvers often listen there.
    fn reserve_port(
        &mut self,
        port: PublishedPort,
        wanted: &Wanted,
        mut before: BTreeMap<IpAddr, Vec<B::Reservation>>,
    ) -> Result<BTreeSet<IpAddr>, BindError> {
        // A wildcard that is no longer wanted would block the specific addresses.
        before.retain(|address, _| {
            !address.is_unspecified() || wanted.everywhere.contains(&IpVersion::of(*address))
        });

        let mut bind = |socket| match self.inherited.remove(&socket) {
            Some(inherited) => Ok(inherited),
            None => self.binder.bind(socket),
        };
        let mut bind_all = |address| {
            let all: io::Result<Vec<_>> = sockets(port, address).map(&mut bind).collect();
            all.map_err(|source| BindError { address, source })
        };

        let mut bound = BTreeMap::new();
        let mut take = |address| {
            before
                .remove(&address)
                .map_or_else(|| bind_all(address), Ok)
        };
        for version in &wanted.everywhere {
            // The wildcard bind fails if a process uses the port at any address. Binding each known
            // address below then identifies the conflict.
            if let Ok(sockets) = take(version.unspecified()) {
                bound.insert(version.unspecified(), sockets);
            }
        }

        let mut addresses: BTreeSet<_> = bound.keys().copied().collect();
        let mut exempt_error = None;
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
                Err(error) if address.is_loopback() || wanted.optional.contains(&address) => {
                    exempt_error = Some(error)
                }
                Err(error) => return Err(error),
            }
        }

        if let Some(error) = exempt_error.filter(|_| addresses.is_empty()) {
            return Err(error);
        }
        self.bound.insert(port, bound);
        Ok(addresses)
    }
}

impl Binder for HostBinder {
    type Reservation = Stored<socket2::Socket>;

    fn bind(&self, socket: Socket) -> io::Result<Self::Reservation> {
        let is_tcp = socket.protocol == Protocol::Tcp;
        let socket = bind(socket)?;

        // The kernel caches that the port was bound with `SO_REUSEADDR`. Listening briefly clears
        // that flag.
        if is_tcp {
            socket.set_reuse_address(true)?;
            socket.listen(0)?;
            socket.shutdown(Shutdown::Read)?;
            socket.set_reuse_address(false)?;
        }

        let entry = fd_store::add(KIND, &socket);
        Ok(Stored { socket, entry })
    }

    fn check(&self, socket: Socket) -> io::Result<()> {
        bind(socket).map(drop)
    }
}

/// Returns a socket for each of a port's numbers.
fn sockets(port: PublishedPort, address: IpAddr) -> impl Iterator<Item = Socket> {
    let first = Socket {
        address,
        protocol: port.protocol,
        port: port.first,
    };
    first.range(port)
}

/// Binds a socket for exclusive use.
fn bind(socket: Socket) -> io::Result<socket2::Socket> {
    // The descriptor store may still hold a socket that another entry has just released.
    fd_store::wait_for_removals();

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

    // `SO_REUSEADDR` ignores a previous server's connections in `TIME_WAIT`. Clear it after
    // binding, because it would let another socket share a port on which nothing listens.
    bound.set_reuse_address(socket.protocol == Protocol::Tcp)?;
    bound.bind(&address.into())?;
    bound.set_reuse_address(false)?;
    Ok(bound)
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, UdpSocket};

    use weave_linux::testing::{in_namespace, sh};

    use super::*;

    fn addresses(texts: &[&str]) -> BTreeSet<IpAddr> {
        texts.iter().map(|text| text.parse().unwrap()).collect()
    }

    fn everywhere() -> Wanted {
        Wanted {
            container: "web".to_owned(),
            is_local: true,
            everywhere: IpVersion::BOTH.into(),
            addresses: addresses(&["127.0.0.1", "192.0.2.1", "2001:db8::1"]),
            ..Wanted::default()
        }
    }

    impl<F: Fn(Socket) -> io::Result<()>> Binder for F {
        type Reservation = ();

        fn bind(&self, socket: Socket) -> io::Result<()> {
            self(socket)
        }

        fn check(&self, socket: Socket) -> io::Result<()> {
            self(socket)
        }
    }

    impl<B: Binder> Reservations<B> {
        pub(crate) fn new(binder: B) -> Self {
            Self {
                binder,
                bound: BTreeMap::new(),
                inherited: BTreeMap::new(),
            }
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
        let (reserved, problems) = Reservations::new(bind).reserve(&wanted);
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
    fn a_process_at_an_optional_address_leaves_the_others_free() {
        let mut wanted = everywhere();
        wanted.optional = addresses(&["192.0.2.1"]);
        assert_eq!(
            reserve(wanted, "192.0.2.1"),
            Some(addresses(&["127.0.0.1", "::"]))
        );
    }

    #[test]
    fn inherited_sockets_are_used_once() {
        let mut reservations = Reservations::new(|_| Err(io::ErrorKind::AddrInUse.into()));
        let [first, second]: [PublishedPort; 2] = ["80", "81"].map(|port| port.parse().unwrap());
        for port in [first, second] {
            for address in IpVersion::BOTH.map(IpVersion::unspecified) {
                reservations
                    .inherited
                    .extend(sockets(port, address).map(|socket| (socket, ())));
            }
        }

        let mut wanted = BTreeMap::from([(first, everywhere())]);
        assert!(reservations.reserve(&wanted).0.keys().eq([&first]));
        wanted.insert(second, everywhere());
        assert!(reservations.reserve(&wanted).0.keys().eq([&first]));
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
            let ipv6: PublishedPort = "[::/0]:80-81/udp".parse().unwrap();
            let mut reservations = Reservations::inherit();
            let mut is_open = |is_ipv4_local| {
                let ipv4 = "0.0.0.0/0:80/udp".parse().unwrap();
                let wanted = BTreeMap::from([
                    (ipv4, only(IpVersion::V4, &[], is_ipv4_local)),
                    (ipv6, only(IpVersion::V6, &["192.0.2.1"], false)),
                ]);
                reservations.reserve(&wanted);
                reservations.reserve(&wanted).0.contains_key(&ipv6)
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
            let mut reservations = Reservations::inherit();
            let (reserved, problems) = reservations.reserve(&wanted.into());
            assert_eq!((reserved.len(), problems.len()), (2, 2));

            assert!(TcpListener::bind("127.0.0.1:81").is_err());
            assert!(UdpSocket::bind("[::]:81").is_err());
        });
    }
}
