//! What a peer still tells the others while it cannot write its journal.
//!
//! It promises nothing new, so these responses need not wait for the disk. They let the others renew
//! their leases, and keep them from waiting for this peer.

use super::context::Context;
use crate::ring::Incarnation;
use crate::wire::{Confirmation, Message, Refusal};

/// The reason for refusing. It is displayed after this peer's name.
pub(super) const REASON: &str = "cannot write its address journal (check its disk)";

/// Responds to a message. `published` is the last revision of this peer that reached the disk.
pub(super) fn respond(cx: &mut Context, sender: Incarnation, message: &Message, published: u64) {
    let response = match message {
        // A leaving peer probes its successor with the ID 0, and must choose another one.
        Message::EvictionCheck(id) if *id != 0 && is_in_good_standing(cx, sender) => {
            Message::NotEvicted(Confirmation {
                incarnation: sender,
                id: *id,
                revision: published,
            })
        }
        Message::RangeRequest(request) => Message::Refusal {
            id: request.id,
            reason: Refusal::Unavailable(REASON.to_owned()),
        },
        Message::ConsentRequest(_) => Message::Unwritable(published),
        _ => return,
    };
    cx.ledger.send_unwritten(sender.peer, &response);
}

/// Returns whether none of this peer's unwritten changes can lead to the takeover of `sender`, which
/// sees only the published ones.
fn is_in_good_standing(cx: &Context, sender: Incarnation) -> bool {
    let state = cx.state();
    let known = cx.peers.view().get(&sender);
    let mut electorates = state.electorates.iter();

    known.is_some_and(|known| state.ring() == Some((known.ring_id, known.epoch)))
        && !cx.peers.is_forgetful(sender.peer)
        && !state.has_agreed_to_evict(sender)
        && !electorates.any(|one| one.absent.contains_key(&sender))
}
