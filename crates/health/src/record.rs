//! The gossip records that carry a host's observations (`docs/development/protocol.md`).

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use weave_common::types::PeerId;
use weave_mesh::codec;
use weave_network::PathFault;

const FORMAT_VERSION: u8 = 1;

/// The faults that one host observes. The record is absent while there is nothing to say.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Condition {
    /// Whether `weave reset` is removing the host.
    pub is_leaving: bool,
    /// The faulty paths to other peers, each with its loss in percent if that is the fault.
    pub paths: Vec<(PeerId, PathFault, Option<u8>)>,
    /// The names of the networks without a free address, with the number of their addresses.
    pub full_networks: Vec<(String, u64)>,
}

/// The last record of a daemon that stops on request. It has the kind of a [`Condition`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Stop {
    /// Whether the host may be needed even if it reports no service: it has been accepting
    /// connections to published ports, or the daemon has stopped before it knew the services.
    pub may_be_needed: bool,
}

impl Stop {
    pub(super) const KEY: &str = "stop";
}

pub(super) fn encode(record: &impl Serialize) -> Bytes {
    codec::encode(FORMAT_VERSION, record)
}

/// Returns `None` if the value is malformed or comes from a newer daemon.
pub(super) fn decode<T: DeserializeOwned>(value: &[u8]) -> Option<T> {
    codec::decode(FORMAT_VERSION, value).ok()
}

#[cfg(test)]
mod tests {
    use weave_common::golden::{assert_bytes, assert_format};
    use weave_mesh::Kind;

    use super::*;

    #[test]
    fn records_match_the_golden_file() {
        assert_bytes(
            "record/kinds-of-health",
            [Kind::PLACEMENT.0, Kind::CONDITION.0],
        );

        let peer = |byte| PeerId::from_bytes([byte; 16]);
        let condition = Condition {
            is_leaving: true,
            paths: vec![
                (peer(1), PathFault::Down, None),
                (peer(2), PathFault::Lossy, Some(15)),
                (peer(3), PathFault::Tcp, None),
                (peer(4), PathFault::Relayed, None),
            ],
            full_networks: vec![("web".to_owned(), 253)],
        };
        assert_format("record/condition", &condition, encode, decode);

        let stop = Stop {
            may_be_needed: true,
        };
        assert_format("record/stop", &stop, encode, decode);
    }
}
