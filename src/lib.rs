//! Multi-host container networking for Docker.
//!
//! This crate is the daemon and the `weave` command. It connects the libraries in `crates/` to
//! Docker and to the operator. Start reading at [`cli::main`] for a command, at `daemon/mod.rs` for
//! how the subsystems are connected, or at `crates/plugin` for a call from Docker.
//! `docs/development/architecture.md` lists all crates and modules.
//!
//! Protocols are sans-IO state machines: they take events and the current time, and return actions
//! and a deadline. Thin shells around them own the sockets, clocks, randomness and tasks.

pub mod cli;
mod control;
mod daemon;
mod guides;
mod locals;
mod password;
mod reconcile;
mod stages;
mod status;
mod subsystems;

/// The release and the commit of this build, such as `3.0.0+0c15458a`.
const VERSION: &str = env!("WEAVE_BUILD_VERSION");
