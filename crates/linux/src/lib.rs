//! Linux kernel interfaces: namespaces, netlink, nftables, offloads and sockets.
//!
//! This is the only crate that may use `unsafe`.
//!
//! Each module wraps one interface. Start with [`netns`], since most calls act on the calling
//! thread's network namespace, and then read [`netlink`] or [`nftables`].

pub mod activity;
mod address;
pub mod arrival;
pub mod bind_mount;
pub mod cgroup;
pub mod clock;
pub mod conntrack;
pub mod dockerd_mounts;
pub mod dockerd_process;
pub mod fd_store;
pub mod fdb;
pub mod file_writes;
pub mod igmp;
pub mod interfaces;
pub mod ip_version;
pub mod kernel_version;
pub mod large_frames;
pub mod link;
pub mod link_cache;
pub mod listeners;
pub mod mdb;
pub mod memory;
pub mod mount_namespace;
pub mod neighbour;
pub mod netlink;
pub mod netns;
mod nfnetlink;
pub mod nftables;
pub mod notifications;
pub mod notify;
pub mod offload;
pub mod open_files;
pub mod packet;
pub mod port;
pub mod privileges;
pub mod process_exit;
mod processes;
pub mod route;
pub mod routing;
pub mod shortage;
pub mod steering;
pub mod sysctl;
pub mod tap;
pub mod tcp;
#[cfg(any(test, feature = "test-utils"))]
pub mod testing;
pub mod time_slice;
pub mod transparent;
pub mod udp;
pub mod user_namespace;
