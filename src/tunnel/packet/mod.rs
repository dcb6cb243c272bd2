//! Packet processing: wire format, segmentation, coalescing, fragmentation and ICMP errors.

pub(crate) mod flow;
pub mod fragment;
pub mod frame;
pub mod gro;
pub mod gso;
pub mod icmp;
pub mod ip_fragment;
pub mod wire;
