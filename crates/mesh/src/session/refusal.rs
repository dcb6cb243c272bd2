//! The reasons why a session can fail to be established.

use std::fmt;

use thiserror::Error;

use crate::password::offer::Offer;

/// The reason why a session was not established. The messages are shown to operators.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum Refusal {
    /// The TCP connection failed or timed out.
    #[error("cannot connect: {0}")]
    Unreachable(String),
    /// The connection closed or timed out during the handshake.
    #[error("handshake failed: {0}")]
    Abandoned(String),
    /// The two hosts have different passwords.
    #[error(
        "the passwords differ: if both hosts should be in the mesh, launch one with the \
         WEAVE_PASSWORD that `weave password` prints on the other"
    )]
    PasswordMismatch,
    /// The mesh has replaced this host's password.
    #[error(
        "the mesh has replaced this host's password, which removed hosts may still know: replace \
         it wherever hosts are provisioned, with the one that `weave password` prints on a host of the mesh"
    )]
    PasswordReplacedHere,
    /// The mesh has replaced the remote host's password.
    #[error(
        "the remote host has a password that the mesh has replaced: if it should be in the mesh, \
         launch it with the WEAVE_PASSWORD that `weave password` prints here"
    )]
    PasswordReplacedThere,
    /// Only the remote host has a password.
    #[error(
        "the remote host requires a password or is in a swarm: set its WEAVE_PASSWORD on this host \
         too, or join its swarm if it has none"
    )]
    PasswordMissingHere,
    /// Only this host has a password.
    #[error("this host requires a password: set WEAVE_PASSWORD on the remote host too")]
    PasswordMissingThere,
    /// The hosts have exchanged their keys, and will have the same one in the next handshake.
    #[error("the hosts have just paired")]
    Paired(Offer),
    /// Only this host has invited the other.
    #[error(
        "this host is waiting to be admitted: run `weave connect` with its address or ID on a host \
         of that mesh, or launch it with the WEAVE_PASSWORD that `weave password` prints there"
    )]
    WaitingHere,
    /// Only the remote host has invited the other.
    #[error(
        "the remote host is new to this mesh, or was reset: if it is yours, admit it with `weave \
         connect` and its address"
    )]
    WaitingThere {
        /// The name that it claims.
        nickname: String,
    },
    /// Neither host has invited the other.
    #[error(
        "the remote host is not a member of this mesh: to pair the two hosts, run `weave connect` \
         on each with the address of the other"
    )]
    Stranger,
    /// The remote host has presented neither a key nor a swarm certificate.
    #[error(
        "the remote host presented no credentials: upgrade it if it runs an earlier version, or \
         else run `weave status` on it"
    )]
    OpenThere,
    /// Only this host is in a swarm, and no password is set.
    #[error(
        "the remote host presented no swarm certificate: join it to the swarm, run `weave status` \
         on it if it has already joined, or choose a WEAVE_PASSWORD for all hosts"
    )]
    OutsideSwarmThere,
    /// Only the remote host is in a swarm, and no password is set.
    #[error(
        "the remote host accepts only nodes of its swarm: join this host to the swarm, or choose \
         a WEAVE_PASSWORD for all hosts"
    )]
    OutsideSwarmHere,
    /// This host is in a swarm but cannot prove it.
    #[error("cannot prove this host's swarm membership: {0}")]
    SwarmUnproven(String),
    /// The remote host is in a swarm but cannot prove it.
    #[error(
        "the remote host cannot prove its swarm membership: run `weave status` on it for details"
    )]
    SwarmUnprovenThere,
    /// This host rejected the remote host's membership proof.
    #[error("the remote host is not a node of this swarm: {0}")]
    SwarmProof(String),
    /// The remote host rejected this host's membership proof, or this host has changed swarms.
    #[error("this host is not a node of the remote host's swarm")]
    AnotherSwarm,
    /// The remote host's node was removed from the swarm.
    #[error("the remote host was removed from the swarm")]
    RemovedThere,
    /// This host's node was removed from the swarm.
    #[error("this host was removed from the swarm: run `docker swarm leave --force`, then rejoin")]
    RemovedHere,
    /// `weave remove` has shut out the remote host.
    #[error("the remote host was removed from the mesh")]
    RemovedFromMeshThere,
    /// `weave remove` has shut out this host.
    #[error(
        "this host was removed from the mesh: to rejoin, run `weave reset --force`, and launch it \
         with the WEAVE_PASSWORD that `weave password` prints on a host of the mesh"
    )]
    RemovedFromMeshHere,
    /// Each host has a rotation of the password, and the two cannot be merged.
    #[error("the two hosts have conflicting removals: run `weave status` for details")]
    Diverged,
    /// The two hosts have no protocol version in common.
    #[error(
        "incompatible mesh protocol: this host supports {ours} and the remote host {theirs}; \
         upgrade the older host"
    )]
    VersionMismatch {
        /// The versions that this side supports.
        ours: VersionRange,
        /// The versions that the other side supports.
        theirs: VersionRange,
    },
    /// The daemon connected to itself.
    #[error("this address belongs to this host")]
    SelfConnection,
    /// The remote host violated the handshake protocol.
    #[error("mesh protocol error: {0}")]
    ProtocolError(String),
}

impl Refusal {
    /// Returns the penalty to charge to the remote address.
    pub(crate) fn penalty(&self) -> Penalty {
        match self {
            Self::Unreachable(_) | Self::Abandoned(_) | Self::SelfConnection => Penalty::None,
            Self::PasswordMismatch
            | Self::PasswordReplacedHere
            | Self::PasswordReplacedThere
            | Self::PasswordMissingHere
            | Self::PasswordMissingThere
            | Self::ProtocolError(_) => Penalty::AuthFailure,
            // A generated key cannot be guessed.
            Self::Paired(_)
            | Self::WaitingHere
            | Self::WaitingThere { .. }
            | Self::Stranger
            | Self::OpenThere
            | Self::VersionMismatch { .. }
            | Self::OutsideSwarmThere
            | Self::OutsideSwarmHere
            | Self::SwarmUnproven(_)
            | Self::SwarmUnprovenThere
            | Self::SwarmProof(_)
            | Self::AnotherSwarm
            | Self::RemovedThere
            | Self::RemovedHere
            | Self::RemovedFromMeshThere
            | Self::RemovedFromMeshHere
            | Self::Diverged => Penalty::NonMember,
        }
    }

    /// Returns whether the refusal would be resolved by one host joining the other's swarm.
    pub(crate) fn is_resolved_by_joining(&self) -> bool {
        matches!(
            self,
            Self::OutsideSwarmThere | Self::OutsideSwarmHere | Self::SwarmUnproven(_)
        )
    }

    /// Returns whether the refusal shows that the two hosts are not members of the same mesh, and
    /// are not about to be.
    pub(crate) fn ends_membership(&self) -> bool {
        self.is_about_password()
            || self.is_about_pairing()
            || matches!(
                self,
                Self::SwarmProof(_)
                    | Self::AnotherSwarm
                    | Self::RemovedThere
                    | Self::RemovedHere
                    | Self::RemovedFromMeshHere
            )
    }

    /// Returns whether the hosts could pair, but one of them has not invited the other.
    pub(crate) fn is_about_pairing(&self) -> bool {
        matches!(
            self,
            Self::WaitingHere | Self::WaitingThere { .. } | Self::Stranger
        )
    }

    /// Returns whether the hosts have different passwords, or only one of them has a password.
    pub(crate) fn is_about_password(&self) -> bool {
        matches!(
            self,
            Self::PasswordMismatch
                | Self::PasswordReplacedHere
                | Self::PasswordReplacedThere
                | Self::PasswordMissingHere
                | Self::PasswordMissingThere
        )
    }

    /// Returns whether the refusal is an authentication or authorisation failure, as opposed to a
    /// transport or protocol error.
    pub(crate) fn is_auth_failure(&self) -> bool {
        !matches!(
            self,
            Self::Unreachable(_)
                | Self::Abandoned(_)
                | Self::Paired(_)
                | Self::SelfConnection
                | Self::VersionMismatch { .. }
                | Self::ProtocolError(_)
        )
    }

    pub(crate) fn abandoned(reason: impl ToString) -> Self {
        Self::Abandoned(reason.to_string())
    }

    pub(crate) fn protocol(what: impl Into<String>) -> Self {
        Self::ProtocolError(what.into())
    }

    /// Returns the code that represents this refusal on the wire.
    pub(crate) fn code(&self) -> u8 {
        match self {
            Self::PasswordMismatch => 1,
            Self::PasswordMissingHere => 2,
            Self::PasswordMissingThere => 3,
            Self::SelfConnection => 4,
            Self::OutsideSwarmThere => 5,
            Self::OutsideSwarmHere | Self::OpenThere => 6,
            Self::SwarmUnproven(_) => 7,
            Self::SwarmProof(_) => 8,
            Self::RemovedThere => 9,
            Self::RemovedFromMeshThere => 10,
            Self::PasswordReplacedThere => 11,
            // The remaining variants are either only ever received, or have no code of their own.
            _ => 0,
        }
    }

    /// Decodes the remote host's refusal code, translating it to this host's point of view.
    pub(crate) fn from_remote_code(code: u8) -> Self {
        match code {
            1 => Self::PasswordMismatch,
            2 => Self::PasswordMissingThere,
            3 => Self::PasswordMissingHere,
            4 => Self::SelfConnection,
            5 => Self::OutsideSwarmHere,
            6 => Self::OutsideSwarmThere,
            7 => Self::SwarmUnprovenThere,
            8 => Self::AnotherSwarm,
            9 => Self::RemovedHere,
            10 => Self::RemovedFromMeshHere,
            11 => Self::PasswordReplacedHere,
            _ => Self::protocol("the remote host refused the session without a known reason"),
        }
    }
}

/// The cost that the rate limiter charges to the source address of a failed handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Penalty {
    /// No cost.
    None,
    /// A low cost. The handshake used CPU time, but repeating it cannot gain access.
    NonMember,
    /// A high cost. The handshake may have been a password guess or a denial-of-service attempt.
    AuthFailure,
}

/// An inclusive range of protocol versions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VersionRange {
    /// The lowest version.
    pub min: u8,
    /// The highest version.
    pub max: u8,
}

impl VersionRange {
    /// Returns whether the two ranges have a version in common.
    pub(crate) fn overlaps(self, other: Self) -> bool {
        self.max.min(other.max) >= self.min.max(other.min)
    }
}

impl fmt::Display for VersionRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.min == self.max {
            write!(f, "version {}", self.max)
        } else {
            write!(f, "versions {} to {}", self.min, self.max)
        }
    }
}
