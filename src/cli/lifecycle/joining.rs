//! Decides whether a launch has failed because the host has not joined the mesh.
//!
//! A host that is alone is normally not a failure, because hosts are launched in any order.

use std::time::Duration;

use thiserror::Error;

/// How long a launch waits for its peers, once the host has joined or a peer has rejected its
/// password. It exceeds the mesh's connect timeout of 3 s.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a host that is alone waits for a peer that has not answered yet.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);

/// The connectivity that the host must reach for a launch to succeed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Expectation {
    /// The host may stay alone, unless its password is the reason.
    MayBeAlone,
    /// The host must join within this time.
    Join(Duration),
    /// The host was connected until it got another password, and must connect again.
    Rejoin,
}

/// The state of the host's connections.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Progress {
    /// Whether the host is connected to another one.
    pub(super) has_joined: bool,
    /// Whether a peer has rejected the password.
    pub(super) is_rejected: bool,
    /// Whether a peer has shown that the mesh has replaced the password.
    pub(super) is_replaced: bool,
    /// Whether every peer has an outcome.
    pub(super) is_settled: bool,
}

/// The reason why the connections of a host count as a failure.
#[derive(Debug, PartialEq, Eq, Error)]
pub(super) enum NotJoined {
    #[error(
        "this host has not joined the mesh, because its password was rejected\n\
         launch it with the WEAVE_PASSWORD that `weave password` prints on a host of the mesh\n\
         the plugin is running with the new settings, and keeps trying"
    )]
    Rejected,
    #[error(
        "some hosts have rejected this host's password, so those that have admitted it may be \
         removed hosts\n\
         if the password was replaced, run `weave reset --force`, and launch with the one that \
         `weave password` prints on a host of the mesh; otherwise launch the other hosts with this one\n\
         the plugin is running with the new settings"
    )]
    PartlyRejected,
    #[error(
        "this host has not connected to any other within {}; see `weave status hosts`\n\
         the plugin is running with the new settings, and keeps trying",
        humantime::format_duration(*.0)
    )]
    TimedOut(Duration),
    #[error(
        "the new password would shut this host out of the mesh\n\
         to change the password on all hosts, run: weave password --change --stdin\n\
         to move this host to another mesh, run `weave stop` before `weave launch`"
    )]
    ShutOut,
    #[error(
        "the mesh has replaced this password, so only removed hosts would admit this host\n\
         replace it wherever hosts are provisioned, with the one that `weave password` prints on \
         a host of the mesh"
    )]
    Replaced,
}

impl Expectation {
    /// Returns whether to stop waiting for the peers after `elapsed`.
    pub(super) fn is_decided(self, progress: Progress, elapsed: Duration) -> bool {
        if progress.is_replaced {
            return true;
        }
        if progress.has_joined {
            return progress.is_settled || elapsed > REPORT_TIMEOUT;
        }

        match self {
            Self::Join(timeout) => elapsed > timeout,
            // A host that has the same password may yet connect to this one.
            _ if progress.is_rejected && progress.is_settled => elapsed > REPORT_TIMEOUT,
            Self::MayBeAlone if progress.is_settled => true,
            Self::MayBeAlone | Self::Rejoin => elapsed > ANSWER_TIMEOUT,
        }
    }

    /// Checks the state at the end of the wait, given whether the host was connected before the launch.
    pub(super) fn check(self, progress: Progress, was_connected: bool) -> Result<(), NotJoined> {
        match self {
            // With a replaced password, the peer that admitted this host may itself have been
            // removed.
            _ if progress.is_replaced => Err(NotJoined::Replaced),
            // Members recognise only some replaced passwords, so any rejection is suspect.
            _ if progress.has_joined && progress.is_rejected && !was_connected => {
                Err(NotJoined::PartlyRejected)
            }
            _ if progress.has_joined => Ok(()),
            Self::Rejoin => Err(NotJoined::ShutOut),
            _ if progress.is_rejected => Err(NotJoined::Rejected),
            Self::Join(timeout) => Err(NotJoined::TimedOut(timeout)),
            Self::MayBeAlone => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Expectation::{Join, MayBeAlone, Rejoin};
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    const ALONE: Progress = Progress {
        has_joined: false,
        is_rejected: false,
        is_replaced: false,
        is_settled: true,
    };
    const DIALLING: Progress = Progress {
        is_settled: false,
        ..ALONE
    };
    const REJECTED: Progress = Progress {
        is_rejected: true,
        ..ALONE
    };
    const JOINED: Progress = Progress {
        has_joined: true,
        ..REJECTED
    };
    const REPLACED: Progress = Progress {
        is_replaced: true,
        ..JOINED
    };

    #[test]
    fn being_alone_fails_only_with_a_reason() {
        for (expectation, progress, seconds, verdict) in [
            (MayBeAlone, ALONE, 0, Ok(())),
            (MayBeAlone, DIALLING, 16, Ok(())),
            (MayBeAlone, REJECTED, 6, Err(NotJoined::Rejected)),
            (MayBeAlone, JOINED, 0, Ok(())),
            (MayBeAlone, REPLACED, 0, Err(NotJoined::Replaced)),
            (Join(MINUTE), ALONE, 61, Err(NotJoined::TimedOut(MINUTE))),
            (Join(MINUTE), REJECTED, 61, Err(NotJoined::Rejected)),
            (Join(MINUTE), JOINED, 0, Ok(())),
            (Rejoin, ALONE, 16, Err(NotJoined::ShutOut)),
            (Rejoin, REJECTED, 6, Err(NotJoined::ShutOut)),
            (Rejoin, JOINED, 0, Ok(())),
        ] {
            let decided_at =
                (0..).find(|at| expectation.is_decided(progress, Duration::from_secs(*at)));
            assert_eq!(decided_at, Some(seconds), "{expectation:?} {progress:?}");
            assert_eq!(expectation.check(progress, true), verdict);
        }
    }

    #[test]
    fn a_newcomer_fails_if_any_peer_rejects_it() {
        let welcome = Progress {
            is_rejected: false,
            ..JOINED
        };
        assert_eq!(MayBeAlone.check(welcome, false), Ok(()));
        assert_eq!(
            MayBeAlone.check(JOINED, false),
            Err(NotJoined::PartlyRejected)
        );
    }
}
