//! Warnings for the operator, which stay active until their cause is resolved.
//!
//! Every problem reaches `weave status` as a [`Warning`], built by the code that knows its remedy.
//! A task that runs into a problem puts it into [`Warnings`], which also logs it. A problem that
//! follows from a subsystem's current state is computed along with that subsystem's status.
//!
//! All hosts show a warning, unless it is [local](Warning::local). It must never contain a secret.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// A problem that needs the operator's attention.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Warning {
    /// A description of the problem.
    pub message: String,
    /// How to resolve the problem. Empty only if the message already says so.
    pub remedy: String,
    /// The topic of `weave help` about the problem, if there is one.
    pub link: Option<String>,
    /// Whether users are affected, so that `weave status --check` fails.
    #[serde(rename = "outage", default)]
    pub is_outage: bool,
    /// See [`symptom`](Self::symptom).
    #[serde(skip)]
    pub is_symptom: bool,
    /// See [`local`](Self::local).
    #[serde(skip)]
    pub is_local: bool,
}

impl Warning {
    /// Creates a warning.
    pub fn new(message: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self {
            message: message.into(),
            remedy: remedy.into(),
            link: None,
            is_outage: false,
            is_symptom: false,
            is_local: false,
        }
    }

    /// Marks a problem that makes connections fail, or keeps containers from starting.
    #[must_use]
    pub fn outage(self) -> Self {
        self.outage_if(true)
    }

    /// Marks the problem as an [outage](Self::outage) if `affects_users` is true.
    #[must_use]
    pub fn outage_if(mut self, affects_users: bool) -> Self {
        self.is_outage = affects_users;
        self
    }

    /// Marks a problem that usually follows from another. The status omits it while it lists an
    /// outage that is not a symptom.
    #[must_use]
    pub fn symptom(mut self) -> Self {
        self.is_symptom = true;
        self
    }

    /// Keeps the warning from the other hosts, which find the problem by themselves.
    #[must_use]
    pub fn local(mut self) -> Self {
        self.is_local = true;
        self
    }

    /// Links the warning to a heading of the troubleshooting guide. `anchor` must be a literal, so
    /// that tests/documents.rs can check it.
    #[must_use]
    pub fn see(mut self, anchor: &'static str) -> Self {
        self.link = Some(anchor.to_owned());
        self
    }
}

impl fmt::Display for Warning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        if !self.remedy.is_empty() {
            write!(f, "; {}", self.remedy)?;
        }
        if let Some(link) = &self.link {
            write!(f, "; see `weave help {link}`")?;
        }
        Ok(())
    }
}

/// The active warnings, at most one per topic. Clones share the same set.
#[derive(Debug, Clone, Default)]
pub struct Warnings {
    by_topic: Arc<Mutex<BTreeMap<&'static str, Warning>>>,
}

impl Warnings {
    /// Sets the warning for `topic`, and logs it if it is new or has changed.
    pub fn set(&self, topic: &'static str, warning: Warning) {
        let mut by_topic = self.by_topic.lock();
        if by_topic.get(topic) != Some(&warning) {
            tracing::warn!("{warning}");
            by_topic.insert(topic, warning);
        }
    }

    /// Clears the warning for `topic`, if any, and logs that it is resolved.
    pub fn clear(&self, topic: &'static str) {
        if let Some(warning) = self.by_topic.lock().remove(topic) {
            tracing::info!("no longer a problem: {}", warning.message);
        }
    }

    /// Sets the warning for `topic`, or clears it if `warning` is `None`.
    pub fn note(&self, topic: &'static str, warning: Option<Warning>) {
        match warning {
            Some(warning) => self.set(topic, warning),
            None => self.clear(topic),
        }
    }

    /// Returns all active warnings, ordered by topic.
    pub fn all(&self) -> Vec<Warning> {
        self.by_topic.lock().values().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_warning_holds_until_it_is_cleared() {
        let warnings = Warnings::default();
        warnings.set("port", Warning::new("port 1 is in use", "free it"));
        warnings.set("port", Warning::new("port 2 is in use", "free it"));
        assert_eq!(
            warnings.clone().all(),
            [Warning::new("port 2 is in use", "free it")]
        );
        warnings.clear("port");
        warnings.clear("port");
        assert_eq!(warnings.all(), []);
    }
}
