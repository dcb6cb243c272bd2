//! Warns about networks that have the same name but different subnets on different hosts.
//!
//! Without `--subnet`, each standalone engine picks a subnet by itself. The networks then belong to
//! different segments, and their containers cannot communicate although the shared name suggests
//! that they can. Peers gossip the automatically chosen subnets to detect this.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::context::Context;
use crate::common::types::{PeerId, SegmentId};
use crate::common::warnings::Warning;
use crate::docker::engine::Network;
use crate::mesh::{Key, Kind, MeshEvent, codec};
use crate::network::NetworkStatus;

/// Format version of the record's value.
const FORMAT_VERSION: u8 = 1;

/// The topic of the warning.
const TOPIC: &str = "networks of the same name";

/// A subnet that Docker chose automatically. The record's key is the network's name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct AutoSubnet {
    /// Nickname of the publishing peer.
    host: String,
    subnet: IpNet,
}

/// The automatically chosen subnets of this host and of its peers.
#[derive(Debug, Default)]
struct AutoSubnets {
    local: BTreeMap<String, AutoSubnet>,
    remote: BTreeMap<(PeerId, Bytes), AutoSubnet>,
}

impl AutoSubnets {
    /// Replaces the local subnets. Returns the records to publish or, with `None`, to delete.
    fn set_local(&mut self, now: BTreeMap<String, AutoSubnet>) -> Vec<(Key, Option<Bytes>)> {
        let key = |name: &String| Key::new(Kind::NETWORK, name.clone());
        let gone = self.local.keys().filter(|name| !now.contains_key(*name));
        let gone = gone.map(|name| (key(name), None));
        let new = now
            .iter()
            .filter(|(name, auto_subnet)| self.local.get(*name) != Some(auto_subnet));
        let new = new.map(|(name, auto_subnet)| {
            (key(name), Some(codec::encode(FORMAT_VERSION, auto_subnet)))
        });
        let records = gone.chain(new).collect();
        self.local = now;
        records
    }

    fn handle_mesh_event(&mut self, event: MeshEvent) {
        let MeshEvent::Record { owner, key, value } = event else {
            return;
        };
        // Ignore values in a format from a later version.
        match value.and_then(|value| codec::decode(FORMAT_VERSION, &value).ok()) {
            Some(auto_subnet) => self.remote.insert((owner, key.id), auto_subnet),
            None => self.remote.remove(&(owner, key.id)),
        };
    }

    /// Returns a warning that describes the first mismatch, if there is one.
    fn warning(&self) -> Option<Warning> {
        let mut differing = self.remote.iter().filter_map(|((_, name), other)| {
            let name = std::str::from_utf8(name).ok()?;
            let local = self.local.get(name)?;
            (local.subnet != other.subnet).then_some((name, local, other))
        });
        let (name, local, other) = differing.next()?;
        let more = match differing.count() {
            0 => String::new(),
            more => format!(" (and {more} more such networks)"),
        };
        Some(Warning::new(
            format!(
                "network {name} has subnet {} here and {} on host {}, so its containers cannot \
                 reach each other{more}",
                local.subnet, other.subnet, other.host
            ),
            "remove the network on both hosts and recreate it with the same --subnet",
        ))
    }
}

/// Publishes this host's automatically chosen subnets and maintains the warning.
pub(super) async fn watch(context: Arc<Context>) {
    let mesh = &context.mesh;
    let (host, mut docker) = (&context.settings.nickname, context.docker.networks.clone());
    let mut known = AutoSubnets::default();
    let mut updates = mesh.subscribe_to(&[Kind::NETWORK]);
    loop {
        tokio::select! {
            changed = docker.changed() => {
                let all = docker.borrow_and_update().clone().unwrap_or_default();
                if changed.is_err() {
                    return;
                }
                let status = context.networks.status();
                for (key, value) in known.set_local(auto_subnet(host, &status, &all)) {
                    if let Err(error) = mesh.publish(key, value) {
                        tracing::debug!(%error, "failed to publish a network's subnet");
                    }
                }
            }
            event = updates.recv() => match event {
                Some(event) => known.handle_mesh_event(event),
                None => return,
            },
        }
        context.warnings.note(TOPIC, known.warning());
    }
}

/// Returns the local networks whose segment is derived from an automatically chosen subnet.
fn auto_subnet(
    host: &str,
    status: &NetworkStatus,
    all: &[Network],
) -> BTreeMap<String, AutoSubnet> {
    let auto_subnet = all.iter().filter_map(|network| {
        let [config] = &network.ipam.config[..] else {
            return None;
        };
        let subnet: IpNet = config.subnet.parse().ok()?;
        let segment = SegmentId::of_subnets([subnet]);
        let segment = status.segments.iter().find(|s| s.segment == segment)?;
        let is_ours = segment.networks.iter().any(|id| id.as_str() == network.id);
        let auto_subnet = AutoSubnet {
            host: host.to_owned(),
            subnet: subnet.trunc(),
        };
        // Engines before 28 report a gateway when they chose the subnet.
        let is_automatic = !config.gateway.is_empty() || is_in_default_pools(subnet);
        (is_ours && is_automatic).then(|| (network.name.clone(), auto_subnet))
    });
    auto_subnet.collect()
}

/// Returns whether `subnet` comes from Docker's default address pools (moby,
/// `daemon/libnetwork/ipamutils`, `localScopeDefaultNetworks`).
fn is_in_default_pools(subnet: IpNet) -> bool {
    let IpNet::V4(subnet) = subnet else {
        return false;
    };
    matches!(
        (subnet.network().octets(), subnet.prefix_len()),
        ([172, 17..=31, ..], 16) | ([192, 168, ..], 20)
    )
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn own(host: &str, name: &str, subnet: &str) -> BTreeMap<String, AutoSubnet> {
        let auto_subnet = AutoSubnet {
            host: host.to_owned(),
            subnet: subnet.parse().unwrap(),
        };
        BTreeMap::from([(name.to_owned(), auto_subnet)])
    }

    #[test]
    fn record_matches_the_golden_file() {
        crate::common::golden::assert_format(
            "record/network",
            &own("host1", "web", "172.18.0.0/16")["web"],
            |record| codec::encode(FORMAT_VERSION, record),
            |bytes| codec::decode(FORMAT_VERSION, bytes).ok(),
        );
    }

    #[test]
    fn default_pools_are_recognised() {
        let is_automatic = |subnet: &str| is_in_default_pools(subnet.parse().unwrap());
        assert!(is_automatic("172.18.0.0/16") && is_automatic("192.168.48.0/20"));
        assert!(!is_automatic("10.77.0.0/16") && !is_automatic("172.18.5.0/24"));
    }

    #[test]
    fn warning_lasts_while_subnets_differ() {
        let [mut one, mut two] = [AutoSubnets::default(), AutoSubnets::default()];
        let deliver = |from: Vec<(Key, Option<Bytes>)>, to: &mut AutoSubnets| {
            for (key, value) in from {
                let owner = PeerId::from_bytes([2; 16]);
                to.handle_mesh_event(MeshEvent::Record { owner, key, value });
            }
        };
        one.set_local(own("host1", "plain", "172.20.0.0/16"));
        deliver(
            two.set_local(own("host2", "plain", "172.19.0.0/16")),
            &mut one,
        );
        let warning = one.warning().unwrap().message;
        let expected = "plain has subnet 172.20.0.0/16 here and 172.19.0.0/16 on host host2";
        assert!(warning.contains(expected), "{warning}");

        let same = own("host2", "plain", "172.20.0.0/16");
        deliver(two.set_local(same.clone()), &mut one);
        assert_eq!(one.warning(), None);
        assert_eq!(two.set_local(same), []);
        deliver(
            two.set_local(own("host2", "other", "172.19.0.0/16")),
            &mut one,
        );
        assert!(one.warning().is_none() && one.remote.len() == 1);
    }

    proptest! {
        #[test]
        fn no_value_makes_decoding_panic(value: Vec<u8>) {
            let _ = codec::decode::<AutoSubnet>(FORMAT_VERSION, &value);
        }
    }
}
