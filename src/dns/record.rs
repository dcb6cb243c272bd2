//! What a peer tells the others about names.

use std::net::IpAddr;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::mesh::codec;
use crate::mesh::codec::FormatError;
use crate::mesh::{Key, Kind};
use crate::types::{DnsName, SegmentId};

/// The form of the values below. A value of another form comes from a later version of the daemon
/// and is left alone.
const FORM: u8 = 1;

/// Names that stand for the same addresses to the same askers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Binding {
    /// Only askers on this segment are told; with `None`, all.
    pub segment: Option<SegmentId>,
    /// The container's addresses.
    pub addresses: Vec<IpAddr>,
    /// The names of these addresses.
    pub names: Vec<DnsName>,
}

/// All names that have one origin: a container, or what an operator has added.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Registration {
    /// The container's name, for people.
    pub(super) container: Option<String>,
    /// The container's names on each network.
    pub(super) bindings: Vec<Binding>,
}

impl Registration {
    /// The name of the record of this origin.
    pub(super) fn key(origin: &str) -> Key {
        Key::new(Kind::NAME, origin.to_owned())
    }

    /// The form that goes over the wire.
    pub(super) fn encode(&self) -> Bytes {
        codec::encode(FORM, self)
    }

    /// The record in a value that came over the wire.
    pub(super) fn decode(value: &[u8]) -> Result<Self, FormatError> {
        codec::decode(FORM, value)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn records_survive_the_wire(
            container: Option<String>,
            segment in proptest::option::of("[a-z0-9./:]{1,60}"),
            addresses: Vec<IpAddr>,
            names in proptest::collection::vec("[a-z0-9_-]{1,20}(\\.[a-z0-9]{1,20}){0,3}", 0..5),
        ) {
            let record = Registration {
                container,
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
    fn names_that_are_none_are_told_apart() {
        let registered = (
            None::<String>,
            vec![(None::<String>, Vec::<IpAddr>::new(), vec!["foo"])],
        );
        let mut value = codec::encode(FORM, &registered).to_vec();
        assert!(Registration::decode(&value).is_ok());
        let dot = value.iter().rposition(|byte| *byte == b'f').unwrap();
        value[dot] = b'.';
        assert!(matches!(
            Registration::decode(&value),
            Err(FormatError::Malformed(_))
        ));
    }
}
