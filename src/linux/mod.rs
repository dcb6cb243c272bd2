//! Linux kernel interfaces: namespaces, netlink, nftables, TAP devices and sockets.
//!
//! These are the only modules that may use `unsafe`.

pub mod address;
pub mod bind_mount;
pub mod clock;
pub mod conntrack;
pub mod dockerd_mounts;
pub mod fdb;
pub mod input_probe;
pub mod interfaces;
pub mod link;
pub mod mdb;
pub mod membership;
pub mod memory;
pub mod mount_namespace;
pub mod netlink;
pub mod netns;
mod nfnetlink;
pub mod nftables;
pub mod notifications;
pub mod open_files;
pub mod packet;
pub mod port;
mod processes;
pub mod route;
pub mod sysctl;
pub mod tap;
pub mod tcp;
pub mod udp;
