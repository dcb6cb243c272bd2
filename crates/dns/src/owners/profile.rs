//! Describes a container to the owners of names.

use std::collections::BTreeSet;

use crate::record::Role;

/// What decides whether a container may share its names with other hosts.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Profile {
    /// `PROJECT/SERVICE`, or the name of a swarm service outside any stack.
    pub service: Option<String>,
    /// The value of `--hostname`.
    pub hostname: String,
    /// The volumes and directories on this host that it can write to, as in `volume shop_data`.
    pub data: BTreeSet<String>,
    /// How it relates to its namesakes.
    pub duty: Duty,
}

/// How a container relates to its namesakes on other hosts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Duty {
    /// It shares its names only if it has no data.
    #[default]
    Ordinary,
    /// The user has declared that it can share them, whatever its data.
    Replica,
    /// It is a swarm task, and yields only a name that an operator has given to another service.
    Task,
    /// It is a job of `docker compose run`, which neither claims nor frees a name.
    OneOff,
    /// Its mounts are unknown, so it neither claims nor frees a name either.
    Unknown,
}

impl Profile {
    /// Returns the role that other hosts are told, unless the container stands by.
    pub(crate) fn role(&self) -> Role {
        match self.duty {
            Duty::Ordinary if !self.data.is_empty() => Role::Holder,
            Duty::Ordinary | Duty::Replica => Role::Replica,
            Duty::Task => Role::Task,
            Duty::OneOff | Duty::Unknown => Role::Bystander,
        }
    }
}
