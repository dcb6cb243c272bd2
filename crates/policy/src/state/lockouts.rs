//! Finds the clients that a policy denies by mistake.
//!
//! A denial alone shows only that the policy works, and a source that matches nothing may be a
//! nightly job. It takes a denied client together with an entry that seems to be meant for it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use weave_common::warnings::{Code, Warning};

use super::PolicyState;
use crate::flows::{ACTIVITY_TIMEOUT, FlowLog, Record, Sighting};
use crate::party::{Party, Verdict};
use crate::rule::{Name, Source, Traffic};
use crate::status::Protected;
use crate::workload::ALLOW;

/// How long a client must keep trying before that is an outage. This exceeds the interval between
/// two readings of the counters, so that a single probe does not count.
const PERSISTENCE: Duration = Duration::from_secs(15);

impl PolicyState {
    /// Warns about the clients that the `protected` containers have recently denied by mistake.
    pub(crate) fn lockout_warnings(
        &self,
        protected: &[Protected],
        flows: &mut FlowLog,
        now: Instant,
    ) -> Vec<Warning> {
        let mut served = BTreeSet::new();
        let mut denied = Vec::new();
        for record in flows.records_mut() {
            let key = &record.sighting.key;
            if key.verdict != Verdict::Denied {
                served.insert((key.client.group(), key.server.group()));
                record.is_unwanted = false;
            } else if matches!(key.port, Traffic::Port(..))
                && record.sighting.decision == Some(Verdict::Denied)
                && now < record.seen + ACTIVITY_TIMEOUT
            {
                denied.push(record);
            }
        }

        let mut messages = BTreeMap::new();
        for record in denied {
            let key = &record.sighting.key;
            let Some((server, missing)) = self.server_of(&record.sighting, protected) else {
                continue;
            };
            let source = unmatched_source(&record.sighting, server, &missing);
            record.is_unwanted |= source.is_none();

            let is_served = served.contains(&(key.client.group(), key.server.group()));
            let mut is_outage = record.seen >= record.active_since + PERSISTENCE;
            let cause = if let Some((source, is_typo)) = source.filter(|_| !record.is_unwanted) {
                // Otherwise the allowed client may just be stopped, and this one rightly denied.
                is_outage &= is_typo;
                format!("allows {source}, which matches no container")
            } else if !is_served && keeps_trying_unlisted_port(record, server) {
                "allows it only on ports that it does not use".to_owned()
            } else {
                continue;
            };
            let subject = format!("{} {}", key.client, key.server);
            let message = format!(
                "network policy denies {} access to {} ({}): {ALLOW} {cause}",
                key.client, key.server, key.port
            );
            messages.insert(subject, (message, is_outage));
        }

        let remedy = format!(
            "correct {ALLOW} on the service, or recreate the container with a correct one; if the \
             denial is intended, stop the client"
        );
        let warning = |(subject, (message, is_outage))| {
            Warning::new(Code::POLICY_LOCKOUT, message, &remedy)
                .about(subject)
                .outage_if(is_outage)
        };
        messages.into_iter().map(warning).collect()
    }

    /// Returns the local server of a flow from a container, with its sources that match nothing on
    /// any of its networks.
    fn server_of<'a>(
        &'a self,
        sighting: &Sighting,
        protected: &'a [Protected],
    ) -> Option<(&'a Party, Vec<String>)> {
        sighting.client.as_ref()?.identity.as_ref()?;
        let local = self.local.get(sighting.server_port.as_ref()?)?;

        let name = local.name();
        let mut ports = protected.iter().filter(|one| one.container == name);
        let mut missing = ports.next()?.missing_sources.clone();
        for port in ports {
            missing.retain(|source| port.missing_sources.contains(source));
        }
        Some((&local.party, missing))
    }
}

/// Returns the sources for the flow's port that match nothing, and may be meant for its client, and
/// whether one of them resembles its name.
fn unmatched_source(
    sighting: &Sighting,
    server: &Party,
    missing: &[String],
) -> Option<(String, bool)> {
    let key = &sighting.key;
    let client = sighting.client.as_ref()?;
    let is_same_project = key.client.project.is_some() && key.client.project == key.server.project;

    let mut unmatched = Vec::new();
    let mut is_typo = false;
    for entry in server.entries().filter(|entry| entry.covers(key.port)) {
        if let Source::Named(name) = &entry.source
            && missing.contains(&name.to_string())
        {
            let is_similar = client.names().any(|own| resembles(name, &own));
            is_typo |= is_similar;
            if is_same_project || is_similar {
                unmatched.push(name.to_string());
            }
        } else if key.client.project != key.server.project {
            // The port has its clients, and this one belongs to another application.
            return None;
        }
    }
    (!unmatched.is_empty()).then(|| (unmatched.join(" and "), is_typo))
}

/// Returns whether `source` is a client's name with a typing error, or without its project.
///
/// Any other stranger is rightly denied, even while the allowed client is not running.
fn resembles(source: &Name, client: &Name) -> bool {
    if let (Name::Plain(source), Name::Service(_, service)) = (source, client) {
        return source == service;
    }
    strsim::osa_distance(&source.to_string(), &client.to_string()) <= 1
}

fn keeps_trying_unlisted_port(record: &Record, server: &Party) -> bool {
    let Some(client) = &record.sighting.client else {
        return false;
    };

    let mut entries = server.entries();
    record.seen >= record.active_since + PERSISTENCE
        && entries.any(|entry| server.refers_to(&entry.source, client))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stranger_must_resemble_the_source() {
        let plain = |name: &str| Name::Plain(name.into());
        assert!(resembles(&plain("aip"), &plain("api")));
        assert!(resembles(
            &plain("api"),
            &Name::Service("blog".into(), "api".into())
        ));
        assert!(!resembles(&plain("api"), &plain("scanner")));
    }
}
