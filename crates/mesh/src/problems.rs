//! Problems that the mesh's status reports as warnings.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use weave_common::warnings::{Code, Warning};

use super::session::refusal::Refusal;

/// How long a problem is listed in the status after it last occurred. A host that keeps retrying
/// does so within half this time.
const RETENTION: Duration = Duration::from_secs(60);

/// Maximum number of warnings kept, and of rejected hosts.
const MAX_WARNINGS: usize = 20;

/// The most recent warnings, and the hosts that recently failed to authenticate.
#[derive(Debug, Default)]
pub(super) struct Problems {
    /// The warnings, each with the time at which its cause last occurred.
    warnings: VecDeque<(Instant, Warning)>,
    /// The time and the reason of each host's last rejection.
    refused: BTreeMap<IpAddr, (Instant, String)>,
}

impl Problems {
    /// Adds a warning, or renews it if it is already listed.
    pub(super) fn warn(&mut self, warning: Warning, now: Instant) {
        tracing::debug!("{warning}");
        self.warnings
            .retain(|(_, other)| other.key() != warning.key());
        if self.warnings.len() >= MAX_WARNINGS {
            self.warnings.pop_front();
        }
        self.warnings.push_back((now, warning));
    }

    /// Records that an inbound connection failed to authenticate.
    pub(super) fn record_refusal(&mut self, host: IpAddr, refusal: &Refusal, now: Instant) {
        self.refused.retain(|_, (at, _)| *at + RETENTION > now);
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
        let mut warnings = Vec::new();
        for (at, warning) in &self.warnings {
            if *at + RETENTION > now {
                warnings.push(warning.clone());
            }
        }

        for (host, (at, reason)) in &self.refused {
            if *at + RETENTION > now {
                let message = format!("connection from {host} was refused: {reason}");
                let remedy = "if that host should be in the mesh, run `weave status` on it and \
                              compare its settings with this host's";
                warnings.push(
                    Warning::new(Code::HOST_REFUSED, message, remedy)
                        .about(host)
                        .symptom(),
                );
            }
        }
        warnings
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_warning_lasts_only_while_its_cause_recurs() {
        let start = Instant::now();
        let warning = Warning::new(Code::LISTEN_FAILED, "two hosts share an identity", "");
        let mut problems = Problems::default();

        problems.warn(warning.clone(), start);
        problems.warn(warning.clone(), start + RETENTION / 2);
        assert_eq!(problems.list(start + RETENTION), [warning]);
        assert_eq!(problems.list(start + RETENTION * 2), []);
    }
}
