//! The output of the mesh's state machine.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;

use weave_common::types::PeerId;

use super::MeshEvent;
use super::cache::CacheWrite;
use super::dial::KnownPeer;
use super::gossip::message::Message;
use super::lapsed::Lapse;
use super::password::Keyring;
use super::password::pairing::Pairing;
use super::session::ConnId;
use super::session::membership::Membership;

/// An operation that the shell must perform for the state machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Connect and run the handshake, then call `handle_session` or `handle_dial_failed`.
    Dial {
        /// Identifies the attempt and the resulting connection.
        conn: ConnId,
        /// The address to dial.
        address: SocketAddr,
    },
    /// Send a message on an established session.
    Send {
        /// The connection.
        conn: ConnId,
        /// The message.
        message: Message,
    },
    /// Flush the send queue and close the connection. No call to `handle_closed` is needed.
    Close {
        /// The connection.
        conn: ConnId,
        /// The reason, for the log.
        reason: String,
    },
    /// Use this membership for future handshakes, and persist its list of removed nodes.
    Membership(Membership),
    /// Use this keyring for future handshakes, store it, and then call `handle_keyring_stored`.
    Keyring(Arc<Keyring>),
    /// Store this state, and use the [current](crate::state::MeshState::passwords) passwords for
    /// future handshakes.
    Pairing(Pairing),
    /// Deliver an event to the subscribers.
    Event(MeshEvent),
    /// Write the known peers, the start counter and the lapsed peers to disk.
    Persist {
        /// All peers that have not been forgotten, with their addresses.
        peers: Vec<KnownPeer>,
        /// The start counter. The next instance must use a higher value.
        epoch: u64,
        /// The peers that are believed to have lost their membership.
        lapsed: BTreeMap<PeerId, Lapse>,
    },
    /// Update the cache file that holds another peer's records.
    WriteCache(CacheWrite),
    /// Generate a new key and restart, because another host has the same key and keeps it.
    RegenerateIdentity {
        /// A human-readable description of where the duplicate was seen.
        evidence: String,
    },
}

/// The queue of actions that the shell has not taken yet.
#[derive(Debug, Default)]
pub(crate) struct Actions(VecDeque<Action>);

impl Actions {
    pub(crate) fn push(&mut self, action: Action) {
        self.0.push_back(action);
    }

    pub(crate) fn send(&mut self, conn: ConnId, message: Message) {
        self.push(Action::Send { conn, message });
    }

    pub(crate) fn close(&mut self, conn: ConnId, reason: &str) {
        let reason = reason.to_owned();
        self.push(Action::Close { conn, reason });
    }

    pub(crate) fn event(&mut self, event: MeshEvent) {
        self.push(Action::Event(event));
    }

    pub(crate) fn pop(&mut self) -> Option<Action> {
        self.0.pop_front()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}
