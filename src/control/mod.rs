//! The daemon's operator interfaces: the status report and its renderings, the read-only HTTP
//! server, and the root-only control socket.

mod command;
pub mod http;
mod metrics;
pub mod render;
pub mod report;
mod serve;
pub mod socket;
mod targets;
#[cfg(test)]
mod tests;

use std::time::Duration;

pub use self::command::{
    AddressCommand, AttachCommand, Command, Component, ControlError, DnsEntryArgs,
};
use self::render::Section;
pub use self::report::Report;
pub use self::targets::Targets;
pub use crate::warnings::{Warning, Warnings};

/// Timeout for building the response to a request on the HTTP status server.
pub const STATUS_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for a request on the control socket.
///
/// Ring bootstrap and takeovers wait for other peers, and the allocator itself gives up after eight
/// seconds. The longer timeout also lets an operator get a response from an overloaded host.
pub const COMMAND_TIMEOUT: Duration = Duration::from_secs(12);

/// The daemon, as seen by the control socket and the status server.
///
/// Callers drop the returned futures after [`STATUS_TIMEOUT`] or [`COMMAND_TIMEOUT`], so an
/// implementation may be cancelled at any await point.
pub trait Control: Send + Sync + 'static {
    /// Returns a status report. Data that none of `sections` displays may be omitted.
    fn report(&self, sections: &[Section]) -> impl Future<Output = Report> + Send;

    /// Executes a command and returns its output, as described in [`Command`].
    fn command(
        &self,
        command: Command,
    ) -> impl Future<Output = Result<Vec<String>, ControlError>> + Send;
}
