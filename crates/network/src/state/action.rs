//! The side effects that the state machine asks the I/O layer to perform.

use std::collections::VecDeque;

use weave_datapath::DesiredState;
use weave_mesh::{Kind, Records};

use crate::SharedPeers;

/// A side effect for the I/O layer to perform.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Action {
    /// Replace this host's records of one kind in the mesh.
    Publish(Kind, Records),
    /// Reconcile the kernel devices with a desired state.
    Devices(DesiredState),
    /// Persist the result of [`take_paths`](super::NetworkState::take_paths) after a short delay.
    SavePaths,
    /// Report the peers that share a segment with this host.
    Share(SharedPeers),
}

/// The pending actions, in the order in which they must be performed.
#[derive(Debug, Default)]
pub(super) struct Actions(VecDeque<Action>);

impl Actions {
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
