//! Wire format of IPAM records and messages: a version byte followed by a postcard encoding.

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use thiserror::Error;
use weave_mesh::{Records, codec};

use super::AddressSpace;
use super::range::Range;
use super::ring::{Epoch, Incarnation, PeerRingState, Recollection, RingId, TakeoverProposal};
use super::scoped_subnet::ScopedSubnet;

/// The format version. Records and messages with a different version are ignored.
pub(crate) const VERSION: u8 = 4;

/// The addresses that would satisfy a request: ring subnet, range and address space.
pub(crate) type RangeQuery = (ScopedSubnet, Range, AddressSpace);

/// A unicast message, preceded by the generation number of the sender's incarnation.
pub(crate) type Envelope = (u64, Message);

/// A message between two allocators.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Message {
    /// Requests a transfer. On success, the transfer appears in the donor's ring state.
    RangeRequest(RangeRequest),
    /// Rejects a transfer request.
    Refusal {
        /// The ID of the rejected request.
        id: u64,
        reason: Refusal,
    },
    /// Asks whether the sender has been evicted, with an ID for the response.
    EvictionCheck(u64),
    /// Confirms that the sender has not consented to the eviction of the recipient.
    NotEvicted(Confirmation),
    /// Consents to a takeover. The sender suspends its transfers and accepts no more from the
    /// evicted incarnation.
    Agreed(Consent),
    /// Asks for consent to a takeover that starts a new epoch. The sender does not complete it
    /// without that consent.
    ConsentRequest(TakeoverProposal),
    /// Requests a transfer that nothing is waiting for yet. It is never refused, only ignored.
    ReserveRequest(ReserveRequest),
    /// Names the latest ring state of the recipient that the sender knows.
    Reminder(Recollection),
    /// Says that the sender cannot consent to anything until its ring state is past this revision.
    Unwritable(u64),
}

/// A request for addresses in advance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReserveRequest {
    pub request: RangeRequest,
    /// The number of free addresses that the requester has in the range.
    pub free: u128,
    /// The most that it wants.
    pub due: u128,
}

/// A request to transfer a single address, or any part of a larger range.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RangeRequest {
    /// The request ID, chosen by the requester.
    pub id: u64,
    /// The requester's ring and epoch.
    pub ring: (RingId, Epoch),
    /// The requested addresses.
    pub need: RangeQuery,
    /// The sequence number of the last transfer that the requester accepted from this donor.
    pub taken: Option<u64>,
}

/// The response to an eviction check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Confirmation {
    /// The incarnation that has asked.
    pub incarnation: Incarnation,
    /// The ID of the check.
    pub id: u64,
    /// The revision of the sender's ring state.
    pub revision: u64,
}

/// A peer's consent to a takeover.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Consent {
    /// The proposal that the sender consents to.
    pub agreement: TakeoverProposal,
    /// The revision of the sender's ring state at the time of consent.
    pub revision: u64,
    /// The latest revision of the evicted incarnation's ring state that the sender knows.
    pub known: u64,
}

/// The reason for rejecting a transfer request. Displayed after the name of the rejecting peer.
#[derive(Debug, Clone, PartialEq, Eq, Error, Serialize, Deserialize)]
pub(crate) enum Refusal {
    /// The address is in use by this holder.
    #[error("has allocated the address to {0}")]
    InUse(String),
    /// The address belongs to a swarm service that is to run on the requester's host.
    #[error("has allocated the address to a swarm service")]
    SwarmOwned,
    /// No range can be transferred, for the given reason.
    #[error("{0}")]
    Unavailable(String),
}

/// Encodes a record or message.
pub(crate) fn encode<T: Serialize>(value: &T) -> Bytes {
    codec::encode(VERSION, value)
}

/// Decodes a record or message, ignoring any fields that a later version has appended. Returns
/// `None` if it is malformed or has a different version.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    decode_prefix(bytes).map(|(value, _)| value)
}

/// Encodes a ring state with its extension.
pub(crate) fn encode_ring_state(peer_state: &PeerRingState) -> Bytes {
    match &peer_state.extension {
        Some(extension) => encode(&(peer_state, extension)),
        None => encode(peer_state),
    }
}

/// Like [`decode`], for a ring state with its extension.
pub(crate) fn decode_ring_state(bytes: &[u8]) -> Option<PeerRingState> {
    decode_stored_ring_state(bytes).filter(|peer_state| peer_state.extension.is_some())
}

/// Like [`decode_ring_state`], for a ring state from the journal, which may lack the extension.
pub(crate) fn decode_stored_ring_state(bytes: &[u8]) -> Option<PeerRingState> {
    let (mut peer_state, rest) = decode_prefix::<PeerRingState>(bytes)?;
    peer_state.extension = postcard::from_bytes(rest).ok();
    Some(peer_state)
}

fn decode_prefix<T: DeserializeOwned>(bytes: &[u8]) -> Option<(T, &[u8])> {
    let (&version, rest) = bytes.split_first()?;
    if version != VERSION {
        return None;
    }
    postcard::take_from_bytes(rest).ok()
}

/// Returns whether another peer's records are in the format of this version.
pub fn can_read_records(records: &Records) -> bool {
    match records.get(RING_STATE_KEY) {
        Some(ring_state) => decode_ring_state(ring_state).is_some(),
        None => records
            .iter()
            .all(|(_, value)| value.first() == Some(&VERSION)),
    }
}

/// Key of the record that holds a peer's Paxos votes.
pub(crate) const PAXOS_KEY: &[u8] = b"birth";

/// Key of the record that holds a peer's ring state.
pub(crate) const RING_STATE_KEY: &[u8] = weave_mesh::RING_STATE_ID;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::ring::tests::any_peer_state;
    use super::*;
    use crate::paxos::PaxosRecord;

    proptest! {
        #[test]
        fn ring_states_round_trip(peer_state in any_peer_state()) {
            prop_assert_eq!(decode(&encode(&peer_state)), Some(peer_state));
        }

        #[test]
        fn decoding_never_panics(value in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = decode_ring_state(&value).map(|peer_state| peer_state.is_valid());
            let _ = decode::<Envelope>(&value);
            let _ = decode::<PaxosRecord>(&value);
        }

        #[test]
        fn messages_round_trip(id: u64, first: u128, more in 0u128..9) {
            let message = Message::RangeRequest(RangeRequest {
                id,
                ring: (RingId(id), Epoch::default()),
                need: (
                    "fd00::/64".parse::<ipnet::IpNet>().unwrap().into(),
                    Range::new(first.saturating_sub(more), first),
                    AddressSpace::Global,
                ),
                taken: Some(id),
            });
            prop_assert_eq!(decode(&encode(&message)), Some(message));
        }
    }
}
