//! Log output of the daemon.

use std::io::{self, IsTerminal};

use tracing::Level;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt::writer::MakeWriterExt;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Layer, fmt, registry};

use crate::config::LogLevel;

/// Installs the global log subscriber, which writes to stderr.
///
/// In the plugin, dockerd adds its own timestamp to each line, and logs stdout as `info` and stderr
/// as `error`. The plugin therefore omits timestamps and writes only errors to stderr.
pub(super) fn start(level: LogLevel, in_plugin: bool) {
    let terminal = io::stderr().is_terminal();
    let layer = fmt::layer().with_target(false).with_ansi(terminal);
    let output = if in_plugin && !terminal {
        layer
            .with_writer(io::stderr.with_max_level(Level::ERROR).or_else(io::stdout))
            .without_time()
            .with_filter(filter(level))
            .boxed()
    } else {
        layer
            .with_writer(io::stderr)
            .with_filter(filter(level))
            .boxed()
    };
    registry().with(output).init();
}

/// Returns the filter for `level`. Dependencies log only warnings and errors, except at `trace`.
fn filter(level: LogLevel) -> Targets {
    let (others, ours) = match level {
        LogLevel::Error => (LevelFilter::ERROR, LevelFilter::ERROR),
        LogLevel::Warning => (LevelFilter::WARN, LevelFilter::WARN),
        LogLevel::Info => (LevelFilter::WARN, LevelFilter::INFO),
        LogLevel::Debug => (LevelFilter::WARN, LevelFilter::DEBUG),
        LogLevel::Trace => (LevelFilter::TRACE, LevelFilter::TRACE),
    };
    Targets::new()
        .with_default(others)
        .with_target("weave_net", ours)
}
