//! The supervisor's output, which goes to dockerd's log and to the [plugin's own](super::log_file).
//!
//! dockerd may stop reading, so its copy is queued, and dropped if the queue is full.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::path::Path;

use parking_lot::Mutex;
use tracing_appender::non_blocking::{NonBlocking, NonBlockingBuilder, WorkerGuard};

use super::log_file::LogWriter;

/// How many lines wait for a log that is blocked.
const QUEUED_LINES: usize = 4096;

/// Returns a writer that never blocks. Dropping the guard flushes it.
pub(crate) fn never_blocking(output: impl Write + Send + 'static) -> (NonBlocking, WorkerGuard) {
    let builder = NonBlockingBuilder::default().buffered_lines_limit(QUEUED_LINES);
    builder.lossy(true).thread_name("log").finish(output)
}

/// One of the two streams, from which dockerd derives the level of a line.
#[derive(Debug, Clone, Copy)]
pub(super) enum Stream {
    Info,
    Error,
}

#[derive(Debug)]
pub(super) struct Log {
    file: Mutex<LogWriter>,
    streams: [(NonBlocking, WorkerGuard); 2],
}

impl Log {
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        Ok(Self {
            file: Mutex::new(LogWriter::open(path)?),
            streams: [never_blocking(io::stdout()), never_blocking(io::stderr())],
        })
    }

    /// Writes one of the supervisor's own messages. `tests/lab/lib/crashes.sh` relies on their wording.
    pub(super) fn line(&self, stream: Stream, message: &str) {
        self.write(stream, format!("{message}\n").as_bytes());
    }

    /// Copies the lines of one of the daemon's output streams, until EOF.
    pub(super) fn copy(&self, stream: Stream, from: impl Read) {
        let mut from = BufReader::new(from);
        let mut line = Vec::new();

        while from.read_until(b'\n', &mut line).is_ok_and(|read| read > 0) {
            self.write(stream, &line);
            line.clear();
        }
    }

    fn write(&self, stream: Stream, line: &[u8]) {
        // A full disk must not stop the supervisor.
        let (docker, _) = &self.streams[stream as usize];
        let _ = docker.clone().write_all(line);
        let _ = self.file.lock().append(line);
    }
}
