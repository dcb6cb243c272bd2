//! Warnings for the operator, which stay active until their cause is resolved.
//!
//! Every problem reaches `weave status` as a [`Warning`], built by the code that knows its remedy.
//! A task that runs into a problem puts it into its own [`WarningSource`], which also logs it. A
//! problem that follows from a subsystem's current state is computed along with that subsystem's
//! status. Either way, each host or container gets a warning of its own, and [`summarise`] bounds
//! the list.
//!
//! All hosts show a warning, unless it is [local](Warning::local). It must never contain a secret.

use std::fmt;

use serde::{Deserialize, Serialize};

pub use self::active::{WarningSource, Warnings};
pub use self::code::Code;
pub use self::summary::summarise;
use crate::text::printable;

mod active;
mod code;
mod summary;

/// A problem that needs the operator's attention. Its code and subject identify it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Warning {
    /// The kind of problem, which `weave help CODE` explains. Codes are stable, and later versions
    /// may add more.
    pub code: String,
    /// What distinguishes this problem from others with its code, such as a service. May be empty.
    pub subject: String,
    /// A description of the problem, for people.
    pub message: String,
    /// How to resolve the problem. Empty only if the message already says so.
    pub remedy: String,
    /// Whether users are affected, so that `weave status --check` fails.
    #[serde(rename = "outage")]
    pub is_outage: bool,
    /// See [`symptom`](Self::symptom).
    #[serde(skip)]
    pub is_symptom: bool,
    /// See [`local`](Self::local).
    #[serde(skip)]
    pub is_local: bool,
}

impl Warning {
    /// Creates a warning without a subject.
    pub fn new(code: Code, message: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self {
            code: code.name().to_owned(),
            subject: String::new(),
            message: message.into(),
            remedy: remedy.into(),
            is_outage: false,
            is_symptom: false,
            is_local: false,
        }
    }

    /// Sets the subject. It must not change while the problem lasts.
    #[must_use]
    pub fn about(mut self, subject: impl fmt::Display) -> Self {
        self.subject = subject.to_string();
        self
    }

    /// Returns whether the warning has this code.
    pub fn is(&self, code: Code) -> bool {
        self.code == code.name()
    }

    /// Returns the code and the subject.
    pub fn key(&self) -> (&str, &str) {
        (&self.code, &self.subject)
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
}

impl fmt::Display for Warning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&printable(&self.message))?;
        if !self.remedy.is_empty() {
            write!(f, "; {}", printable(&self.remedy))?;
        }
        write!(f, "; see `weave help {}`", self.code)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_cannot_command_the_terminal() {
        let warning = Warning::new(Code::NETWORK_REMOVED, "red\x1b[31m", "a\nb");
        assert!(!warning.to_string().contains(char::is_control));
    }
}
