//! The gossip records of [`Kind::CLAIM`](weave_mesh::Kind::CLAIM).

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::IpAddr;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use weave_common::types::{DnsName, PeerId, SegmentId};
use weave_mesh::Records;
use weave_mesh::codec::{self, FormatError};

const FORMAT_VERSION: u8 = 1;

/// One name of one container on one segment.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct Subject {
    /// The container's short ID. Empty if `weave dns-add` was given only addresses.
    pub(crate) holder: String,
    pub(crate) segment: Option<SegmentId>,
    pub(crate) name: DnsName,
}

/// Says that a name leads to data on the publishing host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Claim {
    pub(crate) subject: Subject,
    /// Orders the claims to a name. A replica and a starting container have none: they keep new
    /// containers from starting, but neither win nor lose.
    pub(crate) stamp: Option<u64>,
    /// Whether the container runs and has the name.
    pub(crate) is_serving: bool,
    /// The container's name, for messages.
    pub(crate) container: String,
    /// Where its data is, for messages.
    pub(crate) data: String,
    /// The Compose project, if other projects may use the name for something else.
    pub(crate) project: Option<String>,
    /// The addresses, if they are on no segment. Several hosts may claim a name for the same ones.
    pub(crate) addresses: BTreeSet<IpAddr>,
}

/// Says that a claim has lost to a newer one. It holds even after that has gone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Defeat {
    pub(crate) loser: PeerId,
    pub(crate) subject: Subject,
    /// The winner's stamp. Only a higher one gives the name back.
    pub(crate) stamp: u64,
    pub(crate) winner: PeerId,
    /// The winner's [description](Claim::describe).
    pub(crate) description: String,
}

/// The value of a record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Record {
    Claim(Claim),
    Defeat(Defeat),
}

impl Claim {
    /// Returns whether clients would take the two for the same thing.
    pub(crate) fn overlaps(&self, other: &Self) -> bool {
        let is_other_project =
            self.project.is_some() && other.project.is_some() && self.project != other.project;
        self.subject.name == other.subject.name
            && self.subject.segment == other.subject.segment
            && !is_other_project
    }

    /// Returns whether two claims of one host give one name to the same data.
    pub(crate) fn has_same_data(&self, other: &Self) -> bool {
        self.overlaps(other) && self.data == other.data
    }

    /// Returns whether both lead to the same addresses outside our networks.
    pub(crate) fn agrees_with(&self, other: &Self) -> bool {
        !self.addresses.is_empty() && self.addresses == other.addresses
    }

    /// Describes what the name leads to, as in `container db (volume data)`.
    pub(crate) fn describe(&self) -> String {
        if self.subject.holder.is_empty() {
            let addresses = self.addresses.iter().map(IpAddr::to_string);
            return format!("address {}", weave_common::nicknames::short_list(addresses));
        }
        if self.data.is_empty() {
            return format!("container {}", self.container);
        }
        format!("container {} ({})", self.container, self.data)
    }
}

impl Record {
    pub(crate) fn encode(&self) -> Bytes {
        codec::encode(FORMAT_VERSION, self)
    }

    pub(crate) fn decode(value: &[u8]) -> Result<Self, FormatError> {
        codec::decode(FORMAT_VERSION, value)
    }

    /// Returns a key that is unique on this host. A subject can be longer than a key may be.
    fn key(&self) -> Vec<u8> {
        let mut hasher = DefaultHasher::new();
        match self {
            Self::Claim(claim) => claim.subject.hash(&mut hasher),
            Self::Defeat(defeat) => (defeat.loser, &defeat.subject).hash(&mut hasher),
        }
        hasher.finish().to_be_bytes().to_vec()
    }
}

/// Encodes a host's records. An empty one is added, so that other hosts can tell a host without
/// claims from one whose daemon has not published them yet.
pub(crate) fn encode_all(records: impl Iterator<Item = Record>) -> Records {
    let encoded = records.map(|record| (record.key(), record.encode()));
    encoded.chain([(Vec::new(), Bytes::new())]).collect()
}
