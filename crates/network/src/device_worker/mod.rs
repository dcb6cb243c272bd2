//! A background task that applies changes to the kernel devices and retries failures.
//!
//! Doing this work in the background keeps Docker's calls from waiting on unrelated changes.

mod work;

use std::sync::Arc;
use std::time::Instant;

use futures_util::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tracing::{Instrument, Span, debug, info, info_span, warn};
use weave_common::types::SegmentId;
use weave_common::warnings::{Code, Warning};
use weave_datapath::{Datapath, DatapathError, DesiredState, PortSpec, port_name};

use self::work::{Job, JobOutcome, Subject, Work};

/// A type-erased [`Datapath::apply`].
type Apply = dyn Fn(DesiredState) -> BoxFuture<'static, Result<(), DatapathError>> + Send + Sync;

/// A handle to the worker task.
pub(super) struct DeviceWorker(Arc<Shared>);

struct Shared {
    apply: Box<Apply>,
    state: Mutex<State>,
    /// Wakes the worker when a job is added.
    wake: Notify,
    /// Wakes waiters when the worker finishes a job.
    done: Notify,
}

#[derive(Default)]
struct State {
    work: Work,
    /// The subject of the job in progress.
    busy: Option<Subject>,
}

/// The worker's next step.
enum Next {
    Run(Job),
    /// Sleep until a failed job is due for a retry, or a new one is added.
    SleepUntil(Instant),
    /// Sleep until a job is added.
    Idle,
}

impl DeviceWorker {
    pub(super) fn start<D: Datapath>(datapath: Arc<D>) -> Self {
        // Erasing the datapath's type keeps it out of the signature of `Networks`.
        let apply = move |desired| -> BoxFuture<'static, _> {
            let datapath = Arc::clone(&datapath);
            Box::pin(async move { datapath.apply(desired).await })
        };

        let shared = Arc::new(Shared {
            apply: Box::new(apply),
            state: Mutex::default(),
            wake: Notify::new(),
            done: Notify::new(),
        });
        tokio::spawn(run(Arc::clone(&shared)));
        Self(shared)
    }

    /// Queues a desired state, replacing any pending one for the same subject.
    pub(super) fn add(&self, desired: DesiredState) {
        self.0.state().work.add(desired, Instant::now());
        self.0.wake.notify_one();
    }

    /// Creates a container's port, bypassing the queue.
    ///
    /// Waits only for a job in progress on the same port or segment.
    pub(super) async fn create_port(&self, spec: PortSpec) -> Result<(), DatapathError> {
        self.take_over(&spec).await;

        let segment = DesiredState::Segment(spec.segment.clone());
        let port = DesiredState::Port(spec);
        let Err(error) = (self.0.apply)(port.clone()).await else {
            return Ok(());
        };

        // The segment's devices may not exist yet, may have been deleted externally, or may still
        // be configured for plaintext.
        debug!(%error, "failed to create a port; setting up its segment first");
        let segment_result = (self.0.apply)(segment).await;

        // Attach the container to its bridge even if a transport could not be set up.
        let Err(port_error) = (self.0.apply)(port).await else {
            return Ok(());
        };

        // If both have failed, the segment's error is the cause.
        segment_result?;
        Err(port_error)
    }

    /// Cancels the queued job for a port, and waits until the worker is busy with neither the port
    /// nor its segment.
    async fn take_over(&self, spec: &PortSpec) {
        let port = Subject::Port(port_name(&spec.endpoint));
        let segment = Subject::Segment(spec.segment.id.tag());

        // If the container was attached before, the removal of its port may still be pending.
        self.0.state().work.cancel(&port);

        let is_free = |state: &State| match &state.busy {
            Some(subject) => *subject != port && *subject != segment,
            None => true,
        };
        self.0.until(is_free).await;

        // A removal that was in progress may have failed and been queued again.
        self.0.state().work.cancel(&port);
    }

    /// Waits until the setup of every segment has been attempted at least once.
    pub(super) async fn wait_for_initial_setup(&self) {
        let all_attempted = |state: &State| {
            let is_busy = matches!(state.busy, Some(Subject::Segment(_)));
            !is_busy && !state.work.has_new_segments()
        };
        self.0.until(all_attempted).await;
    }

    /// Returns a warning for each failed change that is being retried.
    pub(super) fn warnings(&self) -> Vec<Warning> {
        let remedy = "remove the cause that the message names; the daemon keeps retrying";
        let problems = self.0.state().work.problems();
        let message = (!problems.is_empty()).then(|| problems.join("; "));
        Vec::from_iter(message.map(|message| Warning::new(Code::DEVICE_FAILED, message, remedy)))
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Waits until `holds` returns true.
    async fn until(&self, holds: impl Fn(&State) -> bool) {
        loop {
            // Subscribe before checking, so that a job that finishes in between is not missed.
            let done = self.done.notified();
            if holds(&self.state()) {
                return;
            }
            done.await;
        }
    }

    /// Takes the next job if one is due, and marks its subject as busy.
    fn next(&self) -> Next {
        let mut state = self.state();
        if let Some(job) = state.work.next(Instant::now()) {
            state.busy = Some(job.subject());
            return Next::Run(job);
        }

        match state.work.poll_timeout() {
            Some(due) => Next::SleepUntil(due),
            None => Next::Idle,
        }
    }

    fn finish(&self, job: Job, result: Result<(), DatapathError>) {
        let desired = job.desired.to_string();
        debug!(succeeded = result.is_ok(), "finished {desired}");

        let outcome = {
            let mut state = self.state();
            state.busy = None;
            state.work.finish(job, result, Instant::now())
        };
        self.done.notify_waiters();

        match outcome {
            Some(JobOutcome::Failed(error)) => warn!(error, "{desired} failed; retrying"),
            Some(JobOutcome::Recovered) => info!("{desired} succeeded on retry"),
            None => {}
        }
    }
}

async fn run(shared: Arc<Shared>) {
    loop {
        match shared.next() {
            Next::Run(job) => {
                let span = span(&job.desired);
                let apply = (shared.apply)(job.desired.clone());
                let result = apply.instrument(span.clone()).await;
                span.in_scope(|| shared.finish(job, result));
            }
            Next::Idle => shared.wake.notified().await,
            Next::SleepUntil(due) => {
                // Whether the time is up or a job was added, the queue has to be checked again.
                let _ = tokio::time::timeout_at(due.into(), shared.wake.notified()).await;
            }
        }
    }
}

/// Returns the log span of a job. Devices belong to a segment, which several networks may share.
fn span(desired: &DesiredState) -> Span {
    let network = |segment: &SegmentId| info_span!("network", %segment);
    match desired {
        DesiredState::Segment(spec) => network(&spec.id),
        DesiredState::Forwarding(segment, _) | DesiredState::Announced(segment, ..) => {
            network(segment)
        }
        DesiredState::NoSegment(tag) => info_span!("network", tag = %format_args!("{tag:08x}")),
        DesiredState::Port(port) => {
            info_span!(parent: &network(&port.segment.id), "endpoint", id = %port.endpoint.short())
        }
        DesiredState::NoPort(port) => info_span!("endpoint", %port),
    }
}

#[cfg(test)]
mod tests {
    use weave_common::types::Mac;
    use weave_datapath::SegmentSpec;
    use weave_datapath::testing::MemoryDatapath;

    use super::*;

    #[tokio::test]
    async fn a_container_waits_for_changes_of_its_segment() {
        let datapath = Arc::new(MemoryDatapath::default());
        let worker = DeviceWorker::start(Arc::clone(&datapath));
        let id = SegmentId::of_name("web");
        let in_clear = SegmentSpec {
            id: id.clone(),
            vni: 7.try_into().unwrap(),
            mtu: 1450,
            vxlan: true,
        };
        datapath
            .apply(DesiredState::Segment(in_clear.clone()))
            .await
            .unwrap();
        let encrypted = SegmentSpec {
            vxlan: false,
            ..in_clear
        };
        // The worker task has not run yet when `create_port` is called.
        worker.add(DesiredState::Segment(encrypted.clone()));
        let port = PortSpec {
            endpoint: "e1".parse().unwrap(),
            segment: encrypted.clone(),
            mac: Mac::new([2, 0, 0, 0, 0, 1]),
            mtu: 1450,
        };
        worker.create_port(port).await.unwrap();
        assert_eq!(datapath.devices().segments[&id.tag()], encrypted);
    }
}
