//! The root-only control socket, and the commands that it accepts.

mod command;
mod executor;
mod lookup;
mod names;
mod reload;
mod reset;
pub(crate) mod socket;
mod targets;
pub(crate) mod toggles;

pub(crate) use self::command::{
    AddressCommand, COMMAND_TIMEOUT, Command, Component, Control, ControlError, PasswordCommand,
    PolicyCommand,
};
pub(crate) use self::executor::Executor;
pub(crate) use self::reload::{Process, Reloader};
pub(crate) use self::reset::{Departure, ResetLock};
pub(crate) use self::targets::Targets;

/// The stored documents in which commands override the daemon's settings.
pub(crate) const OVERRIDE_DOCUMENTS: [&str; 2] = [TARGETS_DOCUMENT, TOGGLES_DOCUMENT];

/// The name of the document that holds the changes to the list of peers.
pub(crate) const TARGETS_DOCUMENT: &str = targets::DOCUMENT.name();

/// The name of the document that holds which components are enabled.
pub(crate) const TOGGLES_DOCUMENT: &str = toggles::DOCUMENT.name();
