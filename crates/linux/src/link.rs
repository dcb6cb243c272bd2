//! Creates, configures and inspects network devices: bridges, veth pairs and VXLAN devices.

use std::collections::BTreeMap;
use std::net::Ipv6Addr;
use std::os::fd::AsRawFd;

use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use netlink_packet_route::link::{
    AfSpecInet6, AfSpecUnspec, BridgeBooleanOptionFlags, BridgeBooleanOptions, BridgeStpState,
    In6AddrGenMode, InfoBridge, InfoBridgePort, InfoData, InfoKind, InfoPortData, InfoPortKind,
    InfoVeth, InfoVxlan, LinkAttribute, LinkExtentMask, LinkFlags, LinkInfo, LinkMessage, Stats64,
    VxlanDf,
};
use netlink_packet_route::nsid::{NsidAttribute, NsidMessage};
use nix::errno::Errno;
use serde::{Deserialize, Serialize};
use weave_common::types::{Mac, Vni};

use super::ip_version::IpVersion;
use super::large_frames::DEVICE_LIMIT;
use super::netlink::{Message, Netlink, NetlinkError, Request, Result};
use super::netns::NetNs;

/// Maximum length of an alias, excluding the terminating NUL (`IFALIASZ - 1`, linux/if.h).
const MAX_ALIAS_LEN: usize = 255;

/// Minimum MTU of an Ethernet device (`ETH_MIN_MTU`, linux/if_ether.h).
const MIN_MTU: u16 = 68;

/// Maximum MTU of a VXLAN device over both IPv4 and IPv6: 65,535 minus 70 bytes of headers.
const MAX_VXLAN_MTU: u16 = 65_465;

/// Maximum number of packets in a container's super-frame. That many tunnel datagrams of 1,472
/// bytes fit into one UDP message, whereas a full 64 KiB would need a second one.
const MAX_GSO_PACKETS: u32 = 44;

/// The same for a large frame, which fills four messages.
const MAX_LARGE_GSO_PACKETS: u32 = 4 * MAX_GSO_PACKETS;

/// The kernel's default for those numbers (`GSO_MAX_SEGS`, linux/netdevice.h).
const DEFAULT_GSO_PACKETS: u32 = 65_535;

/// Maximum number of addresses that a bridge learns. A container can spoof any number of them, and
/// each takes time to process. Frames to further addresses are flooded.
const MAX_LEARNED: u32 = 2048;

/// A network device, as reported by the kernel.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Link {
    /// The index of the device in its namespace.
    pub index: u32,
    /// The name of the device.
    pub name: String,
    /// The device type, such as `bridge`, `veth` or `vxlan`. Empty for physical devices.
    pub kind: String,
    /// The index of the bridge to which the device is attached.
    pub master: Option<u32>,
    /// The [ID](Netlink::namespace_id) of the namespace with the other end of a veth pair.
    pub peer_namespace: Option<i32>,
    /// The MTU in bytes.
    pub mtu: u32,
    /// Whether the device is up.
    pub up: bool,
    /// Whether the device has a carrier (`IFF_LOWER_UP`). A veth has one while both ends are up.
    pub carrier: bool,
    /// The alias. The daemon uses it to label devices for operators and to recognise them after a
    /// restart.
    pub alias: String,
    /// Whether the device is an isolated bridge port with learning disabled.
    pub isolated: bool,
    /// Whether the device passes [large frames](super::large_frames).
    pub passes_large_frames: bool,
    /// The VNI and UDP port of a VXLAN device.
    pub vxlan: Option<VxlanSpec>,
    /// The UDP port of a VXLAN device, even if it has no VNI of its own.
    pub vxlan_port: Option<u16>,
}

/// The parameters of a VXLAN device that are fixed at creation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VxlanSpec {
    /// The VXLAN network identifier.
    pub vni: Vni,
    /// The local and remote UDP port.
    pub port: u16,
}

/// Cumulative traffic counters for one direction.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Traffic {
    /// The number of UDP datagrams for the tunnel, or of frames for a device.
    pub packets: u64,
    /// The number of UDP payload bytes for the tunnel, or of frame bytes for a device.
    pub bytes: u64,
}

/// A device's traffic counters since it was created.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct LinkTraffic {
    /// Transmitted traffic.
    pub sent: Traffic,
    /// Received traffic.
    pub received: Traffic,
    /// Drops and errors in both directions.
    #[serde(rename = "dropped_packets")]
    pub dropped: u64,
}

/// The parameters of a new veth pair.
#[derive(Debug)]
pub struct VethSpec<'a> {
    /// The name of the bridge end.
    pub port: &'a str,
    /// The MTU of the bridge end.
    pub port_mtu: u16,
    /// The alias of the bridge end.
    pub alias: &'a str,
    /// The interface index of the bridge.
    pub bridge: u32,
    /// The namespace of the other end.
    pub peer_namespace: &'a NetNs,
    /// The name of the other end.
    pub peer: &'a str,
    /// The MAC address of the other end.
    pub peer_mac: Mac,
    /// The MTU of the other end.
    pub peer_mtu: u16,
}

impl VethSpec<'_> {
    /// Describes the bridge end, with the other end nested in it.
    fn message(&self) -> LinkMessage {
        let mut peer = named(self.peer, self.peer_mtu);
        peer.attributes.extend([
            LinkAttribute::Address(self.peer_mac.octets().to_vec()),
            LinkAttribute::NetNsFd(self.peer_namespace.as_raw_fd()),
            LinkAttribute::GsoMaxSegs(MAX_GSO_PACKETS),
        ]);

        let mut port = named(self.port, self.port_mtu);
        port.attributes.extend([
            LinkAttribute::Controller(self.bridge),
            LinkAttribute::LinkInfo(vec![
                LinkInfo::Kind(InfoKind::Veth),
                LinkInfo::Data(InfoData::Veth(InfoVeth::Peer(peer))),
            ]),
        ]);
        port
    }
}

impl LinkTraffic {
    /// Adds another device's counters to these.
    pub fn add(&mut self, other: Self) {
        self.sent.packets += other.sent.packets;
        self.sent.bytes += other.sent.bytes;
        self.received.packets += other.received.packets;
        self.received.bytes += other.received.bytes;
        self.dropped += other.dropped;
    }
}

impl Netlink {
    /// Looks up a device by name.
    pub fn link(&mut self, name: &str) -> Result<Option<Link>> {
        let [link] = self.links_named([name])?;
        Ok(link)
    }

    /// Looks up a device by index.
    pub fn link_by_index(&mut self, index: u32) -> Result<Option<Link>> {
        let mut message = LinkMessage::default();
        message.header.index = index;
        found_link(self.request((Message::GetLink(message), 0)))
    }

    /// Looks up several devices by name, and returns the results in the same order.
    pub fn links_named<const N: usize>(&mut self, names: [&str; N]) -> Result<[Option<Link>; N]> {
        let results = self.batch(names.map(get_request).into())?;

        let mut found = [const { None }; N];
        for (slot, result) in found.iter_mut().zip(results) {
            *slot = found_link(result)?;
        }
        Ok(found)
    }

    /// Lists all devices in the namespace, or only the ports of `bridge`.
    pub fn links(&mut self, bridge: Option<u32>) -> Result<Vec<Link>> {
        let mut message = LinkMessage::default();
        message.attributes = vec![LinkAttribute::ExtMask(vec![LinkExtentMask::SkipStats])];
        if let Some(bridge) = bridge {
            message.attributes.push(LinkAttribute::Controller(bridge));
        }

        let responses = self.dump(&Message::GetLink(message))?;
        let mut links: Vec<_> = responses.iter().filter_map(parse).collect();

        // Filter again, because a kernel without strict checking ignores the request's filter.
        if bridge.is_some() {
            links.retain(|link| link.master == bridge);
        }
        Ok(links)
    }

    /// Returns the ID by which devices here refer to another namespace. The kernel assigns one at
    /// the latest when it lists such a device.
    pub fn namespace_id(&mut self, namespace: &NetNs) -> Result<Option<i32>> {
        let mut message = NsidMessage::default();
        let file = namespace.as_raw_fd() as u32;
        message.attributes.push(NsidAttribute::Fd(file));

        for response in self.request((Message::GetNsId(message), 0))? {
            let Message::NewNsId(response) = response else {
                continue;
            };
            for attribute in response.attributes {
                if let NsidAttribute::Id(id @ 0..) = attribute {
                    return Ok(Some(id));
                }
            }
        }
        Ok(None)
    }

    /// Returns the traffic counters of all devices in the namespace, by name.
    pub fn traffic(&mut self) -> Result<BTreeMap<String, LinkTraffic>> {
        let all = Message::GetLink(LinkMessage::default());
        let responses = self.dump(&all)?;
        Ok(responses.iter().filter_map(parse_traffic).collect())
    }

    /// Creates a bridge without STP, VLANs or multicast snooping, and with a limit on learned
    /// addresses.
    ///
    /// Snooping is disabled because the daemon tracks listeners itself, and only between hosts.
    ///
    /// The bridge starts with the minimum MTU, and the caller must set the real one. Unless its MTU
    /// is changed after creation, a bridge inherits it from its ports.
    pub fn add_bridge(&mut self, name: &str) -> Result<()> {
        let data = InfoData::Bridge(vec![
            InfoBridge::StpState(BridgeStpState::Disabled),
            InfoBridge::ForwardDelay(0),
            InfoBridge::MulticastSnooping(false),
            InfoBridge::VlanDefaultPvid(0),
            // Frames to link-local group addresses bypass nftables. Learning from them would let a
            // container claim a MAC address that network policy does not allow it.
            InfoBridge::MultiBoolOpt(BridgeBooleanOptions {
                value: BridgeBooleanOptionFlags::NoLinkLocalLearn,
                mask: BridgeBooleanOptionFlags::NoLinkLocalLearn,
            }),
            // Ignored before Linux 6.7.
            InfoBridge::FdbMaxLearned(MAX_LEARNED),
        ]);
        self.add(named(name, MIN_MTU), InfoKind::Bridge, Some(data))
    }

    /// Creates a VXLAN device in `home`, with learning disabled. Its UDP socket stays in this
    /// connection's namespace.
    ///
    /// The device has the maximum MTU, so the bridge never drops an oversized packet silently.
    /// Instead, the VXLAN device rejects it and sends an ICMP error to the sender (since Linux
    /// 5.9).
    ///
    /// Outer IPv4 packets do not set DF. Where ICMP is filtered, a small path MTU then causes
    /// fragmentation rather than a black hole.
    pub fn add_vxlan(
        &mut self,
        name: &str,
        spec: &VxlanSpec,
        version: IpVersion,
        home: &NetNs,
    ) -> Result<()> {
        let mut data = vec![
            InfoVxlan::Id(spec.vni.get()),
            InfoVxlan::Port(spec.port),
            InfoVxlan::Learning(false),
            InfoVxlan::Df(VxlanDf::Unset),
            // An outer checksum lets the receiver skip the inner ones, and is almost free for the
            // sender (Linux, networking/checksum-offloads).
            InfoVxlan::UDPCsum(true),
        ];

        // The unspecified address selects IPv6 without fixing a source address.
        if version == IpVersion::V6 {
            data.push(InfoVxlan::Local6(Ipv6Addr::UNSPECIFIED));
        }

        let mut message = named(name, MAX_VXLAN_MTU);
        message
            .attributes
            .push(LinkAttribute::NetNsFd(home.as_raw_fd()));
        self.add(message, InfoKind::Vxlan, Some(InfoData::Vxlan(data)))
    }

    /// Creates a veth pair for a container, and returns the index of the bridge end, which is
    /// attached and up.
    ///
    /// # Errors
    /// Returns `EEXIST` if either name is in use, and `EINVAL` or `ENODEV` if the bridge does not
    /// exist.
    pub fn add_veth(&mut self, spec: &VethSpec<'_>) -> Result<u32> {
        // One batch creates the pair, brings the port up and reads back its index.
        let [no_addrgen, up] = set_link_up(spec.port, spec.alias);
        let requests = vec![
            create(spec.message()),
            no_addrgen,
            up,
            get_request(spec.port),
        ];
        let results = self.batch(requests)?;

        let expected = "one response per request";
        let Ok([created, no_addrgen, up, found]) = <[_; 4]>::try_from(results) else {
            return Err(NetlinkError::Malformed { expected });
        };
        created?;
        // A kernel without IPv6 generates no addresses anyway.
        tolerate(no_addrgen, Errno::EAFNOSUPPORT)?;
        up?;

        match found?.iter().find_map(parse) {
            Some(port) => Ok(port.index),
            None => Err(NetlinkError::Malformed { expected }),
        }
    }

    /// Creates a veth pair whose ends both stay in this namespace. They have the maximum MTU.
    ///
    /// # Errors
    /// Returns `EEXIST` if either name is in use.
    pub fn add_local_veth(&mut self, name: &str, peer: &str) -> Result<()> {
        let peer = InfoData::Veth(InfoVeth::Peer(named(peer, u16::MAX)));
        self.add(named(name, u16::MAX), InfoKind::Veth, Some(peer))
    }

    /// Sets a device's alias and brings it up. IPv6 address generation is disabled, because the
    /// device would announce its addresses to the containers.
    pub fn set_link_up(&mut self, name: &str, alias: &str) -> Result<()> {
        let results = self.batch(set_link_up(name, alias).into())?;
        for result in results {
            // A kernel without IPv6 generates no addresses anyway.
            tolerate(result, Errno::EAFNOSUPPORT)?;
        }
        Ok(())
    }

    /// Attaches a device that leads to other hosts to a bridge, as an isolated port without
    /// learning.
    ///
    /// Isolation prevents forwarding from one such port to another. Learning is disabled because
    /// the two directions can use different transports, and incoming frames must not move FDB
    /// entries to the wrong port.
    pub fn attach_isolated(&mut self, name: &str, bridge: u32) -> Result<()> {
        let attach = set_request(link_message(name, [LinkAttribute::Controller(bridge)]));

        // Port options need a request of their own, once the device is a port.
        let options = InfoPortData::BridgePort(vec![
            InfoBridgePort::Isolated(true),
            InfoBridgePort::Learning(false),
        ]);
        let info = LinkAttribute::LinkInfo(vec![
            LinkInfo::PortKind(InfoPortKind::Bridge),
            LinkInfo::PortData(options),
        ]);
        let isolate = (Message::NewLink(link_message(name, [info])), 0);

        for result in self.batch(vec![attach, isolate])? {
            result?;
        }
        Ok(())
    }

    /// Sets the MTU of the devices with these indices. Missing devices are skipped.
    pub fn set_mtu(&mut self, indices: &[u32], mtu: u16) -> Result<()> {
        let requests = indices.iter().map(|index| {
            let mut message = LinkMessage::default();
            message.header.index = *index;
            message.attributes = vec![LinkAttribute::Mtu(mtu.into())];
            set_request(message)
        });

        for result in self.batch(requests.collect())? {
            tolerate(result, Errno::ENODEV)?;
        }
        Ok(())
    }

    /// Prepares the container's end of a pair from [`add_veth`](Self::add_veth) for a router, by
    /// lifting its limit on the number of packets in a super-frame.
    ///
    /// Only local senders keep to the limit. The kernel splits a larger super-frame that it
    /// forwards into single packets, which costs most of the throughput.
    /// See `tests/findings/forwarded_gso_packet_over_the_limit.sh`.
    ///
    /// # Errors
    /// Returns `ENODEV` if the device does not exist.
    pub fn lift_gso_limit(&mut self, name: &str) -> Result<()> {
        let limit = LinkAttribute::GsoMaxSegs(DEFAULT_GSO_PACKETS);
        self.request(set_request(link_message(name, [limit])))
            .map(drop)
    }

    /// Lets a bridge port pass [large frames](super::large_frames) on to its other end.
    ///
    /// # Errors
    /// Returns `ENODEV` if the device does not exist.
    pub fn pass_large_frames(&mut self, name: &str) -> Result<()> {
        let limit = LinkAttribute::GsoIpv4MaxSize(DEVICE_LIMIT);
        self.request(set_request(link_message(name, [limit])))
            .map(drop)
    }

    /// Makes TCP send large frames on the container's end of a veth pair.
    ///
    /// # Errors
    /// Returns `ENODEV` if the device does not exist.
    pub fn send_large_frames(&mut self, name: &str) -> Result<()> {
        let limits = [
            LinkAttribute::GsoIpv4MaxSize(DEVICE_LIMIT),
            LinkAttribute::GsoMaxSegs(MAX_LARGE_GSO_PACKETS),
        ];
        self.request(set_request(link_message(name, limits)))
            .map(drop)
    }

    /// Deletes a device. Succeeds if it does not exist.
    pub fn delete_link(&mut self, name: &str) -> Result<()> {
        let result = self.request((Message::DelLink(link_message(name, [])), 0));
        tolerate(result, Errno::ENODEV)
    }

    /// Checks whether the kernel supports a device type, without creating a device.
    ///
    /// The request has a multicast MAC address, which the kernel rejects only after it has looked
    /// up the type.
    ///
    /// # Errors
    /// Returns `EOPNOTSUPP` if the type is unsupported, or `EPERM` if permission is denied.
    pub fn probe(&mut self, kind: InfoKind) -> Result<()> {
        let mut message = named("weave-probe", 1500);
        message
            .attributes
            .push(LinkAttribute::Address(vec![1, 0, 0, 0, 0, 0]));
        tolerate(self.add(message, kind, None), Errno::EADDRNOTAVAIL)
    }

    fn add(
        &mut self,
        mut message: LinkMessage,
        kind: InfoKind,
        data: Option<InfoData>,
    ) -> Result<()> {
        let mut info = vec![LinkInfo::Kind(kind)];
        if let Some(data) = data {
            info.push(LinkInfo::Data(data));
        }

        message.attributes.push(LinkAttribute::LinkInfo(info));
        self.request(create(message)).map(drop)
    }
}

/// Interprets the response to a request for one device, which need not exist.
fn found_link(response: Result<Vec<Message>>) -> Result<Option<Link>> {
    match response {
        Ok(messages) => Ok(messages.iter().find_map(parse)),
        Err(error) if error.is(Errno::ENODEV) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Treats the error `reason` as success.
fn tolerate<T>(result: Result<T>, reason: Errno) -> Result<()> {
    match result {
        Err(error) if !error.is(reason) => Err(error),
        _ => Ok(()),
    }
}

/// Builds a message that identifies a device by name.
fn link_message<const N: usize>(name: &str, attributes: [LinkAttribute; N]) -> LinkMessage {
    let mut message = LinkMessage::default();
    message.attributes = vec![LinkAttribute::IfName(name.to_owned())];
    message.attributes.extend(attributes);
    message
}

fn named(name: &str, mtu: u16) -> LinkMessage {
    link_message(name, [LinkAttribute::Mtu(mtu.into())])
}

fn create(message: LinkMessage) -> Request {
    let message = Message::NewLink(message);
    (message, NLM_F_CREATE | NLM_F_EXCL)
}

fn get_request(name: &str) -> Request {
    let without_stats = LinkAttribute::ExtMask(vec![LinkExtentMask::SkipStats]);
    (Message::GetLink(link_message(name, [without_stats])), 0)
}

fn set_request(message: LinkMessage) -> Request {
    (Message::SetLink(message), 0)
}

/// Builds the two requests that bring a device up. If they were combined, the kernel would bring
/// the device up and generate an address before applying the generation mode.
fn set_link_up(name: &str, alias: &str) -> [Request; 2] {
    let mode = AfSpecInet6::AddrGenMode(In6AddrGenMode::None);
    let ipv6_options = LinkAttribute::AfSpecUnspec(vec![AfSpecUnspec::Inet6(vec![mode])]);
    let no_addrgen = link_message(name, [ipv6_options]);

    // The limit is in bytes, so only ASCII can be truncated by counting characters.
    let alias = alias
        .chars()
        .filter(char::is_ascii)
        .take(MAX_ALIAS_LEN)
        .collect();
    let mut up = link_message(name, [LinkAttribute::IfAlias(alias)]);
    up.header.flags = LinkFlags::Up;
    up.header.change_mask = LinkFlags::Up;

    [no_addrgen, up].map(set_request)
}

fn parse(message: &Message) -> Option<Link> {
    let Message::NewLink(message) = message else {
        return None;
    };

    let mut link = Link {
        index: message.header.index,
        up: message.header.flags.contains(LinkFlags::Up),
        carrier: message.header.flags.contains(LinkFlags::LowerUp),
        ..Link::default()
    };

    for attribute in &message.attributes {
        match attribute {
            LinkAttribute::IfName(name) => link.name.clone_from(name),
            LinkAttribute::Mtu(mtu) => link.mtu = *mtu,
            LinkAttribute::Controller(index) => link.master = Some(*index),
            LinkAttribute::LinkNetNsId(id) => link.peer_namespace = Some(*id),
            LinkAttribute::IfAlias(alias) => link.alias.clone_from(alias),
            LinkAttribute::GsoIpv4MaxSize(size) => link.passes_large_frames = *size >= DEVICE_LIMIT,
            LinkAttribute::LinkInfo(infos) => parse_info(infos, &mut link),
            _ => {}
        }
    }
    Some(link)
}

fn parse_traffic(message: &Message) -> Option<(String, LinkTraffic)> {
    let name = parse(message)?.name;
    let Message::NewLink(message) = message else {
        return None;
    };
    let stats = find_stats(message)?;

    let traffic = LinkTraffic {
        sent: Traffic {
            packets: stats.tx_packets,
            bytes: stats.tx_bytes,
        },
        received: Traffic {
            packets: stats.rx_packets,
            bytes: stats.rx_bytes,
        },
        dropped: stats.rx_dropped + stats.tx_dropped + stats.rx_errors + stats.tx_errors,
    };
    Some((name, traffic))
}

fn find_stats(message: &LinkMessage) -> Option<&Stats64> {
    let mut attributes = message.attributes.iter();
    attributes.find_map(|attribute| match attribute {
        LinkAttribute::Stats64(stats) => Some(stats),
        _ => None,
    })
}

fn parse_info(infos: &[LinkInfo], link: &mut Link) {
    for info in infos {
        match info {
            LinkInfo::Kind(kind) => link.kind = kind.to_string(),
            LinkInfo::Data(InfoData::Vxlan(data)) => {
                link.vxlan_port = data.iter().find_map(port_of);
                link.vxlan = parse_vxlan(data);
            }
            LinkInfo::PortData(InfoPortData::BridgePort(data)) => {
                link.isolated = data.contains(&InfoBridgePort::Isolated(true))
                    && data.contains(&InfoBridgePort::Learning(false));
            }
            _ => {}
        }
    }
}

fn parse_vxlan(data: &[InfoVxlan]) -> Option<VxlanSpec> {
    let vni = data.iter().find_map(|info| match info {
        InfoVxlan::Id(id) => Vni::try_from(*id).ok(),
        _ => None,
    })?;
    let port = data.iter().find_map(port_of)?;
    Some(VxlanSpec { vni, port })
}

fn port_of(info: &InfoVxlan) -> Option<u16> {
    match info {
        InfoVxlan::Port(port) => Some(*port),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::*;
    use crate::packet::PacketSocket;
    use crate::testing::in_namespace;

    #[test]
    #[ignore = "needs root"]
    fn spoofed_addresses_do_not_exceed_the_learning_limit() {
        in_namespace(|| {
            let [here, container] =
                [NetNs::current(), NetNs::anonymous()].map(|namespace| namespace.unwrap());
            let mut netlink = Netlink::open(&here).unwrap();
            netlink.add_bridge("br0").unwrap();
            let bridge = netlink.link("br0").unwrap().unwrap().index;
            netlink.set_mtu(&[bridge], 1500).unwrap();
            netlink.set_link_up("br0", "").unwrap();
            let port = VethSpec {
                port: "port",
                port_mtu: 1500,
                alias: "",
                bridge,
                peer_namespace: &container,
                peer: "eth0",
                peer_mac: Mac::new([2, 0, 0, 0, 0, 1]),
                peer_mtu: 1500,
            };
            netlink.add_veth(&port).unwrap();
            let mut inside = Netlink::open(&container).unwrap();
            inside.set_link_up("eth0", "").unwrap();
            let eth0 = inside.link("eth0").unwrap().unwrap().index;
            let socket = PacketSocket::open(&container).unwrap();
            // Repeat, because a busy machine drops some frames.
            let end = Instant::now() + Duration::from_secs(60);
            let mut learned = 0;
            while learned < MAX_LEARNED as usize && Instant::now() < end {
                for number in 0..MAX_LEARNED as u16 + 500 {
                    let [high, low] = number.to_be_bytes();
                    let spoofed = [2, 0, 0, 1, high, low];
                    let frame = [&[0xff; 6][..], &spoofed, &[0x88, 0xb5], &[0; 46]].concat();
                    socket.send(eth0, &frame).unwrap();
                }
                learned = netlink.learned().unwrap().len();
            }
            // Kernels before 6.7 have no limit.
            if crate::kernel_version::is_at_least(6, 7) {
                assert_eq!(learned, MAX_LEARNED as usize);
            } else {
                assert!(learned >= MAX_LEARNED as usize);
            }
        });
    }
}
