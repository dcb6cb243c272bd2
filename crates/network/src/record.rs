//! The gossip records that advertise a peer's segments, endpoints, learned MAC addresses and
//! multicast listeners.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use weave_common::forwarding::Groups;
use weave_common::types::Mac;
use weave_mesh::codec::{self, FormatError};

/// Format version of these records. Values with another version come from a newer daemon and are
/// ignored.
const FORMAT_VERSION: u8 = 1;

/// Wire encoding of a record's value.
pub trait Record: Serialize + DeserializeOwned {
    /// Returns the value to publish in the mesh.
    fn encode(&self) -> Bytes {
        codec::encode(FORMAT_VERSION, self)
    }

    /// Parses a value that a peer has published.
    fn decode(value: &[u8]) -> Result<Self, FormatError> {
        codec::decode(FORMAT_VERSION, value)
    }
}

impl<T: Serialize + DeserializeOwned> Record for T {}

/// Advertises that a peer has a network on a segment. Keyed by segment ID.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SegmentRecord {
    /// The MTU of the peer's widest path to any host, in bytes.
    pub underlay_mtu: u16,
    /// The smallest MTU among the peer's containers on the segment, in bytes.
    pub mtu: u16,
    /// The peer's nickname.
    pub host: String,
    /// Whether the peer rejects plaintext frames on the segment.
    pub encrypted: bool,
}

/// The MAC addresses that a peer has learned from its containers. Keyed by segment ID.
///
/// Each address has a claim number, which is higher than any other claim to it that the peer knew
/// of when it learned the address.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LearnedRecord {
    /// The learned addresses, at most [`MAX_ADDRESSES`](Self::MAX_ADDRESSES).
    pub addresses: BTreeMap<Mac, u64>,
}

/// The multicast groups that a peer needs. Keyed by segment ID.
///
/// A peer without this record gets all groups.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Listeners {
    /// The groups that its containers listen to, at most [`MAX_GROUPS`](Self::MAX_GROUPS).
    Groups(BTreeSet<IpAddr>),
    /// All groups, because one of its containers is a multicast router.
    Router,
    /// All groups, because its containers listen to too many to list.
    TooMany,
}

/// Advertises one of a peer's endpoints. Keyed by the short endpoint ID.
///
/// It borrows its strings, because remote records are decoded again whenever they are needed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndpointRecord<'a> {
    /// The ID of the endpoint's segment.
    pub segment: &'a str,
    /// The endpoint's MAC address.
    pub mac: Mac,
    /// The endpoint's IPv4 address, if it has one.
    pub ipv4: Option<Ipv4Addr>,
    /// The endpoint's IPv6 address, if it has one.
    pub ipv6: Option<Ipv6Addr>,
    /// The container's name, once Docker has reported it.
    pub container: Option<&'a str>,
    /// Resolves address conflicts. It is higher than any other claim to the endpoint's addresses
    /// that was known at creation. If there was none, older endpoints have higher claims.
    pub claim: u64,
}

impl LearnedRecord {
    /// Maximum number of addresses advertised or accepted per peer and segment. A container can
    /// generate any number of them; frames for the excess are flooded.
    pub(super) const MAX_ADDRESSES: usize = 1024;
}

impl Listeners {
    /// Maximum number of groups per peer and segment. The record then has up to 17 KiB.
    pub const MAX_GROUPS: usize = 1024;

    /// Enforces the limit, and drops addresses for which the kernel must not get an entry.
    pub(super) fn validated(mut self) -> Self {
        if let Self::Groups(groups) = &mut self {
            if groups.len() > Self::MAX_GROUPS {
                return Self::TooMany;
            }
            groups.retain(|group| Groups::is_prunable(*group));
        }
        self
    }
}

impl<'a> EndpointRecord<'a> {
    /// Returns a record with no more than an endpoint's place on its segment.
    pub fn anonymous(segment: &'a str, mac: Mac, ipv4: Option<Ipv4Addr>) -> Self {
        Self {
            segment,
            mac,
            ipv4,
            ipv6: None,
            container: None,
            claim: 0,
        }
    }

    /// Returns the value to publish in the mesh.
    pub fn encode(&self) -> Bytes {
        codec::encode(FORMAT_VERSION, self)
    }

    /// Returns `None` if the value is malformed or comes from a newer daemon.
    pub fn decode(value: &'a [u8]) -> Option<Self> {
        codec::decode(FORMAT_VERSION, value).ok()
    }

    pub(super) fn addresses(&self) -> impl Iterator<Item = IpAddr> + use<> {
        let ipv4 = self.ipv4.map(IpAddr::V4);
        ipv4.into_iter().chain(self.ipv6.map(IpAddr::V6))
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::btree_map;
    use proptest::prelude::*;
    use weave_mesh::gossip::message::MAX_VALUE;

    use super::*;

    proptest! {
        #[test]
        fn endpoint_records_round_trip(
            name in "[a-z0-9./:]{1,60}",
            mac: [u8; 6],
            ipv4: Option<Ipv4Addr>,
            ipv6: Option<Ipv6Addr>,
            container: Option<String>,
            claim: u64,
        ) {
            let record = EndpointRecord {
                segment: &name,
                mac: Mac::new(mac),
                ipv4,
                ipv6,
                container: container.as_deref(),
                claim,
            };
            let encoded = record.encode();
            prop_assert_eq!(EndpointRecord::decode(&encoded), Some(record));
        }

        #[test]
        fn segment_records_round_trip(
            underlay_mtu: u16,
            mtu: u16,
            host: String,
            encrypted: bool,
        ) {
            let record = SegmentRecord { underlay_mtu, mtu, host, encrypted };
            prop_assert_eq!(SegmentRecord::decode(&record.encode()), Ok(record));
        }

        #[test]
        fn the_largest_learned_record_fits(
            addresses in btree_map(any::<[u8; 6]>(), any::<u64>(), LearnedRecord::MAX_ADDRESSES),
        ) {
            let addresses = addresses.into_iter().map(|(mac, claim)| (Mac::new(mac), claim));
            let record = LearnedRecord { addresses: addresses.collect() };
            let value = record.encode();
            prop_assert!(value.len() <= MAX_VALUE);
            prop_assert_eq!(LearnedRecord::decode(&value), Ok(record));
        }

        #[test]
        fn no_value_makes_decoding_panic(value: Vec<u8>) {
            let _ = SegmentRecord::decode(&value);
            let _ = LearnedRecord::decode(&value);
            let _ = Listeners::decode(&value);
            let _ = EndpointRecord::decode(&value);
        }
    }
}
