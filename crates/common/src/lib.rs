//! Types and helpers that several features share.

pub(crate) mod backoff;
pub mod forwarding;
#[cfg(test)]
pub(crate) mod golden;
pub(crate) mod http_client;
pub(crate) mod http_server;
pub(crate) mod json;
pub mod labels;
pub mod lookup;
pub(crate) mod nicknames;
pub mod port_range;
pub(crate) mod quota;
pub(crate) mod socket_file;
pub(crate) mod source_key;
pub(crate) mod spans;
pub mod store;
pub(crate) mod subnet;
pub(crate) mod suspects;
pub(crate) mod swarm;
pub mod task;
pub(crate) mod tick;
pub mod types;
pub mod warnings;
