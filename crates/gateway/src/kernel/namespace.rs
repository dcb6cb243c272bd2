//! One gateway's namespace, with its devices, routes and rules. All of them outlive the daemon.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use ipnet::IpNet;
use nix::errno::Errno;
use tracing::debug;
use weave_common::types::Mac;
use weave_datapath::{GATEWAY_MAC, bridge_name, host_name};
use weave_firewall::port_filter::MeshPorts;
use weave_linux::fdb::{FdbChange, FdbEntry, FdbWriter, OnMove};
use weave_linux::interfaces::OWN_VETH;
use weave_linux::ip_version::IpVersion;
use weave_linux::link::{self, VethSpec};
use weave_linux::netlink::Netlink;
use weave_linux::netns::NetNs;
use weave_linux::nftables::PartitionedTable;
use weave_linux::nftables::table::Table;
use weave_linux::routing::Routing;
use weave_linux::{conntrack, sysctl};

use super::egress::ContainerRules;
use super::rules::{self, PortKey, PortRules, SEGMENT, TRANSIT};
use super::uplink::MAX_MTU;
use super::{egress, guard, transit};
use crate::GatewayError;
use crate::addresses::{Link, Slot};
use crate::layout::{Frontend, Interfaces, Layout, Socket, transport_protocol};

/// The name prefix of the gateways' namespaces. It is followed by the [`Slot`] number.
pub(super) const NAME_PREFIX: &str = "weave-gw";

/// The parameters that make the namespace a router.
const FORWARDING: [&str; 2] = ["net/ipv4/ip_forward", "net/ipv6/conf/all/forwarding"];

/// Enabled, so that the rules can tell a segment of a forgotten connection, which deserves a reset,
/// from one that is merely outside its window.
const LOOSE_TRACKING: &str = "net/netfilter/nf_conntrack_tcp_loose";

/// Disabled, because most denied datagrams would otherwise get no ICMP error, and their senders
/// would wait for a timeout.
const ICMP_RATE_LIMITS: [&str; 2] = ["net/ipv4/icmp_ratelimit", "net/ipv6/icmp/ratelimit"];

/// The parameters below `net/netfilter` that decide how long a connection lasts. A gateway copies
/// them from the host, so that connections last as long as with Docker's `-p`.
const TRACKING: [&str; 6] = [
    "nf_conntrack_udp_timeout",
    "nf_conntrack_udp_timeout_stream",
    "nf_conntrack_tcp_timeout_established",
    "nf_conntrack_tcp_timeout_fin_wait",
    "nf_conntrack_tcp_timeout_close_wait",
    "nf_conntrack_tcp_be_liberal",
];

/// The parameters of all devices to disable. A new namespace can inherit them from the host.
const DISABLED: [(&str, &str); 7] = [
    ("ipv4", "route_localnet"),
    ("ipv4", "rp_filter"),
    ("ipv4", "send_redirects"),
    ("ipv4", "arp_ignore"),
    ("ipv4", "proxy_arp"),
    ("ipv6", "disable_ipv6"),
    ("ipv6", "accept_dad"),
];

/// The netlink connections and settings that all gateways share.
#[derive(Debug)]
pub(super) struct Surroundings {
    /// The host's `/run`.
    pub run_dir: PathBuf,
    pub mesh_ports: MeshPorts,
    pub in_host: Netlink,
    /// A connection to the namespace of the segments' bridges.
    pub in_weave: Netlink,
    pub fdb: FdbWriter,
}

/// A gateway in the kernel. All methods block.
#[derive(Debug)]
pub(super) struct Namespace {
    slot: Slot,
    pub namespace: NetNs,
    netlink: Netlink,
    table: PartitionedTable<PortKey, PortRules>,
    egress: PartitionedTable<IpAddr, ContainerRules>,
    routing: Routing,
    /// The layout against which the conntrack entries were last checked.
    tracked: Option<Layout>,
    /// The table size of the last update, if that has succeeded. `tracked` is then its layout.
    applied_table_size: Option<u32>,
    /// The MTU of the interface on the transit segment, in bytes.
    pub transit_mtu: Option<u16>,
}

impl Namespace {
    /// Adopts the namespace of a previous daemon, or creates a new one.
    pub(super) fn open(run_dir: &Path, slot: Slot) -> Result<Self, GatewayError> {
        let namespace = NetNs::persistent(run_dir, &name(slot))?;

        let mut disabled = Vec::from(ICMP_RATE_LIMITS.map(str::to_owned));
        for (family, parameter) in DISABLED {
            for devices in ["all", "default"] {
                disabled.push(format!("net/{family}/conf/{devices}/{parameter}"));
            }
        }
        sysctl::set(&namespace, &disabled, "0")?;

        let table = |name| Table::new(name, rules::FAMILIES).in_namespace(namespace.clone());
        Ok(Self {
            slot,
            netlink: Netlink::open(&namespace)?,
            table: PartitionedTable::new(table(rules::TABLE)),
            egress: PartitionedTable::new(table(egress::TABLE)),
            routing: Routing::open(&namespace)?,
            namespace,
            tracked: None,
            applied_table_size: None,
            transit_mtu: None,
        })
    }

    /// Removes a gateway, whether or not it exists. No [`Namespace`] must refer to it any more.
    pub(super) fn remove(around: &mut Surroundings, slot: Slot) -> Result<(), GatewayError> {
        // The kernel would delete the devices too, but later, and the slot may be reused at once.
        for link in Link::ALL {
            around.in_host.delete_link(&host_port(slot, link))?;
        }
        around.in_weave.delete_link(&segment_port(slot))?;
        Ok(NetNs::forget(&around.run_dir, &name(slot))?)
    }

    /// Returns whether the last call to [`apply`](Self::apply) has left nothing to do for these
    /// arguments.
    pub(super) fn is_up_to_date(&self, layout: &Layout, table_size: u32) -> bool {
        self.applied_table_size == Some(table_size)
            && self.transit_mtu.is_some() == layout.transit.is_some()
            && self.tracked.as_ref() == Some(layout)
    }

    /// Makes the gateway match its layout, and repairs what other programs have changed. The
    /// array has the indexes of the links' bridges, and `table_size` is that of the conntrack
    /// table.
    pub(super) fn apply(
        &mut self,
        around: &mut Surroundings,
        [uplink, hairpin]: [u32; 2],
        layout: &Layout,
        table_size: u32,
    ) -> Result<(), GatewayError> {
        debug_assert_eq!(layout.slot, self.slot);
        let is_changed = !self.is_up_to_date(layout, table_size);
        self.applied_table_size = None;

        self.namespace.keep(&around.run_dir, &name(self.slot))?;
        self.set_parameters()?;

        // Nothing is forwarded before the rules exist, because the routes come last.
        let interfaces = Interfaces {
            uplink: self.connect_host(around, Link::Uplink, uplink, layout)?,
            hairpin: self.connect_host(around, Link::Hairpin, hairpin, layout)?,
            segment: self.connect_segment(around, layout)?,
            transit: self.connect_transit(around, layout)?,
        };
        self.transit_mtu = interfaces.transit.map(|(_, mtu)| mtu);

        // Install the egress filter before the NAT rules, so that no container is ever unfiltered.
        // The guard has already cut off the containers that have left.
        if is_changed || !self.egress.verify() {
            let containers = egress::containers(layout);
            self.egress.ensure(egress::common(layout), containers)?;
        }
        if is_changed || !self.table.verify() {
            let common = rules::common(layout, around.mesh_ports, table_size);
            self.table
                .ensure(common, rules::ports(layout, table_size))?;
        }

        let routing = layout.routing(interfaces);
        self.routing.ensure(&mut self.netlink, routing)?;

        if is_changed {
            self.forget_stale_connections(layout)?;
        }
        self.applied_table_size = Some(table_size);
        Ok(())
    }

    fn set_parameters(&self) -> io::Result<()> {
        let mut parameters = Vec::from(FORWARDING.map(|name| (name.to_owned(), 1)));
        parameters.push((LOOSE_TRACKING.to_owned(), 1));
        for name in TRACKING.map(|name| format!("net/netfilter/{name}")) {
            parameters.extend(sysctl::number(&name).map(|value| (name, value)));
        }

        let write = |(name, value): &(String, u32)| sysctl::write(name, &value.to_string());
        self.namespace
            .run(|| parameters.iter().try_for_each(write))?
    }

    fn connect_host(
        &mut self,
        around: &mut Surroundings,
        link: Link,
        bridge: u32,
        layout: &Layout,
    ) -> Result<u32, GatewayError> {
        let (port, name) = (host_port(self.slot, link), rules::interface(link));
        let (_, inner) = self.connect(&mut around.in_host, &port, bridge, name, self.slot.mac())?;

        for &version in layout.versions() {
            self.add_address(name, self.slot.address_on(link, version).into())?;
        }
        if layout.has_ipv6 {
            let link_local = self.slot.next_hop(link, IpVersion::V6);
            self.add_address(name, IpNet::new_assert(link_local, 64))?;
        }
        Ok(inner.index)
    }

    fn connect_segment(
        &mut self,
        around: &mut Surroundings,
        layout: &Layout,
    ) -> Result<Option<u32>, GatewayError> {
        if layout.containers.is_empty() {
            return Ok(None);
        }

        let in_weave = &mut around.in_weave;
        let bridge = bridge_name(layout.segment.tag());
        let bridge = in_weave
            .link(&bridge)?
            .ok_or(GatewayError::Missing(bridge))?;
        let port = segment_port(self.slot);
        let (outer, inner) = self.connect(in_weave, &port, bridge.index, SEGMENT, GATEWAY_MAC)?;

        // The gateways of all hosts have the same MAC address, and often the same IP address. Like
        // the ports that lead to other hosts, the gateway's port is isolated, so its frames never
        // leave this host.
        if !outer.isolated {
            in_weave.attach_isolated(&port, bridge.index)?;
        }
        around.fdb.change(&[FdbChange::Set(FdbEntry::Bridge {
            mac: GATEWAY_MAC,
            port: outer.index,
            on_move: OnMove::Sticky,
        })])?;

        for &version in layout.versions() {
            self.add_address(SEGMENT, self.slot.address(version).into())?;
        }
        Ok(Some(inner.index))
    }

    /// Takes over the interface that [`transit::join`] has left on the host, if there is one.
    fn connect_transit(
        &mut self,
        around: &mut Surroundings,
        layout: &Layout,
    ) -> Result<Option<(u32, u16)>, GatewayError> {
        if layout.transit.is_none() {
            return Ok(None);
        }

        let mut link = self.netlink.link(TRANSIT)?;
        if link.is_none() {
            let waiting = host_name(&transit::endpoint(&layout.segment));
            match around.in_host.move_link(&waiting, &self.namespace, TRANSIT) {
                // Local backends must keep working without the transit interface.
                Err(error) if error.is(Errno::ENODEV) => return Ok(None),
                moved => moved?,
            }
            link = self.netlink.link(TRANSIT)?;
        }

        let link = link.ok_or_else(|| GatewayError::Missing(TRANSIT.to_owned()))?;
        if !link.up {
            self.netlink.lift_gso_limit(TRANSIT)?;
            self.netlink.set_link_up(TRANSIT, "")?;
        }
        Ok(Some((link.index, link.mtu.try_into().unwrap_or(MAX_MTU))))
    }

    /// Connects the interface `name` to a bridge, unless it is already connected. Returns both ends
    /// of the veth pair, starting with the bridge port.
    fn connect(
        &mut self,
        outside: &mut Netlink,
        port: &str,
        bridge: u32,
        name: &str,
        mac: Mac,
    ) -> Result<(link::Link, link::Link), GatewayError> {
        if let (Some(outer), Some(inner)) = (outside.link(port)?, self.netlink.link(name)?)
            && outer.master == Some(bridge)
            && outer.up
        {
            return Ok((outer, inner));
        }

        debug!(port, "connecting a gateway");
        outside.delete_link(port)?;
        self.netlink.delete_link(name)?;
        outside.add_veth(&VethSpec {
            port,
            port_mtu: MAX_MTU,
            alias: &self::name(self.slot),
            bridge,
            peer_namespace: &self.namespace,
            peer: name,
            peer_mac: mac,
            peer_mtu: MAX_MTU,
        })?;
        self.netlink.lift_gso_limit(name)?;

        let ends = outside.link(port)?.zip(self.netlink.link(name)?);
        ends.ok_or_else(|| GatewayError::Missing(port.to_owned()))
    }

    /// Adds an address and brings the interface up.
    fn add_address(&mut self, interface: &str, address: IpNet) -> Result<(), GatewayError> {
        self.netlink.bring_up(interface, address, &[])?;
        Ok(())
    }

    /// Deletes the tracked connections that would keep leading to a container that has left.
    fn forget_stale_connections(&mut self, layout: &Layout) -> Result<(), GatewayError> {
        let old_frontends = self.tracked.as_ref().map_or(&[][..], |old| &old.frontends);
        for frontend in frontends_not_in(&layout.frontends, old_frontends) {
            debug!(
                segment = %layout.segment,
                port = %frontend.port,
                addresses = ?frontend.addresses,
                backends = ?frontend.choices,
                "chose the backends of a port"
            );
        }

        let containers = layout.containers.iter();
        let containers: BTreeMap<_, _> = containers.map(|own| (own.outside, own)).collect();
        let mut departed = BTreeSet::new();
        for old in self.tracked.iter().flat_map(|old| &old.containers) {
            if containers.get(&old.outside) != Some(&old) {
                departed.extend(old.addresses.iter().copied());
            }
        }

        // Listing the connections takes milliseconds even if there are none.
        let has_lost_nothing = departed.is_empty()
            && frontends_not_in(old_frontends, &layout.frontends).is_empty()
            && self
                .tracked
                .as_ref()
                .is_some_and(|old| old.restoring.is_subset(&layout.restoring));
        if !has_lost_nothing {
            let outside = layout.outside_addresses();
            let is_stale = |entry: &conntrack::Entry| {
                let (source, translated) = (entry.source.ip(), entry.reply_destination.ip());
                // Even an established connection must not reach the next container with the address.
                if departed.contains(&entry.reply_source.ip()) {
                    return true;
                }
                if entry.destination != entry.reply_source {
                    return must_move(entry, layout);
                }
                Slot::of(translated).is_some()
                    && source != translated
                    && outside.get(&source) != Some(&translated)
            };
            self.namespace.run(|| conntrack::delete_if(is_stale))??;
        }
        self.tracked = Some(layout.clone());
        Ok(())
    }
}

/// Returns those of `these` frontends that `others` lack or have in another state.
fn frontends_not_in<'a>(these: &'a [Frontend], others: &[Frontend]) -> Vec<&'a Frontend> {
    let key = |frontend: &Frontend| (frontend.slot, frontend.version);
    let others: BTreeMap<_, _> = others.iter().map(|other| (key(other), other)).collect();
    let is_missing = |frontend: &&Frontend| others.get(&key(frontend)) != Some(frontend);
    these.iter().filter(is_missing).collect()
}

/// Returns whether a connection to a published port should get another backend. An established TCP
/// connection may finish.
fn must_move(entry: &conntrack::Entry, layout: &Layout) -> bool {
    let Some(protocol) = transport_protocol(entry.protocol) else {
        return false;
    };
    let [destination, backend] =
        [entry.destination, entry.reply_source].map(|address| Socket::at(address, protocol));
    entry.can_move() && layout.must_move(&destination, &backend)
}

/// Returns the name of a gateway's namespace.
pub(crate) fn name(slot: Slot) -> String {
    format!("{NAME_PREFIX}{}", slot.0)
}

fn host_port(slot: Slot, link: Link) -> String {
    match link {
        Link::Uplink => format!("{OWN_VETH}-u{}", slot.0),
        Link::Hairpin => format!("{OWN_VETH}-h{}", slot.0),
    }
}

pub(super) fn segment_port(slot: Slot) -> String {
    format!("{}{}", guard::PORT_PREFIX, slot.0)
}
