//! Why calls of the Engine fail.

use ipnet::IpNet;
use thiserror::Error;

use super::calls::CALL_DEADLINE;
use crate::docker::engine::EngineError;
use crate::ipam::IpamError;
use crate::linux::interfaces::InterfaceAddress;
use crate::network::NetworkError;
use crate::types::{NetworkId, ParseError};

/// Why a call failed.
#[derive(Debug, Error)]
pub(super) enum CallError {
    /// This version knows no such method.
    #[error("there is no such method")]
    Unknown,
    /// The request has no contents.
    #[error(
        "docker has repeated this call without its contents, as it does when the plugin was restarted during the call: \
         try again"
    )]
    Emptied,
    /// The request is not JSON of the right form.
    #[error("the request cannot be read: {0}")]
    Request(#[from] serde_json::Error),
    /// The drivers were not ready in time.
    #[error("the daemon is still starting; try again")]
    Starting,
    /// The daemon is about to end.
    #[error("the daemon is shutting down")]
    Stopped,
    /// The network would get the scope from before the Engine joined or left a swarm.
    #[error(
        "this engine has just joined or left a swarm, and the plugin is restarting to change the \
         scope of new networks; try again in a few seconds, or see `weave status` if this persists"
    )]
    ScopeChanging,
    /// The answer took too long.
    #[error("no answer within {CALL_DEADLINE:?}")]
    Timeout,
    /// A field of the request is not what it should be.
    #[error("{field}: {source}")]
    Field {
        /// The name of the field in the request.
        field: &'static str,
        /// The expected value, and the one that came.
        source: ParseError,
    },
    /// The networks refused the call.
    #[error(transparent)]
    Network(#[from] NetworkError),
    /// The allocator refused the call.
    #[error(transparent)]
    Ipam(#[from] IpamError),
    /// The Engine did not tell its version.
    #[error(transparent)]
    Engine(#[from] EngineError),
    /// The network is not known, and its definition cannot be learned.
    #[error(
        "network {network} is not known on this host, and asking for its definition failed: \
         {source}; remove and create the network anew if this persists"
    )]
    Definition {
        /// The network's identifier.
        network: NetworkId,
        /// The error of Docker's API.
        source: EngineError,
    },
    /// Containers would have two interfaces on the same subnet.
    #[error(
        "the subnet {subnet} overlaps {} of this host's bridge {}, which docker's containers use: \
         choose another with --subnet",
        .bridge.net.trunc(), .bridge.interface
    )]
    OfBridge {
        /// The requested subnet.
        subnet: IpNet,
        /// The bridge that has the subnet already.
        bridge: InterfaceAddress,
    },
}

/// The error of a field that holds something else than expected.
pub(super) fn wrong(
    field: &'static str,
    expected: &'static str,
    got: impl Into<String>,
) -> CallError {
    in_field(field)(ParseError::new(expected, got))
}

pub(super) fn in_field(field: &'static str) -> impl FnOnce(ParseError) -> CallError {
    move |source| CallError::Field { field, source }
}
