use std::panic;
use std::process::{self, ExitCode};

use weave_net::linux::memory::CountingAllocator;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

fn main() -> ExitCode {
    // The supervisor restarts a daemon that has aborted, whereas unwinding would leave it running
    // without the failed task. Tests share the development build, so that cannot set `panic`.
    let report = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        report(info);
        process::abort();
    }));

    weave_net::cli::main(std::env::args_os())
}
