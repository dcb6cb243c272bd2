//! The gossip record that advertises DNS names.

use std::net::IpAddr;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use weave_common::types::{DnsName, SegmentId};
use weave_mesh::Records;
use weave_mesh::codec::{self, FormatError};

/// Format version of these records. Values with another version come from a newer daemon and are
/// ignored.
const FORMAT_VERSION: u8 = 1;

/// A set of names that resolve to the same addresses for the same clients.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Binding {
    /// The segment whose containers can resolve the names. `None` makes them visible to all.
    pub segment: Option<SegmentId>,
    /// The container's addresses.
    pub addresses: Vec<IpAddr>,
    /// The names of these addresses.
    pub names: Vec<DnsName>,
}

/// All names from one origin, which is either a container or a `weave dns-add` entry.
/// Keyed by the origin.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Registration {
    /// The container's name, for display.
    pub(super) container: Option<String>,
    /// The container's names on each network.
    pub(super) bindings: Vec<Binding>,
    /// Whether the container is starting, unhealthy, paused or stopping.
    pub(super) is_unready: bool,
    /// The container's service and role. They are appended to the other fields.
    #[serde(skip)]
    pub(super) origin: Option<(Option<String>, Role)>,
}

/// What the [owners of names](crate::owners) need to know about another host's container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Role {
    /// It shares its names with other hosts.
    Replica,
    /// It has data, and its host claims its names.
    Holder,
    /// It is a swarm task.
    Task,
    /// It is denied some of its names.
    Standby,
    /// It neither claims its names, nor keeps another host from doing so.
    Bystander,
}

impl Registration {
    /// Encodes the record for the wire.
    pub(super) fn encode(&self) -> Bytes {
        match &self.origin {
            Some(origin) => codec::encode(FORMAT_VERSION, &(self, origin)),
            None => codec::encode(FORMAT_VERSION, self),
        }
    }

    /// Decodes a record received from a peer.
    #[cfg(any(test, feature = "test-utils"))]
    pub(super) fn decode(value: &[u8]) -> Result<Self, FormatError> {
        let (registration, origin) = codec::decode_extended(FORMAT_VERSION, value)?;
        Ok(Self {
            origin,
            ..registration
        })
    }
}

/// A [`Registration`] that borrows its strings from the encoded record, without validating them.
#[derive(Debug, Default, Deserialize)]
pub(super) struct RegistrationRef<'a> {
    #[serde(borrow)]
    pub(super) container: Option<&'a str>,
    pub(super) bindings: Vec<BindingRef<'a>>,
    pub(super) is_unready: bool,
    #[serde(skip)]
    pub(super) origin: Option<(Option<&'a str>, Role)>,
}

/// A [`Binding`] of a [`RegistrationRef`].
#[derive(Debug, Deserialize)]
pub(super) struct BindingRef<'a> {
    #[serde(borrow)]
    pub(super) segment: Option<&'a str>,
    pub(super) addresses: Vec<IpAddr>,
    pub(super) names: Vec<&'a str>,
}

impl<'a> RegistrationRef<'a> {
    /// Decodes the output of [`Registration::encode`].
    pub(super) fn decode(value: &'a [u8]) -> Result<Self, FormatError> {
        let (registration, origin) = codec::decode_extended(FORMAT_VERSION, value)?;
        Ok(Self {
            origin,
            ..registration
        })
    }
}

/// Returns whether another host's names are in a format that this version knows.
pub fn can_read_records(records: &Records) -> bool {
    let mut values = records.iter();
    records.is_empty() || values.any(|(_, value)| RegistrationRef::decode(value).is_ok())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
           #[test]
           fn records_round_trip(
               container: Option<String>,
               segment in proptest::option::of("[a-z0-9./:]{1,60}"),
               addresses: Vec<IpAddr>,
               names in proptest::collection::vec("[a-z0-9_-]{1,20}(\\.[a-z0-9]{1,20}){0,3}", 0..5),
           ) {
               let record = Registration {
    origin: None,
                   container,
                   is_unready: true,
                   bindings: vec![Binding {
                       segment: segment.map(|name| SegmentId::of_name(&name)),
                       addresses,
                       names: names.iter().map(|name| name.parse().unwrap()).collect(),
                   }],
               };
               prop_assert_eq!(Registration::decode(&record.encode()), Ok(record));
           }

           #[test]
           fn no_value_makes_decoding_panic(value: Vec<u8>) {
               let _ = Registration::decode(&value);
           }
       }

    #[test]
    fn invalid_names_fail_to_decode() {
        let registered = (
            None::<String>,
            vec![(None::<String>, Vec::<IpAddr>::new(), vec!["foo"])],
            false,
        );
        let mut value = codec::encode(FORMAT_VERSION, &registered).to_vec();
        assert!(Registration::decode(&value).is_ok());
        let dot = value.iter().rposition(|byte| *byte == b'f').unwrap();
        value[dot] = b'.';
        assert!(matches!(
            Registration::decode(&value),
            Err(FormatError::Malformed(_))
        ));
    }
}
