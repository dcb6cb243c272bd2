//! This peer's durable state, and the queue of actions that keeps effects behind journal writes.

use std::collections::VecDeque;

use bytes::Bytes;
use tracing::info;
use weave_common::types::PeerId;
use weave_mesh::Records;

use super::suspects::Suspects;
use crate::Response;
use crate::holder::Holder;
use crate::state::{AddressKey, Entry, State};
use crate::wire::{self, Message};

/// An I/O operation that the shell must perform for the allocator.
#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    /// Write the entry to the journal.
    Persist(Entry),
    /// Send a command to the mesh.
    Mesh(MeshCommand),
    /// Complete a request.
    Reply {
        /// The request ID.
        request: u64,
        /// The result of the request.
        result: Response,
    },
}

/// A command for the mesh. Valid only while this peer's ID is
/// [`Config::me`](crate::Config::me).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MeshCommand {
    /// Replace this peer's ring records.
    Publish(Records),
    /// Send a message. Delivery is not guaranteed.
    Send {
        /// The recipient.
        to: PeerId,
        /// The message.
        payload: Bytes,
    },
    /// Drop the records of an unreachable peer, which has timed out and been taken over.
    Forget(PeerId),
}

/// Maximum number of responses that are queued while the journal is unwritable.
const MAX_UNWRITTEN_RESPONSES: usize = 4096;

/// Owns the durable state, so that it cannot change without a journal entry.
#[derive(Debug)]
pub(super) struct Ledger {
    state: State,
    actions: VecDeque<Action>,
    /// Kept here because it must observe every entry.
    suspects: Suspects,
    /// Whether anything has happened that the protocols have yet to process.
    dirty: bool,
    /// While the journal is unwritable, the error and the last revision that was published.
    store_error: Option<(String, u64)>,
    /// Responses that do not wait for the journal.
    unwritten_responses: Vec<MeshCommand>,
    /// The state before `weave reset`, kept for rollback until the shell collects the reset's
    /// actions.
    before_reset: Option<Box<State>>,
}

impl Ledger {
    pub(super) fn new(state: State) -> Self {
        Self {
            suspects: Suspects::new(&state),
            state,
            actions: VecDeque::new(),
            dirty: true,
            store_error: None,
            unwritten_responses: Vec::new(),
            before_reset: None,
        }
    }

    pub(super) fn state(&self) -> &State {
        &self.state
    }

    pub(super) fn suspects(&self) -> &Suspects {
        &self.suspects
    }

    pub(super) fn suspects_mut(&mut self) -> &mut Suspects {
        &mut self.suspects
    }

    /// Applies an entry and queues it for the journal.
    pub(super) fn persist(&mut self, entry: Entry) {
        let old_revision = self.state.revision;
        self.state.apply(&entry);
        self.suspects.observe(&entry);
        self.actions.push_back(Action::Persist(entry));

        // A new revision must be published, and may unblock pending work.
        if self.state.revision != old_revision {
            self.dirty = true;
        }
    }

    /// Records a holder of an address. Returns the entry that undoes this, or `None` if the holder
    /// was already recorded.
    pub(super) fn hold(&mut self, key: AddressKey, holder: &Holder) -> Option<Entry> {
        if self.state.holders(&key).contains(holder) {
            return None;
        }

        self.persist(Entry::Hold(key, holder.clone()));
        Some(Entry::Release(key, holder.clone()))
    }

    /// Removes a holder of an address, if it is recorded.
    pub(super) fn release_holder(&mut self, key: AddressKey, holder: &Holder) {
        if self.state.holders(&key).contains(holder) {
            self.persist(Entry::Release(key, holder.clone()));
        }
    }

    pub(super) fn reply(&mut self, request: u64, result: Response) {
        self.actions.push_back(Action::Reply { request, result });
    }

    pub(super) fn send(&mut self, to: PeerId, message: &Message) {
        let payload = wire::encode(&(self.state.generation, message));
        self.command(MeshCommand::Send { to, payload });
    }

    /// Sends a message although the journal is unwritable. It must not depend on unwritten entries.
    pub(super) fn send_unwritten(&mut self, to: PeerId, message: &Message) {
        if self.unwritten_responses.len() < MAX_UNWRITTEN_RESPONSES {
            let payload = wire::encode(&(self.state.generation, message));
            self.unwritten_responses
                .push(MeshCommand::Send { to, payload });
        }
    }

    pub(super) fn take_unwritten_responses(&mut self) -> Vec<MeshCommand> {
        std::mem::take(&mut self.unwritten_responses)
    }

    /// Replaces this peer's records.
    pub(super) fn publish(&mut self, records: Records) {
        self.command(MeshCommand::Publish(records));
    }

    pub(super) fn forget(&mut self, peer: PeerId) {
        self.command(MeshCommand::Forget(peer));
    }

    fn command(&mut self, command: MeshCommand) {
        self.actions.push_back(Action::Mesh(command));
    }

    pub(super) fn pop_action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// Requests another round of processing.
    pub(super) fn mark_dirty(&mut self) {
        self.dirty = true;
    }

    pub(super) fn mark_clean(&mut self) {
        self.dirty = false;
    }

    pub(super) fn is_dirty(&self) -> bool {
        self.dirty
    }

    /// Records that this peer is leaving, and keeps the earlier state for [`Self::undo_reset`].
    pub(super) fn leave(&mut self) {
        if !self.state.leaves {
            self.save_for_undo();
            self.persist(Entry::Leave);
        }
    }

    /// Keeps the state for [`Self::undo_reset`], in case the next step of a reset is not written.
    pub(super) fn save_for_undo(&mut self) {
        self.before_reset
            .get_or_insert_with(|| Box::new(self.state.clone()));
    }

    /// Records that this peer is no longer leaving, if it was.
    pub(super) fn stay(&mut self) {
        if self.state.leaves {
            info!(range = %self.state.range, "staying in the IPAM ring");
            self.persist(Entry::Stay);
        }
    }

    pub(super) fn take_before_reset(&mut self) -> Option<Box<State>> {
        self.before_reset.take()
    }

    /// Restores the ring ownership of `before`. No entry is needed, because the journal is
    /// rewritten from a snapshot after a failed write.
    pub(super) fn undo_reset(&mut self, mut before: State) {
        // The reset may have been cancelled during the write.
        before.leaves &= self.state.leaves;
        self.state = before.with_uses_of(&self.state);
        self.dirty = true;
    }

    pub(super) fn store_error(&self) -> Option<&str> {
        self.store_error.as_ref().map(|(error, _)| error.as_str())
    }

    /// Returns the last revision that was published, if the journal has been unwritable since.
    pub(super) fn stalled_at(&self) -> Option<u64> {
        self.store_error.as_ref().map(|(_, published)| *published)
    }

    /// Drops the queued actions, which depend on entries that were not written.
    pub(super) fn store_failed(&mut self, error: String, published: u64) {
        self.actions.clear();
        self.store_error = Some((error, published));
    }

    pub(super) fn store_recovered(&mut self) {
        self.store_error = None;
        self.unwritten_responses.clear();
        self.persist(Entry::Started);
    }
}
