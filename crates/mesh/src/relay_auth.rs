//! Authentication and replay protection for unicast messages that other peers relay.
//!
//! The sender signs each message together with a sequence number. The receiver accepts only
//! strictly increasing numbers, so a reordered message is dropped as if it had been lost.

use std::collections::BTreeMap;
use std::sync::Arc;

use weave_common::types::PeerId;

use crate::gossip::message::Routed;
use crate::signature::Signer;

/// Maximum number of senders tracked. Beyond it, one sender is evicted, and its recent messages
/// could then be replayed.
const MAX_SENDERS: usize = 8192;

/// Signs outgoing relayed messages and verifies incoming ones.
#[derive(Debug)]
pub struct RelayAuth {
    signer: Option<Arc<Signer>>,
    /// The last sequence number used. A later instance starts from a higher value.
    sequence: u64,
    /// The highest sequence number received from each sender.
    seen: BTreeMap<PeerId, u64>,
}

impl RelayAuth {
    /// Creates an authenticator whose sequence numbers start at the record epoch `epoch`, which
    /// increases with every start.
    pub fn new(signer: Option<Arc<Signer>>, epoch: u64) -> Self {
        Self {
            signer,
            sequence: epoch,
            seen: BTreeMap::new(),
        }
    }

    /// Advances the sequence number after an epoch bump. Peers that remember a higher epoch also
    /// remember higher sequence numbers.
    pub(super) fn begin_epoch(&mut self, epoch: u64) {
        self.sequence = self.sequence.max(epoch);
    }

    /// Assigns the next sequence number to a message and signs it.
    pub fn sign(&mut self, message: &mut Routed) {
        self.sequence += 1;
        message.sequence = self.sequence;
        let signer = self.signer.as_ref();
        message.signature = signer.map(|signer| signer.sign(&message.signed_bytes()));
    }

    /// Returns whether a message has a valid signature from its sender and is not a replay.
    pub(super) fn verify(&mut self, message: &Routed) -> bool {
        if self.signer.is_none() {
            return true;
        }
        let Some(signature) = &message.signature else {
            return false;
        };

        // Check the signature first, so that a forgery cannot advance the sender's sequence number.
        signature.verify(message.from, &message.signed_bytes(), None)
            && self.is_new(message.from, message.sequence)
    }

    fn is_new(&mut self, from: PeerId, sequence: u64) -> bool {
        if self.seen.len() >= MAX_SENDERS && !self.seen.contains_key(&from) {
            self.seen.pop_first();
        }

        let highest = self.seen.entry(from).or_default();
        let is_new = sequence > *highest;
        *highest = sequence.max(*highest);
        is_new
    }

    /// Drops the state of a forgotten peer.
    pub(super) fn forget(&mut self, peer: PeerId) {
        self.seen.remove(&peer);
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::Kind;
    use crate::session::identity::Identity;

    #[test]
    fn replayed_and_forged_messages_are_rejected() {
        let (one, two) = (Identity::generate(), Identity::generate());
        let mut sender = RelayAuth::new(Some(one.signer().clone()), 1 << 32);
        let mut receiver = RelayAuth::new(Some(two.signer().clone()), 1 << 32);
        let message = |payload: u8| Routed {
            from: one.id(),
            to: two.id(),
            ttl: 3,
            kind: Kind::TUNNEL,
            payload: Bytes::from(vec![payload]),
            sequence: 0,
            signature: None,
        };
        let mut sent: Vec<_> = (0..5).map(message).collect();
        sent.iter_mut().for_each(|message| sender.sign(message));
        assert!(receiver.verify(&sent[0]));
        assert!(!receiver.verify(&sent[0]));
        assert!(receiver.verify(&sent[3]));
        assert!(!receiver.verify(&sent[1]));

        let mut forged = sent[4].clone();
        forged.payload = Bytes::from_static(b"forged");
        assert!(!receiver.verify(&forged));
        forged = sent[4].clone();
        forged.from = two.id();
        assert!(!receiver.verify(&forged));
        assert!(!receiver.verify(&message(1)));
        // Sequence numbers keep increasing across a restart.
        let mut later = message(1);
        RelayAuth::new(Some(one.signer().clone()), 2 << 32).sign(&mut later);
        assert!(receiver.verify(&later));
        // A peer restored from a backup may reuse the start counter of an earlier instance.
        RelayAuth::new(Some(one.signer().clone()), 2 << 32 | 1 << 20).sign(&mut later);
        assert!(receiver.verify(&later));
    }
}
