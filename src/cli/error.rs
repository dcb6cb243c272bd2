//! Command errors and their exit codes.

use std::io;
use std::path::PathBuf;

use thiserror::Error;
use weave_common::lookup::Ambiguous;
use weave_common::store::StoreError;
use weave_common::text::printable;
use weave_config::InvalidSetting;
use weave_docker::engine::EngineError;

use super::{DENIED, FAILED, NOT_RUNNING, UNREACHABLE, USAGE, advice};

/// An error that ends a command.
#[derive(Debug, Error)]
pub(super) enum CommandError {
    /// No daemon listens on the control socket.
    #[error(
        "the daemon is not running: {}\nto start it, run: weave launch",
        match failed_start {
            Some(cause) => format!("the plugin failed to start: {cause}"),
            None => format!("{}: {reason}", path.display()),
        }
    )]
    NotRunning {
        /// The path of the control socket.
        path: PathBuf,
        /// The error from connecting to the socket.
        reason: io::Error,
        /// Why the plugin could not start the daemon, if it tried.
        failed_start: Option<String>,
    },
    /// The user may not open the control socket, which only root can access.
    #[error(
        "cannot connect to the daemon: {}: {reason}\n\
         this command requires root; {}",
        path.display(),
        advice::as_root("weave ...")
    )]
    NotRoot {
        /// The path of the control socket.
        path: PathBuf,
        /// The error from connecting to the socket.
        reason: io::Error,
    },
    /// The operation failed, in the daemon or in the CLI. Holds the message for the user.
    #[error("{0}")]
    Failed(String),
    /// A trace has found that network policy denies the connection.
    #[error("{0}")]
    Denied(String),
    /// A trace has found that the connection fails for another reason.
    #[error("{0}")]
    Unreachable(String),
    /// The arguments are invalid.
    #[error("{0}")]
    Usage(String),
    /// An argument refers to more than one object.
    #[error(transparent)]
    Ambiguous(#[from] Ambiguous),
    /// A setting is invalid. Nothing was changed.
    #[error(transparent)]
    Setting(#[from] InvalidSetting),
    /// A Docker Engine API request failed.
    #[error("{0}{hint}", hint = hint(.0))]
    Engine(#[from] EngineError),
    /// The daemon's persistent state could not be read or written.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// A local I/O operation failed, such as writing to standard output.
    #[error("{0}")]
    Local(#[from] io::Error),
}

impl CommandError {
    /// Prints the error, and returns the exit code for it.
    pub(super) fn report(&self) -> u8 {
        let lines = Vec::from_iter(self.to_string().lines().map(printable));
        let message = lines.join("\n");
        match self {
            // The same format as clap's errors for invalid flags.
            Self::Setting(_) => {
                eprintln!("error: {message}\n\nFor more information, try '--help'.")
            }
            _ => eprintln!("weave: {message}"),
        }
        self.code()
    }

    /// Returns the exit code for this error.
    pub(super) const fn code(&self) -> u8 {
        match self {
            Self::NotRunning { .. } => NOT_RUNNING,
            Self::Usage(_) | Self::Ambiguous(_) | Self::Setting(_) => USAGE,
            Self::Denied(_) => DENIED,
            Self::Unreachable(_) => UNREACHABLE,
            _ => FAILED,
        }
    }
}

fn hint(error: &EngineError) -> &'static str {
    match error {
        EngineError::Unreachable { .. } => {
            "\ncheck that Docker is running and that you are root; if it uses another socket, set \
             DOCKER_HOST=unix:///PATH\n(rootless Docker and Podman are not supported)"
        }
        _ => "",
    }
}
