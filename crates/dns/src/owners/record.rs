//! The gossip records of [`Kind::CLAIM`](weave_mesh::Kind::CLAIM).
//!
//! Their layout is fixed by `docs/development/protocol.md`. This file converts between that and the
//! types that the other files use.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::IpAddr;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use weave_common::types::{DnsName, PeerId, SegmentId};
use weave_mesh::{Records, codec};

use super::claim::{Claim, Key, Tenure, describe_addresses};

const FORMAT_VERSION: u8 = 1;

/// The content of a record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Record {
    Claim(Claim),
    Candidate(Candidate),
}

/// A container on the publishing host that would have a name if that were moved there.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Candidate {
    pub(crate) key: Key,
    /// As in a [`Claim`].
    pub(crate) holder: String,
    pub(crate) container: String,
    pub(crate) data: String,
    /// Whether the name comes from `weave dns-add`.
    pub(crate) is_added: bool,
    /// `false` if the container has been refused, or has stopped after standing by.
    pub(crate) is_running: bool,
}

#[derive(Debug, Serialize, Deserialize)]
enum Value {
    /// A claim of the publishing host. [`Terms`] may follow.
    Own(Stamped),
    Defeat(Defeat),
    /// Any other claim that the publishing host knows.
    Remembered(Claim),
    Candidate(Candidate),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Subject {
    /// The container's short ID or its name. Empty for addresses.
    pub(super) holder: String,
    pub(super) segment: Option<SegmentId>,
    pub(super) name: DnsName,
}

/// The first fields of a host's own claim.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Stamped {
    pub(super) subject: Subject,
    /// The epoch. Without one, the record claims nothing.
    stamp: Option<u64>,
    is_serving: bool,
    container: String,
    data: String,
    project: Option<String>,
    addresses: BTreeSet<IpAddr>,
}

/// The other fields of a host's own claim.
#[derive(Debug, Serialize, Deserialize)]
struct Terms {
    age: u64,
    tenure: Tenure,
    holder: String,
    former: Option<PeerId>,
}

/// A claim that is known only by whom it has outranked.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Defeat {
    pub(super) loser: PeerId,
    pub(super) subject: Subject,
    stamp: u64,
    winner: PeerId,
    /// As in `container db (volume data)`.
    description: String,
}

impl Record {
    /// Returns the ID and the value with which `publisher` publishes this.
    pub(crate) fn encode(&self, publisher: PeerId) -> ([u8; 8], Bytes) {
        // A key can be longer than an ID may be.
        let mut id = DefaultHasher::new();
        let value = match self {
            Self::Claim(claim) => {
                claim.key.hash(&mut id);
                encode_claim(claim, publisher)
            }
            Self::Candidate(candidate) => {
                (&candidate.key, &candidate.container).hash(&mut id);
                codec::encode(FORMAT_VERSION, &Value::Candidate(candidate.clone()))
            }
        };
        (id.finish().to_be_bytes(), value)
    }

    /// Returns `None` for the empty record, and for one of a later version.
    pub(crate) fn decode(value: &[u8], publisher: PeerId) -> Option<Self> {
        let (value, terms) = codec::decode_extended::<Value, Terms>(FORMAT_VERSION, value).ok()?;
        let claim = match value {
            Value::Own(stamped) => {
                let mut claim = stamped.into_claim(publisher)?;
                if let Some(terms) = terms {
                    (claim.age, claim.tenure) = (terms.age, terms.tenure);
                    (claim.holder, claim.former) = (terms.holder, terms.former);
                }
                claim
            }
            Value::Defeat(defeat) => defeat.into_claim(),
            Value::Remembered(claim) => claim,
            Value::Candidate(candidate) => return Some(Self::Candidate(candidate)),
        };
        Some(Self::Claim(claim))
    }

    pub(super) fn key(&self) -> &Key {
        match self {
            Self::Claim(claim) => &claim.key,
            Self::Candidate(candidate) => &candidate.key,
        }
    }
}

/// Returns the names that a host claims for itself in its records.
pub fn claimed_names(host: PeerId, records: &Records) -> BTreeSet<(DnsName, Option<SegmentId>)> {
    let mut names = BTreeSet::new();
    for (_, value) in records.iter() {
        if let Some(Record::Claim(claim)) = Record::decode(value, host)
            && claim.is_owned_by(host)
        {
            names.insert((claim.key.name, claim.key.segment));
        }
    }
    names
}

fn encode_claim(claim: &Claim, publisher: PeerId) -> Bytes {
    let claim = claim.clone();
    if !claim.is_owned_by(publisher) {
        return codec::encode(FORMAT_VERSION, &Value::Remembered(claim));
    }

    let stamped = Stamped {
        subject: Subject {
            holder: claim.container.clone(),
            segment: claim.key.segment,
            name: claim.key.name,
        },
        stamp: Some(claim.epoch),
        is_serving: true,
        container: claim.container,
        data: claim.data,
        project: claim.key.project,
        addresses: claim.addresses,
    };
    let terms = Terms {
        age: claim.age,
        tenure: claim.tenure,
        holder: claim.holder,
        former: claim.former,
    };
    codec::encode(FORMAT_VERSION, &(Value::Own(stamped), terms))
}

impl Stamped {
    pub(super) fn into_claim(self, host: PeerId) -> Option<Claim> {
        let (tenure, data) = if self.subject.holder.is_empty() {
            (Tenure::Added, describe_addresses(&self.addresses))
        } else {
            (Tenure::Host, self.data)
        };
        Some(Claim {
            key: Key {
                name: self.subject.name,
                segment: self.subject.segment,
                project: self.project,
            },
            epoch: self.stamp?,
            age: 0,
            host,
            tenure,
            holder: self.container.clone(),
            container: self.container,
            data,
            former: None,
            addresses: self.addresses,
        })
    }
}

impl Defeat {
    pub(super) fn into_claim(self) -> Claim {
        let (container, data) = match self.description.strip_prefix("container ") {
            Some(rest) => rest.split_once(" (").unwrap_or((rest, "")),
            None => ("", self.description.as_str()),
        };

        // Compose calls a container `PROJECT-SERVICE-NUMBER`.
        let service = self.subject.name.labels().next().unwrap_or_default();
        let project = container.rsplit_once(&format!("-{service}-"));
        Claim {
            key: Key {
                project: project.map(|(project, _)| project.to_owned()),
                name: self.subject.name,
                segment: self.subject.segment,
            },
            epoch: self.stamp,
            age: 0,
            host: self.winner,
            tenure: if container.is_empty() {
                Tenure::Added
            } else {
                Tenure::Host
            },
            holder: container.to_owned(),
            container: container.to_owned(),
            data: data.trim_end_matches(')').to_owned(),
            former: None,
            addresses: BTreeSet::new(),
        }
    }
}
