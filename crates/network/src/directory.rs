//! The local-scope networks of other hosts, by their name in Docker.
//!
//! Users expect networks of the same name to be one, with one policy. A new network therefore follows
//! its namesakes, and users must be told if it cannot.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use ipnet::IpNet;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use weave_common::subnet::overlap;
use weave_common::types::{PeerId, SegmentId};
use weave_mesh::{MeshEvent, Records, codec};

use crate::AccessOptions;

/// Format version of [`NetworkRecord`].
const FORMAT_VERSION: u8 = 2;

/// A local-scope network, as its host publishes it. The record's key is the network's name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkRecord {
    /// The nickname of the host.
    pub host: String,
    /// The network's segment.
    pub segment: SegmentId,
    /// The network's subnets, sorted.
    pub subnets: Vec<IpNet>,
    /// The policy that it was created with, or `None` if its host does not publish that.
    #[serde(skip)]
    pub access: Option<AccessOptions>,
}

impl NetworkRecord {
    /// Returns the record's value.
    pub fn encode(&self) -> Bytes {
        match &self.access {
            Some(access) => codec::encode(FORMAT_VERSION, &(self, &access.allow, access.audit)),
            None => codec::encode(FORMAT_VERSION, self),
        }
    }

    /// Returns `None` if the value is malformed or comes from a newer daemon.
    pub fn decode(value: &[u8]) -> Option<Self> {
        let (record, access) = codec::decode_extended(FORMAT_VERSION, value).ok()?;
        let access = access.map(|(allow, audit)| AccessOptions { allow, audit });
        Some(Self { access, ..record })
    }
}

/// The [`NetworkRecord`]s of other hosts. Clones share the same table.
#[derive(Debug, Clone, Default)]
pub struct NetworkDirectory {
    hosts: Arc<Mutex<BTreeMap<PeerId, Records>>>,
}

impl NetworkDirectory {
    /// Applies an event of a subscription to [`Kind::NETWORK`](weave_mesh::Kind::NETWORK).
    pub fn handle_mesh_event(&self, event: MeshEvent) {
        let MeshEvent::Records { owner, records, .. } = event else {
            return;
        };

        let mut hosts = self.hosts.lock();
        if records.is_empty() {
            hosts.remove(&owner);
        } else {
            hosts.insert(owner, records);
        }
    }

    /// Returns a network on another host that is called `name` and satisfies `predicate`.
    pub fn find(
        &self,
        name: &str,
        predicate: impl Fn(&NetworkRecord) -> bool,
    ) -> Option<NetworkRecord> {
        let hosts = self.hosts.lock();
        let values = hosts.values().filter_map(|records| records.get(name));
        values.filter_map(NetworkRecord::decode).find(predicate)
    }

    /// Returns all networks on other hosts that are called `name`.
    pub fn named(&self, name: &str) -> Vec<(PeerId, NetworkRecord)> {
        let mut found = Vec::new();
        for (peer, records) in self.hosts.lock().iter() {
            if let Some(record) = records.get(name).and_then(NetworkRecord::decode) {
                found.push((*peer, record));
            }
        }
        found
    }

    /// Returns the networks on other hosts whose subnets overlap `subnet`, with their names.
    pub fn overlapping(&self, subnet: &IpNet) -> Vec<(String, NetworkRecord)> {
        self.filter(|record| record.subnets.iter().any(|other| overlap(other, subnet)))
    }

    /// Returns the networks on other hosts that satisfy `predicate`, with their names.
    pub fn filter(
        &self,
        predicate: impl Fn(&NetworkRecord) -> bool,
    ) -> Vec<(String, NetworkRecord)> {
        let mut found = Vec::new();
        for (name, value) in self.hosts.lock().values().flat_map(Records::iter) {
            if let Some(record) = NetworkRecord::decode(value)
                && predicate(&record)
            {
                found.push((String::from_utf8_lossy(name).into_owned(), record));
            }
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use weave_mesh::{Kind, Presence};

    use super::*;

    fn record() -> NetworkRecord {
        NetworkRecord {
            host: "host1".to_owned(),
            segment: SegmentId::of_host_network(&"n1".parse().unwrap()),
            subnets: vec!["172.18.0.0/16".parse().unwrap()],
            access: None,
        }
    }

    #[test]
    fn record_with_a_policy_matches_the_golden_file() {
        let access = Some(AccessOptions {
            allow: Some("web:80".into()),
            audit: true,
        });
        weave_common::golden::assert_format(
            "record/network-with-policy",
            &NetworkRecord { access, ..record() },
            NetworkRecord::encode,
            NetworkRecord::decode,
        );
    }

    #[test]
    fn record_matches_the_golden_file() {
        weave_common::golden::assert_format(
            "record/network",
            &record(),
            NetworkRecord::encode,
            NetworkRecord::decode,
        );
    }

    #[test]
    fn a_network_is_found_until_it_is_withdrawn() {
        let directory = NetworkDirectory::default();
        let event = |value: Option<_>| {
            let records = value.into_iter().map(|value| ("web", value)).collect();
            MeshEvent::records(
                PeerId::from_bytes([2; 16]),
                Kind::NETWORK,
                &records,
                Presence::Reachable,
            )
        };
        directory.handle_mesh_event(event(Some(record().encode())));
        assert_eq!(directory.find("web", |_| true), Some(record()));
        assert_eq!(directory.find("other", |_| true), None);

        directory.handle_mesh_event(event(None));
        assert!(directory.hosts.lock().is_empty());
    }

    proptest! {
        #[test]
        fn no_value_makes_decoding_panic(value: Vec<u8>) {
            let _ = NetworkRecord::decode(&value);
        }
    }
}
