//! Protects a running container when Docker gives one of its addresses to a new endpoint.
//!
//! That usually means that the daemon has missed the deletion of the old endpoint, which the new one
//! then replaces. But Docker can also lose track of an address that is in use. The old container's
//! network namespace shows which is the case.

use std::path::Path;

use weave_common::task::blocking;
use weave_common::types::Mac;
use weave_linux::interfaces;
use weave_linux::netns::NetNs;
use weave_network::{EndpointPort, EndpointSpec};

use super::calls::Drivers;
use super::error::CallError;

impl Drivers {
    /// Fails if creating the endpoint `new` would delete the interface of a running container.
    pub(super) async fn check_reuse(&self, new: &EndpointSpec) -> Result<(), CallError> {
        let Some(network) = self.networks.spec(&new.network) else {
            return Ok(());
        };

        for address in new.ipv4.iter().chain(&new.ipv6).map(|net| net.addr()) {
            for user in self.networks.users(&network.segment(), address) {
                let Some(old) = user.endpoint.filter(|old| *old != new.endpoint) else {
                    continue;
                };
                let Some(port) = self.networks.ports().borrow().get(&old).cloned() else {
                    continue;
                };

                // Creating the endpoint reports a conflict with another network of the segment.
                let joined = self.networks.joined().borrow().get(&old).cloned();
                let is_replaced = joined.is_some_and(|old| old.network == new.network);

                let run_dir = self.paths.run();
                if is_replaced && blocking(move || is_in_container(&run_dir, &port)).await {
                    let holder = user.description;
                    return Err(CallError::AddressReused { address, holder });
                }
            }
        }
        Ok(())
    }
}

/// Returns whether a port's interface is still in the network namespace that has joined it.
fn is_in_container(run_dir: &Path, port: &EndpointPort) -> bool {
    let Ok(namespace) = NetNs::open_sandbox(run_dir, &port.sandbox) else {
        return false;
    };
    let Ok(Ok((macs, addresses))) = namespace.run(interfaces::all_addresses) else {
        return false;
    };

    // A container with `NET_ADMIN` can change either.
    macs.into_iter().any(|mac| Mac::new(mac) == port.mac)
        || addresses.iter().any(|own| port.addresses.contains(own))
}
