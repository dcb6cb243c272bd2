//! The arguments and the results of the commands that move and free names.

use thiserror::Error;
use weave_common::lookup::Ambiguous;
use weave_common::types::PeerId;

/// A service or a container, on any host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Target {
    /// `PROJECT/SERVICE`, the name of a swarm service, or that of a container.
    pub name: String,
    /// The host, if the operator has named one.
    pub host: Option<PeerId>,
}

/// A name that a command has moved, given or freed.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Move {
    /// The service or container that has it now, or had it last.
    pub holder: String,
    /// Its host, unless the name follows it to any.
    pub host: Option<PeerId>,
    /// The name, without the domain.
    pub name: String,
}

/// The reason why a name cannot be moved or freed. Nothing has changed.
#[derive(Debug, Error, PartialEq, Eq)]
pub enum MoveError {
    /// The target is not known.
    #[error("no container or service {name} is running on this host or a reachable one; {hint}")]
    Unknown {
        /// The target.
        name: String,
        /// What the operator may have meant, or how to find that out.
        hint: String,
    },
    /// The host that was named has no container of a service that is in use elsewhere.
    #[error(
        "that host has no container of {0}, so its clients would get nothing; start it there first, \
         or stop it on its current host"
    )]
    NotThere(String),
    /// The host that was named is not reachable.
    #[error("cannot move a name to an unreachable host; see `weave status hosts`")]
    Unreachable,
    /// The target is on several hosts.
    #[error("{name} is on several hosts; name one of them")]
    SeveralHosts {
        /// The target.
        name: String,
        /// Its hosts.
        hosts: Vec<PeerId>,
    },
    /// The target stands for several services.
    #[error(transparent)]
    SeveralServices(#[from] Ambiguous),
    /// The owner would claim the name again at once.
    #[error("{0} still runs and has its data; stop it first, or move it with `weave dns-add`")]
    StillServed(String),
}

impl Target {
    /// Returns whether this is the name of a service, or of a container without one.
    pub(super) fn is(&self, holder: &str) -> bool {
        // Swarm joins the stack and the service with an underscore.
        holder == self.name || holder.replace('/', "_") == self.name
    }
}
