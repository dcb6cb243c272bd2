//! Packet processing: wire format, splitting, coalescing, fragmentation and ICMP errors.

pub(super) mod classifier;
mod fields;
pub(crate) mod fragment;
pub mod frame;
pub(crate) mod gro;
pub(crate) mod gso;
pub(crate) mod icmp;
pub(super) mod ip_fragment;
pub mod wire;
