//! The program's only panic hook.

use std::backtrace::Backtrace;
use std::io::{self, Write};
use std::{panic, process, thread};

/// Makes every panic print a backtrace and abort the process.
///
/// The supervisor restarts a daemon that has aborted, whereas unwinding would leave it running
/// without the failed task. The development profile cannot set `panic = "abort"`, because tests
/// share it. The backtrace is unconditional, because `RUST_BACKTRACE` cannot be set in a plugin.
#[expect(clippy::disallowed_methods, reason = "this is the one hook")]
pub(in crate::cli) fn install() {
    panic::set_hook(Box::new(|panic| {
        let thread = thread::current();
        let name = thread.name().unwrap_or("<unnamed>");

        // The last lines may explain the panic.
        super::logging::finish();

        // Bypass the log subscriber, in which the panic may have occurred. The message comes first
        // in case the backtrace fails. A failed write cannot be reported anywhere.
        let mut stderr = io::stderr().lock();
        let _ = writeln!(stderr, "thread '{name}' {panic}");
        let _ = write!(stderr, "stack backtrace:\n{}", Backtrace::force_capture());

        process::abort();
    }));
}
