//! The sans-IO decision on whether the server holds its default address, port 53 of Docker's bridge.
//!
//! While it does, no container can publish that port there. The clients of such a container name the
//! same address as ours, so that alone is no demand. The server runs only after `weave dns-args`,
//! and for the containers that have its flags.

use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

/// How long the server waits for the container that `weave dns-args` has announced.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// How long it outlasts its last client, which may be restarting.
const LINGER: Duration = Duration::from_secs(10);

/// The last owner of the server's address. This is stored, because containers start before Docker
/// reports them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Holder {
    /// The server has never been requested.
    #[default]
    Nobody,
    Server,
    /// The server has been requested, and returns when one of its clients starts.
    Released,
    /// Another program. Only `weave dns-args` makes the server try again.
    Other,
}

/// The need for the server.
#[derive(Debug)]
pub(super) struct Demand {
    holder: Holder,
    requested_until: Option<Instant>,
    /// The end of the [`LINGER`] after the last time that it had clients.
    used_until: Option<Instant>,
}

impl Demand {
    pub(super) fn new(holder: Holder) -> Self {
        Self {
            holder,
            requested_until: None,
            used_until: None,
        }
    }

    pub(super) fn holder(&self) -> Holder {
        self.holder
    }

    /// Handles `weave dns-args`.
    pub(super) fn handle_request(&mut self, now: Instant) {
        self.requested_until = Some(now + REQUEST_TIMEOUT);
        if self.holder != Holder::Server {
            self.holder = Holder::Released;
        }
    }

    pub(super) fn handle_bound(&mut self) {
        self.holder = Holder::Server;
    }

    /// Handles an address that is in use. The server gives up, unless its clients have lost it.
    pub(super) fn handle_conflict(&mut self) {
        if self.holder != Holder::Server {
            *self = Self::new(Holder::Other);
        }
    }

    /// Returns whether the server is to run, given whether one of its clients is running.
    /// That is `None` until Docker has reported the containers.
    pub(super) fn update(&mut self, has_clients: Option<bool>, now: Instant) -> bool {
        if matches!(self.holder, Holder::Nobody | Holder::Other) {
            return false;
        }
        if self.holder == Holder::Server && has_clients.is_none() {
            return true;
        }

        if has_clients == Some(true) {
            // The first client fulfils the pending request for the server.
            if self.used_until.is_none() {
                self.requested_until = None;
            }
            self.used_until = Some(now + LINGER);
        }

        self.requested_until.take_if(|until| *until <= now);
        self.used_until.take_if(|until| *until <= now);
        let is_needed = self.requested_until.is_some() || self.used_until.is_some();
        if !is_needed {
            self.holder = Holder::Released;
        }
        is_needed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_server_runs_from_a_request_until_its_last_client_has_gone() {
        let (mut demand, now) = (Demand::new(Holder::Nobody), Instant::now());
        assert!(!demand.update(None, now));
        assert!(!demand.update(Some(true), now));

        demand.handle_request(now);
        assert!(demand.update(Some(false), now));
        demand.handle_bound();
        assert!(demand.update(Some(true), now));
        assert!(Demand::new(demand.holder()).update(None, now));

        assert!(demand.update(Some(false), now + LINGER / 2));
        assert!(!demand.update(Some(false), now + LINGER));
        assert!(!Demand::new(demand.holder()).update(None, now));
        assert!(Demand::new(demand.holder()).update(Some(true), now));
    }

    #[test]
    fn the_clients_of_another_server_do_not_count() {
        let (mut demand, now) = (Demand::new(Holder::Released), Instant::now());
        assert!(demand.update(Some(true), now));
        demand.handle_conflict();
        assert!(!demand.update(Some(true), now));
        assert!(!Demand::new(demand.holder()).update(Some(true), now));

        demand.handle_request(now);
        assert!(demand.update(Some(false), now));
    }

    #[test]
    fn the_server_waits_for_an_address_that_its_clients_have_lost() {
        let (mut demand, now) = (Demand::new(Holder::Server), Instant::now());
        demand.handle_conflict();
        assert!(demand.update(Some(true), now));
    }
}
