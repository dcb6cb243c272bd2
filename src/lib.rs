//! Multi-host container networking for Docker.
//!
//! Each feature has a top-level module. A module never imports from a higher layer.
//!
//! | Layer | Modules |
//! |---|---|
//! | Entry points | [`cli`], `daemon` |
//! | Interfaces | `control`, `status`, `reconcile`, `subsystems`, `proxy`, `attach`, `plugin`, `labels` |
//! | Features | `health`, [`dns`], [`ipam`], `gateway`, [`policy`], `services`, `sandbox`, `multicast`, [`transport`], [`network`] |
//! | Mechanisms | [`firewall`], [`datapath`], [`tunnel`], [`mesh`] |
//! | Base | `docker`, [`linux`], [`resolver`], [`config`], [`common`] |
//!
//! Protocols are sans-IO state machines: they take events and the current time, and return actions
//! and a deadline. Thin shells around them own the sockets, clocks, randomness and tasks.

#![deny(unsafe_code)]
#![warn(missing_docs, unreachable_pub, clippy::unwrap_used)]

mod attach;
pub mod cli;
pub mod common;
pub mod config;
mod control;
mod daemon;
pub mod datapath;
pub mod dns;
mod docker;
pub mod firewall;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod gateway;
mod health;
pub mod ipam;
mod labels;
pub mod linux;
pub mod mesh;
mod multicast;
pub mod network;
mod plugin;
pub mod policy;
mod proxy;
mod reconcile;
pub mod resolver;
mod sandbox;
mod services;
mod status;
mod subsystems;
pub mod transport;
pub mod tunnel;
