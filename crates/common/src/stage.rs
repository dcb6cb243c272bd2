//! Whether a running container can serve, which all features that choose among replicas read.

use super::swarm::TaskState;

/// The stage of a running container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// The daemon has not found out yet whether it stands by. It keeps what it had from the last one.
    Unexamined,
    /// Its health check has not succeeded yet.
    Starting,
    /// It is a new task that Docker counts as ready, but whose server does not listen yet.
    WarmingUp,
    /// It should get new clients.
    Ready,
    /// It was ready, and is paused. Its kernel queues new connections until it resumes.
    Paused,
    /// Its health check is failing.
    Unhealthy,
    /// Another container has its names, because that has the data.
    StandingBy,
    /// It is a task whose Engine has died, so that swarm may have replaced it.
    Orphaned,
    /// It is a task that swarm is about to stop. It stands in for those that are not ready.
    Withdrawn,
    /// It has received its stop signal, or was withdrawn while it could not serve.
    Stopping,
    /// Its first process has ended, although Docker has not reported that yet.
    Ended,
}

impl Stage {
    /// Returns whether it should get new clients, by its names or otherwise.
    pub fn is_ready(self) -> bool {
        self == Self::Ready
    }

    /// Returns whether swarm or Docker is stopping it.
    pub fn is_stopping(self) -> bool {
        matches!(self, Self::Withdrawn | Self::Stopping)
    }

    /// Returns whether a task in this stage will never serve again.
    pub fn is_ending(self) -> bool {
        matches!(self, Self::Stopping | Self::Ended | Self::Unhealthy)
    }

    /// Returns whether a published port leads to it, or `None` if that stays as it was. A container
    /// that survives a restart of Docker repeats its first health check.
    pub fn serves_ports(self) -> Option<bool> {
        match self {
            Self::Unexamined | Self::Starting | Self::WarmingUp => None,
            Self::Orphaned => Some(true),
            stage => Some(stage.is_ready()),
        }
    }

    /// Returns whether a catalog lists it. That shows its health, as Docker's API does.
    pub fn is_listed(self) -> bool {
        !self.is_stopping() && !matches!(self, Self::WarmingUp | Self::StandingBy | Self::Ended)
    }

    /// Returns its state behind a virtual IP. The other nodes find out by themselves that a task is
    /// orphaned.
    pub fn task_state(self) -> TaskState {
        match self {
            Self::Ready | Self::Orphaned => TaskState::Ready,
            Self::Unexamined | Self::Starting | Self::WarmingUp => TaskState::Starting,
            Self::Paused => TaskState::Paused,
            Self::Unhealthy | Self::StandingBy | Self::Ended => TaskState::Unhealthy,
            Self::Withdrawn | Self::Stopping => TaskState::Stopping,
        }
    }

    /// Returns the stage of a container that is no task, given whether it stands by, if that is known.
    #[must_use]
    pub fn with_verdict(self, is_standby: Option<bool>) -> Self {
        match (self, is_standby) {
            (Self::Stopping | Self::Ended, _) | (_, Some(false)) => self,
            (_, Some(true)) => Self::StandingBy,
            (_, None) => Self::Unexamined,
        }
    }
}
