//! Log output of the daemon.

use std::io::{self, IsTerminal};

use tracing::{Level, Metadata};
use tracing_subscriber::filter::{FilterExt, filter_fn};
use tracing_subscriber::fmt::writer::MakeWriterExt;
use tracing_subscriber::layer::{Filter, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Layer, Registry, fmt, registry, reload};
use weave_config::LogFilter;

type BoxedFilter = Box<dyn Filter<Registry> + Send + Sync>;

/// Replaces the filter of the global log subscriber.
pub(super) struct FilterHandle(reload::Handle<BoxedFilter, Registry>);

impl FilterHandle {
    pub(super) fn set(&self, filter: &LogFilter) {
        // This fails only if the subscriber has been dropped, which the global one never is.
        let _ = self.0.reload(with_spans(filter));
    }
}

impl std::fmt::Debug for FilterHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FilterHandle").finish_non_exhaustive()
    }
}

/// Installs the global log subscriber, which writes to stderr.
///
/// In the plugin, dockerd and the supervisor add their own timestamps to each line, and dockerd
/// logs stdout as `info` and stderr as `error`. The plugin therefore omits timestamps and writes
/// only errors to stderr.
pub(super) fn start(filter: &LogFilter, in_plugin: bool) -> FilterHandle {
    let is_terminal = io::stderr().is_terminal();
    let layer = fmt::layer().with_target(false).with_ansi(is_terminal);
    let output = if in_plugin && !is_terminal {
        layer
            .with_writer(io::stderr.with_max_level(Level::ERROR).or_else(io::stdout))
            .without_time()
            .boxed()
    } else {
        layer.with_writer(io::stderr).boxed()
    };

    let (filter, handle) = reload::Layer::new(with_spans(filter));
    registry().with(output.with_filter(filter)).init();
    FilterHandle(handle)
}

/// Extends `filter` to our own `info` spans, so that warnings keep their context when `info`
/// events are disabled.
fn with_spans(filter: &LogFilter) -> BoxedFilter {
    let is_context = |metadata: &Metadata<'_>| {
        let is_own = LogFilter::is_own_target(metadata.target());
        metadata.is_span() && is_own && *metadata.level() <= Level::INFO
    };
    let spans = filter_fn(is_context).with_max_level_hint(Level::INFO);
    Box::new(filter.targets().or(spans))
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::process::Command;

    use weave_common::spans;
    use weave_config::{Paths, Settings};

    use super::*;
    use crate::cli::process::panic_hook;

    /// Set when a test runs in a process of its own, as the subscriber and the hook are global.
    const CHILD_VARIABLE: &str = "LOGGING_TEST_CHILD";

    #[test]
    fn warnings_have_spans_and_a_panicking_thread_aborts() {
        if std::env::var_os(CHILD_VARIABLE).is_some() {
            let args = ["--log-level=warn".to_owned()];
            let (settings, _) =
                Settings::load(std::iter::empty(), &args, &Paths::below("/nonexistent"));
            panic_hook::install();
            start(&settings.log_level, true);
            let _span = spans::endpoint("n1", "e1").entered();
            tracing::info!("hidden");
            tracing::warn!("shown");

            // Like a task that is never awaited, this thread's failure would otherwise go unnoticed.
            let _ = std::thread::spawn(|| panic!("on purpose")).join();
            return;
        }
        let name =
            "cli::process::logging::tests::warnings_have_spans_and_a_panicking_thread_aborts";
        // The directory receives the core dump, if those are enabled.
        let dir = tempfile::tempdir().unwrap();
        let output = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", name, "--nocapture"])
            .env(CHILD_VARIABLE, "1")
            .env_remove("RUST_BACKTRACE")
            .current_dir(&dir)
            .output()
            .unwrap();
        assert_eq!(output.status.signal(), Some(libc::SIGABRT));

        let stdout = String::from_utf8_lossy(&output.stdout);
        let warning = "WARN network{id=n1}:endpoint{id=e1}: shown";
        assert!(
            stdout.contains(warning) && !stdout.contains("hidden"),
            "{stdout}"
        );
        let stderr = String::from_utf8_lossy(&output.stderr);
        let (message, backtrace) = stderr.split_once("stack backtrace:").unwrap();
        assert!(message.contains("on purpose"), "{stderr}");
        assert!(backtrace.contains(name), "{stderr}");
    }
}
