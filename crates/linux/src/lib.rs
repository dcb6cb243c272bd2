//! Linux kernel interfaces: namespaces, netlink, nftables, TAP devices and sockets.
//!
//! These are the only modules that may use `unsafe`.

mod address;
pub(crate) mod arrival;
pub(crate) mod bind_mount;
pub(crate) mod cgroup;
pub(crate) mod clock;
pub(crate) mod conntrack;
pub(crate) mod dockerd_mounts;
pub(crate) mod fd_store;
pub mod fdb;
pub(crate) mod igmp;
pub mod interfaces;
pub mod ip_version;
pub mod link;
pub mod mdb;
pub mod memory;
pub mod mount_namespace;
pub mod netlink;
pub mod netns;
mod nfnetlink;
pub mod nftables;
pub(crate) mod notifications;
pub(crate) mod notify;
pub mod open_files;
pub mod packet;
pub(crate) mod port;
pub(crate) mod privileges;
mod processes;
pub mod route;
pub(crate) mod routing;
pub(crate) mod steering;
pub(crate) mod sysctl;
pub mod tap;
pub(crate) mod tcp;
pub(crate) mod time_slice;
pub(crate) mod transparent;
pub(crate) mod udp;
pub(crate) mod user_namespace;
