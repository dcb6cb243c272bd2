//! The bridges that connect all gateways to the host, and the Docker network on the uplink bridge.

use std::collections::BTreeSet;

use ipnet::IpNet;
use nix::errno::Errno;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::docker::engine::{Network, parse_address};
use crate::gateway::GatewayError;
use crate::gateway::addresses::{Link, Slot, loopback_client};
use crate::gateway::layout::Layout;
use crate::linux::interfaces::UPLINK_BRIDGE;
use crate::linux::ip_version::IpVersion;
use crate::linux::netlink::Netlink;
use crate::linux::netns::NetNs;
use crate::linux::routing::{Entry, MAIN_TABLE};
use crate::linux::sysctl;

/// The name of the Docker network on the uplink bridge.
pub(crate) const UPLINK_NETWORK: &str = "weave_uplink";

/// The option with which Docker forwards connections from anywhere to a network, since Engine 28.
/// It ends with the version of IP.
const GATEWAY_MODE: &str = "com.docker.network.bridge.gateway_mode_ipv";
const UNPROTECTED: &str = "nat-unprotected";

/// The MTU of the links that never limit a packet's size. Routes do that instead.
pub(super) const MAX_MTU: u16 = u16::MAX;

/// What the Docker network on the uplink bridge supports. Each variant includes the previous ones.
///
/// The network has no containers. It makes Docker open the host's firewall for the gateways, where
/// no `accept` in a table of ours could override a `drop`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum UplinkNetwork {
    #[default]
    Absent,
    Ipv4,
    /// This makes Docker enable IPv6 forwarding on the host, so it is not the default.
    DualStack,
}

impl UplinkNetwork {
    /// Returns whether an existing network has the [definition](Self::definition) that it would get now.
    pub(crate) fn is_current(network: &Network, is_unprotected: bool) -> bool {
        let host = Slot::HOST.address(IpVersion::V4);
        let mut pools = network.ipam.config.iter();
        network.options.contains_key(&format!("{GATEWAY_MODE}4")) == is_unprotected
            && pools.any(|pool| parse_address(&pool.gateway) == Some(host))
    }

    /// Returns the body of the request that creates the network. Engines before 28 cannot make it
    /// admit connections to the gateways (`is_unprotected`), and need [`iptables`](super::iptables) instead.
    pub(crate) fn definition(self, is_unprotected: bool) -> Value {
        let has_ipv6 = self == Self::DualStack;
        let mut options = json!({
            "com.docker.network.bridge.name": UPLINK_BRIDGE,
            "com.docker.network.driver.mtu": MAX_MTU.to_string(),
        });

        let mut pools = Vec::new();
        for &version in IpVersion::all(has_ipv6) {
            let gateway = Slot::HOST.address(version);
            pools.push(json!({ "Subnet": Link::Uplink.subnet(version), "Gateway": gateway }));
            if is_unprotected {
                let number = if version == IpVersion::V4 { 4 } else { 6 };
                options[format!("{GATEWAY_MODE}{number}")] = json!(UNPROTECTED);
            }
        }
        // This range has no free address, so no container can be connected among the gateways.
        pools[0]["IPRange"] = json!(IpNet::new_assert(Slot(0).address(IpVersion::V4), 31));
        pools[0]["AuxiliaryAddresses"] = json!({ "loopback-clients": loopback_client() });

        json!({
            "Name": UPLINK_NETWORK,
            "CheckDuplicate": true,
            "Driver": "bridge",
            "EnableIPv6": has_ipv6,
            "IPAM": { "Config": pools },
            "Options": options,
        })
    }
}

/// The bridge of a link, as far as this daemon has configured it.
#[derive(Debug)]
pub(super) struct Bridge {
    link: Link,
    index: Option<u32>,
    has_ipv6: bool,
    routes: BTreeSet<Entry>,
}

impl Bridge {
    pub(in crate::gateway) fn new(link: Link) -> Self {
        Self {
            link,
            index: None,
            has_ipv6: false,
            routes: BTreeSet::new(),
        }
    }

    /// Creates or repairs the bridge, routes the addresses on it to their gateways, and returns the
    /// bridge's index.
    pub(in crate::gateway) fn apply(
        &mut self,
        host: &NetNs,
        in_host: &mut Netlink,
        layouts: &[Layout],
    ) -> Result<u32, GatewayError> {
        let name = self.link.bridge();
        let bridge = match in_host.link(name)? {
            Some(bridge) => bridge,
            None => {
                // Docker does not delete a bridge that it has not created, even if it is pruned.
                // If it has been faster, the bridge is recreated after a prune.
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
        in_host.change_routing(&self.routes, &routes)?;
        self.routes = routes;
        in_host.restore_routing(&self.routes)?;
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

        // An adopted bridge may have the address that must mean only the host's clients.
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

        *self = Self {
            index: Some(index),
            has_ipv6,
            ..Self::new(self.link)
        };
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
