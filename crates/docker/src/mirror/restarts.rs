//! The containers that their restart policy has restarted, as a sans-IO state machine.
//!
//! A container that keeps crashing is rarely running, because Docker waits for up to a minute
//! before each restart. Docker's own count of restarts does not tell how recent they are, so the
//! crashes are counted from events.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::Container;
use crate::engine::{self, ContainerDetail, Event};

/// After how many crashes in a row a container counts as crashing.
const CRASH_LOOP: u32 = 3;

/// How long a container must run for its earlier crashes to be forgotten.
const STABLE_RUN: Duration = Duration::from_secs(30);

/// A container that is waiting for a restart, or is running after one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Restarted {
    /// The last known state of the container.
    pub container: Arc<Container>,
    /// Whether it has exited, and is waiting for its restart.
    pub is_waiting: bool,
    /// Whether it keeps exiting with an error soon after it starts.
    pub is_crashing: bool,
}

/// The restarted containers. One that is stopped, removed or restarted by hand is forgotten.
#[derive(Debug, Default)]
pub struct Restarts {
    by_id: BTreeMap<String, History>,
}

#[derive(Debug)]
struct History {
    container: Arc<Container>,
    /// The number of crashes in a row, up to the start of the current run.
    crashes: u32,
    /// `None` while the container is waiting for its restart.
    running_since: Option<Instant>,
}

impl Restarts {
    /// Returns the containers by ID.
    pub fn all(&self, now: Instant) -> BTreeMap<String, Restarted> {
        let mut all = BTreeMap::new();
        for (id, history) in &self.by_id {
            let restarted = Restarted {
                container: Arc::clone(&history.container),
                is_waiting: history.running_since.is_none(),
                is_crashing: history.recent_crashes(now) >= CRASH_LOOP,
            };
            all.insert(id.clone(), restarted);
        }
        all
    }

    /// Handles a container event. Returns whether the container needs to be inspected.
    pub(super) fn handle_event(&mut self, id: &str, event: &Event, now: Instant) -> bool {
        let Some(history) = self.by_id.get_mut(id) else {
            return false;
        };

        if event.action == "die" {
            let exit_code = event.actor.attributes.get("exitCode");
            if exit_code.is_some_and(|code| code == "0") {
                history.crashes = 0;
            } else {
                history.crashes = history.recent_crashes(now).saturating_add(1);
            }
            history.running_since = None;
        }
        true
    }

    /// Handles the result of an inspection; `None` if the container does not exist.
    pub(super) fn handle_inspected(
        &mut self,
        id: &str,
        detail: Option<&ContainerDetail>,
        now: Instant,
    ) {
        let Some(detail) = detail.filter(|c| c.state.running && c.restart_count > 0) else {
            self.by_id.remove(id);
            return;
        };

        let container = Arc::new(Container::inspected(detail.clone()));
        let history = self.by_id.entry(id.to_owned()).or_insert_with(|| {
            // The daemon may have started in the middle of a crash loop.
            let has_crashed = detail.state.restarting && detail.state.exit_code != 0;
            History {
                container: Arc::clone(&container),
                crashes: if has_crashed { detail.restart_count } else { 0 },
                running_since: None,
            }
        });

        history.container = container;
        history.crashes = history.recent_crashes(now);
        if detail.state.restarting {
            history.running_since = None;
        } else {
            history.running_since.get_or_insert(now);
        }
    }

    /// Returns the IDs of the containers that need to be inspected after a list of the running
    /// ones. No event says that Docker has failed to restart a container.
    pub(super) fn to_inspect(&self, list: &[engine::Container]) -> Vec<String> {
        let mut unsettled = BTreeMap::from_iter(&self.by_id);
        let mut ids = Vec::new();
        for listed in list {
            let history = unsettled.remove(&listed.id);
            let was_waiting = history.is_some_and(|history| history.running_since.is_none());
            if was_waiting || listed.state == "restarting" {
                ids.push(listed.id.clone());
            }
        }

        ids.extend(unsettled.into_keys().cloned());
        ids
    }
}

impl History {
    fn recent_crashes(&self, now: Instant) -> u32 {
        match self.running_since {
            Some(since) if now >= since + STABLE_RUN => 0,
            _ => self.crashes,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Plays the events of the container `db`.
    struct Script {
        restarts: Restarts,
        now: Instant,
    }

    impl Script {
        fn new() -> Self {
            Self {
                restarts: Restarts::default(),
                now: Instant::now(),
            }
        }

        fn inspect(&mut self, status: &str, restart_count: u32) {
            let state = json!({
                "Running": status != "exited",
                "Restarting": status == "restarting",
                "ExitCode": u8::from(status != "running"),
            });
            let detail = json!({"State": state, "RestartCount": restart_count});
            let detail = serde_json::from_value(detail).unwrap();
            self.restarts
                .handle_inspected("db", Some(&detail), self.now);
        }

        /// Lets the container run after a restart, and then exit.
        fn run(&mut self, time: Duration, exit_code: &str) {
            self.inspect("running", 1);
            self.now += time;

            let event = json!({"Action": "die", "Actor": {"Attributes": {"exitCode": exit_code}}});
            let event = serde_json::from_value(event).unwrap();
            assert!(self.restarts.handle_event("db", &event, self.now));
        }

        /// Returns `None` if the container is not listed.
        fn is_crashing(&self) -> Option<bool> {
            let all = self.restarts.all(self.now);
            all.get("db").map(|restarted| restarted.is_crashing)
        }
    }

    #[test]
    fn only_failures_soon_after_the_start_are_a_crash_loop() {
        for (time, exit_code, expected) in [
            (Duration::ZERO, "1", true),
            (STABLE_RUN / 2, "137", true),
            (STABLE_RUN, "1", false),
            (Duration::ZERO, "0", false),
        ] {
            let mut script = Script::new();
            for _ in 0..CRASH_LOOP {
                assert_ne!(script.is_crashing(), Some(true));
                script.run(time, exit_code);
            }
            assert_eq!(script.is_crashing(), Some(expected), "{time:?} {exit_code}");
        }
    }

    #[test]
    fn a_crash_loop_ends_with_a_stable_run() {
        let mut script = Script::new();
        script.inspect("restarting", 50);
        script.now += 2 * STABLE_RUN;
        script.inspect("running", 50);
        assert_eq!(script.is_crashing(), Some(true));

        script.now += STABLE_RUN;
        assert_eq!(script.is_crashing(), Some(false));
        script.run(Duration::ZERO, "1");
        assert_eq!(script.is_crashing(), Some(false));
    }

    #[test]
    fn a_stop_or_a_manual_restart_ends_a_crash_loop_at_once() {
        for (status, restart_count) in [("exited", 50), ("running", 0)] {
            let mut script = Script::new();
            script.inspect("restarting", 50);
            script.inspect(status, restart_count);
            assert_eq!(script.is_crashing(), None, "{status}");
        }
    }

    #[test]
    fn a_list_reveals_what_no_event_has_told() {
        let mut script = Script::new();
        script.inspect("running", 1);

        let list = json!([{"Id": "a", "State": "restarting"}, {"Id": "db", "State": "running"}]);
        let list: Vec<_> = serde_json::from_value(list).unwrap();
        assert_eq!(script.restarts.to_inspect(&list), ["a"]);
        assert_eq!(script.restarts.to_inspect(&[]), ["db"]);
    }
}
