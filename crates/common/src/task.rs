//! Runs blocking work from async code.

use std::future::pending;
use std::panic::resume_unwind;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::spawn_blocking;
use tracing::Span;

/// Runs a closure on the blocking thread pool and returns its result. Panics and the current
/// log span are propagated.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let span = Span::current();
    match spawn_blocking(move || span.in_scope(work)).await {
        Ok(done) => done,
        Err(error) => match error.try_into_panic() {
            Ok(panic) => resume_unwind(panic),
            // The task was cancelled because the runtime is shutting down.
            Err(_) => pending().await,
        },
    }
}

/// Runs blocking disk I/O on the current thread without stalling other tasks.
///
/// The runtime has only one worker per CPU, so a worker that calls this hands its tasks to another
/// thread. Each such thread retains memory. Avoid this function for work that runs every second,
/// and for reading data that the kernel holds in memory.
pub fn run_blocking<T>(work: impl FnOnce() -> T) -> T {
    let flavor = Handle::try_current().map(|runtime| runtime.runtime_flavor());
    match flavor {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}
