//! Reserves the published ports on the host.
//!
//! The sockets never receive anything. They exist so that a conflict with a process or with Docker
//! is detected, whichever of the two comes first.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;

use socket2::{Domain, Type};

use super::layout::Socket;
use crate::policy::{Protocol, Traffic};

/// The sockets that this daemon has bound.
#[derive(Debug, Default)]
pub(super) struct Reservations(BTreeMap<Socket, socket2::Socket>);

impl Reservations {
    /// Binds the `wanted` sockets, which come with the names of their containers. Returns those
    /// that are bound, and a description of each port that is not.
    pub(super) fn reserve(
        &mut self,
        wanted: &BTreeMap<Socket, String>,
    ) -> (BTreeSet<Socket>, Vec<String>) {
        let mut failures = BTreeMap::<_, Vec<_>>::new();
        for (socket, container) in wanted {
            if self.0.contains_key(socket) {
                continue;
            }
            match bind(*socket) {
                Ok(bound) => drop(self.0.insert(*socket, bound)),
                Err(error) => {
                    let port = Traffic::Port(socket.protocol, socket.port);
                    let addresses = failures.entry((port, container, error.to_string()));
                    addresses.or_default().push(socket.address.to_string());
                }
            }
        }

        let mut problems = Vec::new();
        for ((port, container, error), addresses) in failures {
            problems.push(format!(
                "cannot publish port {port} of container {container} at {}: {error}",
                addresses.join(", ")
            ));
        }
        let bound = wanted.keys().filter(|socket| self.0.contains_key(socket));
        (bound.copied().collect(), problems)
    }

    /// Closes all other sockets. The host must have stopped passing on their packets.
    pub(super) fn retain(&mut self, wanted: &BTreeSet<Socket>) {
        self.0.retain(|socket, _| wanted.contains(socket));
    }
}

fn bind(socket: Socket) -> io::Result<socket2::Socket> {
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

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, UdpSocket};

    use super::*;
    use crate::linux::netlink::Netlink;
    use crate::linux::netns::NetNs;

    #[test]
    #[cfg_attr(not(feature = "root-tests"), ignore = "needs root")]
    fn conflicts_show_in_both_directions() {
        let namespace = NetNs::anonymous().unwrap();
        Netlink::open(&namespace)
            .unwrap()
            .set_link_up("lo", "")
            .unwrap();

        let check = || {
            let wanted = [Protocol::Tcp, Protocol::Udp].map(|protocol| {
                let socket = Socket {
                    address: [127, 0, 0, 1].into(),
                    protocol,
                    port: 80,
                };
                (socket, "web".to_owned())
            });
            let wanted = wanted.into();
            let listen = || {
                (
                    TcpListener::bind("0.0.0.0:80"),
                    UdpSocket::bind("0.0.0.0:80"),
                )
            };
            let mut reservations = Reservations::default();

            let process = listen();
            let (bound, problems) = reservations.reserve(&wanted);
            assert!(bound.is_empty());
            assert!(problems[0].contains("80/tcp of container web at 127.0.0.1"));
            drop(process);

            assert_eq!(reservations.reserve(&wanted).0.len(), 2);
            assert!(matches!(listen(), (Err(_), Err(_))));
        };
        namespace.run(check).unwrap();
    }
}
