//! Works on the devices beside Docker's calls, so that none of them waits for what others need, and tries again what
//! failed.

mod work;

use std::sync::{Arc, MutexGuard};
use std::time::Instant;

use tokio::sync::Notify;
use tracing::{info, warn};

use self::work::{Job, Outcome, Subject, Work};
use crate::datapath::{Datapath, DatapathError, DesiredState, PortSpec, port_name};
use crate::lock::Mutex;
use crate::task;

/// Brings devices into a state, whatever the datapath is.
type Apply = dyn Fn(DesiredState) -> task::Work<Result<(), DatapathError>> + Send + Sync;

/// The way to the task that works.
pub(super) struct DeviceWorker(Arc<Shared>);

struct Shared {
    apply: Box<Apply>,
    state: Mutex<State>,
    /// Tells the task that there is something to do.
    wake: Notify,
    /// Tells those who wait for the task that it has done something.
    done: Notify,
}

#[derive(Default)]
struct State {
    work: Work,
    /// What the task works on.
    busy: Option<Subject>,
}

impl DeviceWorker {
    pub(super) fn start<D: Datapath>(datapath: Arc<D>) -> Self {
        let apply = move |goal| {
            let datapath = Arc::clone(&datapath);
            task::boxed(async move { datapath.apply(goal).await })
        };
        let shared = Arc::new(Shared {
            apply: Box::new(apply),
            state: Mutex::default(),
            wake: Notify::new(),
            done: Notify::new(),
        });
        task::spawn(run(Arc::clone(&shared)));
        Self(shared)
    }

    /// Brings devices into a state, instead of one that was asked for before.
    pub(super) fn add(&self, goal: DesiredState) {
        self.0.state().work.add(goal, Instant::now());
        self.0.wake.notify_one();
    }

    /// Plugs a container in, at once: this waits for nothing but work on its own port and its own segment.
    pub(super) async fn plug(&self, spec: PortSpec) -> Result<(), DatapathError> {
        let port = Subject::Port(port_name(&spec.endpoint));
        let segment = Subject::Segment(spec.segment.id.tag());
        // The port may still have to be removed, because the container was here before.
        self.0.state().work.cancel(&port);
        let is_free = |state: &State| ![Some(&port), Some(&segment)].contains(&state.busy.as_ref());
        self.0.until(is_free).await;
        // The removal may have failed meanwhile.
        self.0.state().work.cancel(&port);
        let (devices, port) = (
            DesiredState::Segment(spec.segment.clone()),
            DesiredState::Port(spec),
        );
        if (self.0.apply)(port.clone()).await.is_ok() {
            return Ok(());
        }
        // The devices may not have been made yet, somebody may have removed them, or they may still send in the clear.
        let ensured = (self.0.apply)(devices).await;
        // A transport that cannot be set up keeps no container from its bridge.
        let plugged = (self.0.apply)(port).await;
        plugged.map_err(|error| ensured.err().unwrap_or(error))
    }

    /// Waits until it was tried to make the devices of all segments.
    pub(super) async fn segments_tried(&self) {
        let tried = |state: &State| {
            let is_busy = matches!(state.busy, Some(Subject::Segment(_)));
            !is_busy && !state.work.has_new_segments()
        };
        self.0.until(tried).await;
    }

    /// The changes that failed and are tried again.
    pub(super) fn problems(&self) -> Vec<String> {
        self.0.state().work.problems()
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Waits until this holds.
    async fn until(&self, holds: impl Fn(&State) -> bool) {
        loop {
            let done = self.done.notified();
            if holds(&self.state()) {
                return;
            }
            done.await;
        }
    }

    /// Takes the next job, or returns when there will be one.
    fn next(&self) -> Result<Job, Option<Instant>> {
        let mut state = self.state();
        let Some(job) = state.work.next(Instant::now()) else {
            return Err(state.work.poll_timeout());
        };
        state.busy = Some(job.goal.subject());
        Ok(job)
    }

    fn finish(&self, job: Job, result: Result<(), DatapathError>) {
        let goal = job.goal.to_string();
        let outcome = {
            let mut state = self.state();
            state.busy = None;
            state.work.finish(job, result, Instant::now())
        };
        self.done.notify_waiters();
        match outcome {
            Some(Outcome::Failed(error)) => warn!(error, "{goal} failed and will be tried again"),
            Some(Outcome::Recovered) => info!("{goal} succeeded after all"),
            None => {}
        }
    }
}

async fn run(shared: Arc<Shared>) {
    loop {
        match shared.next() {
            Ok(job) => {
                let result = (shared.apply)(job.goal.clone()).await;
                shared.finish(job, result);
            }
            Err(None) => shared.wake.notified().await,
            Err(Some(due)) => {
                let _ = tokio::time::timeout_at(due.into(), shared.wake.notified()).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::datapath::SegmentSpec;
    use crate::datapath::tests::MemoryDatapath;
    use crate::types::{Mac, SegmentId};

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
        // The worker gets no turn before the container is plugged in.
        worker.add(DesiredState::Segment(encrypted.clone()));
        let port = PortSpec {
            endpoint: "e1".parse().unwrap(),
            segment: encrypted.clone(),
            mac: Mac::new([2, 0, 0, 0, 0, 1]),
            mtu: 1450,
        };
        worker.plug(port).await.unwrap();
        assert_eq!(datapath.devices().segments[&id.tag()], encrypted);
    }
}
