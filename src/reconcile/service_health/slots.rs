//! Judges a swarm service by its tasks, as a sans-IO state machine.
//!
//! A *slot* is the series of tasks for one replica, or for one node of a global service. Each slot
//! has its own grace period, because a long rolling update always has some slot without a task.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use weave_docker::crash_loop::FailedRuns;
use weave_docker::engine::{Service, Task, Timestamp};
use weave_health::{SwarmFault, SwarmFaultKind};

use super::causes;

/// How long a slot may lack a running task. Swarm's default restart delay is 5 seconds.
const GRACE: Duration = Duration::from_secs(30);

/// How long a deployment may take to pull its image and pass its first health check. This is the
/// default of `progressDeadlineSeconds` in Kubernetes.
const PROGRESS_DEADLINE: Duration = Duration::from_secs(600);

/// How long a task must run to fill a vacant slot. One that exits at once also runs briefly.
const MIN_RUN: Duration = Duration::from_secs(3);

/// The lifetime, including the restart delay, below which a task counts as never having served.
const FUTILE_TASK: Duration = Duration::from_secs(10);

/// The slots of one service.
#[derive(Debug, Default)]
pub(super) struct Slots {
    /// Since when each slot has lacked a task. Swarm's history may be too short to show that.
    vacant_since: BTreeMap<SlotId, Timestamp>,
    /// The start of the latest rolling update. Swarm forgets it at the next change, such as scaling.
    update_started_at: Timestamp,
    /// Whether the verdict can change without any announcement.
    pub is_unsettled: bool,
}

/// The number of a replica, or else the ID of a node.
type SlotId = (u64, String);

/// The tasks of a slot, oldest first, up to the one that serves or is meant to.
struct Slot<'a> {
    earlier: Vec<&'a Task>,
    current: &'a Task,
    is_running: bool,
}

impl Slots {
    /// Returns the fault of a service. `unavailable` has the IDs of the nodes that are down or drained.
    pub(super) fn judge(
        &mut self,
        service: &Service,
        tasks: &[Task],
        unavailable: &BTreeSet<String>,
        now: Timestamp,
    ) -> Option<SwarmFault> {
        self.update_started_at = self.update_started_at.max(service.update_status.started_at);
        let slots = slots(service, tasks, unavailable, self.update_started_at);
        let desired = match &service.spec.mode.replicated {
            Some(mode) => mode.replicas,
            None => slots.len() as u64,
        };

        let previous = std::mem::take(&mut self.vacant_since);
        let mut is_overdue = |id: &SlotId, changed_at: Timestamp| {
            let since = previous.get(id).copied().unwrap_or(changed_at);
            self.vacant_since.insert(id.clone(), since);
            now.since(since) >= GRACE
        };

        let (mut running, mut finished) = (0, 0);
        let (mut crashing, mut vacant) = (Vec::new(), Vec::new());
        for (id, slot) in &slots {
            let changed_at = slot.current.updated_at;
            let is_unproven = previous.contains_key(id) && now.since(changed_at) < MIN_RUN;
            if slot.keeps_failing(now) {
                crashing.push(slot);
            } else if slot.is_running && !is_unproven {
                running += 1;
            } else if slot.has_finished(service) {
                finished += 1;
            } else if slot.is_given_up()
                || (!slot.is_deploying(now) && is_overdue(id, slot.vacant_since(now)))
            {
                vacant.push(slot);
            }
        }

        // Swarm may have deleted all tasks of a slot, or kept those of one that is no longer needed.
        let lacks_slots = (slots.len() as u64) < desired && is_overdue(&SlotId::default(), now);
        let sound = (slots.len() - crashing.len() - vacant.len()) as u64;

        // Swarm creates no task for a node that does not qualify. A job may have finished on all.
        let is_nowhere = service.spec.mode.global.is_some()
            && slots.is_empty()
            && tasks.iter().all(|task| task.status.state != "complete");
        let lacks_nodes = is_nowhere && is_overdue(&SlotId::default(), now);

        // A slot that is no longer needed gets a new grace period if the service is scaled up
        // again. A global service without nodes also desires no task, but its period must go on.
        if running + finished >= desired && !is_nowhere {
            self.vacant_since.clear();
        }

        // Hosts do not publish a short-lived container, so nothing would announce its end.
        let is_young = |slot: &Slot| now.since(slot.current.updated_at) < GRACE;
        self.is_unsettled = running + finished < desired
            || slots.values().any(is_young)
            || (is_nowhere && !lacks_nodes);

        let (kind, error) = if sound < desired && !crashing.is_empty() {
            let error = last_error(crashing.iter().flat_map(|slot| slot.tasks()));
            (SwarmFaultKind::Crashing, error)
        } else if (sound < desired && !vacant.is_empty()) || lacks_slots {
            let error = last_error(vacant.iter().flat_map(|slot| slot.tasks()));
            let state = vacant.first().map(|slot| slot.describe());
            (SwarmFaultKind::MissingTasks, error.or(state))
        } else if lacks_nodes {
            (SwarmFaultKind::NoNodes, None)
        } else if desired > 0 && service.update_status.state.ends_with("paused") {
            (SwarmFaultKind::UpdatePaused, last_error(tasks.iter()))
        } else {
            return None;
        };

        Some(SwarmFault {
            kind,
            service: service.spec.name.clone(),
            running,
            desired,
            error: error.unwrap_or_default(),
        })
    }
}

impl<'a> Slot<'a> {
    fn new(
        mut tasks: Vec<&'a Task>,
        unavailable: &BTreeSet<String>,
        update_started_at: Timestamp,
    ) -> Option<Self> {
        // The tasks of a dead node keep the state that it last reported.
        let runs =
            |task: &Task| task.status.state == "running" && !unavailable.contains(&task.node_id);

        // With `start-first`, the old task serves while its successors fail.
        tasks.sort_by_key(|task| task.created_at);
        if let Some(index) = tasks.iter().rposition(|task| runs(task)) {
            tasks.truncate(index + 1);
        }

        // The failures of another version say nothing about this one. An update can also repair
        // tasks without changing them, as by switching to `stop-first`.
        let current = tasks.pop()?;
        let other_version = tasks
            .iter()
            .rposition(|task| task.spec != current.spec || ended_at(task) < update_started_at);
        Some(Self {
            earlier: tasks.split_off(other_version.map_or(0, |index| index + 1)),
            current,
            is_running: runs(current),
        })
    }

    /// Returns the current task and its predecessor.
    fn tasks(&self) -> impl Iterator<Item = &'a Task> + use<'a> {
        self.earlier
            .last()
            .copied()
            .into_iter()
            .chain([self.current])
    }

    /// Returns since when the slot has had no running task, as far as its history shows.
    fn vacant_since(&self, now: Timestamp) -> Timestamp {
        // Its node has just become unavailable, and swarm is about to replace it.
        if self.current.status.state == "running" {
            return now;
        }

        let is_futile = |task: &Task| {
            task.status.state == "rejected" || ended_at(task).since(task.created_at) < FUTILE_TASK
        };
        if self.current.is_terminal() && !is_futile(self.current) {
            return ended_at(self.current);
        }

        let futile = self.earlier.iter().rev().take_while(|task| is_futile(task));
        futile
            .last()
            .map_or(self.current.updated_at, |first| ended_at(first))
    }

    /// Returns whether the last task has failed for good. Swarm would have created its successor in
    /// the transaction that shut it down (swarmkit, `manager/orchestrator/restart`).
    fn is_given_up(&self) -> bool {
        has_failed(self.current) && self.current.desired_state == "shutdown"
    }

    fn keeps_failing(&self, now: Timestamp) -> bool {
        let mut runs = FailedRuns::default();
        for task in &self.earlier {
            if task.status.state == "failed" {
                runs.record(ended_at(task).since(task.created_at));
            } else {
                runs = FailedRuns::default();
            }
        }

        if self.is_running {
            return runs.is_loop(now.since(self.current.created_at));
        }
        runs.is_loop(Duration::ZERO)
    }

    /// Returns whether the slot is a job that has succeeded, and runs again much later or never.
    fn has_finished(&self, service: &Service) -> bool {
        let policy = &service.spec.task_template.restart_policy;
        if matches!(policy.condition.as_str(), "none" | "on-failure") {
            return self.current.status.state == "complete";
        }

        Duration::from_nanos(policy.delay) >= GRACE / 2
            && self.current.desired_state != "running"
            && !has_failed(self.current)
            && self.tasks().any(|task| task.status.state == "complete")
    }

    /// Returns whether a node is starting the task, and not because the previous one has exited.
    fn is_deploying(&self, now: Timestamp) -> bool {
        let has_exited = |task: &Task| has_failed(task) || task.status.state == "complete";
        let states = ["assigned", "accepted", "preparing", "ready", "starting"];

        states.contains(&self.current.status.state.as_str())
            && !self.tasks().any(has_exited)
            && now.since(self.current.created_at) < PROGRESS_DEADLINE
    }

    /// Explains a vacancy for which swarm has no error.
    fn describe(&self) -> String {
        if self.tasks().any(|task| task.status.state == "complete") {
            return "a task has exited with code 0".to_owned();
        }
        if self.current.status.state == "new" {
            return "a task is waiting for an address".to_owned();
        }
        format!("a task is in the state {}", self.current.status.state)
    }
}

/// Returns when a task ended. Swarm also updates a task whenever its node registers again.
fn ended_at(task: &Task) -> Timestamp {
    Timestamp(task.status.timestamp.0.or(task.updated_at.0))
}

/// Returns the slots that should have a task.
fn slots<'a>(
    service: &Service,
    tasks: &'a [Task],
    unavailable: &BTreeSet<String>,
    update_started_at: Timestamp,
) -> BTreeMap<SlotId, Slot<'a>> {
    let is_global = service.spec.mode.global.is_some();

    let mut by_slot = BTreeMap::<_, Vec<_>>::new();
    for task in tasks.iter().filter(|task| task.desired_state != "remove") {
        let node = if is_global { task.node_id.as_str() } else { "" };
        if !unavailable.contains(node) {
            by_slot
                .entry((task.slot, node.to_owned()))
                .or_default()
                .push(task);
        }
    }

    let changed_at = Timestamp(service.update_status.started_at.0.or(service.updated_at.0));
    let mut slots = BTreeMap::new();
    for (id, tasks) in by_slot {
        let Some(slot) = Slot::new(tasks, unavailable, update_started_at) else {
            continue;
        };

        // A global service keeps its history on the nodes that no longer meet its constraints.
        let has_given_up = slot.is_given_up() && slot.current.updated_at >= changed_at;
        if !is_global || slot.current.desired_state != "shutdown" || has_given_up {
            slots.insert(id, slot);
        }
    }
    slots
}

fn has_failed(task: &Task) -> bool {
    matches!(task.status.state.as_str(), "failed" | "rejected")
}

fn last_error<'a>(tasks: impl Iterator<Item = &'a Task>) -> Option<String> {
    let failed = tasks.filter(|task| !task.status.err.is_empty());
    let last = failed.max_by_key(|task| task.created_at)?;
    Some(causes::summarise(&last.status.err))
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use serde_json::{Value, from_value, json};

    use super::SwarmFaultKind::{Crashing, MissingTasks, NoNodes};
    use super::*;

    fn at(seconds: u64) -> Timestamp {
        Timestamp(Some(UNIX_EPOCH + Duration::from_secs(seconds)))
    }

    fn service(mode: Value, condition: &str) -> Service {
        let template = json!({"RestartPolicy": {"Condition": condition}});
        from_value(json!({"Spec": {"Mode": mode, "TaskTemplate": template}})).unwrap()
    }

    fn replicated(replicas: u64, condition: &str) -> Service {
        service(json!({"Replicated": {"Replicas": replicas}}), condition)
    }

    /// Returns the tasks of one slot on the node `n`. Each that has ended took 100 seconds.
    fn history(states: &str) -> Vec<Task> {
        let mut tasks = Vec::new();
        for (state, start) in states.split(' ').zip((0..).step_by(100)) {
            let task = json!({"Slot": 1, "NodeID": "n", "Status": {"State": state}});
            let mut task: Task = from_value(task).unwrap();
            (task.created_at, task.updated_at) = (at(start), at(start));
            if task.is_terminal() {
                task.updated_at = at(start + 100);
                task.desired_state = "shutdown".to_owned();
            }
            tasks.push(task);
        }
        tasks
    }

    fn judge(service: &Service, tasks: &[Task], now: u64) -> Option<SwarmFaultKind> {
        let fault = Slots::default().judge(service, tasks, &BTreeSet::new(), at(now));
        fault.map(|fault| fault.kind)
    }

    #[test]
    fn the_history_of_a_slot_decides() {
        for (states, condition, now, expected) in [
            ("pending", "any", 29, None),
            ("pending", "any", 30, Some(MissingTasks)),
            ("shutdown starting", "any", 699, None),
            ("shutdown starting", "any", 700, Some(MissingTasks)),
            ("failed starting", "any", 130, Some(MissingTasks)),
            ("failed running", "any", 130, None),
            ("failed failed failed running", "any", 499, Some(Crashing)),
            ("failed failed failed running", "any", 500, None),
            ("running failed failed failed ready", "any", 999, None),
            ("failed failed", "on-failure", 200, Some(MissingTasks)),
            ("failed complete", "on-failure", 999, None),
        ] {
            let tasks = history(states);
            assert_eq!(
                judge(&replicated(1, condition), &tasks, now),
                expected,
                "{states} {now}"
            );
            assert_eq!(judge(&replicated(0, condition), &tasks, now), None);
        }
    }

    #[test]
    fn a_task_that_has_just_started_is_checked_again() {
        let (mut slots, service) = (Slots::default(), replicated(1, "any"));
        for (now, is_unsettled) in [(1, true), (30, false)] {
            slots.judge(&service, &history("running"), &BTreeSet::new(), at(now));
            assert_eq!(slots.is_unsettled, is_unsettled);
        }
    }

    #[test]
    fn the_time_at_zero_replicas_is_no_vacancy() {
        for states in ["shutdown running", "shutdown pending"] {
            let mut slots = Slots::default();
            let unavailable = BTreeSet::new();
            let mut tasks = history(states);
            slots.judge(&replicated(0, "any"), &tasks[..1], &unavailable, at(100));

            tasks[1].created_at = at(200);
            tasks[1].updated_at = at(200);
            let fault = slots.judge(&replicated(1, "any"), &tasks, &unavailable, at(201));
            assert_eq!(fault, None, "{states}");
        }
    }

    #[test]
    fn old_crashes_stay_over_when_their_node_registers_again() {
        let mut tasks = history("failed failed failed running");
        for task in &mut tasks {
            task.status.timestamp = task.updated_at;
            task.updated_at = at(1000);
        }
        assert_eq!(judge(&replicated(1, "any"), &tasks, 1001), None);
    }

    #[test]
    fn an_update_ends_a_crash_loop() {
        let mut tasks = history("failed failed failed running");
        tasks[3].spec = json!({"ForceUpdate": 1}).into();
        assert_eq!(judge(&replicated(1, "any"), &tasks, 301), None);
    }

    #[test]
    fn an_update_of_the_order_ends_a_crash_loop() {
        let tasks = history("failed failed failed running");
        let mut slots = Slots::default();
        let mut service = replicated(1, "any");

        // Scaling clears the status of the update.
        let scaled = Timestamp(None);
        for (started_at, expected) in [(at(0), Some(Crashing)), (at(301), None), (scaled, None)] {
            service.update_status.started_at = started_at;
            let fault = slots.judge(&service, &tasks, &BTreeSet::new(), at(305));
            assert_eq!(fault.map(|fault| fault.kind), expected);
        }
    }

    #[test]
    fn a_global_service_needs_no_task_on_a_node_that_it_has_left() {
        let global = service(json!({"Global": {}}), "any");
        assert_eq!(judge(&global, &history("shutdown"), 999), None);
        assert_eq!(judge(&global, &history("failed"), 999), Some(MissingTasks));
    }

    #[test]
    fn a_global_service_needs_a_node_unless_it_has_finished() {
        let global = service(json!({"Global": {}}), "on-failure");
        for (tasks, expected) in [
            (Vec::new(), Some(NoNodes)),
            (history("shutdown"), Some(NoNodes)),
            (history("complete"), None),
        ] {
            let mut slots = Slots::default();
            assert_eq!(
                slots.judge(&global, &tasks, &BTreeSet::new(), at(200)),
                None
            );
            assert_eq!(slots.is_unsettled, expected.is_some());

            let fault = slots.judge(&global, &tasks, &BTreeSet::new(), at(230));
            assert_eq!(fault.map(|fault| fault.kind), expected);
            assert!(!slots.is_unsettled);
        }
    }

    #[test]
    fn a_task_on_a_dead_node_does_not_run() {
        let (tasks, down) = (history("running pending"), ["n".to_owned()].into());
        let fault = Slots::default().judge(&replicated(1, "any"), &tasks, &down, at(999));
        assert_eq!(fault.unwrap().running, 0);

        // The grace period has not begun with the task's start.
        let fault = Slots::default().judge(&replicated(1, "any"), &tasks[..1], &down, at(999));
        assert_eq!(fault, None);
    }

    #[test]
    fn a_vacancy_is_noticed_without_any_history() {
        let (mut slots, service) = (Slots::default(), replicated(1, "any"));
        let mut fault_at = |now| slots.judge(&service, &[], &BTreeSet::new(), at(now));
        assert!(fault_at(0).is_none() && fault_at(30).is_some());
    }
}
