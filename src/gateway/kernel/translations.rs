//! What the host translates its published ports to.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use crate::gateway::addresses::Slot;
use crate::gateway::label::Port;
use crate::gateway::layout::{Layout, Socket, transport_protocol};
use crate::linux::conntrack;
use crate::linux::ip_version::IpVersion;
use crate::policy::Protocol;

/// The host's open sockets, where the unspecified address stands for all but the loopback
/// addresses.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(in crate::gateway) struct Translations(pub BTreeMap<Socket, Translation>);

/// The destination of the connections to an open socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::gateway) struct Translation {
    /// The entry that the socket belongs to.
    pub port: Port,
    pub slot: Slot,
    pub target: u16,
}

impl Translations {
    pub(in crate::gateway) fn of(layouts: &[Layout]) -> Self {
        let mut all = BTreeMap::new();
        for frontend in layouts.iter().flat_map(|layout| &layout.frontends) {
            let port = frontend.port;
            let slot = frontend.slot;
            for &address in &frontend.addresses {
                for (number, target) in port.numbers().zip(port.numbers_from(frontend.target)) {
                    let socket = Socket {
                        address,
                        protocol: port.protocol,
                        port: number,
                    };
                    all.insert(socket, Translation { port, slot, target });
                }
            }
        }
        Self(all)
    }

    /// Returns the translation of a socket, provided that its address is one of this host's.
    pub(in crate::gateway) fn get(&self, socket: Socket) -> Option<&Translation> {
        // The wildcard does not cover loopback addresses.
        let exact = self.0.get(&socket);
        if exact.is_some() || socket.address.is_loopback() {
            return exact;
        }

        let anywhere = Socket {
            address: IpVersion::of(socket.address).unspecified(),
            ..socket
        };
        self.0.get(&anywhere)
    }

    /// Returns whether any connection from `before` can be [stale](Self::is_stale) now.
    pub(super) fn outdates(&self, before: &Self) -> bool {
        let is_new = |socket: &Socket| !before.0.contains_key(socket);
        before
            .0
            .iter()
            .any(|(socket, old)| self.0.get(socket) != Some(old))
            || self
                .0
                .keys()
                .any(|s| s.protocol == Protocol::Udp && is_new(s))
    }

    /// Returns whether a connection that the host tracks would keep going to the wrong place.
    /// Conntrack remembers both that a flow was translated and that it was not.
    pub(super) fn is_stale(
        &self,
        entry: &conntrack::Entry,
        is_local: impl Fn(IpAddr) -> bool,
    ) -> bool {
        let Some(protocol) = transport_protocol(entry.protocol) else {
            return false;
        };
        let wanted = self.get(socket(entry.destination, protocol));

        if entry.destination == entry.reply_source {
            let is_open = protocol == Protocol::Udp && wanted.is_some();
            return is_open && is_local(entry.destination.ip());
        }

        // An established TCP connection may finish.
        let Some(slot) = Slot::of(entry.reply_source.ip()) else {
            return false;
        };
        let actual = (slot, entry.reply_source.port());
        (protocol == Protocol::Udp || !entry.is_answered)
            && wanted.is_none_or(|wanted| (wanted.slot, wanted.target) != actual)
    }
}

/// Combines an address from a conntrack entry with its protocol.
pub(in crate::gateway) fn socket(address: SocketAddr, protocol: Protocol) -> Socket {
    Socket {
        address: address.ip(),
        protocol,
        port: address.port(),
    }
}
