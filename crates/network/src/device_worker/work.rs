//! A sans-IO queue of pending device changes, with linear backoff on failure.
//!
//! The queue holds only the latest desired state for each subject. [`Work::next`] removes a job,
//! and a failed job is requeued only if no newer one has arrived. A retry therefore never undoes a
//! newer change.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use weave_common::backoff::Backoff;
use weave_common::types::{Mac, SegmentId};
use weave_datapath::{DatapathError, DesiredState, port_name};

/// Delay before the first retry, and the increment for each further failure.
const RETRY_STEP: Duration = Duration::from_secs(1);

/// Maximum retry delay. It is short so that a warning clears soon after its cause is fixed.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(5);

/// The object that a job changes, in order of priority.
///
/// Forwarding comes first because running containers depend on it, and because announcements must
/// reach the hosts on the new flood list.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subject {
    Forwarding(SegmentId),
    Announcement(SegmentId, Mac),
    /// A segment, by its tag.
    Segment(u32),
    Port(String),
}

/// A desired state and its retry schedule.
#[derive(Debug)]
pub(super) struct Job {
    pub(super) desired: DesiredState,
    due: Instant,
    failures: u32,
}

/// The latest failure of a job that has not succeeded yet.
#[derive(Debug, PartialEq, Eq)]
struct Problem {
    desired: String,
    reason: String,
}

/// A change in a job's error state that should be logged.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum JobOutcome {
    /// The job failed for the first time, or for a different reason.
    Failed(String),
    /// The job succeeded after an earlier failure.
    Recovered,
}

/// The device changes that have not been applied yet.
#[derive(Debug, Default)]
pub(super) struct Work {
    jobs: BTreeMap<Subject, Job>,
    problems: BTreeMap<Subject, Problem>,
}

impl Work {
    /// Queues a desired state, replacing any pending one for the same subject.
    pub(super) fn add(&mut self, desired: DesiredState, now: Instant) {
        // The forwarding table goes with the devices, so an update of it could only fail.
        if let DesiredState::NoSegment(tag) = desired {
            let is_obsolete =
                |subject: &Subject| matches!(subject, Subject::Forwarding(id) if id.tag() == tag);
            self.jobs.retain(|subject, _| !is_obsolete(subject));
            self.problems.retain(|subject, _| !is_obsolete(subject));
        }

        let job = Job {
            desired,
            due: now,
            failures: 0,
        };
        self.jobs.insert(job.subject(), job);
    }

    /// Removes the pending job for `subject`, if any.
    pub(super) fn cancel(&mut self, subject: &Subject) {
        self.jobs.remove(subject);
        self.problems.remove(subject);
    }

    /// Removes and returns the highest-priority job that is due.
    pub(super) fn next(&mut self, now: Instant) -> Option<Job> {
        let mut due = self.jobs.iter().filter(|(_, job)| job.due <= now);
        let urgent = due.clone().find(|(_, job)| self.is_for_tunnel(job));
        let subject = urgent.or_else(|| due.next())?.0.clone();
        self.jobs.remove(&subject)
    }

    /// Returns whether the tunnel's traffic depends on a job. After a restart, that traffic waits
    /// for its segment, whereas the kernel has kept forwarding on the others.
    fn is_for_tunnel(&self, job: &Job) -> bool {
        match &job.desired {
            DesiredState::Forwarding(_, forwarding) => forwarding.uses_tunnel(),
            DesiredState::Segment(spec) => {
                let waiting = self.jobs.get(&Subject::Forwarding(spec.id.clone()));
                waiting.is_some_and(|waiting| self.is_for_tunnel(waiting))
            }
            _ => false,
        }
    }

    /// Returns whether any segment is still waiting for its first setup attempt.
    pub(super) fn has_new_segments(&self) -> bool {
        let mut jobs = self.jobs.values();
        jobs.any(|job| matches!(job.desired, DesiredState::Segment(_)) && job.failures == 0)
    }

    /// Returns the earliest time at which [`next`](Self::next) will return a job.
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.jobs.values().map(|job| job.due).min()
    }

    /// Records the result of a job, and requeues it if it failed.
    pub(super) fn finish(
        &mut self,
        job: Job,
        result: Result<(), DatapathError>,
        now: Instant,
    ) -> Option<JobOutcome> {
        // If a newer job for the subject has arrived, only its result matters.
        let subject = job.subject();
        if self.jobs.contains_key(&subject) {
            return None;
        }

        let Err(error) = result else {
            self.expedite_dependents(&job.desired, now);
            let problem = self.problems.remove(&subject);
            return problem.map(|_| JobOutcome::Recovered);
        };

        // Missing devices are not this job's problem. Either they are still to be created, and it
        // waits for them, or they have been removed, and it is obsolete.
        if let DatapathError::UnknownSegment(_) = error
            && let DesiredState::Forwarding(segment, _) | DesiredState::Announced(segment, ..) =
                &job.desired
        {
            if self.jobs.contains_key(&Subject::Segment(segment.tag())) {
                self.retry(job, now);
            } else {
                self.problems.remove(&subject);
            }
            return None;
        }

        let problem = Problem {
            desired: job.desired.to_string(),
            reason: error.to_string(),
        };
        self.retry(job, now);
        self.record_problem(subject, problem)
    }

    /// Describes the failed changes that are being retried.
    pub(super) fn problems(&self) -> Vec<String> {
        let mut messages = Vec::new();
        for (subject, problem) in &self.problems {
            // If a segment's setup fails, its forwarding fails for the same reason. Report it once.
            if let Subject::Forwarding(segment) = subject
                && let Some(setup) = self.problems.get(&Subject::Segment(segment.tag()))
                && setup.reason == problem.reason
            {
                continue;
            }
            messages.push(format!("{}: {}", problem.desired, problem.reason));
        }
        messages
    }

    /// Ends the backoff of a forwarding update whose segment has just been set up.
    fn expedite_dependents(&mut self, applied: &DesiredState, now: Instant) {
        if let DesiredState::Segment(spec) = applied
            && let Some(waiting) = self.jobs.get_mut(&Subject::Forwarding(spec.id.clone()))
        {
            waiting.due = now;
        }
    }

    fn retry(&mut self, mut job: Job, now: Instant) {
        job.due = now + Backoff::linear(RETRY_STEP, MAX_RETRY_DELAY).delay(job.failures);
        job.failures += 1;
        self.jobs.insert(job.subject(), job);
    }

    /// Records a failure. Returns it for logging, unless the previous one had the same reason.
    fn record_problem(&mut self, subject: Subject, problem: Problem) -> Option<JobOutcome> {
        let reason = problem.reason.clone();
        match self.problems.insert(subject, problem) {
            Some(previous) if previous.reason == reason => None,
            _ => Some(JobOutcome::Failed(reason)),
        }
    }
}

impl Job {
    pub(super) fn subject(&self) -> Subject {
        match &self.desired {
            DesiredState::Segment(spec) => Subject::Segment(spec.id.tag()),
            DesiredState::NoSegment(tag) => Subject::Segment(*tag),
            DesiredState::Forwarding(segment, _) => Subject::Forwarding(segment.clone()),
            DesiredState::Announced(segment, mac, _) => {
                Subject::Announcement(segment.clone(), *mac)
            }
            DesiredState::Port(port) => Subject::Port(port_name(&port.endpoint)),
            DesiredState::NoPort(port) => Subject::Port(port.clone()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use weave_common::forwarding::{Forwarding, Via};
    use weave_common::types::PeerId;
    use weave_datapath::SegmentSpec;

    use super::*;

    fn segment() -> SegmentId {
        SegmentId::of_name("web")
    }

    fn devices() -> DesiredState {
        devices_of(segment())
    }

    fn devices_of(id: SegmentId) -> DesiredState {
        DesiredState::Segment(SegmentSpec {
            id,
            vni: 7.try_into().unwrap(),
            mtu: 1450,
            vxlan: true,
        })
    }

    fn forwarding(host: u8) -> DesiredState {
        let forwarding = Forwarding {
            flood: Arc::new([Via::Vxlan([192, 0, 2, host].into())].into()),
            ..Forwarding::default()
        };
        DesiredState::Forwarding(segment(), forwarding)
    }

    fn failure() -> Result<(), DatapathError> {
        Err(DatapathError::Step {
            step: "set up VXLAN device vx-1".to_owned(),
            reason: "Address already in use".to_owned(),
        })
    }

    /// Completes all jobs that are due, and returns their desired states in order.
    fn drain(work: &mut Work, now: Instant) -> Vec<DesiredState> {
        let mut done = Vec::new();
        while let Some(job) = work.next(now) {
            done.push(job.desired.clone());
            work.finish(job, Ok(()), now);
        }
        done
    }

    #[test]
    fn a_retry_never_undoes_a_newer_change() {
        let (mut work, now) = (Work::default(), Instant::now());
        work.add(forwarding(1), now);
        let first = work.next(now).unwrap();
        work.finish(first, failure(), now);
        work.add(forwarding(2), now);
        assert_eq!(drain(&mut work, now), [forwarding(2)]);
        assert_eq!(drain(&mut work, now + MAX_RETRY_DELAY), []);
        assert_eq!(work.poll_timeout(), None);
    }

    #[test]
    fn the_failure_of_a_superseded_job_is_ignored() {
        let (mut work, now) = (Work::default(), Instant::now());
        work.add(forwarding(1), now);
        let first = work.next(now).unwrap();
        work.add(forwarding(2), now);
        assert_eq!(work.finish(first, failure(), now), None);
        assert_eq!(work.problems(), Vec::<String>::new());
        assert_eq!(drain(&mut work, now), [forwarding(2)]);
    }

    #[test]
    fn a_port_that_is_wanted_again_is_not_removed_by_a_retry() {
        let (mut work, now) = (Work::default(), Instant::now());
        work.add(DesiredState::NoPort("vpe1".to_owned()), now);
        let removal = work.next(now).unwrap();
        let port = removal.subject();
        work.finish(removal, failure(), now);
        work.cancel(&port);
        assert_eq!(drain(&mut work, now + MAX_RETRY_DELAY), []);
        assert_eq!(work.problems(), Vec::<String>::new());
    }

    #[test]
    fn a_segment_that_is_made_again_is_not_removed_by_a_retry() {
        let (mut work, now) = (Work::default(), Instant::now());
        work.add(DesiredState::NoSegment(segment().tag()), now);
        let removal = work.next(now).unwrap();
        work.add(devices(), now);
        work.finish(removal, failure(), now);
        assert_eq!(drain(&mut work, now), [devices()]);
        assert_eq!(drain(&mut work, now + MAX_RETRY_DELAY), []);
    }

    #[test]
    fn a_failure_is_reported_until_the_job_succeeds() {
        let (mut work, now) = (Work::default(), Instant::now());
        work.add(devices(), now);
        assert!(work.has_new_segments());
        let reason = "cannot set up VXLAN device vx-1: Address already in use";
        let job = work.next(now).unwrap();
        let outcome = work.finish(job, failure(), now);
        assert_eq!(outcome, Some(JobOutcome::Failed(reason.to_owned())));
        assert!(work.next(now).is_none() && !work.has_new_segments());
        let later = work.poll_timeout().unwrap();
        let job = work.next(later).unwrap();
        assert_eq!(job.desired, devices());
        let message = format!("setting up network {}: {reason}", segment());
        assert_eq!(work.problems(), [message.as_str()]);
        // A repeated failure is not logged again, but remains listed.
        assert_eq!(work.finish(job, failure(), later), None);
        assert_eq!(work.problems(), [message]);
        let later = work.poll_timeout().unwrap();
        let job = work.next(later).unwrap();
        assert_eq!(work.finish(job, Ok(()), later), Some(JobOutcome::Recovered));
        assert_eq!(work.problems(), Vec::<String>::new());
    }

    #[test]
    fn forwarding_waits_for_devices_that_are_still_to_be_made() {
        let (mut work, now) = (Work::default(), Instant::now());
        let unknown = || Err(DatapathError::UnknownSegment(segment()));
        work.add(devices(), now);
        let job = work.next(now).unwrap();
        work.finish(job, failure(), now);
        work.add(forwarding(1), now);
        let job = work.next(now).unwrap();
        work.finish(job, unknown(), now);
        assert_eq!(work.problems().len(), 1);
        work.add(devices(), now);
        assert_eq!(drain(&mut work, now), [devices(), forwarding(1)]);
        // Without a pending segment, the forwarding job is dropped.
        work.add(forwarding(2), now);
        let job = work.next(now).unwrap();
        work.finish(job, unknown(), now);
        assert_eq!(work.poll_timeout(), None);
    }

    #[test]
    fn the_segments_that_use_the_tunnel_are_restored_first() {
        let names = ["a", "b", "c"];
        for encrypted in names.map(SegmentId::of_name) {
            let (mut work, now) = (Work::default(), Instant::now());
            for id in names.map(SegmentId::of_name) {
                let mut forwarding = Forwarding::default();
                if id == encrypted {
                    forwarding.flood = Arc::new([Via::Tunnel(PeerId::from_bytes([1; 16]))].into());
                }
                work.add(DesiredState::Forwarding(id.clone(), forwarding), now);
                work.add(devices_of(id), now);
            }

            let early = work.next(now).unwrap();
            work.finish(
                early,
                Err(DatapathError::UnknownSegment(encrypted.clone())),
                now,
            );
            let done = drain(&mut work, now);
            assert_eq!(done[0], devices_of(encrypted.clone()));
            assert!(matches!(&done[1], DesiredState::Forwarding(id, _) if *id == encrypted));
            assert_eq!(done.len(), 2 * names.len());
        }
    }

    #[test]
    fn removing_a_segment_cancels_its_forwarding_job() {
        let (mut work, now) = (Work::default(), Instant::now());
        work.add(forwarding(1), now);
        let job = work.next(now).unwrap();
        work.finish(job, failure(), now);
        work.add(DesiredState::NoSegment(segment().tag()), now);
        assert_eq!(drain(&mut work, now + MAX_RETRY_DELAY).len(), 1);
        assert_eq!(work.problems(), Vec::<String>::new());
        assert_eq!(work.poll_timeout(), None);
    }
}
