//! Why a command failed, and the exit code for it.

use std::io;
use std::path::PathBuf;

use thiserror::Error;

use super::{FAILED, NOT_RUNNING, USAGE};
use crate::config::InvalidSetting;
use crate::docker::engine::EngineError;
use crate::store::StoreError;

/// Why a command failed.
#[derive(Debug, Error)]
pub(super) enum CommandError {
    /// No daemon listens on the control socket.
    #[error(
        "the daemon is not running: {}: {reason}\n\
         to start it: weave launch",
        path.display()
    )]
    NotRunning {
        /// The path of the control socket.
        path: PathBuf,
        /// The system's error.
        reason: io::Error,
    },
    /// The socket is for root alone.
    #[error(
        "the daemon cannot be asked: {}: {reason}\nonly root may ask it; try: sudo weave ...",
        path.display()
    )]
    NotRoot {
        /// The path of the control socket.
        path: PathBuf,
        /// The system's error.
        reason: io::Error,
    },
    /// What was asked was not done, by the daemon or by this command. The text says why.
    #[error("{0}")]
    Refused(String),
    /// The words of the command line cannot be used.
    #[error("{0}")]
    Usage(String),
    /// A setting is invalid. Nothing was changed.
    #[error(transparent)]
    Setting(#[from] InvalidSetting),
    /// Docker's API did not do it.
    #[error("{0}{hint}", hint = hint(.0))]
    Engine(#[from] EngineError),
    /// The daemon's stored state could not be changed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The command itself failed, for example when it wrote its output.
    #[error("{0}")]
    Local(#[from] io::Error),
}

impl CommandError {
    /// Prints the error, and returns the exit code for it.
    pub(super) fn report(&self) -> u8 {
        match self {
            // The same format as clap's errors for invalid flags.
            Self::Setting(_) => eprintln!("error: {self}\n\nFor more information, try '--help'."),
            _ => eprintln!("weave: {self}"),
        }
        self.code()
    }

    /// The command's exit code.
    pub(super) const fn code(&self) -> u8 {
        match self {
            Self::NotRunning { .. } => NOT_RUNNING,
            Self::Usage(_) | Self::Setting(_) => USAGE,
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
