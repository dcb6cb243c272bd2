//! Tracks the origin of each setting's value.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The source of a setting's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Source {
    /// The built-in default.
    Default,
    /// An environment variable, for example from `docker plugin set`.
    Environment,
    /// The flags in `EXTRA_ARGS`.
    ExtraArgs,
    /// A command-line flag.
    CommandLine,
    /// The password file.
    File,
}

impl Source {
    /// All sources, in increasing order of precedence.
    pub(super) const ALL: [Self; 5] = [
        Self::Default,
        Self::Environment,
        Self::ExtraArgs,
        Self::CommandLine,
        Self::File,
    ];

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Default => "default",
            Self::Environment => "environment",
            Self::ExtraArgs => "EXTRA_ARGS",
            Self::CommandLine => "command line",
            Self::File => "file",
        }
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
