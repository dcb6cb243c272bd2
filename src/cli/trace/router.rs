//! Finds the container that receives the packets for an address which is not its own.
//!
//! Hosts do not publish the further addresses of their containers, so the source's kernel is asked.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use tokio::time::{sleep, timeout};
use weave_common::types::Mac;
use weave_linux::netlink::Netlink;
use weave_linux::netns::NetNs;
use weave_linux::route;

use super::probe;

/// How long a neighbour may take to respond, and the interval at which that is checked.
const TIMEOUT: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Returns the MAC address to which `namespace` sends the packets for `to`, if it has resolved a next
/// hop that `is_on_link`.
pub(super) fn next_hop(
    namespace: &NetNs,
    to: IpAddr,
    is_on_link: impl Fn(IpAddr) -> bool,
) -> io::Result<Option<Mac>> {
    let Some(route) = probe::in_namespace(namespace, async { route::look_up(to) })?? else {
        return Ok(None);
    };
    let hop = route.gateway.unwrap_or(to);
    if !is_on_link(hop) {
        return Ok(None);
    }
    let Some(&device) = route.interfaces.first() else {
        return Ok(None);
    };

    let resolved = async {
        let mut netlink = Netlink::open(namespace).ok()?;
        netlink.resolve_neighbour(device, hop).ok()?;
        loop {
            if let Some(neighbour) = netlink.neighbour(hop).ok()? {
                return neighbour.mac;
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    probe::in_namespace(namespace, async { timeout(TIMEOUT, resolved).await.ok()? })
}
