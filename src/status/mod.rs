//! The status report and its renderings: the text of `weave status`, Prometheus metrics, and the
//! read-only HTTP server with its web page.

mod cache;
mod collector;
pub mod http;
mod metrics;
pub mod render;
pub mod report;
pub(crate) mod serve;
mod source;
#[cfg(test)]
mod tests;
mod transports;
mod vip_conflicts;

pub use self::collector::Collector;
pub use self::report::Report;
pub use self::source::ReportSource;
