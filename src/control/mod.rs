//! The root-only control socket, and the commands that it accepts.

mod command;
mod executor;
pub mod socket;
mod targets;
pub mod toggles;

pub use self::command::{
    AddressCommand, COMMAND_TIMEOUT, Command, Component, Control, ControlError, DnsEntryArgs,
    PolicyCommand,
};
pub use self::executor::Executor;
pub use self::targets::Targets;

/// The stored documents in which commands override the daemon's settings.
pub const OVERRIDE_DOCUMENTS: [&str; 2] = [targets::DOCUMENT, toggles::DOCUMENT];
