//! Messages that other peers pass on: signed by their sender, and taken once.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::mesh::gossip::message::Routed;
use crate::mesh::signature::Signer;
use crate::types::PeerId;

/// Most senders whose numbers are remembered. Beyond, one is forgotten, whose last messages could be
/// brought once more.
const MAX_SENDERS: usize = 8192;

/// Signs messages that others pass on, and checks those that others brought.
#[derive(Debug)]
pub struct Relayed {
    signer: Option<Arc<Signer>>,
    /// The number of the last message that was signed. A later start of this peer begins with a greater one.
    number: u64,
    /// The greatest number that came from each sender. Those after which a greater one came are as good as lost.
    seen: BTreeMap<PeerId, u64>,
}

impl Relayed {
    /// `epoch` is that of the peer's records, and greater for a later start.
    pub fn new(signer: Option<Arc<Signer>>, epoch: u64) -> Self {
        Self {
            signer,
            number: epoch,
            seen: BTreeMap::new(),
        }
    }

    /// Notes that this peer's records begin a new epoch, because others remember a later one than it did. So they
    /// remember greater numbers of messages, too.
    pub(super) fn begin_epoch(&mut self, epoch: u64) {
        self.number = self.number.max(epoch);
    }

    /// Gives a message the next number and this peer's signature.
    pub fn sign(&mut self, message: &mut Routed) {
        self.number += 1;
        message.number = self.number;
        let signer = self.signer.as_ref();
        message.signature = signer.map(|signer| signer.sign(&message.signed_part()));
    }

    /// Whether a message is from whom it says, and did not come before.
    pub(super) fn is_genuine(&mut self, message: &Routed) -> bool {
        if self.signer.is_none() {
            return true;
        }
        let signature = message.signature.as_ref();
        signature
            .is_some_and(|signature| signature.is_by(message.from, &message.signed_part(), None))
            && self.is_new(message.from, message.number)
    }

    fn is_new(&mut self, from: PeerId, number: u64) -> bool {
        if self.seen.len() >= MAX_SENDERS && !self.seen.contains_key(&from) {
            self.seen.pop_first();
        }
        let greatest = self.seen.entry(from).or_default();
        let is_new = number > *greatest;
        *greatest = number.max(*greatest);
        is_new
    }

    /// Forgets a peer that is gone for good.
    pub(super) fn forget(&mut self, peer: PeerId) {
        self.seen.remove(&peer);
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::mesh::Kind;
    use crate::mesh::session::identity::Identity;

    #[test]
    fn a_message_is_taken_once_and_from_its_sender_alone() {
        let (one, two) = (Identity::generate(), Identity::generate());
        let mut sender = Relayed::new(Some(one.signer().clone()), 1 << 32);
        let mut receiver = Relayed::new(Some(two.signer().clone()), 1 << 32);
        let message = |payload: u8| Routed {
            from: one.id(),
            to: two.id(),
            ttl: 3,
            kind: Kind::TUNNEL,
            payload: Bytes::from(vec![payload]),
            number: 0,
            signature: None,
        };
        let mut sent: Vec<_> = (0..5).map(message).collect();
        sent.iter_mut().for_each(|message| sender.sign(message));
        assert!(receiver.is_genuine(&sent[0]));
        assert!(!receiver.is_genuine(&sent[0]));
        assert!(receiver.is_genuine(&sent[3]));
        assert!(!receiver.is_genuine(&sent[1]));

        let mut forged = sent[4].clone();
        forged.payload = Bytes::from_static(b"forged");
        assert!(!receiver.is_genuine(&forged));
        forged = sent[4].clone();
        forged.from = two.id();
        assert!(!receiver.is_genuine(&forged));
        assert!(!receiver.is_genuine(&message(1)));
        // After a restart the numbers go on.
        let mut later = message(1);
        Relayed::new(Some(one.signer().clone()), 2 << 32).sign(&mut later);
        assert!(receiver.is_genuine(&later));
        // Restored from a backup, a peer may take the count of an earlier start once more.
        Relayed::new(Some(one.signer().clone()), 2 << 32 | 1 << 20).sign(&mut later);
        assert!(receiver.is_genuine(&later));
    }
}
