//! The interface through which the HTTP routes obtain reports.

use super::render::Section;
use super::report::Report;

/// A source of status reports.
pub(crate) trait ReportSource: Send + Sync + 'static {
    /// Returns a status report. Data that none of `sections` displays may be omitted.
    ///
    /// Callers drop the future after a timeout, so it may be cancelled at any await point.
    fn report(&self, sections: &[Section]) -> impl Future<Output = Report> + Send;
}
