//! What a peer tells the others about its segments and endpoints.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::mesh::codec;
use crate::mesh::codec::FormatError;
use crate::mesh::{Key, Kind};
use crate::types::{EndpointId, Mac, SegmentId};

/// The form of what the networks' records say. A value of another form comes from a later version of the daemon
/// and is left alone.
const FORM: u8 = 1;

/// What a record says, as it goes over the wire.
pub(super) trait Record: Serialize + DeserializeOwned {
    fn encode(&self) -> Bytes {
        codec::encode(FORM, self)
    }

    fn decode(value: &[u8]) -> Result<Self, FormatError> {
        codec::decode(FORM, value)
    }
}

impl<T: Serialize + DeserializeOwned> Record for T {}

/// A peer takes part in a segment: it has a network there. The record is named after the segment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SegmentRecord {
    /// The largest packet that the peer's underlay carries, in bytes.
    pub underlay_mtu: u16,
    /// The largest packet that the peer's containers take there, in bytes.
    pub mtu: u16,
    /// The name of the peer's host.
    pub host: String,
    /// Whether the peer takes nothing in the clear there.
    pub encrypted: bool,
}

/// The addresses that a peer's containers use beside those of their endpoints, each with its claim: larger
/// than all that were known when the address was heard there. The record is named after the segment.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LearnedRecord {
    /// The learned addresses, at most [`MOST`](Self::MOST).
    pub addresses: BTreeMap<Mac, u64>,
}

/// A peer has an endpoint. The record is named after the endpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct EndpointRecord {
    /// The segment of the endpoint.
    pub segment: SegmentId,
    /// The endpoint's MAC address.
    pub mac: Mac,
    /// The endpoint's IPv4 address.
    pub ipv4: Option<Ipv4Addr>,
    /// The endpoint's IPv6 address.
    pub ipv6: Option<Ipv6Addr>,
    /// The name of its container, once the engine has told it.
    pub container: Option<String>,
    /// Orders the claims to an address: larger than all that were known when it was made.
    pub claim: u64,
}

impl SegmentRecord {
    /// The name of a segment's record.
    pub(super) fn key(segment: &SegmentId) -> Key {
        Key::new(Kind::SEGMENT, segment.as_str().to_owned())
    }
}

impl LearnedRecord {
    /// The most addresses that a peer tells of one segment, and that others take from it: a container may
    /// make up as many as it likes. Frames for the others go to all hosts.
    pub(super) const MOST: usize = 1024;

    /// The name of a segment's record.
    pub(super) fn key(segment: &SegmentId) -> Key {
        Key::new(Kind::LEARNED, segment.as_str().to_owned())
    }
}

impl EndpointRecord {
    /// The name of an endpoint's record.
    pub(super) fn key(endpoint: &EndpointId) -> Key {
        Key::new(Kind::ENDPOINT, endpoint.short().to_owned())
    }

    /// The endpoint's IP addresses.
    pub(super) fn addresses(&self) -> Vec<IpAddr> {
        let ipv4 = self.ipv4.map(IpAddr::V4);
        ipv4.into_iter().chain(self.ipv6.map(IpAddr::V6)).collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::btree_map;
    use proptest::prelude::*;

    use super::*;
    use crate::mesh::gossip::message::MAX_VALUE;

    proptest! {
        #[test]
        fn endpoint_records_survive_the_wire(
            name in "[a-z0-9./:]{1,60}",
            mac: [u8; 6],
            ipv4: Option<Ipv4Addr>,
            ipv6: Option<Ipv6Addr>,
            container: Option<String>,
            claim: u64,
        ) {
            let record = EndpointRecord {
                segment: SegmentId::of_name(&name),
                mac: Mac::new(mac),
                ipv4,
                ipv6,
                container,
                claim,
            };
            prop_assert_eq!(EndpointRecord::decode(&record.encode()), Ok(record));
        }

        #[test]
        fn segment_records_survive_the_wire(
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
            addresses in btree_map(any::<[u8; 6]>(), any::<u64>(), LearnedRecord::MOST),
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
            let _ = EndpointRecord::decode(&value);
        }
    }
}
