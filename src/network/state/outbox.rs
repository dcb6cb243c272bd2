//! The side effects that the state machine asks the I/O layer to perform.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::datapath::DesiredState;
use crate::mesh::{Key, Kind};
use crate::network::SharedPeers;
use crate::network::record::Record;

/// A side effect for the I/O layer to perform.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::network) enum Action {
    /// Publish a record in the mesh, or withdraw it if the value is `None`.
    Publish(Key, Option<Bytes>),
    /// Reconcile the kernel devices with a desired state.
    Devices(DesiredState),
    /// Persist the result of [`take_paths`](super::NetworkState::take_paths) after a short delay.
    SavePaths,
    /// Report the peers that share a segment with this host.
    Share(SharedPeers),
}

/// The pending actions, in the order in which they must be performed.
#[derive(Debug, Default)]
pub(super) struct Outbox(VecDeque<Action>);

impl Outbox {
    pub(super) fn publish(&mut self, key: Key, record: &impl Record) {
        self.push(Action::Publish(key, Some(record.encode())));
    }

    pub(super) fn withdraw(&mut self, key: Key) {
        self.push(Action::Publish(key, None));
    }

    /// Declares that all of this host's records of `kind` have been published.
    pub(super) fn publish_complete(&mut self, kind: Kind) {
        self.push(Action::Publish(Key::complete(kind), Some(Bytes::new())));
    }

    pub(super) fn request_devices(&mut self, desired: DesiredState) {
        self.push(Action::Devices(desired));
    }

    pub(super) fn push(&mut self, action: Action) {
        self.0.push_back(action);
    }

    pub(super) fn pop(&mut self) -> Option<Action> {
        self.0.pop_front()
    }
}
