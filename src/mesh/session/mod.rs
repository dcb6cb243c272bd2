//! Sessions: authenticated, encrypted TCP connections between two peers.

pub(crate) mod admission;
pub(crate) mod connection;
pub mod credentials;
pub mod framing;
pub mod handshake;
pub mod identity;
mod keepalive;
pub(crate) mod listener;
pub(crate) mod membership;
pub(crate) mod refusal;
