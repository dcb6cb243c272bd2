//! Tunnel cryptography: handshake, key rotation, packet encryption and replay protection.

pub mod cipher;
pub mod handshake;
pub mod key_rotation;
pub mod replay;
pub mod seal;
