//! The status report and its renderings: the text of `weave status`, Prometheus metrics, and the
//! read-only HTTP server with its web page.

mod all_warnings;
mod cache;
mod collector;
mod egress;
pub(crate) mod http;
mod merged_projects;
pub(crate) mod mesh_ports;
mod metrics;
mod missing_hosts;
mod outage_log;
mod outages;
mod own_warnings;
pub(crate) mod render;
pub(crate) mod report;
#[cfg(test)]
mod schema;
pub(crate) mod scrape;
pub(crate) mod serve;
pub(crate) mod service_faults;
mod source;
#[cfg(test)]
mod tests;
mod transports;
mod unlaunched;
mod vip_conflicts;

pub(crate) use self::collector::Collector;
pub(crate) use self::missing_hosts::is_port_closed;
pub(crate) use self::own_warnings::LAUNCH_RECORD;
pub(crate) use self::report::{NetworkReport, Report};
pub(crate) use self::source::ReportSource;
pub(crate) use self::unlaunched::UnlaunchedPlugin;
