//! Derives the quorum for IPAM ring bootstrap from the settings or the swarm.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use super::context::Context;
use crate::config::{AllocationInit, Host, PeerAddress, Scope, Settings};
use crate::ipam::Init;
use crate::linux::interfaces;

/// Configures the quorum for ring bootstrap, unless the operator has done so.
///
/// In a swarm the managers vote, because every node knows how many there are and because they
/// allocate addresses for the other nodes. A standalone host forms a quorum by itself.
pub(super) async fn sync_quorum(context: Arc<Context>) {
    if init(&context.settings).is_some() {
        return;
    }
    let (mut scope, mut swarm) = (context.scope.subscribe(), context.docker.swarm.clone());
    let Ok(Some(scope)) = scope.wait_for(Option::is_some).await.map(|scope| *scope) else {
        return;
    };
    loop {
        let init = match (scope, swarm.borrow_and_update().as_ref()) {
            (Scope::Global, Some(swarm)) if swarm.info.control_available => {
                let managers = swarm.info.remote_managers.len();
                Init::Consensus {
                    expected: u16::try_from(managers).unwrap_or(u16::MAX).max(1),
                }
            }
            (Scope::Global, _) => Init::Observer,
            _ => Init::Consensus { expected: 1 },
        };
        if context.ipam.init(init).is_err() || swarm.changed().await.is_err() {
            return;
        }
    }
}

/// Returns the ring bootstrap mode that the settings select, or `None` if they leave it open.
pub fn init(settings: &Settings) -> Option<Init> {
    Some(match &settings.ipalloc_init {
        AllocationInit::Consensus(Some(expected)) => Init::Consensus {
            expected: *expected,
        },
        AllocationInit::Consensus(None) if settings.peers.is_empty() => return None,
        AllocationInit::Consensus(None) => Init::Consensus {
            expected: expected(&settings.peers, &settings.nickname, &own_addresses()),
        },
        AllocationInit::Seed(founders) => Init::Seed(founders.clone()),
        AllocationInit::Observer => Init::Observer,
    })
}

/// Returns the expected cluster size: this host plus the configured peers other than itself.
fn expected(peers: &[PeerAddress], name: &str, own: &BTreeSet<IpAddr>) -> u16 {
    let is_other = |peer: &&PeerAddress| match peer.host() {
        Host::Ip(address) => !own.contains(address),
        Host::Name(host) => host != name && host != "localhost",
    };
    let others = peers.iter().filter(is_other).count();
    u16::try_from(others).unwrap_or(u16::MAX).saturating_add(1)
}

fn own_addresses() -> BTreeSet<IpAddr> {
    let addresses = interfaces::addresses().into_iter();
    addresses.map(|address| address.net.addr()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_host_is_counted_once() {
        let own = BTreeSet::from(["192.0.2.1".parse().unwrap()]);
        let count = |text: &str| {
            let peers: Vec<_> = text.split(' ').map(|p| p.parse().unwrap()).collect();
            expected(&peers, "node1", &own)
        };
        assert_eq!(count("192.0.2.1 192.0.2.2 node3"), 3);
        assert_eq!(count("node1 node2"), 2);
        assert_eq!(expected(&[], "node1", &own), 1);
    }
}
