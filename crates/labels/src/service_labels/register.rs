//! The policies of swarm services, as a sans-IO state machine.
//!
//! # Invariant
//!
//! A task has the policy of the latest valid labels that its host has seen for its service, in
//! whatever order and however often they arrive. A host never returns to earlier ones, and never
//! takes the absence of news for the absence of a policy.
//!
//! Each service has a [`Register`], whose fields only grow, so merging is a join as in a state-based
//! CRDT. Every manager publishes those of all services, including the ones without a policy.

use std::collections::{BTreeMap, BTreeSet};
use std::time::UNIX_EPOCH;

use serde::{Deserialize, Serialize};
use weave_common::labels::LabelMap;
use weave_docker::engine::Service;
use weave_docker::task_store::Task;
use weave_policy::{ALLOW, AUDIT, ServicePolicy, ServicePolicyError};

/// The registers by service ID.
pub(super) type Registers = BTreeMap<String, Register>;

/// What is known about the policy of one service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Register {
    /// The service's name, which never changes.
    pub name: String,
    /// The latest revision of the service.
    pub latest: Revision,
    /// The stamp of the latest revision with valid labels, and their policy.
    pub valid: Option<(u64, ServicePolicy)>,
    /// Whether the service has had a revision that did not restrict its clients.
    pub was_open: bool,
}

/// One state of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Revision {
    /// Orders the revisions, as a hybrid logical clock in nanoseconds. The index alone would not do,
    /// because it goes back when a swarm is restored from a backup.
    pub stamp: u64,
    /// The Raft index, which relates the revision to a task.
    pub index: u64,
}

/// What a task gets from its service.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Assigned {
    /// The policy to apply.
    pub policy: ServicePolicy,
    /// Whether the task must not start with a gap in that policy. A label that was added to a running
    /// service never stops its tasks.
    pub is_strict: bool,
}

/// Parses the policy of a service that a manager has listed.
///
/// # Errors
/// Fails if its labels are malformed.
pub fn policy_of(service: &Service) -> Result<ServicePolicy, ServicePolicyError> {
    let of_containers = service.spec.task_template.container_spec.labels.get(ALLOW);
    ServicePolicy::parse(&service.spec.labels, of_containers.map(String::as_str))
}

/// Returns whether a service with these labels has a policy, or is meant to have one.
pub(super) fn mentions_policy(labels: &LabelMap) -> bool {
    labels.contains_key(ALLOW) || labels.contains_key(AUDIT)
}

impl Register {
    /// Returns the register for a listed service, given the one that is `known` so far.
    fn listed(service: &Service, known: Option<&Self>) -> Self {
        let time = service.updated_at.0.unwrap_or(UNIX_EPOCH);
        let nanoseconds = time.duration_since(UNIX_EPOCH).unwrap_or_default();
        let mut latest = Revision {
            stamp: u64::try_from(nanoseconds.as_nanos()).unwrap_or(u64::MAX),
            index: service.version.index,
        };

        // A new leader's clock may be behind that of the previous one.
        if let Some(known) = known
            && known.latest.index < latest.index
        {
            latest.stamp = latest.stamp.max(known.latest.stamp.saturating_add(1));
        }

        let policy = policy_of(service).ok();
        Self {
            name: service.spec.name.clone(),
            latest,
            was_open: policy.as_ref().is_some_and(|one| !one.is_enforced()),
            valid: policy.map(|policy| (latest.stamp, policy)),
        }
    }

    fn merge(&mut self, other: Self) {
        let stamp = |register: &Self| register.valid.as_ref().map(|(stamp, _)| *stamp);
        let is_later = other.latest > self.latest;
        self.latest = self.latest.max(other.latest);
        self.was_open |= other.was_open;
        if stamp(&other) > stamp(self) || (is_later && stamp(&other) == stamp(self)) {
            self.valid = other.valid;
        }
    }

    /// Returns the policy of the latest revision, unless that is malformed.
    fn current(&self) -> Option<&ServicePolicy> {
        let (stamp, policy) = self.valid.as_ref()?;
        (*stamp == self.latest.stamp).then_some(policy)
    }

    /// Returns whether the service's tasks get anything from it.
    pub(super) fn has_policy(&self) -> bool {
        self.current() != Some(&ServicePolicy::default())
    }
}

/// The registers that one host knows.
#[derive(Debug, Default)]
pub(super) struct Table {
    registers: Registers,
}

impl Table {
    /// Resumes with the registers that the previous daemon has [stored](Self::to_store).
    pub(super) fn new(registers: Registers) -> Self {
        Self { registers }
    }

    pub(super) fn registers(&self) -> &Registers {
        &self.registers
    }

    /// Merges a register from a manager. Returns whether it was news.
    pub(super) fn handle_register(&mut self, id: &str, register: Register) -> bool {
        let Some(known) = self.registers.get_mut(id) else {
            self.registers.insert(id.to_owned(), register);
            return true;
        };

        let before = known.clone();
        known.merge(register);
        *known != before
    }

    /// Merges a service that this host's Engine has just read from the leader. Returns whether it
    /// was news.
    pub(super) fn handle_listed(&mut self, service: &Service) -> bool {
        let register = Register::listed(service, self.registers.get(&service.id));
        self.handle_register(&service.id, register)
    }

    /// Forgets all services but these.
    pub(super) fn retain(&mut self, ids: &BTreeSet<&str>) {
        self.registers.retain(|id, _| ids.contains(id.as_str()));
    }

    /// Returns the registers that must survive a reboot. One without a policy matters only if it
    /// overrides the labels with which one of the local `tasks` was created.
    pub(super) fn to_store<'a>(&self, tasks: impl Iterator<Item = &'a Task>) -> Registers {
        let labelled = tasks.filter(|task| mentions_policy(&task.service_labels));
        let overridden = BTreeSet::from_iter(labelled.map(|task| &task.service_id));

        let mut registers = Registers::new();
        for (id, register) in &self.registers {
            if register.has_policy() || overridden.contains(id) {
                registers.insert(id.clone(), register.clone());
            }
        }
        registers
    }

    /// Returns what a task of the service with this ID gets, or `None` if nothing is known.
    ///
    /// A stored `task` has the labels that its service had when it was created, so it is protected
    /// before any record has arrived.
    pub(super) fn assigned(&self, service: &str, task: Option<&Task>) -> Option<Assigned> {
        let register = self.registers.get(service);
        let of_task = || ServicePolicy::parse(&task?.service_labels, None).ok();
        let last_valid = register.and_then(|one| Some(one.valid.as_ref()?.1.clone()));

        // A task has the index of the revision that its service's configuration has replaced.
        let is_current = |one: &&Register| task.is_none_or(|t| t.spec_version < one.latest.index);
        let (current, earlier) = match register.filter(is_current) {
            Some(register) => (register.current().cloned(), last_valid.or_else(of_task)),
            None if task.is_some() => (of_task(), last_valid),
            None => return None,
        };

        if let Some(policy) = current {
            let was_open = register.is_some_and(|one| one.was_open);
            let is_strict = policy.is_enforced() && !was_open;
            return Some(Assigned { policy, is_strict });
        }

        let earlier = earlier.filter(|one| one.allow.is_some() || one.audit == Some(true));
        Some(Assigned {
            policy: earlier.unwrap_or(ServicePolicy::CLOSED),
            is_strict: false,
        })
    }
}
