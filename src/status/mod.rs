//! The status report and its renderings: the text of `weave status`, Prometheus metrics, and the
//! read-only HTTP server with its web page.

mod cache;
mod collector;
mod egress;
pub(crate) mod http;
pub(crate) mod mesh_ports;
mod metrics;
pub(crate) mod outages;
pub(crate) mod render;
pub(crate) mod report;
#[cfg(test)]
mod schema;
pub(crate) mod serve;
mod source;
#[cfg(test)]
mod tests;
mod transports;
mod vip_conflicts;

pub(crate) use self::collector::Collector;
pub(crate) use self::report::{NetworkReport, Report};
pub(crate) use self::source::ReportSource;
