//! Log output of the daemon.

use std::io::{self, IsTerminal};

use parking_lot::Mutex;
use tracing::{Level, Metadata};
use tracing_appender::non_blocking::WorkerGuard;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::filter::{FilterExt, filter_fn};
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};
use tracing_subscriber::fmt::writer::MakeWriterExt;
use tracing_subscriber::layer::{Filter, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Layer, Registry, fmt, registry, reload};
use weave_config::LogFilter;

use crate::daemon::supervisor_log::never_blocking;

/// Maximum length of a message with its fields, in bytes. journald starts a new line after 48 KiB,
/// and dockerd after 64 KiB.
const MAX_MESSAGE_LEN: usize = 16 * 1024;

/// The threads that write the queued lines.
static WRITERS: Mutex<Vec<WorkerGuard>> = Mutex::new(Vec::new());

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

/// Installs the global log subscriber, which writes to stderr without ever blocking.
///
/// In the plugin, dockerd and the supervisor add their own timestamps to each line, and dockerd
/// logs stdout as `info` and stderr as `error`. The plugin therefore omits timestamps and writes
/// only errors to stderr.
pub(super) fn start(filter: &LogFilter, in_plugin: bool) -> FilterHandle {
    let (stderr, guard) = never_blocking(io::stderr());
    WRITERS.lock().push(guard);

    let is_terminal = io::stderr().is_terminal();
    let layer = fmt::layer()
        .fmt_fields(OneLine)
        .with_target(false)
        .with_ansi(is_terminal);
    let output = if in_plugin && !is_terminal {
        let (stdout, guard) = never_blocking(io::stdout());
        WRITERS.lock().push(guard);
        layer
            .with_writer(stderr.with_max_level(Level::ERROR).or_else(stdout))
            .without_time()
            .boxed()
    } else {
        layer.with_writer(stderr).boxed()
    };

    let (filter, handle) = reload::Layer::new(with_spans(filter));
    registry().with(output.with_filter(filter)).init();
    FilterHandle(handle)
}

/// Writes the queued lines, unless that takes more than a second, and ends the log.
pub(super) fn finish() {
    let writers = std::mem::take(&mut *WRITERS.lock());
    drop(writers);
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

/// Keeps a message and its fields on one line, so that text from a label, an image or a peer cannot
/// forge another.
struct OneLine;

impl<'w> FormatFields<'w> for OneLine {
    fn format_fields<R: RecordFields>(
        &self,
        mut writer: Writer<'w>,
        fields: R,
    ) -> std::fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;

        let mut line = String::new();
        for character in text.chars() {
            if line.len() >= MAX_MESSAGE_LEN {
                line += "...";
                break;
            }

            // Unicode's line and paragraph separators are not control characters.
            if character.is_control() || matches!(character, '\u{2028}' | '\u{2029}') {
                line.extend(character.escape_default());
            } else {
                line.push(character);
            }
        }
        writer.write_str(&line)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::process::Command;

    use weave_config::Settings;
    use weave_plugin::spans;

    use super::*;
    use crate::cli::process::panic_hook;

    /// Set when a test runs in a process of its own, as the subscriber and the hook are global.
    const CHILD_VARIABLE: &str = "LOGGING_TEST_CHILD";

    #[test]
    fn warnings_have_spans_and_a_panicking_thread_aborts() {
        if std::env::var_os(CHILD_VARIABLE).is_some() {
            let args = ["--log-level=warn".to_owned()];
            let (settings, _) = Settings::load(std::iter::empty(), &args);
            panic_hook::install();
            start(&settings.log_level, true);
            let _span = spans::endpoint("n1", "e1").entered();
            tracing::info!("hidden");
            tracing::warn!(field = %"a\rb", "shown\non one line");
            tracing::warn!("{}hidden", " ".repeat(MAX_MESSAGE_LEN));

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
        let warning = r"WARN network{id=n1}:endpoint{id=e1}: shown\non one line field=a\rb";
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
