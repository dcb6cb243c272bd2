//! The uplink bridge, which connects all gateways to the host, and the Docker network on top of it.

use std::collections::BTreeSet;

use ipnet::IpNet;
use nix::errno::Errno;
use serde_json::{Value, json};

use super::GatewayError;
use super::addresses::Slot;
use super::layout::Layout;
use super::version::Version;
use crate::linux::interfaces::UPLINK_BRIDGE;
use crate::linux::netlink::Netlink;
use crate::linux::netns::NetNs;
use crate::linux::routing::{Entry, MAIN_TABLE};
use crate::linux::sysctl;

/// The name of the Docker network on the uplink bridge.
pub(crate) const UPLINK_NETWORK: &str = "weave_uplink";

/// The MTU of the links that never limit a packet's size. Routes do that instead.
pub(super) const MAX_MTU: u16 = u16::MAX;

/// What the Docker network on the uplink bridge supports. Each variant includes the previous ones.
///
/// The network has no containers. It makes Docker masquerade the routed containers and open the
/// host's firewall for them, so that we write no rule into another program's chains.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum UplinkNetwork {
    Absent,
    Ipv4,
    /// This makes Docker enable IPv6 forwarding on the host, so it is not the default.
    DualStack,
}

impl UplinkNetwork {
    /// Returns the body of the request that creates the network.
    pub(crate) fn definition(self) -> Value {
        let has_ipv6 = self == Self::DualStack;
        let mut pools = Vec::new();
        for &version in Version::all(has_ipv6) {
            let gateway = Slot::HOST.address(version);
            pools.push(json!({ "Subnet": version.uplink(), "Gateway": gateway }));
        }
        // This range has no free address, so no container can be connected among the gateways.
        pools[0]["IPRange"] = json!(IpNet::new_assert(Slot(0).address(Version::V4), 31));

        json!({
            "Name": UPLINK_NETWORK,
            "CheckDuplicate": true,
            "Driver": "bridge",
            "EnableIPv6": has_ipv6,
            "IPAM": { "Config": pools },
            "Options": {
                "com.docker.network.bridge.name": UPLINK_BRIDGE,
                "com.docker.network.driver.mtu": MAX_MTU.to_string(),
            },
        })
    }
}

/// The bridge, as far as this daemon has configured it.
#[derive(Debug, Default)]
pub(super) struct Uplink {
    index: Option<u32>,
    has_ipv6: bool,
    routes: BTreeSet<Entry>,
}

impl Uplink {
    /// Creates or repairs the bridge, routes the outside addresses to their gateways, and returns
    /// the bridge's index.
    pub(super) fn apply(
        &mut self,
        host: &NetNs,
        in_host: &mut Netlink,
        layouts: &[Layout],
    ) -> Result<u32, GatewayError> {
        let bridge = match in_host.link(UPLINK_BRIDGE)? {
            Some(bridge) => bridge,
            None => {
                // Docker does not delete a bridge that it has not created, even if it is pruned.
                // If it has been faster, the bridge is recreated after a prune.
                match in_host.add_bridge(UPLINK_BRIDGE) {
                    Err(error) if error.is(Errno::EEXIST) => {}
                    added => added?,
                }
                let bridge = in_host.link(UPLINK_BRIDGE)?;
                bridge.ok_or_else(|| GatewayError::Missing(UPLINK_BRIDGE.to_owned()))?
            }
        };

        let has_ipv6 = layouts.iter().any(|layout| layout.has_ipv6);
        if self.index != Some(bridge.index) || (has_ipv6 && !self.has_ipv6) {
            // Otherwise the bridge takes the MAC address of whichever port has the lowest.
            in_host.set_mac(bridge.index, Slot::HOST.mac())?;
            in_host.set_mtu(&[bridge.index], MAX_MTU)?;
            // The kernel would ignore the response to an ARP request from a client's 127.0.0.1.
            let announce = format!("net/ipv4/conf/{UPLINK_BRIDGE}/arp_announce");
            sysctl::set(host, &[announce], "2")?;
            if has_ipv6 {
                let names = ["disable_ipv6", "accept_dad", "accept_ra"];
                let names = names.map(|name| format!("net/ipv6/conf/{UPLINK_BRIDGE}/{name}"));
                sysctl::set(host, &names, "0")?;
            }
            in_host.set_link_up(UPLINK_BRIDGE, "the uplink of Weave Net's gateways")?;
            *self = Self {
                index: Some(bridge.index),
                has_ipv6,
                routes: BTreeSet::new(),
            };
        }

        // A device loses its routes together with its addresses.
        for &version in Version::all(has_ipv6) {
            let subnet = version.uplink();
            let address = IpNet::new_assert(Slot::HOST.next_hop(version), subnet.prefix_len());
            if in_host.bring_up(UPLINK_BRIDGE, address, &[subnet])? {
                self.routes.clear();
            }
        }

        let routes = routes(bridge.index, layouts);
        in_host.change_routing(&self.routes, &routes)?;
        self.routes = routes;
        Ok(bridge.index)
    }
}

fn routes(device: u32, layouts: &[Layout]) -> BTreeSet<Entry> {
    let mut routes = BTreeSet::new();
    for layout in layouts {
        for outside in layout.outside_addresses().into_values() {
            routes.insert(Entry::Route {
                table: MAIN_TABLE,
                destination: outside.into(),
                device,
                via: Some(layout.slot.next_hop(Version::of(outside))),
                mtu: None,
            });
        }
    }
    routes
}
