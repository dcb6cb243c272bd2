//! The `weave` binary.

use std::process::ExitCode;

use weave_linux::memory::CountingAllocator;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

fn main() -> ExitCode {
    weave_net::cli::main(std::env::args_os())
}
