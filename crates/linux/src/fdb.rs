//! Forwarding databases (FDBs), which map MAC addresses to bridge ports and to remote VXLAN hosts.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::ops::ControlFlow;
use std::os::fd::OwnedFd;

use netlink_packet_core::{
    NLM_F_APPEND, NLM_F_CREATE, NLM_F_REPLACE, NetlinkMessage, NetlinkPayload,
};
use netlink_packet_route::AddressFamily;
use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use nix::errno::Errno;
use nix::sys::socket::SockProtocol;
use weave_common::types::Mac;

use super::netlink::{Message, Netlink, NetlinkError, Request, Result};
use super::netns::NetNs;
use super::nfnetlink;
use super::notifications::KernelNotifications;

/// The all-zeros MAC address. A VXLAN device floods frames without a matching entry to every host
/// listed under it.
pub const FLOOD: Mac = Mac::new([0; 6]);

/// Maximum number of changes per `send`. If all of them fail, the errors (768 bytes each in the
/// kernel) must fit in the socket's receive buffer (`net.core.rmem_default`, 208 KiB).
const MAX_BATCH: usize = 256;

/// An FDB entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FdbEntry {
    /// Maps an address to a bridge port. The entry does not expire.
    Bridge {
        /// The MAC address.
        mac: Mac,
        /// The interface index of the port.
        port: u32,
        /// The entry's behaviour if the address appears on another port.
        on_move: OnMove,
    },
    /// Maps an address to a remote VXLAN host. Only [`FLOOD`] can have more than one host.
    Vxlan {
        /// The MAC address.
        mac: Mac,
        /// The interface index of the VXLAN device.
        device: u32,
        /// The underlay address of the host.
        host: IpAddr,
    },
}

/// The behaviour of a bridge entry when a frame from its address arrives on another port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum OnMove {
    /// The entry stays on its port. Before Linux 4.20, it moves but still does not expire.
    Sticky,
    /// The entry moves to the new port and then ages like a learned entry (`extern_learn`).
    Movable,
}

/// A MAC address that a bridge has learned from traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Learned {
    /// The interface index of the bridge.
    pub bridge: u32,
    /// The MAC address.
    pub mac: Mac,
}

/// A subscription to the addresses that a namespace's bridges learn and expire.
#[derive(Debug)]
pub struct Learning(KernelNotifications);

impl Learning {
    /// Subscribes to changes. Must be called within the async runtime.
    ///
    /// # Errors
    /// Fails if the netlink subscription cannot be set up.
    pub fn listen(namespace: &NetNs) -> io::Result<Self> {
        KernelNotifications::of_bridges(namespace).map(Self)
    }

    /// Waits for changes and returns them in order, with `true` for added and `false` for removed
    /// addresses.
    ///
    /// Returns `None` if notifications were lost. Use [`Netlink::learned`] to resynchronise.
    ///
    /// # Errors
    /// Fails if the netlink socket cannot be read.
    pub async fn changes(&self) -> io::Result<Option<Vec<(Learned, bool)>>> {
        let messages = self.0.messages().await?;
        Ok(messages.map(|messages| {
            messages
                .iter()
                .filter_map(|bytes| parse_change(bytes))
                .collect()
        }))
    }
}

fn parse_change(message: &[u8]) -> Option<(Learned, bool)> {
    let message = NetlinkMessage::<Message>::deserialize(message).ok()?;
    match message.payload {
        NetlinkPayload::InnerMessage(Message::NewNeighbour(entry)) => {
            Some((learned(&entry)?, true))
        }
        NetlinkPayload::InnerMessage(Message::DelNeighbour(entry)) => {
            Some((learned(&entry)?, false))
        }
        _ => None,
    }
}

impl Netlink {
    /// Returns the learned entries of all bridges in the namespace.
    ///
    /// Isolated ports are skipped. They do not learn, and can have 100,000 installed entries.
    pub fn learned(&mut self) -> Result<Vec<Learned>> {
        let mut learned = Vec::new();
        for port in self.links(None)? {
            if port.master.is_none() || port.isolated {
                continue;
            }

            let mut message = NeighbourMessage::default();
            message.header.family = AddressFamily::Bridge;
            message.header.ifindex = port.index;
            let responses = self.dump(&Message::GetNeighbour(message))?;
            learned.extend(responses.iter().filter_map(parse_learned));
        }
        Ok(learned)
    }

    /// Returns the non-expiring entries of a bridge and its VXLAN ports.
    pub fn fdb(&mut self, bridge: u32) -> Result<BTreeSet<FdbEntry>> {
        let mut message = NeighbourMessage::default();
        message.header.family = AddressFamily::Bridge;
        message.attributes = vec![NeighbourAttribute::Controller(bridge)];

        let responses = self.dump(&Message::GetNeighbour(message))?;
        let entries = responses
            .iter()
            .filter_map(|response| parse(response, bridge));
        Ok(entries.collect())
    }
}

/// Applies bulk changes to the FDBs and [MDBs](super::mdb) of a network namespace.
///
/// A large network needs 100,000 changes at once. Unlike [`Netlink`], this sends them in batches
/// with one ACK per batch.
#[derive(Debug)]
pub struct FdbWriter {
    pub(super) socket: OwnedFd,
    /// Sequence number of the last change sent. Errors refer to changes by their sequence number.
    last: u32,
}

impl FdbWriter {
    /// Opens a writer for `namespace`.
    ///
    /// # Errors
    /// Fails if the netlink socket cannot be opened.
    pub fn open(namespace: &NetNs) -> Result<Self> {
        let socket = namespace.run(|| nfnetlink::connect(SockProtocol::NetlinkRoute))?;
        let socket = socket.map_err(io::Error::from)?;
        Ok(Self { socket, last: 0 })
    }

    /// Applies changes in order. Adding an existing entry or removing a missing one succeeds.
    ///
    /// # Errors
    /// Returns the first error. The other changes may still have been applied.
    pub fn change(&mut self, changes: &[FdbChange]) -> Result<()> {
        self.send(changes, FdbChange::encode, FdbChange::tolerates)
    }

    /// Sends the message that `encode` builds for each change, and ignores the errors that
    /// `tolerates` accepts.
    pub(super) fn send<C>(
        &mut self,
        changes: &[C],
        encode: impl Fn(&C) -> Vec<u8>,
        tolerates: fn(&C, Errno) -> bool,
    ) -> Result<()> {
        // Every batch is sent even after an error.
        let mut result = Ok(());
        for batch in changes.chunks(MAX_BATCH) {
            let sent = self.send_batch(batch, &encode, tolerates);
            result = result.and(sent);
        }
        result
    }

    fn send_batch<C>(
        &mut self,
        changes: &[C],
        encode: impl Fn(&C) -> Vec<u8>,
        tolerates: fn(&C, Errno) -> bool,
    ) -> Result<()> {
        let first = self.last.wrapping_add(1);
        self.last = self.last.wrapping_add(changes.len() as u32);

        let mut bytes = Vec::new();
        for (index, change) in (0..).zip(changes) {
            let sequence = first.wrapping_add(index);
            let mut message = encode(change);
            nfnetlink::set_sequence(&mut message, sequence);

            // Only the last change requests an ACK. The others get a response only on failure.
            if sequence == self.last {
                nfnetlink::request_ack(&mut message);
            }
            bytes.extend(message);
        }

        // The kernel carries on after a failed change, so read all errors and keep the first.
        let mut first_error = None;
        nfnetlink::send_all(&self.socket, &bytes, self.last, |sequence, code| {
            // Late responses to an earlier call are out of range and ignored.
            let errno = Errno::from_raw(code);
            if let Some(change) = changes.get(sequence.wrapping_sub(first) as usize)
                && !tolerates(change, errno)
            {
                first_error.get_or_insert(errno);
            }
            ControlFlow::Continue(())
        })?;

        match first_error {
            None => Ok(()),
            Some(errno) => Err(NetlinkError::Refused {
                errno,
                message: String::new(),
            }),
        }
    }
}

/// A change to an FDB.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FdbChange {
    /// Adds an entry, atomically replacing any other for the same address. [`FLOOD`] entries are
    /// appended instead.
    Set(FdbEntry),
    /// Removes an entry.
    Remove(FdbEntry),
}

impl FdbChange {
    /// Returns whether `errno` means that the change is already in effect.
    fn tolerates(&self, errno: Errno) -> bool {
        match self {
            Self::Set(_) => errno == Errno::EEXIST,
            // Deleting a port also deletes its entries.
            Self::Remove(_) => errno == Errno::ENOENT || errno == Errno::ENODEV,
        }
    }

    fn encode(&self) -> Vec<u8> {
        let (message, flags) = self.request();
        nfnetlink::encode_request(NetlinkMessage::from(message), flags)
    }

    fn request(&self) -> Request {
        match *self {
            Self::Set(entry) => {
                let flags = match entry {
                    FdbEntry::Vxlan { mac: FLOOD, .. } => NLM_F_CREATE | NLM_F_APPEND,
                    _ => NLM_F_CREATE | NLM_F_REPLACE,
                };
                (Message::NewNeighbour(message(entry)), flags)
            }
            Self::Remove(entry) => (Message::DelNeighbour(message(entry)), 0),
        }
    }
}

fn message(entry: FdbEntry) -> NeighbourMessage {
    let mut message = NeighbourMessage::default();
    message.header.family = AddressFamily::Bridge;

    let (mac, index) = match entry {
        FdbEntry::Bridge { mac, port, on_move } => {
            // Avoid `Permanent`, which a bridge interprets as an address of the host itself.
            let (state, flag) = match on_move {
                OnMove::Sticky => (NeighbourState::Noarp, NeighbourFlags::Sticky),
                OnMove::Movable => (NeighbourState::Reachable, NeighbourFlags::ExtLearned),
            };
            message.header.state = state;
            message.header.flags = NeighbourFlags::Controller | flag;
            (mac, port)
        }
        FdbEntry::Vxlan { mac, device, host } => {
            // `Own` addresses the VXLAN device's FDB rather than that of its bridge.
            message.header.state = NeighbourState::Permanent;
            message.header.flags = NeighbourFlags::Own;
            message
                .attributes
                .push(NeighbourAttribute::Destination(host.into()));
            (mac, device)
        }
    };

    message.header.ifindex = index;
    message
        .attributes
        .push(NeighbourAttribute::LinkLayerAddress(mac.octets().to_vec()));
    message
}

fn parse(message: &Message, bridge: u32) -> Option<FdbEntry> {
    let Message::NewNeighbour(message) = message else {
        return None;
    };
    let mac = mac_of(message)?;
    let index = message.header.ifindex;

    // The bridge's entries name the bridge, and those of a VXLAN device name a remote host.
    match (bridge_of(message), host_of(message)) {
        (Some(master), None) if master == bridge => Some(FdbEntry::Bridge {
            mac,
            port: index,
            on_move: on_move_of(message)?,
        }),
        (None, Some(host)) => Some(FdbEntry::Vxlan {
            mac,
            device: index,
            host,
        }),
        _ => None,
    }
}

fn parse_learned(message: &Message) -> Option<Learned> {
    let Message::NewNeighbour(message) = message else {
        return None;
    };
    learned(message)
}

fn learned(entry: &NeighbourMessage) -> Option<Learned> {
    let is_installed = on_move_of(entry).is_some();
    let is_port_address = entry.header.state == NeighbourState::Permanent;
    if is_installed || is_port_address {
        return None;
    }

    Some(Learned {
        bridge: bridge_of(entry)?,
        mac: mac_of(entry)?,
    })
}

/// Returns how an installed entry moves, or `None` for learned entries and for the addresses
/// of the bridge's own ports.
fn on_move_of(message: &NeighbourMessage) -> Option<OnMove> {
    let is_ours = message.header.flags.contains(NeighbourFlags::ExtLearned);
    match message.header.state {
        NeighbourState::Noarp => Some(OnMove::Sticky),
        NeighbourState::Permanent => None,
        _ if is_ours => Some(OnMove::Movable),
        _ => None,
    }
}

fn mac_of(message: &NeighbourMessage) -> Option<Mac> {
    message
        .attributes
        .iter()
        .find_map(|attribute| match attribute {
            NeighbourAttribute::LinkLayerAddress(bytes) => {
                Some(Mac::new(bytes[..].try_into().ok()?))
            }
            _ => None,
        })
}

fn bridge_of(message: &NeighbourMessage) -> Option<u32> {
    message
        .attributes
        .iter()
        .find_map(|attribute| match attribute {
            NeighbourAttribute::Controller(index) => Some(*index),
            _ => None,
        })
}

fn host_of(message: &NeighbourMessage) -> Option<IpAddr> {
    message
        .attributes
        .iter()
        .find_map(|attribute| match attribute {
            NeighbourAttribute::Destination(address) => parse_address(address),
            _ => None,
        })
}

/// Parses an entry's IP address. In the bridge family, only its length distinguishes IPv4 from
/// IPv6.
fn parse_address(address: &NeighbourAddress) -> Option<IpAddr> {
    match address {
        NeighbourAddress::Inet(ip) => Some((*ip).into()),
        NeighbourAddress::Inet6(ip) => Some((*ip).into()),
        NeighbourAddress::Other(bytes) => nfnetlink::address(bytes),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;
    use crate::testing::{eventually, in_namespace, sh};

    #[test]
    #[ignore = "needs root"]
    fn only_learned_entries_are_reported() {
        in_namespace(|| {
            let run = |line: &str| {
                let words: Vec<_> = line.split(' ').collect();
                let status = Command::new(words[0]).args(&words[1..]).status();
                assert!(status.unwrap().success(), "{line}");
            };
            run("ip link add br0 type bridge");
            run("ip link add port0 type veth peer name other0");
            run("ip link set port0 master br0");
            // A port learns only while it is up.
            for device in ["br0", "port0", "other0"] {
                run(&format!("ip link set {device} up"));
            }
            let namespace = NetNs::current().unwrap();
            let bridge = Netlink::open(&namespace)
                .unwrap()
                .link("br0")
                .unwrap()
                .unwrap();
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .unwrap();
            runtime.block_on(async {
                let learning = Learning::listen(&namespace).unwrap();
                run("ip addr add 192.0.2.1/24 dev br0");
                run("ip neigh add 192.0.2.2 lladdr 02:00:00:00:00:05 dev br0");
                run("bridge fdb add 02:00:00:00:00:01 dev port0 master static");
                run("bridge fdb add 02:00:00:00:00:02 dev port0 master extern_learn");
                // A port accepts dynamic entries only once the bridge has noticed its carrier.
                // See `tests/findings/bridge_entry_refused_to_root.sh`.
                eventually(|| sh("ip -d link show port0").contains("state forwarding"));
                run("bridge fdb add 02:00:00:00:00:03 dev port0 master dynamic");
                // Skip addresses learned from the kernel's own packets.
                let next = async || loop {
                    let changes = learning.changes().await.unwrap().unwrap();
                    let mut changes = changes.into_iter();
                    let ours =
                        changes.find(|(entry, _)| entry.mac.octets()[..5] == [2, 0, 0, 0, 0]);
                    if let Some((entry, is_known)) = ours {
                        assert_eq!(entry.bridge, bridge.index);
                        break (entry.mac.octets()[5], is_known);
                    }
                };
                assert_eq!(next().await, (3, true));
                run("bridge fdb del 02:00:00:00:00:01 dev port0 master");
                run("bridge fdb del 02:00:00:00:00:03 dev port0 master");
                assert_eq!(next().await, (3, false));
            });
        });
    }
}
