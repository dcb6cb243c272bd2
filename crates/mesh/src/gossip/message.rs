//! The messages that peers exchange within a session.
//!
//! Messages are encoded with postcard, so the first byte is the message type. For forward
//! compatibility, receivers skip unknown types and ignore trailing bytes. New types and new fields
//! must therefore be added only at the end.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use thiserror::Error;
use weave_common::types::PeerId;

use crate::password::Keyring;
use crate::signature::Signature;
use crate::{Key, Kind};

/// Maximum size of an encoded message, in bytes. A message must be able to hold all records of one
/// peer, because a single signature covers them.
pub const MAX_MESSAGE: usize = 6 << 20;

/// Maximum size of a record value, in bytes: half the quota for all records of a peer.
pub const MAX_VALUE: usize = 2 << 20;

/// Maximum payload size of a routed message, in bytes.
pub const MAX_PAYLOAD: usize = 32 * 1024;

/// Maximum length of a record identifier, in bytes.
pub(crate) const MAX_KEY_ID: usize = 255;

/// Maximum plausible jump in a peer's start counter. This exceeds the number of restarts of a
/// daemon that crashes every ten seconds for three months.
const MAX_STARTS_AHEAD: u64 = 1 << 20;

/// A position in the sequence of one owner's changes, ordered by epoch and then by version.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Position {
    /// The record epoch. It increases whenever the owner restarts its version numbers, as it does
    /// at every start.
    pub epoch: u64,
    /// The version of the latest change included, or [`FORGOTTEN`](Self::FORGOTTEN).
    pub version: u64,
}

impl Position {
    /// The version that marks an owner as permanently removed. It is higher than any real version.
    pub const FORGOTTEN: u64 = u64::MAX;

    /// Returns whether the epoch is implausibly far ahead of `known`. Accepting such an epoch could
    /// leave the owner without any higher epoch to move to.
    pub(crate) fn is_far_ahead_of(self, known: Self) -> bool {
        self.epoch >> 32 > (known.epoch >> 32) + MAX_STARTS_AHEAD
    }

    /// Returns whether this position marks the owner as permanently removed.
    pub fn is_forgotten(self) -> bool {
        self.version == Self::FORGOTTEN
    }
}

/// A record or tombstone in a [`Delta`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The record's key.
    pub key: Key,
    /// The version at which the record last changed.
    pub version: u64,
    /// The value, or `None` for a tombstone.
    pub value: Option<Bytes>,
}

/// The changes to one owner's records between two versions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delta {
    /// The owner of the records.
    pub owner: PeerId,
    /// The epoch of the owner's records.
    pub epoch: u64,
    /// The version that the receiver must already have, or 0 for a full snapshot.
    pub from: u64,
    /// The receiver's version after applying the delta.
    pub to: u64,
    /// Tombstones up to this version have been garbage collected.
    pub collected: u64,
    /// The records that last changed in `from + 1 ..= to`, in ascending version order.
    pub entries: Vec<Entry>,
    /// The owner's signature over all its records at version `to`. A forgotten marker is created by
    /// other peers and is unsigned.
    pub signature: Option<Signature>,
}

impl Delta {
    /// Returns the receiver's position after applying the delta.
    pub(crate) fn position(&self) -> Position {
        Position {
            epoch: self.epoch,
            version: self.to,
        }
    }
}

/// The sender's positions for a set of owners. The receiver requests any updates it is missing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Digest {
    /// Whether this is a request (Plumtree's `GRAFT`) rather than an announcement (`IHAVE`). The
    /// receiver of a request sends the missing updates even if they are likely to arrive by another
    /// path.
    pub is_request: bool,
    /// An inclusive range of owners for which `positions` is exhaustive. An owner in this range
    /// that is not listed is unknown to the sender.
    pub covers: Option<(PeerId, PeerId)>,
    /// The position of each owner, in ascending owner order.
    pub positions: Vec<(PeerId, Position)>,
}

/// A unicast message, forwarded hop by hop.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Routed {
    /// The sender.
    pub from: PeerId,
    /// The receiver.
    pub to: PeerId,
    /// The number of times that the message may still be forwarded.
    pub ttl: u8,
    /// The message type.
    pub kind: Kind,
    /// The message body.
    pub payload: Bytes,
    /// The sequence number of a signed message, for replay protection.
    pub sequence: u64,
    /// The sender's signature. Required if the message is relayed.
    pub signature: Option<Signature>,
}

impl Routed {
    /// Returns the bytes covered by the signature.
    pub(crate) fn signed_bytes(&self) -> Vec<u8> {
        let ids = [self.from.as_bytes().as_slice(), self.to.as_bytes()].concat();
        let sequence = self.sequence.to_be_bytes();
        [
            b"weave message 1".as_slice(),
            &ids,
            &[self.kind.0],
            &sequence,
            &self.payload,
        ]
        .concat()
    }
}

/// The sender's reason for closing a session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Goodbye {
    /// The sender has reached its session limit.
    ConnectionLimit {
        /// The sender's session limit.
        limit: u32,
    },
    /// Another session between the same two peers is being kept.
    DuplicateSession,
    /// Another host has the receiver's key and keeps its session. That host's address was sent in a
    /// preceding [`Message::DuplicateAt`].
    DuplicateIdentity,
    /// The sender is shutting down.
    Shutdown,
}

/// For how long peers have been unreachable. Neighbours exchange this, so that the times do not start
/// again on each host that restarts or joins.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unreachable {
    /// For how many seconds the sender's daemon has been running.
    pub uptime: u64,
    /// Each peer that the sender cannot reach, with the duration in seconds.
    pub peers: Vec<(PeerId, u64)>,
}

/// A message within a session. New variants must be added at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    /// A liveness check. The receiver replies with a `Pong` that carries the same number.
    Ping(u64),
    /// The reply to a `Ping`.
    Pong(u64),
    /// An announcement of, or request for, updates.
    Digest(Digest),
    /// Changes to one owner's records.
    Delta(Delta),
    /// Switches these owners to lazy push, because the sender gets their updates elsewhere.
    Prune(Vec<PeerId>),
    /// A unicast message.
    Routed(Routed),
    /// The sender is closing the session.
    Goodbye(Goodbye),
    /// An unverified report that a host with the receiver's key listens at these addresses.
    DuplicateAt(Vec<SocketAddr>),
    /// Other peers to try, because the sender has reached its session limit.
    Redirect(Vec<(PeerId, SocketAddr)>),
    /// Checksums of the sender's positions, one per range of owners, for anti-entropy.
    Summary(Vec<u32>),
    /// The sender's history of the password.
    Keyring(Arc<Keyring>),
    /// The peers that the sender cannot reach.
    Unreachable(Unreachable),
}

/// The number of [`Message`] variants.
const KINDS: u8 = 12;

/// An error decoding a [`Message`].
#[derive(Debug, Error, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum DecodeError {
    /// The input is empty.
    #[error("received an empty message")]
    Empty,
    /// The input exceeds [`MAX_MESSAGE`].
    #[error("message of {0} bytes exceeds the limit of {MAX_MESSAGE} bytes")]
    TooLong(usize),
    /// The body is not valid for the message type.
    #[error("malformed message of type {kind} ({length} bytes)")]
    Malformed {
        /// The message type in the first byte.
        kind: u8,
        /// The length in bytes.
        length: usize,
    },
}

impl Message {
    /// Encodes the message for the wire.
    pub fn encode(&self) -> Vec<u8> {
        // Postcard fails only on sequences of unknown length and on full buffers; neither applies.
        postcard::to_stdvec(self).unwrap_or_default()
    }

    /// Decodes a message. Returns `None` for an unknown type, which a newer peer may send.
    ///
    /// # Errors
    ///
    /// Fails if the input is empty, too long or malformed.
    pub fn decode(bytes: &[u8]) -> Result<Option<Self>, DecodeError> {
        let length = bytes.len();
        if length > MAX_MESSAGE {
            return Err(DecodeError::TooLong(length));
        }

        let kind = *bytes.first().ok_or(DecodeError::Empty)?;
        if kind >= KINDS {
            return Ok(None);
        }

        let message = postcard::from_bytes(bytes);
        message
            .map(Some)
            .map_err(|_| DecodeError::Malformed { kind, length })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::signature::Signer;

    fn peer() -> impl Strategy<Value = PeerId> {
        any::<[u8; 16]>().prop_map(PeerId::from_bytes)
    }

    fn bytes() -> impl Strategy<Value = Bytes> {
        prop::collection::vec(any::<u8>(), 0..40).prop_map(Bytes::from)
    }

    fn entry() -> impl Strategy<Value = Entry> {
        let fields = (
            any::<u8>(),
            bytes(),
            any::<u64>(),
            prop::option::of(bytes()),
        );
        fields.prop_map(|(kind, id, version, value)| Entry {
            key: Key::new(Kind(kind), id),
            version,
            value,
        })
    }

    fn message() -> impl Strategy<Value = Message> {
        let position = (any::<u64>(), any::<u64>());
        let position = position.prop_map(|(epoch, version)| Position { epoch, version });
        let positions = prop::collection::vec((peer(), position), 0..5);
        let digest = (any::<bool>(), prop::option::of((peer(), peer())), positions);
        let entries = prop::collection::vec(entry(), 0..5);
        let delta = (peer(), any::<[u64; 4]>(), entries);
        let routed = (peer(), peer(), any::<u8>(), any::<u8>(), bytes());
        prop_oneof![
            any::<u64>().prop_map(Message::Ping),
            any::<u64>().prop_map(Message::Pong),
            digest.prop_map(|(is_request, covers, positions)| Message::Digest(Digest {
                is_request,
                covers,
                positions,
            })),
            delta.prop_map(|(owner, [epoch, from, to, collected], entries)| {
                Message::Delta(Delta {
                    owner,
                    epoch,
                    from,
                    to,
                    collected,
                    entries,
                    signature: Some(Signer::from_seed(&[1; 32]).sign(b"records")),
                })
            }),
            prop::collection::vec(peer(), 0..5).prop_map(Message::Prune),
            routed.prop_map(|(from, to, ttl, kind, payload)| Message::Routed(Routed {
                from,
                to,
                ttl,
                kind: Kind(kind),
                payload,
                sequence: 7,
                signature: None,
            })),
            any::<u32>().prop_map(|limit| Message::Goodbye(Goodbye::ConnectionLimit { limit })),
            Just(Message::Goodbye(Goodbye::DuplicateIdentity)),
            prop::collection::vec(any::<([u8; 4], u16)>(), 0..5).prop_map(|duplicate| {
                Message::DuplicateAt(duplicate.into_iter().map(SocketAddr::from).collect())
            }),
            prop::collection::vec(any::<u32>(), 0..40).prop_map(Message::Summary),
            prop::collection::vec((peer(), any::<([u8; 4], u16)>()), 0..5).prop_map(|others| {
                let others = others.into_iter();
                Message::Redirect(others.map(|(peer, at)| (peer, at.into())).collect())
            }),
        ]
    }

    proptest! {
        #[test]
        fn messages_round_trip(message in message()) {
            prop_assert_eq!(Message::decode(&message.encode()), Ok(Some(message)));
        }

        #[test]
        fn no_bytes_make_the_decoder_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = Message::decode(&bytes);
        }

        #[test]
        fn fields_that_newer_peers_add_are_skipped(message in message(), more in bytes()) {
            let mut encoded = message.encode();
            encoded.extend_from_slice(&more);
            prop_assert_eq!(Message::decode(&encoded), Ok(Some(message)));
        }

        #[test]
        fn unknown_message_types_are_skipped(kind in KINDS.., body in bytes()) {
            let encoded = [&[kind], body.as_ref()].concat();
            prop_assert_eq!(Message::decode(&encoded), Ok(None));
        }
    }
}
