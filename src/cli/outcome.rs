//! Tells people and scripts whether a command has changed anything.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;

use nix::unistd::dup2_stdout;
use serde::Serialize;
use weave_common::text::printable;

use super::error::CommandError;
use super::lifecycle::harms::{self, Harm};
use super::terminal;

/// The changes that a command has made, or that a dry run has found.
#[derive(Debug, Default, Serialize)]
pub(super) struct CommandOutcome {
    pub(super) changed: bool,
    /// A phrase for each change, such as "stopped the plugin".
    changes: Vec<String>,
    /// The addresses that a command such as `weave expose` has affected, in CIDR notation.
    #[serde(skip_serializing_if = "Option::is_none")]
    addresses: Option<Vec<String>>,
    /// Whether `weave launch` restarts a running plugin.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) restart: Option<bool>,
    /// Whether `weave launch` was given another password than the host had.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) password_differs: Option<bool>,
    /// The hosts that have yet to learn of a removal or a new password.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) pending_hosts: Option<Vec<String>>,
    /// What `weave launch` has found that it would harm.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) findings: Option<Vec<Harm>>,
    /// Whether the findings make the command fail.
    #[serde(skip)]
    pub(super) is_refused: bool,
    /// Whether the changes were only planned.
    #[serde(skip)]
    pub(super) is_dry_run: bool,
}

impl CommandOutcome {
    /// Returns the outcome of a command that found everything as it was requested.
    pub(super) fn unchanged() -> Self {
        Self::default()
    }

    /// Returns an outcome with one change.
    pub(super) fn changed(change: impl Into<String>) -> Self {
        let mut outcome = Self::default();
        outcome.add(change);
        outcome
    }

    /// Records another change.
    pub(super) fn add(&mut self, change: impl Into<String>) {
        self.changed = true;
        self.changes.push(change.into());
    }

    /// Adds the addresses that the command has affected.
    pub(super) fn with_addresses(mut self, addresses: Vec<String>) -> Self {
        self.addresses = Some(addresses);
        self
    }

    /// Returns how the command ends, once the outcome has been printed.
    fn result(&self) -> Result<(), CommandError> {
        match &self.findings {
            Some(findings) if self.is_refused => Err(harms::refusal(findings)),
            _ => Ok(()),
        }
    }
}

/// Runs `command` and prints its outcome.
///
/// With `json`, the outcome is all that reaches standard output, and whatever the command prints
/// goes to standard error.
pub(super) async fn report(
    json: bool,
    command: impl Future<Output = Result<CommandOutcome, CommandError>>,
) -> Result<(), CommandError> {
    if json {
        let mut stdout = File::from(io::stdout().as_fd().try_clone_to_owned()?);
        dup2_stdout(io::stderr()).map_err(io::Error::from)?;

        let outcome = command.await?;
        let text = serde_json::to_string(&outcome).map_err(io::Error::from)?;
        writeln!(stdout, "{text}")?;
        return outcome.result();
    }

    let outcome = command.await?;
    let (nothing, prefix) = if outcome.is_dry_run {
        ("nothing would change\n", "would have")
    } else {
        ("nothing changed\n", "changed:")
    };

    let mut text = String::new();
    if !outcome.changed && !outcome.is_refused {
        text += nothing;
    }
    for change in &outcome.changes {
        text += &format!("{prefix} {}\n", printable(change));
    }

    // Scripts capture the addresses from stdout, so the changes go to stderr.
    if outcome.addresses.is_some() {
        eprint!("{text}");
        return Ok(());
    }
    terminal::print(&text)?;
    outcome.result()
}
