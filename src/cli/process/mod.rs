//! Runs the daemon in this process.

mod logging;
pub(super) mod start;
