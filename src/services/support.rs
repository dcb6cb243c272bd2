//! Probes the kernel for the features that service VIPs need.

use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;

use super::balancer::{BackendSet, VipTable};
use super::sandbox::Sandbox;
use crate::linux::conntrack;
use crate::linux::netns::NetNs;

/// A VIP and a task address for the probe, from the documentation range (RFC 5737).
const VIP: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
const TASK: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 2);

/// The kernel features that are missing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Support {
    /// Why VIPs cannot be translated, if they cannot.
    pub(super) unsupported: Option<String>,
    /// Why conntrack entries cannot be listed. Flows then stick to removed tasks until they time
    /// out.
    pub(super) no_flows: Option<String>,
}

/// Installs sample rules in a temporary network namespace.
///
/// # Errors
/// Fails if the namespace cannot be created or entered.
pub(super) fn probe() -> io::Result<Support> {
    let balance = BackendSet {
        ready: [TASK].into_iter().collect(),
        ..BackendSet::default()
    };
    let balances: VipTable = [(VIP, Arc::new(balance))].into_iter().collect();
    NetNs::anonymous()?.run(|| {
        let refused = Sandbox::default().apply(&balances).err();
        let no_flows = conntrack::flows().err();
        Support {
            // Conntrack is irrelevant if the rules cannot be installed.
            no_flows: no_flows.filter(|_| refused.is_none()).map(|error| {
                format!("cannot list conntrack entries (requires CONFIG_NF_CT_NETLINK): {error}")
            }),
            unsupported: refused.map(|error| {
                let needed = "CONFIG_NF_TABLES, CONFIG_NFT_NAT and CONFIG_NFT_NUMGEN";
                format!("the kernel needs {needed}: {error}")
            }),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg_attr(not(feature = "root-tests"), ignore = "needs root")]
    fn this_kernel_supports_service_vips() {
        assert_eq!(probe().unwrap(), Support::default());
    }
}
