//! Wrappers for spawning Tokio tasks.
//!
//! Futures and closures are boxed before they are spawned. Tokio's task code is generic, and would
//! otherwise be instantiated about a hundred times.

use std::future::pending;
use std::panic::resume_unwind;
use std::pin::Pin;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::{AbortHandle, JoinError, JoinHandle, JoinSet};

/// A boxed future.
pub type Work<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// Boxes a future, for example to spawn it through a runtime [`Handle`].
pub fn boxed<T>(work: impl Future<Output = T> + Send + 'static) -> Work<T> {
    Box::pin(work)
}

/// Spawns a task, like [`tokio::spawn`].
pub fn spawn<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(boxed(work))
}

/// Runs a closure on the blocking thread pool, like [`tokio::task::spawn_blocking`].
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    let work: Box<dyn FnOnce() -> T + Send> = Box::new(work);
    tokio::task::spawn_blocking(work)
}

/// Runs a closure on the blocking thread pool and returns its result. Panics are propagated.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match spawn_blocking(work).await {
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

/// A set of tasks that are aborted when it is dropped, like a [`JoinSet`].
#[derive(Debug)]
pub struct Tasks<T = ()>(JoinSet<T>);

impl<T> Default for Tasks<T> {
    fn default() -> Self {
        Self(JoinSet::new())
    }
}

impl<T: Send + 'static> Tasks<T> {
    /// Spawns a task into the set.
    pub fn spawn(&mut self, work: impl Future<Output = T> + Send + 'static) -> AbortHandle {
        self.0.spawn(boxed(work))
    }

    /// Waits for a task to finish and returns its result, or `None` if the set is empty.
    pub async fn join_next(&mut self) -> Option<Result<T, JoinError>> {
        self.0.join_next().await
    }

    /// Returns the result of a finished task, if there is one, without waiting.
    pub fn try_join_next(&mut self) -> Option<Result<T, JoinError>> {
        self.0.try_join_next()
    }

    /// Aborts all tasks and waits for them to finish.
    pub async fn shutdown(&mut self) {
        self.0.shutdown().await;
    }
}
