//! Points in time, as the Engine reports them.

use std::time::{Duration, SystemTime};

use serde::Deserialize;

/// A point in time. The default, which the Engine writes as the year 1, precedes all others.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(from = "String")]
pub struct Timestamp(pub Option<SystemTime>);

impl Timestamp {
    /// Returns the current time.
    pub fn now() -> Self {
        Self(Some(SystemTime::now()))
    }

    /// Returns the time since `earlier`, or zero if that is later or either is unknown.
    pub fn since(self, earlier: Self) -> Duration {
        match (self.0, earlier.0) {
            (Some(end), Some(start)) => end.duration_since(start).unwrap_or_default(),
            _ => Duration::ZERO,
        }
    }
}

impl From<String> for Timestamp {
    fn from(text: String) -> Self {
        Self(humantime::parse_rfc3339(&text).ok())
    }
}
