//! The bridges that connect all gateways to the host.

use std::collections::BTreeSet;

use ipnet::IpNet;
use nix::errno::Errno;
use weave_linux::ip_version::IpVersion;
use weave_linux::netlink::Netlink;
use weave_linux::netns::NetNs;
use weave_linux::routing::{Entry, MAIN_TABLE, Routing};
use weave_linux::sysctl;

use crate::GatewayError;
use crate::addresses::{Link, Slot};
use crate::layout::Layout;

/// The MTU of the gateways' bridges and veth pairs. It is the largest possible, so that only the
/// MTUs of routes limit a packet's size.
pub const MAX_MTU: u16 = u16::MAX;

/// A link's bridge on the host, with the configuration that this daemon has applied to it.
#[derive(Debug)]
pub(super) struct Bridge {
    link: Link,
    index: Option<u32>,
    has_ipv6: bool,
    routing: Routing,
}

impl Bridge {
    pub(crate) fn open(host: &NetNs, link: Link) -> Result<Self, GatewayError> {
        Ok(Self {
            link,
            index: None,
            has_ipv6: false,
            routing: Routing::open(host)?,
        })
    }

    /// Creates or repairs the bridge, routes the addresses on it to their gateways, and returns the
    /// bridge's index.
    pub(crate) fn apply(
        &mut self,
        host: &NetNs,
        in_host: &mut Netlink,
        layouts: &[Layout],
    ) -> Result<u32, GatewayError> {
        let name = self.link.bridge();
        let bridge = match in_host.link(name)? {
            Some(bridge) => bridge,
            None => {
                // Docker deletes only the bridges that it has created, so this one survives
                // `docker network prune`. If Docker wins the race to create the bridge, a prune
                // deletes it, and the next call creates it again.
                match in_host.add_bridge(name) {
                    Err(error) if error.is(Errno::EEXIST) => {}
                    added => added?,
                }
                let bridge = in_host.link(name)?;
                bridge.ok_or_else(|| GatewayError::Missing(name.to_owned()))?
            }
        };

        let has_ipv6 = layouts.iter().any(|layout| layout.has_ipv6);
        if self.index != Some(bridge.index) || (has_ipv6 && !self.has_ipv6) {
            self.configure(host, in_host, bridge.index, has_ipv6)?;
        }

        for &version in IpVersion::all(has_ipv6) {
            let subnet = self.link.subnet(version);
            let own = Slot::HOST.next_hop(self.link, version);
            in_host.bring_up(name, IpNet::new_assert(own, subnet.prefix_len()), &[subnet])?;
        }

        let routes = self.routes(bridge.index, layouts);
        self.routing.ensure(in_host, routes)?;
        Ok(bridge.index)
    }

    fn configure(
        &mut self,
        host: &NetNs,
        in_host: &mut Netlink,
        index: u32,
        has_ipv6: bool,
    ) -> Result<(), GatewayError> {
        let name = self.link.bridge();

        // Otherwise the bridge takes the MAC address of whichever port has the lowest.
        in_host.set_mac(index, Slot::HOST.mac())?;
        in_host.set_mtu(&[index], MAX_MTU)?;

        // An existing bridge may have the address that is reserved for the host's clients. Other
        // programs would masquerade their traffic to that address, and pass for those clients.
        let clients = Slot::CLIENTS.address_on(self.link, IpVersion::V4);
        let prefix_len = self.link.subnet(IpVersion::V4).prefix_len();
        in_host.remove_address(index, IpNet::new_assert(clients, prefix_len))?;

        // ARP requests must come from the bridge's own address, not from that of a client.
        sysctl::set(host, &[format!("net/ipv4/conf/{name}/arp_announce")], "2")?;
        if self.link == Link::Hairpin {
            // Clients can be at 127.0.0.1. The port filter drops other packets for that address.
            sysctl::set(host, &[format!("net/ipv4/conf/{name}/route_localnet")], "1")?;
        }
        if has_ipv6 {
            let names = ["disable_ipv6", "accept_dad", "accept_ra"];
            let names = names.map(|parameter| format!("net/ipv6/conf/{name}/{parameter}"));
            sysctl::set(host, &names, "0")?;
        }
        in_host.set_link_up(name, "a link to Weave Net's gateways")?;

        self.index = Some(index);
        self.has_ipv6 = has_ipv6;
        Ok(())
    }

    fn routes(&self, device: u32, layouts: &[Layout]) -> BTreeSet<Entry> {
        let mut routes = BTreeSet::new();
        for layout in layouts {
            let mut addresses = Vec::new();
            if self.link == Link::Uplink {
                addresses.extend(layout.outside_addresses().into_values());
            }
            for frontend in &layout.frontends {
                if frontend.links().contains(&self.link) {
                    addresses.push(frontend.slot.address_on(self.link, frontend.version));
                }
            }

            routes.extend(addresses.into_iter().map(|address| Entry::Route {
                table: MAIN_TABLE,
                destination: address.into(),
                device,
                via: Some(layout.slot.next_hop(self.link, IpVersion::of(address))),
                mtu: None,
            }));
        }
        routes
    }
}
