//! Runs the daemon in this process.

mod logging;
pub(super) mod offered_command;
pub(super) mod panic_hook;
pub(super) mod start;
