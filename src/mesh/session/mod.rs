//! One authenticated connection between two peers, from the first byte on.

pub(crate) mod admission;
pub(crate) mod connection;
pub mod credentials;
pub mod framing;
pub mod handshake;
pub mod identity;
pub(crate) mod listener;
pub(crate) mod membership;
pub(crate) mod refusal;
mod silence;
