//! Tunnel cryptography: handshake, key rotation, packet encryption and replay protection.

pub(crate) mod cipher;
pub(crate) mod handshake;
pub(crate) mod key_rotation;
mod lifetime;
pub(crate) mod replay;
pub(crate) mod seal;
