//! Decides which of the host's interfaces have containers behind them.
//!
//! Sets cannot be shared between tables, and a packet mark could clash with those of other
//! programs. So each table that needs the answer has a copy of two sets, which [`super::tables`]
//! keeps equal.

use std::collections::BTreeSet;
use std::slice;

use weave_linux::interfaces::{
    DOCKER_BRIDGES, EXPOSED_INTERFACE, HAIRPIN_BRIDGE, UPLINK_BRIDGE, USER_BRIDGE,
    is_docker_bridge, is_exposed,
};
use weave_linux::nftables::{Element, Field, Rule};

/// The interfaces that are known to lead to containers.
const CONTAINERS_SET: &str = "to-containers";

/// The interfaces whose names start like those of Docker's bridges, such as `br-ex`, but that are
/// none. Listing the exceptions covers a new network at once, even while the daemon is stopped.
const OTHERS_SET: &str = "other-bridges";

/// The host's interfaces, and which of them are Docker's bridges.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ingress {
    /// The names of all interfaces, except for the bridge ports of Docker's containers.
    pub interfaces: BTreeSet<String>,
    /// The bridges of Docker's networks, including those with custom names.
    pub docker_bridges: BTreeSet<String>,
}

impl Ingress {
    /// Returns the state before the kernel and Docker have reported anything.
    pub(super) const fn new() -> Self {
        Self {
            interfaces: BTreeSet::new(),
            docker_bridges: BTreeSet::new(),
        }
    }

    /// Returns whether there are containers behind an interface.
    pub fn leads_to_containers(&self, name: &str) -> bool {
        is_docker_bridge(name) || is_own(name) || self.docker_bridges.contains(name)
    }

    /// Returns the sets that [`containers`] refers to.
    pub(super) fn sets(&self) -> [(&'static str, BTreeSet<Element>); 2] {
        let own = [EXPOSED_INTERFACE, UPLINK_BRIDGE, HAIRPIN_BRIDGE];
        let fixed = DOCKER_BRIDGES.into_iter().chain(own);
        let found = self.interfaces.iter().chain(&self.docker_bridges);

        let (mut containers, mut others) = (BTreeSet::new(), BTreeSet::new());
        for name in fixed.chain(found.map(String::as_str)) {
            match (
                self.leads_to_containers(name),
                name.starts_with(USER_BRIDGE),
            ) {
                (true, false) => containers.insert(Element::interface(name)),
                (false, true) => others.insert(Element::interface(name)),
                _ => continue,
            };
        }
        [(CONTAINERS_SET, containers), (OTHERS_SET, others)]
    }
}

/// Returns the rules of which one matches if `interface` leads to containers. Their table needs
/// [`Rules::add_ingress_sets`](super::tables::Rules::add_ingress_sets).
pub fn containers(interface: &Field) -> [Rule; 2] {
    let key = slice::from_ref(interface);
    [
        Rule::new().in_set(key, CONTAINERS_SET),
        Rule::new()
            .name_starts_with(interface, USER_BRIDGE)
            .not_in_set(key, OTHERS_SET),
    ]
}

/// Returns whether `weave expose` or the gateways have created an interface.
pub(super) fn is_own(name: &str) -> bool {
    is_exposed(name) || [UPLINK_BRIDGE, HAIRPIN_BRIDGE].contains(&name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_bridges_of_docker_lead_to_containers() {
        let names = ["br-0123456789ab", "br-ex", "br-own", "own0", "eth0"];
        let ingress = Ingress {
            interfaces: names.map(str::to_owned).into(),
            docker_bridges: ["br-own", "own0"].map(str::to_owned).into(),
        };

        let [(_, containers), (_, others)] = ingress.sets();
        assert!(containers.contains(&Element::interface("own0")));
        assert!(!containers.contains(&Element::interface("eth0")));
        assert_eq!(others, [Element::interface("br-ex")].into());
    }
}
