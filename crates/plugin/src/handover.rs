//! Decides whether a task waits for the container that has its fixed address.
//!
//! Every failed start uses up one of the service's restart attempts. But Docker connects no other
//! container to the network on this host while a task waits (libnetwork, `Network.CreateEndpoint`),
//! so it waits long only for a container that is on its way out.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::net::Ipv4Addr;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use weave_common::swarm::{TaskState, is_same_slot};
use weave_common::types::{NetworkId, PeerId};
use weave_network::AddressUser;
use weave_services::{Certainty, Services};

/// How long a task waits for a container to stop. Docker abandons the call after 30 s.
pub(super) const STOP_TIMEOUT: Duration = Duration::from_secs(25);

/// How long a task waits for news of a change. Swarm signals a task 2 s after it has begun to shut
/// it down (moby, `defaultGossipConvergeDelay`), and that has to be gossiped.
pub(super) const NEWS_TIMEOUT: Duration = Duration::from_secs(5);

/// How many tasks in a row wait in full for the same thing. Three times [`STOP_TIMEOUT`] outlast the
/// 70 s in which a leaked address is reclaimed.
const MAX_FULL_WAITS: u32 = 3;

/// How long further tasks wait. That is enough to tell whether Docker is starting them.
const BRIEF_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a failed wait is remembered. Rarer ones hardly hold Docker up.
const FAILURE_LIFETIME: Duration = Duration::from_secs(300);

/// The running tasks of all hosts.
pub trait SwarmTasks: Debug + Send + Sync {
    /// Returns the state of the task on `host` that has `address`.
    fn find(
        &self,
        host: PeerId,
        network: &NetworkId,
        address: Ipv4Addr,
    ) -> Option<(TaskState, Certainty)>;
}

impl SwarmTasks for Services {
    fn find(
        &self,
        host: PeerId,
        network: &NetworkId,
        address: Ipv4Addr,
    ) -> Option<(TaskState, Certainty)> {
        self.task_with_address(host, network, address)
    }
}

/// Why a container keeps an address that a new task asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rival {
    /// It is expected to stop.
    Leaving,
    /// It is the predecessor, which swarm stops only after the new task has started.
    AwaitsSuccessor,
    /// It is not the predecessor, and shows no sign of stopping.
    Running,
    /// It is not the predecessor, and its host may only be restarting its daemon.
    Unreachable,
}

impl Rival {
    /// Classifies `user`, whose `state` is known if it is a running task. Returns `None` if the task
    /// named `task` can take the address from it.
    pub(super) fn of(
        task: &str,
        starts_first: bool,
        user: &AddressUser,
        state: Option<(TaskState, Certainty)>,
    ) -> Option<Self> {
        let is_stopping = matches!(state, Some((TaskState::Stopping, _)));

        if user
            .container
            .as_ref()
            .is_some_and(|name| !is_same_slot(name, task))
        {
            if !user.is_reachable {
                return Some(Self::Unreachable);
            }
            if !is_stopping {
                return Some(Self::Running);
            }
        }

        // Swarm gives up the tasks of a node that is down, whatever the order of updates.
        let is_node_up = matches!(
            state,
            Some((_, Certainty::Confirmed | Certainty::Unreachable))
        );
        if starts_first && is_node_up && !is_stopping {
            return Some(Self::AwaitsSuccessor);
        }

        // Swarm stops a predecessor on an unreachable host when that host returns.
        user.is_reachable.then_some(Self::Leaving)
    }

    /// Returns how long the new task waits.
    pub(super) fn timeout(self) -> Duration {
        match self {
            Self::Leaving => STOP_TIMEOUT,
            Self::AwaitsSuccessor | Self::Running => NEWS_TIMEOUT,
            Self::Unreachable => Duration::ZERO,
        }
    }

    pub(super) fn remedy(self) -> &'static str {
        match self {
            Self::Leaving => {
                "it has not stopped in the time that Docker lets a task wait; shorten its \
                 stop_grace_period or leave max_attempts unset, and check that Docker runs there"
            }
            Self::AwaitsSuccessor => {
                "a task cannot start before its predecessor has stopped, so use \
                 `--update-order stop-first`"
            }
            Self::Running => {
                "stop that container or choose another address; several replicas need a range, and \
                 a global service must be restricted to one node"
            }
            Self::Unreachable => {
                "that host is unreachable; if it is permanently gone, run `weave remove` for it"
            }
        }
    }
}

/// The number of waits that have failed, and the time of the last, by cause.
///
/// Swarm retries without end. A container that never stops, as on a host whose Engine has died, would
/// otherwise keep the network blocked on this host.
#[derive(Debug, Default)]
pub struct FailedWaits(Mutex<BTreeMap<String, (u32, Instant)>>);

impl FailedWaits {
    /// Returns `usual`, or less if tasks keep waiting in vain for `cause` to go away.
    pub(super) fn limit(&self, cause: &str, usual: Duration, now: Instant) -> Duration {
        let mut failures = self.0.lock();
        failures.retain(|_, (_, last)| now < *last + FAILURE_LIFETIME);

        match failures.get(cause) {
            Some((count, _)) if *count >= MAX_FULL_WAITS => usual.min(BRIEF_TIMEOUT),
            _ => usual,
        }
    }

    pub(super) fn record(&self, cause: String, now: Instant) {
        let mut failures = self.0.lock();
        let (count, last) = failures.entry(cause).or_insert((0, now));
        *count = count.saturating_add(1);
        *last = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tasks_stop_waiting_for_a_container_that_never_stops() {
        let (waits, now) = (FailedWaits::default(), Instant::now());
        for _ in 0..MAX_FULL_WAITS {
            assert_eq!(waits.limit("stuck", STOP_TIMEOUT, now), STOP_TIMEOUT);
            waits.record("stuck".to_owned(), now);
        }
        assert_eq!(waits.limit("stuck", STOP_TIMEOUT, now), BRIEF_TIMEOUT);
        assert_eq!(waits.limit("other", STOP_TIMEOUT, now), STOP_TIMEOUT);

        let later = now + FAILURE_LIFETIME;
        assert_eq!(waits.limit("stuck", STOP_TIMEOUT, later), STOP_TIMEOUT);
    }

    #[test]
    fn a_task_waits_for_a_container_that_stops_and_replaces_one_that_swarm_has_given_up() {
        let running = Some((TaskState::Ready, Certainty::Confirmed));
        let stopping = Some((TaskState::Stopping, Certainty::Confirmed));
        let silent = Some((TaskState::Ready, Certainty::Unreachable));
        let down = Some((TaskState::Ready, Certainty::Abandoned));

        for (name, starts_first, state, expected) in [
            ("dns.1.old", false, running, Some(Rival::Leaving)),
            ("dns.1.old", false, silent, None),
            ("dns.1.old", true, running, Some(Rival::AwaitsSuccessor)),
            ("dns.1.old", true, silent, Some(Rival::AwaitsSuccessor)),
            ("dns.1.old", true, stopping, Some(Rival::Leaving)),
            ("dns.1.old", true, down, None),
            ("dns.2.old", false, running, Some(Rival::Running)),
            ("dns.2.old", false, down, Some(Rival::Unreachable)),
            ("other.1.old", false, stopping, Some(Rival::Leaving)),
            ("other.1.old", false, silent, Some(Rival::Unreachable)),
            ("standalone", false, None, Some(Rival::Running)),
        ] {
            let user = AddressUser {
                endpoint: None,
                container: Some(name.to_owned()),
                description: String::new(),
                peer: PeerId::from_bytes([1; 16]),
                host: String::new(),
                is_reachable: state != silent && state != down,
            };
            let rival = Rival::of("dns.1.new", starts_first, &user, state);
            assert_eq!(rival, expected, "{name}, {starts_first}, {state:?}");
        }
    }
}
