//! What is still to be done on the devices, and what of it failed.
//!
//! Pure: goals, results and the time go in; [`Work::next`] tells what to do. There is one goal for each subject, the
//! latest. Whoever works on one takes it out, and puts it back if that failed, unless there is a newer one by then. So
//! no retry ever undoes something newer.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::datapath::{DatapathError, DesiredState, port_name};
use crate::types::{Mac, SegmentId};

/// The pause after a first failure. Each further one makes it longer by as much.
const RETRY: Duration = Duration::from_secs(1);

/// The longest pause: who has removed the cause of a warning sees it end soon.
const LONGEST_RETRY: Duration = Duration::from_secs(5);

/// What a goal is about. Forwarding comes first: running containers wait for it, and announcements are to reach the hosts
/// that it names.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subject {
    Forwarding(SegmentId),
    Announcement(SegmentId, Mac),
    /// A segment, by its tag.
    Segment(u32),
    Port(String),
}

/// A goal, and how often it was missed.
#[derive(Debug)]
pub(super) struct Job {
    pub(super) goal: DesiredState,
    due: Instant,
    failures: u32,
}

/// Why a goal was missed, for as long as it is.
#[derive(Debug, PartialEq, Eq)]
struct Problem {
    goal: String,
    reason: String,
}

/// What a result changes in the list of problems.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// A change failed, or fails for another reason than before.
    Failed(String),
    /// A change succeeded that had failed before.
    Recovered,
}

/// The goals that are not met yet.
#[derive(Debug, Default)]
pub(super) struct Work {
    jobs: BTreeMap<Subject, Job>,
    problems: BTreeMap<Subject, Problem>,
}

impl Work {
    /// Takes a goal; an earlier one for the same subject is void.
    pub(super) fn add(&mut self, goal: DesiredState, now: Instant) {
        if let DesiredState::NoSegment(tag) = goal {
            let is_left =
                |subject: &Subject| !matches!(subject, Subject::Forwarding(id) if id.tag() == tag);
            self.jobs.retain(|subject, _| is_left(subject));
            self.problems.retain(|subject, _| is_left(subject));
        }
        let job = Job {
            goal,
            due: now,
            failures: 0,
        };
        self.jobs.insert(job.goal.subject(), job);
    }

    /// Removes the goal for this subject, if there is one.
    pub(super) fn cancel(&mut self, subject: &Subject) {
        self.jobs.remove(subject);
        self.problems.remove(subject);
    }

    /// Takes the next goal to work on out.
    pub(super) fn next(&mut self, now: Instant) -> Option<Job> {
        let (subject, _) = self.jobs.iter().find(|(_, job)| job.due <= now)?;
        let subject = subject.clone();
        self.jobs.remove(&subject)
    }

    /// Whether there are segments whose devices nobody has tried to make yet.
    pub(super) fn has_new_segments(&self) -> bool {
        let mut jobs = self.jobs.values();
        jobs.any(|job| matches!(job.goal, DesiredState::Segment(_)) && job.failures == 0)
    }

    /// When [`next`](Self::next) will have something that it has not now.
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.jobs.values().map(|job| job.due).min()
    }

    /// Takes note of what became of a goal.
    pub(super) fn finish(
        &mut self,
        job: Job,
        result: Result<(), DatapathError>,
        now: Instant,
    ) -> Option<Outcome> {
        let subject = job.goal.subject();
        if self.jobs.contains_key(&subject) {
            return None;
        }
        let reason = match (result, &job.goal) {
            (Ok(()), goal) => {
                if let DesiredState::Segment(spec) = goal
                    && let Some(waiting) = self.jobs.get_mut(&Subject::Forwarding(spec.id.clone()))
                {
                    waiting.due = now;
                }
                return self.problems.remove(&subject).map(|_| Outcome::Recovered);
            }
            (
                Err(DatapathError::UnknownSegment(_)),
                DesiredState::Forwarding(segment, _) | DesiredState::Announced(segment, ..),
            ) => {
                // Its devices were removed meanwhile, or are still to be made.
                if !self.jobs.contains_key(&Subject::Segment(segment.tag())) {
                    self.problems.remove(&subject);
                    return None;
                }
                None
            }
            (Err(error), _) => Some(error.to_string()),
        };
        let problem = reason.map(|reason| Problem {
            goal: job.goal.to_string(),
            reason,
        });
        let failures = job.failures + 1;
        let job = Job {
            due: now + LONGEST_RETRY.min(RETRY * failures),
            failures,
            ..job
        };
        self.jobs.insert(subject.clone(), job);
        let problem = problem?;
        let reason = problem.reason.clone();
        let before = self.problems.insert(subject, problem);
        let is_new = before.is_none_or(|before| before.reason != reason);
        is_new.then_some(Outcome::Failed(reason))
    }

    /// The changes that failed and will be tried again.
    pub(super) fn problems(&self) -> Vec<String> {
        let told = |(subject, problem): (&Subject, &Problem)| {
            // Devices that cannot be made keep the forwarding from being complete: told once.
            if let Subject::Forwarding(segment) = subject
                && let Some(devices) = self.problems.get(&Subject::Segment(segment.tag()))
                && devices.reason == problem.reason
            {
                return None;
            }
            Some(format!("{}: {}", problem.goal, problem.reason))
        };
        self.problems.iter().filter_map(told).collect()
    }
}

impl DesiredState {
    pub(super) fn subject(&self) -> Subject {
        match self {
            Self::Segment(spec) => Subject::Segment(spec.id.tag()),
            Self::NoSegment(tag) => Subject::Segment(*tag),
            Self::Forwarding(segment, _) => Subject::Forwarding(segment.clone()),
            Self::Announced(segment, mac, _) => Subject::Announcement(segment.clone(), *mac),
            Self::Port(port) => Subject::Port(port_name(&port.endpoint)),
            Self::NoPort(port) => Subject::Port(port.clone()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::datapath::{Forwarding, SegmentSpec, Via};

    fn segment() -> SegmentId {
        SegmentId::of_name("web")
    }

    fn devices() -> DesiredState {
        DesiredState::Segment(SegmentSpec {
            id: segment(),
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

    /// All that is handed out at this time, each done at once.
    fn drain(work: &mut Work, now: Instant) -> Vec<DesiredState> {
        let mut done = Vec::new();
        while let Some(job) = work.next(now) {
            done.push(job.goal.clone());
            work.finish(job, Ok(()), now);
        }
        done
    }

    #[test]
    fn a_retry_never_brings_back_what_a_newer_wish_replaced() {
        let (mut work, now) = (Work::default(), Instant::now());
        work.add(forwarding(1), now);
        let first = work.next(now).unwrap();
        work.finish(first, failure(), now);
        work.add(forwarding(2), now);
        assert_eq!(drain(&mut work, now), [forwarding(2)]);
        assert_eq!(drain(&mut work, now + LONGEST_RETRY), []);
        assert_eq!(work.poll_timeout(), None);
    }

    #[test]
    fn a_failure_says_nothing_about_a_wish_that_came_meanwhile() {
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
        let port = removal.goal.subject();
        work.finish(removal, failure(), now);
        work.cancel(&port);
        assert_eq!(drain(&mut work, now + LONGEST_RETRY), []);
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
        assert_eq!(drain(&mut work, now + LONGEST_RETRY), []);
    }

    #[test]
    fn what_failed_is_told_until_it_is_done() {
        let (mut work, now) = (Work::default(), Instant::now());
        work.add(devices(), now);
        assert!(work.has_new_segments());
        let reason = "cannot set up VXLAN device vx-1: Address already in use";
        let job = work.next(now).unwrap();
        let outcome = work.finish(job, failure(), now);
        assert_eq!(outcome, Some(Outcome::Failed(reason.to_owned())));
        assert!(work.next(now).is_none() && !work.has_new_segments());
        let later = work.poll_timeout().unwrap();
        let job = work.next(later).unwrap();
        assert_eq!(job.goal, devices());
        let told = format!("setting up segment {}: {reason}", segment());
        assert_eq!(work.problems(), [told.as_str()]);
        // The same again is no outcome, and still so.
        assert_eq!(work.finish(job, failure(), later), None);
        assert_eq!(work.problems(), [told]);
        let later = work.poll_timeout().unwrap();
        let job = work.next(later).unwrap();
        assert_eq!(work.finish(job, Ok(()), later), Some(Outcome::Recovered));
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
        // With the segment gone, nobody has to be told.
        work.add(forwarding(2), now);
        let job = work.next(now).unwrap();
        work.finish(job, unknown(), now);
        assert_eq!(work.poll_timeout(), None);
    }

    #[test]
    fn a_removed_segment_takes_its_forwarding_with_it() {
        let (mut work, now) = (Work::default(), Instant::now());
        work.add(forwarding(1), now);
        let job = work.next(now).unwrap();
        work.finish(job, failure(), now);
        work.add(DesiredState::NoSegment(segment().tag()), now);
        assert_eq!(drain(&mut work, now + LONGEST_RETRY).len(), 1);
        assert_eq!(work.problems(), Vec::<String>::new());
        assert_eq!(work.poll_timeout(), None);
    }
}
