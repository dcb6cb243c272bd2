//! Finds out whether the host's firewall cuts the gateways off.
//!
//! A gateway sends a datagram into one of its links, which the host forwards towards the other.
//! Over the uplink, it looks like a container's outbound connection. Over the hairpin link, the
//! host translates it like a connection from outside. The host's last chain counts and drops both.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};

use socket2::{Domain, Socket, Type};
use tracing::debug;
use weave_linux::ip_version::IpVersion;
use weave_linux::netns::NetNs;

use crate::addresses::{Link, Slot};
use crate::layout::{self, Layout};

/// The port of the discard service (RFC 863).
const PORT: u16 = 9;

/// How many probes in a row must be lost. Docker takes a moment to restore its rules.
const MAX_LOST: u32 = 3;

/// The link into which a probe is sent, and its IP version.
pub(crate) type Path = (Link, IpVersion);

/// The probes that have been sent.
#[derive(Debug, Default)]
pub(super) struct Probes(BTreeMap<Path, History>);

#[derive(Debug, Default)]
struct History {
    /// The host's count of the probes that have arrived.
    arrived: u64,
    /// The number of probes sent since `arrived` last changed.
    unanswered: u32,
}

/// Returns the paths that must be open, each with a gateway that can test it.
pub(crate) fn needed(layouts: &[Layout]) -> BTreeMap<Path, Slot> {
    let mut paths = BTreeMap::new();
    for layout in layouts {
        for address in layout.outside_addresses().into_keys() {
            paths.insert((Link::Uplink, IpVersion::of(address)), layout.slot);
        }
        for frontend in layout.open_frontends().filter(|f| !f.is_loopback) {
            paths.insert((Link::Hairpin, frontend.version), layout.slot);
        }
    }
    paths
}

impl Probes {
    /// Records the host's probe counters by destination, and forgets the paths that are not
    /// `needed`. Returns whether a counter was reset, which happens if another program deletes the
    /// table.
    pub(crate) fn update(
        &mut self,
        needed: &BTreeMap<Path, Slot>,
        counts: &BTreeMap<IpAddr, u64>,
    ) -> bool {
        self.0.retain(|path, _| needed.contains_key(path));

        let mut has_started_over = false;
        for (&(link, version), history) in &mut self.0 {
            let other = if link == Link::Uplink {
                Link::Hairpin
            } else {
                Link::Uplink
            };
            let count = counts.get(&Slot::PROBE.address_on(other, version));
            let arrived = count.copied().unwrap_or(0);

            has_started_over |= arrived < history.arrived;
            if arrived != history.arrived {
                history.arrived = arrived;
                history.unanswered = 0;
            }
        }
        has_started_over
    }

    /// Returns the paths on which the probes are lost.
    pub(crate) fn blocked(&self) -> BTreeSet<Path> {
        let lost = self.0.iter().filter(|(_, h)| h.unanswered >= MAX_LOST);
        lost.map(|(path, _)| *path).collect()
    }

    /// Sends a probe from the gateway in `namespace`. This blocks.
    pub(crate) fn send(&mut self, namespace: &NetNs, gateway: Slot, path: Path) {
        match namespace.run(|| send(gateway, path)).flatten() {
            Ok(()) => self.0.entry(path).or_default().unanswered += 1,
            Err(error) => debug!(?path, %error, "failed to send a probe"),
        }
    }
}

fn send(gateway: Slot, (link, version): Path) -> io::Result<()> {
    let from = SocketAddr::new(gateway.address_on(link, version), 0);
    let to = SocketAddr::new(Slot::PROBE.address_on(Link::Hairpin, version), PORT);

    let socket = Socket::new(Domain::for_address(from), Type::DGRAM, None)?;
    socket.set_mark(layout::mark(link))?;
    socket.bind(&from.into())?;
    socket.send_to(&[], &to.into()).map(drop)
}
