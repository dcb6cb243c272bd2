//! A list of a namespace's devices that follows the kernel's notifications.
//!
//! Listing the devices takes milliseconds on a host with hundreds of containers, each of which
//! causes several notifications when it starts.
//!
//! Only a few attributes are read. A complete parser is slower, and skips the whole
//! device if a driver has an attribute that it does not understand.

use std::collections::BTreeMap;
use std::io;

use netlink_packet_core::{NLM_F_DUMP, NetlinkMessage};
use netlink_packet_route::link::{LinkAttribute, LinkExtentMask, LinkMessage};
use nix::sys::socket::SockProtocol;
use tracing::debug;

use super::netlink::Message;
use super::netns::NetNs;
use super::nfnetlink::{self, attributes, find_attribute};
use super::notifications::{Backlog, GROUP_LINKS};

/// The size of `struct ifinfomsg` (linux/rtnetlink.h).
const HEADER_LEN: usize = 16;

/// The devices of one network namespace. It keeps that alive. All methods block.
#[derive(Debug)]
pub struct LinkCache {
    namespace: NetNs,
    notifications: Backlog,
    links: Links,
    /// Whether `links` was right before the pending notifications.
    is_valid: bool,
}

/// Devices by their index.
pub type Links = BTreeMap<u32, CachedLink>;

/// The part of a [`Link`](super::link::Link) whose changes the kernel announces.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CachedLink {
    /// The name of the device.
    pub name: String,
    /// The device type, such as `bridge` or `veth`. Empty for physical devices.
    pub kind: String,
    /// The index of the bridge or other device to which it is attached.
    pub master: Option<u32>,
    /// The index of the device on which it is stacked, or of its peer, if that is in this namespace.
    pub lower: Option<u32>,
    /// Whether the device is up.
    pub up: bool,
    /// Whether it has a carrier. The kernel announces that up to a second late.
    pub carrier: bool,
}

impl LinkCache {
    /// Starts to follow the devices in `namespace`.
    ///
    /// # Errors
    /// Fails if it cannot subscribe to the notifications.
    pub fn open(namespace: NetNs) -> io::Result<Self> {
        Ok(Self {
            notifications: Backlog::open(&namespace, GROUP_LINKS)?,
            namespace,
            links: Links::new(),
            is_valid: false,
        })
    }

    /// Returns the current devices.
    ///
    /// # Errors
    /// Fails if they have to be listed, and the kernel cannot be queried.
    pub fn links(&mut self) -> io::Result<&Links> {
        self.is_valid &= self.apply_notifications().is_some();
        if !self.is_valid {
            debug!("listing all devices");
            self.links = self.namespace.run_in_place(list)??;

            // A listing can skip a device if another one changes meanwhile.
            self.is_valid = self.apply_notifications() == Some(0);
        }
        Ok(&self.links)
    }

    /// Makes the next call of [`links`](Self::links) ask the kernel.
    pub fn invalidate(&mut self) {
        self.is_valid = false;
    }

    /// Returns the number of notifications, or `None` if any were lost.
    fn apply_notifications(&mut self) -> Option<usize> {
        let notifications = self.notifications.take()?;
        for notification in &notifications {
            match parse(notification.body()) {
                Some((index, _)) if notification.kind() == libc::RTM_DELLINK => {
                    self.links.remove(&index);
                }
                link => self.links.extend(link),
            }
        }
        Some(notifications.len())
    }
}

fn list() -> io::Result<Links> {
    let mut message = LinkMessage::default();
    message.attributes = vec![LinkAttribute::ExtMask(vec![LinkExtentMask::SkipStats])];
    let request = NetlinkMessage::from(Message::GetLink(message));
    let request = nfnetlink::encode_request(request, NLM_F_DUMP);

    let mut links = Links::new();
    let socket = nfnetlink::connect(SockProtocol::NetlinkRoute)?;
    nfnetlink::query(&socket, &request, |_, body| links.extend(parse(body)))?;
    Ok(links)
}

/// Returns a device with its index. Messages of the same types are ignored if they do not describe
/// the whole device: those of bridges about their ports, and wireless events.
fn parse(body: &[u8]) -> Option<(u32, CachedLink)> {
    let (header, rest) = body.split_first_chunk::<HEADER_LEN>()?;
    let [family, _, _, _, i0, i1, i2, i3, f0, f1, f2, f3, ..] = *header;
    if i32::from(family) != libc::AF_UNSPEC {
        return None;
    }

    let flags = i32::from_ne_bytes([f0, f1, f2, f3]);
    let mut link = CachedLink {
        up: flags & libc::IFF_UP != 0,
        carrier: flags & libc::IFF_LOWER_UP != 0,
        ..CachedLink::default()
    };

    let text = |bytes: &[u8]| {
        String::from_utf8_lossy(bytes)
            .trim_end_matches('\0')
            .to_owned()
    };
    for (kind, value) in attributes(rest) {
        match kind {
            libc::IFLA_IFNAME => link.name = text(value),
            libc::IFLA_MASTER => link.master = value.try_into().ok().map(u32::from_ne_bytes),
            libc::IFLA_LINK => link.lower = value.try_into().ok().map(u32::from_ne_bytes),
            libc::IFLA_WIRELESS => return None,
            libc::IFLA_LINKINFO => {
                link.kind = text(find_attribute(value, libc::IFLA_INFO_KIND).unwrap_or_default());
            }
            _ => {}
        }
    }
    if find_attribute(rest, libc::IFLA_LINK_NETNSID).is_some() {
        link.lower = None;
    }
    Some((u32::from_ne_bytes([i0, i1, i2, i3]), link))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::netlink::Netlink;
    use crate::testing::{in_namespace, sh};

    fn listed() -> Links {
        let mut netlink = Netlink::open(&NetNs::current().unwrap()).unwrap();
        let mut links = Links::new();
        for link in netlink.links(None).unwrap() {
            let cached = CachedLink {
                name: link.name,
                kind: link.kind,
                master: link.master,
                lower: None,
                up: link.up,
                carrier: link.carrier,
            };
            links.insert(link.index, cached);
        }
        links
    }

    /// Omits what a complete listing does not have.
    fn cached(cache: &mut LinkCache) -> Links {
        let mut links = cache.links().unwrap().clone();
        for link in links.values_mut() {
            link.lower = None;
        }
        links
    }

    #[test]
    #[ignore = "needs root"]
    fn the_cache_agrees_with_a_listing_after_every_change() {
        in_namespace(|| {
            let mut cache = LinkCache::open(NetNs::current().unwrap()).unwrap();
            let flood = "for n in $(seq 4000); do echo link set lo alias a$n; done | ip -batch -";

            for script in [
                "ip link add br0 type bridge; ip link add xa type veth peer name xb",
                "ip link set xa master br0; ip link set lo up",
                "ip link set xb name xc",
                "ip link set xa nomaster",
                "ip link set xa master br0; ip link del xa",
                &format!("{flood}; ip link add xd type veth peer name xe"),
                "ip link set xd master br0; ip link del br0",
            ] {
                cache.links().unwrap();
                sh(script);
                assert_eq!(cached(&mut cache), listed(), "{script}");
            }
        });
    }

    #[test]
    fn a_wireless_event_does_not_describe_its_device() {
        let message = |kind: u16| {
            let attribute = [4, kind].map(u16::to_ne_bytes).concat();
            [vec![0; HEADER_LEN], attribute].concat()
        };
        assert!(parse(&message(libc::IFLA_IFNAME)).is_some());
        assert_eq!(parse(&message(libc::IFLA_WIRELESS)), None);
    }
}
