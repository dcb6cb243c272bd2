//! The containers that their restart policy has restarted, as a sans-IO state machine.
//!
//! A container that keeps crashing is rarely running, because Docker waits for up to a minute
//! before each restart. Docker's own count of restarts includes old and successful runs, so the
//! crashes are counted from events.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{Container, Containers};
use crate::crash_loop::{FAILURES, FailedRuns};
use crate::engine::{self, ContainerDetail, Event, Timestamp};

/// A container that is waiting for a restart, or is running after one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Restarted {
    /// The last known state of the container.
    pub container: Arc<Container>,
    /// Whether it has exited, and is waiting for its restart.
    pub is_waiting: bool,
    /// Its last exit, if it is in a [crash loop](crate::crash_loop).
    pub crash: Option<Exit>,
}

/// How a container's process has ended.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exit {
    /// The exit code.
    pub code: i32,
    /// Whether the kernel has killed a process of the container for lack of memory.
    pub is_out_of_memory: bool,
}

/// The restarted containers. One that is stopped, removed or restarted by hand is forgotten.
#[derive(Debug, Default)]
pub struct Restarts {
    by_id: BTreeMap<String, Restarted>,
    crashes: Crashes,
}

/// The failed runs and the last exit of each container, by ID.
pub(super) type Crashes = BTreeMap<String, (FailedRuns, Exit)>;

impl Restarts {
    /// Returns the containers by ID.
    pub fn all(&self, now: Timestamp) -> BTreeMap<String, Restarted> {
        let mut all = self.by_id.clone();
        for (id, restarted) in &mut all {
            let run = if restarted.is_waiting {
                Duration::ZERO
            } else {
                now.since(restarted.container.started_at())
            };
            if let Some((runs, exit)) = self.crashes.get(id)
                && runs.is_loop(run)
            {
                restarted.crash = Some(*exit);
            }
        }
        all
    }

    /// Returns whether a container that has crashed is missing from [`all`](Self::all), because it
    /// has not been inspected yet.
    pub fn is_incomplete(&self) -> bool {
        self.crashes.keys().any(|id| !self.by_id.contains_key(id))
    }

    /// Continues with the crashes that the previous daemon has counted.
    pub(super) fn resume(crashes: Crashes) -> Self {
        let by_id = BTreeMap::new();
        Self { by_id, crashes }
    }

    pub(super) fn crashes(&self) -> &Crashes {
        &self.crashes
    }

    /// Returns whether anything is recorded about a container.
    pub(super) fn follows(&self, id: &str) -> bool {
        self.by_id.contains_key(id) || self.crashes.contains_key(id)
    }

    /// Handles a `die` event, before it is applied to `containers`.
    pub(super) fn handle_exit(
        &mut self,
        id: &str,
        event: &Event,
        containers: &Containers,
        now: Timestamp,
    ) {
        if let Some(restarted) = self.by_id.get_mut(id) {
            restarted.is_waiting = true;
        }

        let container = containers.get(id);
        let code = event.actor.attributes.get("exitCode");
        let code = code.and_then(|code| code.parse().ok()).unwrap_or(0);

        // On a busy host, an inspection of the next run can overtake the event. Engine 20.10 does not
        // report the duration.
        let seconds = event.actor.attributes.get("execDuration");
        let run = match seconds.and_then(|seconds| seconds.parse().ok()) {
            Some(seconds) => Duration::from_secs(seconds),
            None => now.since(container.map(|one| one.started_at()).unwrap_or_default()),
        };

        if code == 0 || container.is_some_and(|one| one.is_task() || containers.is_stopping(one)) {
            self.crashes.remove(id);
            return;
        }

        let (runs, exit) = self.crashes.entry(id.to_owned()).or_default();
        runs.record(run);
        exit.is_out_of_memory &= exit.code == code;
        exit.code = code;
    }

    /// Handles the result of an inspection; `None` if the container does not exist.
    pub(super) fn handle_inspected(&mut self, id: &str, detail: Option<&ContainerDetail>) {
        let Some(detail) = detail.filter(|c| c.state.running && c.restart_count > 0) else {
            self.by_id.remove(id);
            self.crashes.remove(id);
            return;
        };

        let state = &detail.state;
        if state.restarting && state.exit_code != 0 {
            let is_new = !self.follows(id);
            let (runs, exit) = self.crashes.entry(id.to_owned()).or_default();
            exit.code = state.exit_code;
            exit.is_out_of_memory = state.oom_killed;

            // The loop may have begun while no daemon was running.
            if is_new {
                for _ in (0..detail.restart_count).take(FAILURES) {
                    runs.record(state.finished_at.since(state.started_at));
                }
            }
        }

        let restarted = Restarted {
            container: Arc::new(Container::inspected(detail.clone())),
            is_waiting: state.restarting,
            crash: None,
        };
        self.by_id.insert(id.to_owned(), restarted);
    }

    /// Returns the IDs of the containers that need to be inspected after a list of the running
    /// ones. No event says that Docker has failed to restart a container.
    pub(super) fn to_inspect(&self, list: &[engine::Container]) -> Vec<String> {
        let mut ids: BTreeSet<_> = self.by_id.keys().chain(self.crashes.keys()).collect();
        for listed in list {
            if listed.state == "restarting" {
                ids.insert(&listed.id);
            } else if self
                .by_id
                .get(&listed.id)
                .is_some_and(|one| !one.is_waiting)
            {
                ids.remove(&listed.id);
            }
        }
        ids.into_iter().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use serde_json::json;

    use super::*;

    /// Plays the events of the container `db`.
    #[derive(Default)]
    struct Script {
        restarts: Restarts,
        containers: Containers,
        seconds: u64,
    }

    impl Script {
        fn now(&self) -> Timestamp {
            Timestamp(Some(UNIX_EPOCH + Duration::from_secs(self.seconds)))
        }

        fn inspect(&mut self, status: &str, restart_count: u32) {
            let state = json!({
                "Running": status != "exited",
                "Restarting": status == "restarting",
                "ExitCode": u8::from(status != "running"),
            });
            let detail = json!({"State": state, "RestartCount": restart_count});
            let mut detail: ContainerDetail = serde_json::from_value(detail).unwrap();
            detail.state.started_at = self.now();
            self.restarts.handle_inspected("db", Some(&detail));
            self.containers.handle_inspected("db", Some(detail));
        }

        /// Lets the container exit after some time, and restarts it.
        fn run(&mut self, seconds: u64, exit_code: &str) {
            self.seconds += seconds;
            let event = json!({"Actor": {"Attributes": {"exitCode": exit_code}}});
            let (event, now) = (serde_json::from_value(event).unwrap(), self.now());
            self.restarts
                .handle_exit("db", &event, &self.containers, now);
            self.inspect("running", 1);
        }

        /// Returns `None` if the container is not listed.
        fn is_crashing(&self) -> Option<bool> {
            let all = self.restarts.all(self.now());
            all.get("db").map(|restarted| restarted.crash.is_some())
        }
    }

    #[test]
    fn three_failures_are_a_crash_loop_until_a_longer_run() {
        for (seconds, exit_code, expected) in [(0, "1", true), (900, "137", true), (9, "0", false)]
        {
            let mut script = Script::default();
            script.inspect("running", 0);
            for _ in 0..FAILURES {
                assert_ne!(script.is_crashing(), Some(true));
                script.run(seconds, exit_code);
            }

            script.seconds += seconds;
            assert_eq!(
                script.is_crashing(),
                Some(expected),
                "{seconds} {exit_code}"
            );
            script.seconds += seconds + 30;
            assert_eq!(script.is_crashing(), Some(false));
        }
    }

    #[test]
    fn a_crash_loop_outlasts_the_daemon() {
        let mut script = Script::default();
        script.inspect("restarting", 50);

        script.restarts = Restarts::resume(script.restarts.crashes().clone());
        assert_eq!(script.restarts.to_inspect(&[]), ["db"]);
        script.inspect("running", 50);
        assert_eq!(script.is_crashing(), Some(true));
    }

    #[test]
    fn a_stop_or_a_manual_restart_ends_a_crash_loop_at_once() {
        for (status, restart_count) in [("exited", 50), ("running", 0)] {
            let mut script = Script::default();
            script.inspect("restarting", 50);
            script.inspect(status, restart_count);
            assert_eq!(script.is_crashing(), None, "{status}");
        }
    }

    #[test]
    fn a_list_reveals_what_no_event_has_told() {
        let mut script = Script::default();
        script.inspect("running", 1);

        let list = json!([{"Id": "a", "State": "restarting"}, {"Id": "db", "State": "running"}]);
        let list: Vec<_> = serde_json::from_value(list).unwrap();
        assert_eq!(script.restarts.to_inspect(&list), ["a"]);
        assert_eq!(script.restarts.to_inspect(&[]), ["db"]);
    }
}
