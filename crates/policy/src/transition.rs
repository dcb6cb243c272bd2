//! Brings the open TCP connections of a running container in line with its new rules.
//!
//! The rules judge single frames, so a revoked client is silenced at once. Its connection would
//! still hold a session and its locks in the server until a keepalive fails, so it is reset.
//!
//! A container without rules has no record of its own connections. Once it gets some, whatever a
//! server sends on an idle connection would be dropped, so those connections are recorded for it.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use weave_common::types::Mac;
use weave_linux::netns::NetNs;
use weave_linux::{conntrack, listeners};
use weave_network::EndpointPort;

/// The pauses before each review. The records of the other parties may still be on their way, since
/// hosts publish them only once a segment has a policy.
pub(super) const REVIEW_DELAYS: [Duration; 4] = [
    Duration::ZERO,
    Duration::from_millis(200),
    Duration::from_secs(1),
    Duration::from_secs(4),
];

/// A TCP connection that a container has opened, as its bridge port sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Outgoing {
    pub own: SocketAddr,
    pub peer: SocketAddr,
    /// The peer's MAC address, if it is a known endpoint.
    pub peer_mac: Option<Mac>,
}

/// The TCP sockets of one endpoint. All methods block.
#[derive(Debug)]
pub(super) struct Sockets<'a> {
    namespace: &'a NetNs,
    /// The addresses of the endpoint at which the container listens.
    pub listening: BTreeSet<SocketAddr>,
    pub outgoing: Vec<Outgoing>,
}

impl<'a> Sockets<'a> {
    /// Reads the sockets of `port`, whose container has this `namespace`.
    pub(super) fn read(namespace: &'a NetNs, port: &EndpointPort) -> io::Result<Self> {
        let mut listening = BTreeSet::new();
        for listener in listeners::tcp_listeners(namespace)? {
            let bound = listener.ip().to_canonical();
            for &address in &port.addresses {
                if bound.is_unspecified() || bound == address {
                    listening.insert(SocketAddr::new(address, listener.port()));
                }
            }
        }

        // A socket knows only the virtual IP, whereas conntrack knows the task behind it.
        let mut outgoing = Vec::new();
        let collect = |entry: conntrack::Entry| {
            let own = entry.reply_destination;
            if i32::from(entry.protocol) == libc::IPPROTO_TCP
                && entry.is_open
                && port.addresses.contains(&own.ip())
                && !listening.contains(&own)
            {
                outgoing.push(Outgoing {
                    own,
                    peer: entry.reply_source,
                    peer_mac: None,
                });
            }
        };
        namespace.run(|| conntrack::for_each(collect))??;

        Ok(Self {
            namespace,
            listening,
            outgoing,
        })
    }

    /// Resets the accepted connections for which `is_denied` holds, given the client's address and
    /// the server's. Returns their number.
    pub(super) fn reset_denied(
        &self,
        is_denied: impl Fn(IpAddr, SocketAddr) -> bool,
    ) -> io::Result<usize> {
        listeners::reset_connections(self.namespace, |own, peer| {
            self.listening.contains(&own) && is_denied(peer.ip(), own)
        })
    }
}
