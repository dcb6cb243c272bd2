//! Reserves the published ports on the host.
//!
//! The sockets never receive anything. They exist so that a conflict with a process or with Docker
//! is detected, whichever of the two comes first.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use socket2::{Domain, Type};
use thiserror::Error;

use super::layout::Socket;
use crate::policy::{Protocol, Traffic};

/// How long a port is left to the process that has had it. This must cover the restart of a server,
/// and the time by which it starts later than this daemon at boot.
const GRACE_PERIOD: Duration = Duration::from_secs(60);

/// The sockets that this daemon has bound, and those that others have. Dropping a `T` closes one.
#[derive(Debug)]
pub(super) struct Reservations<T> {
    bound: BTreeMap<Socket, T>,
    /// The sockets of other processes, each with the end of its grace period.
    occupied: BTreeMap<Socket, Instant>,
}

#[derive(Debug, Error)]
enum ReserveError {
    #[error(transparent)]
    Bind(#[from] io::Error),
    #[error(
        "the process that has had it may be restarting, so it stays free for {} s",
        GRACE_PERIOD.as_secs()
    )]
    GracePeriod,
}

impl<T> Reservations<T> {
    /// Starts the grace period of the sockets that a previous daemon has found
    /// [occupied](Self::occupied).
    pub(super) fn new(occupied: &BTreeSet<Socket>, now: Instant) -> Self {
        Self {
            bound: BTreeMap::new(),
            occupied: occupied.iter().map(|s| (*s, now + GRACE_PERIOD)).collect(),
        }
    }

    /// Binds the `wanted` sockets, which come with the names of their containers. Returns those
    /// that are bound, and a description of each port that is not.
    pub(super) fn reserve(
        &mut self,
        wanted: &BTreeMap<Socket, String>,
        bind: impl Fn(Socket) -> io::Result<T>,
        now: Instant,
    ) -> (BTreeSet<Socket>, Vec<String>) {
        let vacated = self.check_occupied(wanted, &bind, now);

        let mut failures = BTreeMap::<_, Vec<_>>::new();
        for (socket, container) in wanted {
            if self.bound.contains_key(socket) {
                continue;
            }

            let port = Traffic::Port(socket.protocol, socket.port);
            let result = if vacated.contains(&port) {
                Err(ReserveError::GracePeriod)
            } else {
                self.try_bind(*socket, &bind, now)
            };
            if let Err(error) = result {
                let addresses = failures.entry((port, container, error.to_string()));
                addresses.or_default().push(socket.address.to_string());
            }
        }

        let mut problems = Vec::new();
        for ((port, container, error), addresses) in failures {
            problems.push(format!(
                "cannot publish port {port} of container {container} at {}: {error}",
                addresses.join(", ")
            ));
        }
        let bound = wanted.keys().filter(|s| self.bound.contains_key(s));
        (bound.copied().collect(), problems)
    }

    /// Closes all other sockets. The host must have stopped passing on their packets.
    pub(super) fn retain(&mut self, wanted: &BTreeSet<Socket>) {
        self.bound.retain(|socket, _| wanted.contains(socket));
    }

    /// Returns the wanted sockets that other processes have, or have had within the grace period.
    pub(super) fn occupied(&self) -> BTreeSet<Socket> {
        self.occupied.keys().copied().collect()
    }

    /// Binds a socket, or starts its grace period if another process has it.
    fn try_bind(
        &mut self,
        socket: Socket,
        bind: impl Fn(Socket) -> io::Result<T>,
        now: Instant,
    ) -> Result<(), ReserveError> {
        let result = bind(socket);
        if result.as_ref().is_err_and(is_in_use) {
            self.occupied.insert(socket, now + GRACE_PERIOD);
        }

        self.bound.insert(socket, result?);
        Ok(())
    }

    /// Extends or ends the grace periods, and returns the ports whose processes may be restarting.
    ///
    /// Such a port must stay free at all addresses. The process may bind the unspecified address,
    /// and the host may have got another address since.
    fn check_occupied(
        &mut self,
        wanted: &BTreeMap<Socket, String>,
        bind: impl Fn(Socket) -> io::Result<T>,
        now: Instant,
    ) -> BTreeSet<Traffic> {
        let mut vacated = BTreeSet::new();
        for (socket, until) in &mut self.occupied {
            if wanted.contains_key(socket) && bind(*socket).is_err_and(|e| is_in_use(&e)) {
                *until = now + GRACE_PERIOD;
            } else if now < *until {
                vacated.insert(Traffic::Port(socket.protocol, socket.port));
            }
        }

        self.occupied.retain(|_, until| now < *until);
        vacated
    }
}

/// Binds a socket that no other can share.
pub(super) fn bind(socket: Socket) -> io::Result<socket2::Socket> {
    let address = SocketAddr::new(socket.address, socket.port);
    let kind = match socket.protocol {
        Protocol::Tcp => Type::STREAM,
        Protocol::Udp => Type::DGRAM,
    };
    let bound = socket2::Socket::new(Domain::for_address(address), kind, None)?;

    // A new IPv6 address is tentative for a second.
    if address.is_ipv6() {
        bound.set_freebind_v6(true)?;
    }

    // The closed connections of a previous server must not be in the way. Afterwards, the option
    // would let another socket share the port, because this one does not listen.
    bound.set_reuse_address(socket.protocol == Protocol::Tcp)?;
    bound.bind(&address.into())?;
    bound.set_reuse_address(false)?;
    Ok(bound)
}

fn is_in_use(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::AddrInUse
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, UdpSocket};

    use super::*;
    use crate::linux::netns::tests::{in_namespace, sh};

    fn socket(host: u8, protocol: Protocol, port: u16) -> Socket {
        Socket {
            address: [127, 0, 0, host].into(),
            protocol,
            port,
        }
    }

    /// Returns TCP port 80 at the addresses with these last bytes.
    fn wanted(hosts: &[u8]) -> BTreeMap<Socket, String> {
        let sockets = hosts.iter().map(|host| socket(*host, Protocol::Tcp, 80));
        sockets.map(|socket| (socket, "web".to_owned())).collect()
    }

    fn in_use(_: Socket) -> io::Result<()> {
        Err(io::ErrorKind::AddrInUse.into())
    }

    fn free(_: Socket) -> io::Result<()> {
        Ok(())
    }

    /// Returns reservations that have found the port occupied at the address 1.
    fn after_a_conflict(now: Instant) -> Reservations<()> {
        let mut reservations = Reservations::new(&BTreeSet::new(), now);
        let (bound, problems) = reservations.reserve(&wanted(&[1]), in_use, now);
        assert!(bound.is_empty());
        assert!(problems[0].ends_with("80/tcp of container web at 127.0.0.1: address in use"));
        reservations
    }

    #[test]
    fn a_process_keeps_its_port_while_it_restarts() {
        let mut now = Instant::now();
        let mut reservations = after_a_conflict(now);

        for _ in 0..3 {
            now += GRACE_PERIOD * 10;
            reservations.reserve(&wanted(&[1]), in_use, now);
            let later = now + GRACE_PERIOD / 2;
            let (bound, problems) = reservations.reserve(&wanted(&[1]), free, later);
            assert!(bound.is_empty());
            assert!(problems[0].contains("may be restarting"));
        }

        now += GRACE_PERIOD;
        assert_eq!(reservations.reserve(&wanted(&[1]), free, now).0.len(), 1);
        assert!(reservations.occupied().is_empty());
    }

    #[test]
    fn a_process_keeps_its_port_after_a_reboot_with_another_address() {
        let mut now = Instant::now();
        let stored = after_a_conflict(now).occupied();

        now += GRACE_PERIOD * 10;
        let mut reservations = Reservations::new(&stored, now);
        assert!(reservations.reserve(&wanted(&[2]), free, now).0.is_empty());
    }

    #[test]
    fn a_process_at_one_address_leaves_the_others_free() {
        let now = Instant::now();
        let [first, second] = [1, 2].map(|host| socket(host, Protocol::Tcp, 80));
        let bind = |socket| {
            if socket == first {
                in_use(socket)
            } else {
                free(socket)
            }
        };

        let (bound, _) = after_a_conflict(now).reserve(&wanted(&[1, 2]), bind, now);
        assert_eq!(bound, [second].into());
    }

    #[test]
    fn a_port_that_no_label_wants_is_forgotten() {
        let now = Instant::now();
        let mut reservations = after_a_conflict(now);

        reservations.reserve(&wanted(&[]), in_use, now + GRACE_PERIOD);
        assert!(reservations.occupied().is_empty());
    }

    #[test]
    #[cfg_attr(not(feature = "root-tests"), ignore = "needs root")]
    fn conflicts_show_in_both_directions() {
        in_namespace(|| {
            sh("ip link set lo up");
            let _tcp = TcpListener::bind("0.0.0.0:80").unwrap();
            let _udp = UdpSocket::bind("0.0.0.0:80").unwrap();

            let mut reserved = Vec::new();
            for protocol in [Protocol::Tcp, Protocol::Udp] {
                assert!(is_in_use(&bind(socket(1, protocol, 80)).unwrap_err()));
                reserved.push(bind(socket(1, protocol, 81)).unwrap());
            }

            assert!(TcpListener::bind("0.0.0.0:81").is_err());
            assert!(UdpSocket::bind("0.0.0.0:81").is_err());
        });
    }
}
