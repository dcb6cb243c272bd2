//! Types and helpers that several features share.
//!
//! Start with [`types`] for the identifiers that all crates use, [`store`] for state files, and
//! [`warnings`] for reporting a problem to the operator.

pub mod backoff;
pub mod cached_json;
pub mod changes;
pub mod docker_socket;
pub mod forwarding;
#[cfg(any(test, feature = "test-utils"))]
pub mod golden;
pub mod http_client;
pub mod http_server;
pub mod json;
pub mod labels;
pub mod lookup;
pub mod nicknames;
pub mod paths;
pub mod peer_address;
pub mod port_range;
pub mod quota;
#[cfg(feature = "schema")]
mod schema;
pub mod source_key;
pub mod stage;
pub mod store;
pub mod subnet;
pub mod suspects;
pub mod swarm;
pub mod task;
pub mod text;
pub mod throttle;
pub mod tick;
pub mod types;
pub mod warnings;
