//! The gossip records and unicast messages of network policy.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use weave_mesh::codec;
use weave_mesh::gossip::message::MAX_PAYLOAD;

use super::survey::Findings;
use super::workload::Identity;

const FORMAT_VERSION: u8 = 1;

/// The room for the elements of [`Findings`] in a message, beside its ID, lengths and flag.
pub(super) const MAX_FINDINGS_LEN: usize = MAX_PAYLOAD - 32;

/// Advertises whether a host has installed its rules. Every host publishes it, with an empty ID.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Support {
    /// Why the host has failed to install its rules.
    pub failure: Option<String>,
}

/// Asks all hosts to publish their [parties](super::party::Party) on a segment. Segments without
/// any such record cost nothing. Keyed by segment ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Serialize, Deserialize)]
pub(super) struct Interest {
    /// Whether the host has protected endpoints there, so that all hosts must validate source
    /// addresses. Otherwise it only needs names for its flows.
    pub is_enforcing: bool,
}

/// A message between two hosts. A response has the ID of its request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Message {
    pub id: u64,
    pub body: Body,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Body {
    /// Requests a response once the receiver's rules include the sender's endpoint with this ID.
    Confirm(String),
    /// The response to `Confirm`.
    Confirmed,
    /// Requests the receiver's findings.
    Observe,
    /// The response to `Observe`.
    Observed(Findings),
    /// Requests the receiver's containers of the service with this name.
    Locate(String),
    /// The response to `Locate`, by the short ID of each endpoint.
    Located(BTreeMap<String, Identity>),
}

pub(super) fn encode(value: &impl Serialize) -> Bytes {
    codec::encode(FORMAT_VERSION, value)
}

/// Returns `None` for a malformed value, or one from a newer version.
pub(super) fn decode<'a, T: Deserialize<'a>>(value: &'a [u8]) -> Option<T> {
    codec::decode(FORMAT_VERSION, value).ok()
}
