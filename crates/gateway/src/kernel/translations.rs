//! The host's NAT mappings for the gateways, and the detection of stale conntrack entries.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weave_linux::conntrack;
use weave_linux::ip_version::IpVersion;
use weave_policy::Protocol;

use crate::addresses::Slot;
use crate::label::PublishedPort;
use crate::layout::{Layout, Socket, transport_protocol};

/// The host's translations in both directions.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Translations {
    /// The open sockets, where the unspecified address stands for all but the loopback addresses.
    pub sockets: BTreeMap<Socket, Translation>,
    /// The slots of all outside addresses and frontends, including closed frontends.
    in_use: BTreeSet<Slot>,
}

/// The destination of the connections to an open socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Translation {
    /// The label entry that the socket belongs to.
    pub port: PublishedPort,
    pub slot: Slot,
    pub target: u16,
}

impl Translations {
    pub(crate) fn of(layouts: &[Layout]) -> Self {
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
        let containers = layouts.iter().flat_map(|layout| &layout.containers);
        let mut in_use: BTreeSet<_> = containers.map(|container| container.outside).collect();
        for layout in layouts {
            in_use.extend(layout.frontends.iter().map(|frontend| frontend.slot));
            in_use.extend(&layout.restoring);
        }
        Self {
            sockets: all,
            in_use,
        }
    }

    /// Returns the translation of a socket, provided that its address is one of this host's.
    pub(crate) fn get(&self, socket: Socket) -> Option<&Translation> {
        // The wildcard does not cover loopback addresses.
        let exact = self.sockets.get(&socket);
        if exact.is_some() || socket.address.is_loopback() {
            return exact;
        }

        let anywhere = Socket {
            address: IpVersion::of(socket.address).unspecified(),
            ..socket
        };
        self.sockets.get(&anywhere)
    }

    /// Returns whether any connection from `before` can be [stale](Self::is_stale) now.
    pub(super) fn outdates(&self, before: &Self) -> bool {
        let mut old = before.sockets.iter();
        let mut new = self
            .sockets
            .keys()
            .filter(|socket| !before.sockets.contains_key(socket));
        !before.in_use.is_subset(&self.in_use)
            || old.any(|(socket, old)| self.sockets.get(socket) != Some(old))
            || new.any(|socket| socket.protocol == Protocol::Udp)
    }

    /// Returns whether a connection that the host tracks would keep going to the wrong place.
    /// Conntrack remembers both that a flow was translated and that it was not.
    pub(super) fn is_stale(
        &self,
        entry: &conntrack::Entry,
        is_local: impl Fn(IpAddr) -> bool,
    ) -> bool {
        // An entry for an unused slot is stale. Inbound packets would keep refreshing it, so the
        // flow would stay black-holed (moby#8795). Once the entry is deleted, datagrams reach the
        // next container, and the host resets TCP connections.
        for (inner, outer) in [
            (entry.source, entry.reply_destination),
            (entry.reply_source, entry.destination),
        ] {
            if inner.ip() != outer.ip()
                && Slot::of(inner.ip()).is_some_and(|slot| !self.in_use.contains(&slot))
            {
                return true;
            }
        }

        let Some(protocol) = transport_protocol(entry.protocol) else {
            return false;
        };
        let wanted = self.get(Socket::at(entry.destination, protocol));

        if entry.destination == entry.reply_source {
            let is_open = protocol == Protocol::Udp && wanted.is_some();
            return is_open && is_local(entry.destination.ip());
        }

        // An established TCP connection may finish.
        let Some(slot) = Slot::of(entry.reply_source.ip()) else {
            return false;
        };
        let actual = (slot, entry.reply_source.port());
        entry.can_move() && wanted.is_none_or(|wanted| (wanted.slot, wanted.target) != actual)
    }
}
