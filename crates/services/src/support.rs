//! Probes the kernel for the features that service VIPs need.

use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;

use weave_linux::conntrack;
use weave_linux::netns::NetNs;

use super::balancer::{BackendSet, VipTable};
use super::sandbox::Sandbox;

/// A VIP and a task address for the probe, from the documentation range (RFC 5737).
const VIP: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
const TASK: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 2);

/// The kernel features that are missing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Support {
    /// Why VIPs cannot be translated, if they cannot.
    pub(super) unsupported: Option<String>,
    /// Why conntrack entries cannot be listed. They then stick to removed tasks until they time
    /// out.
    pub(super) no_conntrack: Option<String>,
}

/// Installs sample rules in a temporary network namespace.
///
/// # Errors
/// Fails if the namespace cannot be created or entered.
pub(super) fn probe() -> io::Result<Support> {
    let backends = BackendSet {
        ready: [TASK].into(),
        ..BackendSet::default()
    };
    let sample = VipTable::from([(VIP, Arc::new(backends))]);

    NetNs::anonymous()?.run(|| {
        let installed = Sandbox::default().apply(&sample);
        let listed = conntrack::for_each(drop);

        // Conntrack is irrelevant if the rules cannot be installed.
        let mut support = Support::default();
        if let Err(error) = installed {
            let needed = "CONFIG_NF_TABLES, CONFIG_NFT_NAT and CONFIG_NFT_NUMGEN";
            support.unsupported = Some(format!("the kernel needs {needed}: {error}"));
        } else if let Err(error) = listed {
            support.no_conntrack = Some(format!(
                "cannot list conntrack entries (requires CONFIG_NF_CT_NETLINK): {error}"
            ));
        }
        support
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn this_kernel_supports_service_vips() {
        assert_eq!(probe().unwrap(), Support::default());
    }
}
