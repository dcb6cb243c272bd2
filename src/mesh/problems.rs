//! Problems that the mesh's status reports as warnings.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use super::session::refusal::Refusal;
use crate::common::warnings::Warning;

/// How long a rejected host is listed in the status. A host that keeps retrying does so within half
/// this time.
const REFUSAL_RETENTION: Duration = Duration::from_secs(60);

/// Maximum number of warnings kept, and of rejected hosts.
const MAX_WARNINGS: usize = 20;

/// The most recent warnings, and the hosts that recently failed to authenticate.
#[derive(Debug, Default)]
pub(super) struct Problems {
    warnings: VecDeque<Warning>,
    /// The time and the reason of each host's last rejection.
    refused: BTreeMap<IpAddr, (Instant, String)>,
}

impl Problems {
    /// Adds a warning, unless it is already listed.
    pub(super) fn warn(&mut self, warning: Warning) {
        if self.warnings.contains(&warning) {
            return;
        }
        tracing::debug!("{warning}");
        if self.warnings.len() >= MAX_WARNINGS {
            self.warnings.pop_front();
        }
        self.warnings.push_back(warning);
    }

    /// Records that an inbound connection failed to authenticate.
    pub(super) fn record_refusal(&mut self, host: IpAddr, refusal: &Refusal, now: Instant) {
        self.refused
            .retain(|_, (at, _)| *at + REFUSAL_RETENTION > now);
        if self.refused.len() < MAX_WARNINGS || self.refused.contains_key(&host) {
            self.refused.insert(host, (now, refusal.to_string()));
        }
    }

    /// Clears the rejection of a host that has now authenticated.
    pub(super) fn clear_refusal(&mut self, host: IpAddr) {
        self.refused.remove(&host);
    }

    /// Returns the current warnings.
    pub(super) fn list(&self, now: Instant) -> Vec<Warning> {
        let mut warnings: Vec<_> = self.warnings.iter().cloned().collect();

        for (host, (at, reason)) in &self.refused {
            if *at + REFUSAL_RETENTION > now {
                warnings.push(Warning::new(
                    format!("connection from {host} was refused: {reason}"),
                    "if that host should be a peer, run `weave status` on it and compare its \
                     settings with this host's",
                ));
            }
        }
        warnings
    }
}
