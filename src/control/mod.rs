//! The root-only control socket, and the commands that it accepts.

mod command;
mod executor;
mod reload;
pub(crate) mod socket;
mod targets;
pub(crate) mod toggles;

pub(crate) use self::command::{
    COMMAND_TIMEOUT, Command, Component, Control, ControlError, PasswordCommand, PolicyCommand,
};
pub(crate) use self::executor::Executor;
pub(crate) use self::reload::{Process, Reloader};
pub(crate) use self::targets::Targets;

/// The stored documents in which commands override the daemon's settings.
pub(crate) const OVERRIDE_DOCUMENTS: [&str; 2] =
    [targets::DOCUMENT.name(), toggles::DOCUMENT.name()];
