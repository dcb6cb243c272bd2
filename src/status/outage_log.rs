//! Logs each outage in the status once when it begins, and once when it ends.
//!
//! An operator who has only the plugin looks in Docker's log. The cure for an outage often restarts
//! the daemon, so the next one inherits those that have not ended.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use weave_common::paths::COMMAND;
use weave_common::store::{Discard, Document, Saved, Store};
use weave_common::warnings::Warning;

use super::all_warnings;
use super::report::Report;

/// Where `make install` and the Debian package put the command.
const INSTALLED_COMMANDS: [&str; 2] = ["/usr/local/bin/weave", "/usr/bin/weave"];

/// How long an outage must be absent to have ended. One that skips a check is still the same.
const END_DELAY: Duration = Duration::from_secs(6);

/// How long a new daemon may take to find an inherited outage. A host fails after 30 seconds.
const INHERITED_END_DELAY: Duration = Duration::from_secs(45);

static DOCUMENT: Document<Stored, Discard> = Document::new("logged-outages");

#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Stored {
    outages: Vec<Outage>,
}

/// An outage whose beginning is in the log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Outage {
    code: String,
    subject: String,
    message: String,
    is_symptom: bool,
}

#[derive(Debug)]
enum Entry<'a> {
    Began(&'a Warning),
    Ended(Outage),
}

/// The outages that have begun, each with the time at which it ends unless it is seen again.
#[derive(Debug)]
struct Ongoing(BTreeMap<(String, String), (Outage, Instant)>);

/// Writes the entries to the daemon's log.
#[derive(Debug)]
pub(super) struct OutageLog {
    ongoing: Ongoing,
    saved: Saved<Stored>,
    /// The revision of the hosts' health in the latest complete report.
    revision: Option<u64>,
}

impl OutageLog {
    /// Continues the log of the previous daemon, also after a reboot.
    pub(super) fn resume(store: &Store) -> Self {
        let saved = Saved::load(&DOCUMENT, store);
        Self {
            ongoing: Ongoing::inherit(&saved.content().outages, Instant::now()),
            saved,
            revision: None,
        }
    }

    /// Logs the changes in a `report` that so far has only this host's own warnings.
    ///
    /// `complete` adds those of all hosts, which means reading every service of the mesh. That is
    /// skipped while there is no outage and the `revision` of the hosts' health stays the same.
    pub(super) fn check(
        &mut self,
        report: &mut Report,
        revision: u64,
        complete: impl FnOnce(&mut Report),
    ) {
        let is_unchanged = self.revision == Some(revision) && self.ongoing.0.is_empty();
        if is_unchanged && !all_warnings::list(report).iter().any(|w| w.is_outage) {
            return;
        }
        self.revision = Some(revision);
        complete(report);

        // On a host that has only the plugin, the command is not in the operator's PATH.
        let is_installed = INSTALLED_COMMANDS
            .iter()
            .any(|path| Path::new(path).exists());
        let command = if is_installed { "weave" } else { COMMAND };
        let text = |warning: &Warning| {
            let text = warning.to_string();
            text.replace("`weave ", &format!("`{command} "))
        };
        for entry in self.ongoing.update(&report.warnings, Instant::now()) {
            match entry {
                Entry::Began(new) => tracing::error!("outage began ({}): {}", new.code, text(new)),
                // Whoever sees the beginning should see the end, so this is no mere information.
                Entry::Ended(old) => tracing::warn!("outage ended ({}): {}", old.code, old.message),
            }
        }

        let outages = self.ongoing.0.values().map(|(outage, _)| outage.clone());
        self.saved.update(Stored {
            outages: outages.collect(),
        });
    }
}

impl Outage {
    fn key(&self) -> (String, String) {
        (self.code.clone(), self.subject.clone())
    }
}

impl Ongoing {
    fn inherit(outages: &[Outage], now: Instant) -> Self {
        let end = now + INHERITED_END_DELAY;
        let entries = outages.iter().map(|one| (one.key(), (one.clone(), end)));
        Self(entries.collect())
    }

    /// Takes the warnings that the status lists, and returns what is to be logged.
    fn update<'a>(&mut self, warnings: &'a [Warning], now: Instant) -> Vec<Entry<'a>> {
        let outages = Vec::from_iter(warnings.iter().filter(|warning| warning.is_outage));
        let is_listed = |old: &Outage| {
            let key = (old.code.as_str(), old.subject.as_str());
            outages.iter().any(|warning| warning.key() == key)
        };
        let has_cause = outages.iter().any(|warning| !warning.is_symptom);

        // The status omits symptoms while it lists a cause.
        for (outage, end) in self.0.values_mut() {
            if is_listed(outage) || (outage.is_symptom && has_cause) {
                *end = now + END_DELAY;
            }
        }

        let mut entries = Vec::new();
        for &warning in &outages {
            let new = Outage {
                code: warning.code.clone(),
                subject: warning.subject.clone(),
                message: warning.message.clone(),
                is_symptom: warning.is_symptom,
            };
            self.0.entry(new.key()).or_insert_with(|| {
                entries.push(Entry::Began(warning));
                (new, now + END_DELAY)
            });
        }

        self.0.retain(|_, (outage, end)| {
            if *end <= now {
                entries.push(Entry::Ended(outage.clone()));
            }
            *end > now
        });
        entries
    }
}

#[cfg(test)]
mod tests {
    use weave_common::warnings::Code;

    use super::*;
    use crate::status::report::examples;

    fn lost(host: &str) -> Warning {
        let warning = Warning::new(Code::HOST_UNREACHABLE, "lost", "start it");
        warning.about(host).outage()
    }

    /// Returns the entries for rounds of warnings that are four seconds apart, each with its time.
    fn log(inherited: &[Outage], rounds: &[&[Warning]]) -> Vec<String> {
        let start = Instant::now();
        let mut ongoing = Ongoing::inherit(inherited, start);

        let mut lines = Vec::new();
        for (seconds, warnings) in (0..).step_by(4).zip(rounds) {
            for entry in ongoing.update(warnings, start + Duration::from_secs(seconds)) {
                lines.push(match entry {
                    Entry::Began(new) => format!("{seconds} began {}", new.subject),
                    Entry::Ended(old) => format!("{seconds} ended {}", old.subject),
                });
            }
        }
        lines
    }

    #[test]
    fn an_outage_is_logged_once_although_its_text_changes_or_it_skips_a_round() {
        let mut later = [lost("a")];
        later[0].message = "lost for 4s".to_owned();
        let harmless = [lost("b").outage_if(false)];

        let lines = log(&[], &[&[lost("a")], &[], &later, &harmless, &[], &later]);
        assert_eq!(lines, ["0 began a", "16 ended a", "20 began a"]);
    }

    #[test]
    fn a_symptom_does_not_end_while_a_cause_hides_it() {
        let (symptom, cause) = ([lost("s").symptom()], [lost("c")]);
        let lines = log(&[], &[&symptom, &cause, &cause, &cause, &symptom, &symptom]);
        assert_eq!(lines, ["0 began s", "4 began c", "20 ended c"]);
    }

    #[test]
    fn the_next_daemon_ends_only_the_outages_that_it_does_not_find() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::at(dir.path());
        OutageLog::resume(&store).check(&mut examples::report(), 0, |report| {
            report.warnings = vec![lost("a"), lost("b")];
        });

        let found = [lost("a")];
        let mut rounds: Vec<&[Warning]> = vec![&[]; 9];
        rounds.extend([&found[..]; 5]);
        let inherited = DOCUMENT.load(&store).outages;
        assert_eq!(log(&inherited, &rounds), ["48 ended b"]);
    }

    #[test]
    fn an_idle_mesh_is_read_only_when_it_changes() {
        let dir = tempfile::tempdir().unwrap();
        let mut log = OutageLog::resume(&Store::at(dir.path()));
        let mut is_read = |revision, own_warnings| {
            let mut report = examples::report();
            report.own_warnings = own_warnings;

            let mut is_read = false;
            log.check(&mut report, revision, |_| is_read = true);
            is_read
        };

        assert!(is_read(1, vec![]));
        assert!(!is_read(1, vec![]));
        assert!(is_read(2, vec![]));
        assert!(is_read(2, vec![lost("a")]));
    }
}
