//! Converts the first layout of `chosen-networks.json`, which had a path for each peer.
//!
//! The routes may be down when a host is upgraded, so the networks cannot simply be chosen again.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use serde::Deserialize;
use weave_common::store::{Store, migration};

use super::{ChosenNetworks, Network, Origin};
use crate::TargetStatus;

#[derive(Deserialize)]
struct Choices {
    paths: BTreeMap<String, Path>,
    explicit: Option<Attachment>,
    /// By source and target.
    targets: BTreeMap<String, BTreeMap<String, Attachment>>,
}

#[derive(Deserialize)]
struct Path {
    remote: IpAddr,
    egress: Egress,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum Egress {
    Anywhere,
    Through(Attachment),
    Nowhere,
}

/// An address of this host.
#[derive(Deserialize)]
struct Attachment {
    interface: String,
    address: IpNet,
    kind: Kind,
}

#[derive(PartialEq, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Kind {
    /// The interface has a default route, or is internal to the host.
    Default,
    Private,
    Vpn,
}

/// Returns the networks in the document `name`, if that has the first layout.
pub(crate) fn migrate_paths(store: &Store, name: &str) -> Option<ChosenNetworks> {
    let old: Choices = migration::read(store, name)?;
    let mut chosen = ChosenNetworks::default();

    if let Some(own) = &old.explicit {
        let address = own.address.addr();
        chosen.explicit = Some(address);
        if own.kind != Kind::Default {
            let network = own.network(Origin::Explicit, [address]);
            chosen.networks.push(network);
        }
        return Some(chosen);
    }

    for (source, targets) in &old.targets {
        // The nodes of a swarm only pass their network on.
        if source == TargetStatus::SWARM {
            continue;
        }
        for (target, own) in targets {
            let origin = Origin::Target {
                source: source.clone(),
                target: target.clone(),
            };
            let remotes = old.addresses_of(target, own);
            if !remotes.is_empty() {
                chosen.networks.push(own.network(origin, remotes));
            }
        }
    }

    for path in old.paths.values() {
        if let Egress::Through(own) = &path.egress
            && own.kind != Kind::Default
        {
            let mut known = chosen.networks.iter();
            if !known.any(|network| network.interfaces.contains(&own.interface)) {
                let network = own.network(Origin::Inherited, [path.remote]);
                chosen.networks.push(network);
            }
        }
    }
    Some(chosen)
}

impl Choices {
    /// Returns the addresses that stand for a target, which is reached from `own`. Those of a name
    /// were not stored, so the peers on its interface stand in until it is resolved.
    fn addresses_of(&self, target: &str, own: &Attachment) -> Vec<IpAddr> {
        let with_port = target.parse().map(|at: SocketAddr| at.ip());
        let mut addresses = Vec::new();
        if let Ok(address) = with_port.or_else(|_| target.parse()) {
            addresses.push(address);
        } else {
            for path in self.paths.values() {
                if matches!(&path.egress, Egress::Through(by) if by.interface == own.interface) {
                    addresses.push(path.remote);
                }
            }
        }

        addresses.retain(|address| *address != own.address.addr());
        addresses
    }
}

impl Attachment {
    fn network(&self, origin: Origin, remotes: impl IntoIterator<Item = IpAddr>) -> Network {
        let with_source = |remote| (remote, self.address.addr());
        Network {
            origin,
            interfaces: BTreeSet::from([self.interface.clone()]),
            addresses: remotes.into_iter().map(with_source).collect(),
            is_down: false,
            replaceable_until: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn migrate(old: &Value) -> Option<Value> {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::at(dir.path());
        std::fs::write(store.path("chosen"), old.to_string()).unwrap();
        migrate_paths(&store, "chosen").map(|chosen| json!(chosen))
    }

    #[test]
    fn each_way_to_choose_a_vpn_is_kept() {
        let vpn = json!({"interface": "wg0", "address": "100.64.0.1/24", "kind": "vpn"});
        let paths = json!({"a": {"remote": "100.64.0.2", "egress": {"through": vpn}}});
        let of_target = |target| json!({"target": {"source": "settings", "target": target}});

        for (explicit, targets, origin, remote) in [
            (vpn.clone(), json!({}), json!("explicit"), "100.64.0.1"),
            (
                Value::Null,
                json!({"settings": {"100.64.0.1": vpn, "100.64.0.3:7000": vpn}}),
                of_target("100.64.0.3:7000"),
                "100.64.0.3",
            ),
            (
                Value::Null,
                json!({"settings": {"host2": vpn}}),
                of_target("host2"),
                "100.64.0.2",
            ),
            (Value::Null, json!({}), json!("inherited"), "100.64.0.2"),
            (
                Value::Null,
                json!({"swarm": {"100.64.0.2": vpn}}),
                json!("inherited"),
                "100.64.0.2",
            ),
        ] {
            let old = json!({"paths": paths, "explicit": explicit, "targets": targets});
            let new = migrate(&old).unwrap();
            let addresses = json!({remote: "100.64.0.1"});
            assert_eq!(
                new["networks"],
                json!([{"origin": origin, "interfaces": ["wg0"], "addresses": addresses}])
            );
            assert_eq!(migrate(&new), None);
        }
    }
}
