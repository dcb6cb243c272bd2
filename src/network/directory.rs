//! The local-scope networks of other hosts, by their name in Docker.
//!
//! The name does not select a segment. But users expect networks of the same name to be one, so
//! they must be told if that is not the case.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use ipnet::IpNet;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::common::subnet::overlap;
use crate::common::types::{PeerId, SegmentId};
use crate::mesh::{MeshEvent, codec};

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
}

impl NetworkRecord {
    /// Returns the record's value.
    pub fn encode(&self) -> Bytes {
        codec::encode(FORMAT_VERSION, self)
    }

    fn decode(value: &[u8]) -> Option<Self> {
        codec::decode(FORMAT_VERSION, value).ok()
    }
}

/// The [`NetworkRecord`]s of other hosts. Clones share the same table.
#[derive(Debug, Clone, Default)]
pub struct NetworkDirectory {
    by_name: Arc<Mutex<BTreeMap<Bytes, BTreeMap<PeerId, NetworkRecord>>>>,
}

impl NetworkDirectory {
    /// Applies an event of a subscription to [`Kind::NETWORK`](crate::mesh::Kind::NETWORK).
    pub fn handle_mesh_event(&self, event: MeshEvent) {
        let MeshEvent::Record { owner, key, value } = event else {
            return;
        };
        let mut by_name = self.by_name.lock();

        if let Some(record) = value.and_then(|value| NetworkRecord::decode(&value)) {
            by_name.entry(key.id).or_default().insert(owner, record);
        } else if let Some(records) = by_name.get_mut(&key.id) {
            records.remove(&owner);
            if records.is_empty() {
                by_name.remove(&key.id);
            }
        }
    }

    /// Returns a network on another host that is called `name` and satisfies `predicate`.
    pub fn find(
        &self,
        name: &str,
        predicate: impl Fn(&NetworkRecord) -> bool,
    ) -> Option<NetworkRecord> {
        let by_name = self.by_name.lock();
        let mut records = by_name.get(name.as_bytes())?.values();
        records.find(|record| predicate(record)).cloned()
    }

    /// Returns the networks on other hosts whose subnets overlap `subnet`, with their names.
    pub fn overlapping(&self, subnet: &IpNet) -> Vec<(String, NetworkRecord)> {
        let mut found = Vec::new();
        for (name, records) in self.by_name.lock().iter() {
            for record in records.values() {
                if record.subnets.iter().any(|other| overlap(other, subnet)) {
                    found.push((String::from_utf8_lossy(name).into_owned(), record.clone()));
                }
            }
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::mesh::{Key, Kind};

    fn record() -> NetworkRecord {
        NetworkRecord {
            host: "host1".to_owned(),
            segment: SegmentId::of_host_network(&"n1".parse().unwrap()),
            subnets: vec!["172.18.0.0/16".parse().unwrap()],
        }
    }

    #[test]
    fn record_matches_the_golden_file() {
        crate::common::golden::assert_format(
            "record/network",
            &record(),
            NetworkRecord::encode,
            NetworkRecord::decode,
        );
    }

    #[test]
    fn a_network_is_found_until_it_is_withdrawn() {
        let directory = NetworkDirectory::default();
        let event = |value| MeshEvent::Record {
            owner: PeerId::from_bytes([2; 16]),
            key: Key::new(Kind::NETWORK, "web".to_owned()),
            value,
        };

        directory.handle_mesh_event(event(Some(record().encode())));
        assert_eq!(directory.find("web", |_| true), Some(record()));
        assert_eq!(directory.find("other", |_| true), None);

        directory.handle_mesh_event(event(None));
        assert!(directory.by_name.lock().is_empty());
    }

    proptest! {
        #[test]
        fn no_value_makes_decoding_panic(value: Vec<u8>) {
            let _ = NetworkRecord::decode(&value);
        }
    }
}
