//! The warnings that tasks have raised, and the handles through which they own them.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::Warning;
use super::summary::summarise;
use crate::text::printable;

/// The active warnings of all [sources](WarningSource). Clones share the same set.
#[derive(Debug, Clone, Default)]
pub struct Warnings(Arc<Mutex<Registry>>);

#[derive(Debug, Default)]
struct Registry {
    sources: Vec<Weak<Owned>>,
    /// The sources of [`Warnings::add_permanent`], which nothing else keeps alive.
    permanent: Vec<WarningSource>,
}

/// One producer's handle to its warnings, which no other producer can change or clear.
///
/// Clones share the same warnings, and dropping the last one clears them.
#[derive(Debug, Clone)]
pub struct WarningSource(Arc<Owned>);

#[derive(Debug)]
struct Owned {
    default_subject: &'static str,
    /// Oldest first, so that a new problem never displaces an old one from a capped list.
    warnings: Mutex<Vec<Warning>>,
}

impl Warnings {
    /// Returns a new source, whose warnings get `default_subject` unless they have a subject.
    pub fn source(&self, default_subject: &'static str) -> WarningSource {
        let owned = Arc::new(Owned {
            default_subject,
            warnings: Mutex::default(),
        });

        let sources = &mut self.0.lock().sources;
        sources.retain(|source| source.strong_count() > 0);
        sources.push(Arc::downgrade(&owned));
        WarningSource(owned)
    }

    /// Adds a warning that only a restart of the daemon can resolve.
    pub fn add_permanent(&self, warning: Warning) {
        let source = self.source("");
        source.set(warning);
        self.0.lock().permanent.push(source);
    }

    /// Returns all active warnings.
    pub fn all(&self) -> Vec<Warning> {
        let mut all = Vec::new();
        for source in self.0.lock().sources.iter().filter_map(Weak::upgrade) {
            all.extend_from_slice(&source.warnings.lock());
        }
        all
    }
}

impl WarningSource {
    /// Replaces this source's warnings, and logs those that are new, have changed or are resolved,
    /// unless they are outages.
    pub fn replace(&self, warnings: impl IntoIterator<Item = Warning>) {
        self.0.replace(Vec::from_iter(warnings));
    }

    /// Makes `warning` the only one of this source.
    pub fn set(&self, warning: Warning) {
        self.replace([warning]);
    }

    /// Clears this source's warnings.
    pub fn clear(&self) {
        self.replace([]);
    }
}

impl Owned {
    fn replace(&self, mut new: Vec<Warning>) {
        for warning in new.iter_mut().filter(|one| one.subject.is_empty()) {
            self.default_subject.clone_into(&mut warning.subject);
        }

        let mut current = self.warnings.lock();
        let positions = BTreeMap::from_iter(current.iter().map(Warning::key).zip(0..));
        new.sort_by_key(|one| positions.get(&one.key()).copied().unwrap_or(usize::MAX));
        if new == *current {
            return;
        }

        // The status logs the outages, including those that no task has raised.
        let mut before = summarise(std::mem::replace(&mut current, new.clone()));
        before.retain(|warning| !warning.is_outage);
        let after = summarise(new);
        for warning in &before {
            if !after.iter().any(|other| other.key() == warning.key()) {
                tracing::info!("no longer a problem: {}", printable(&warning.message));
            }
        }
        for warning in after
            .iter()
            .filter(|one| !one.is_outage && !before.contains(one))
        {
            tracing::warn!("{warning}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::warnings::Code;

    fn in_use(message: &str) -> Warning {
        Warning::new(Code::LISTEN_FAILED, message, "free it")
    }

    #[test]
    fn a_warning_holds_until_it_is_cleared() {
        let warnings = Warnings::default();
        let source = warnings.source("port");
        source.set(in_use("port 1"));
        source.set(in_use("port 2"));
        assert_eq!(warnings.all(), [in_use("port 2").about("port")]);

        source.clear();
        assert_eq!(warnings.all(), []);
    }

    #[test]
    fn a_source_cannot_clear_the_warning_of_another_with_its_subject() {
        let warnings = Warnings::default();
        let (one, other) = (warnings.source("port"), warnings.source("port"));
        one.set(in_use("one"));
        other.clear();
        assert_eq!(warnings.all(), [in_use("one").about("port")]);
    }

    #[test]
    fn warnings_end_with_the_last_handle_unless_they_are_permanent() {
        let warnings = Warnings::default();
        warnings.add_permanent(in_use("permanent"));
        let source = warnings.source("port");
        source.clone().set(in_use("temporary"));
        assert_eq!(warnings.all().len(), 2);

        drop(source);
        assert_eq!(warnings.all(), [in_use("permanent")]);
    }

    #[test]
    fn older_warnings_keep_their_subjects_and_come_first() {
        let warnings = Warnings::default();
        let source = warnings.source("containers");
        let [a, b] = ["a", "b"].map(|name| in_use(name).about(name));
        source.replace([b.clone()]);
        source.replace([a.clone(), b.clone()]);
        assert_eq!(warnings.all(), [b, a]);
    }
}
