//! Multi-host container networking for Docker.
//!
//! The crate has six layers. A module never imports from a higher layer.
//!
//! | Layer | Modules | Responsibility |
//! |---|---|---|
//! | 6 | `main.rs` | Entry point |
//! | 5 | `cli`, `daemon`, `fuzz` (tests only) | Command line; wiring of the subsystems |
//! | 4 | `docker`, `control`, `attach` | Docker APIs; status; `weave attach` and `weave expose` |
//! | 3 | [`network`], `ipam`, `dns` | Segments, endpoints, IP addresses and names |
//! | 2 | [`mesh`], [`datapath`] | Peers and their records; packet forwarding |
//! | 1 | `linux`, `config`, [`resolver`], [`store`] | Kernel APIs, settings, DNS lookups, state |
//! | 1 | `http_client`, `http_server` | HTTP/1 |
//! | 1 | `gather`, [`lock`], [`task`], [`types`], [`warnings`] | Shared utilities and types |
//!
//! Protocols are sans-IO state machines: they take events and the current time, and return actions
//! and a deadline. Thin shells around them own the sockets, clocks, randomness and tasks.

#![deny(unsafe_code)]
#![warn(missing_docs, unreachable_pub)]

pub mod attach;
pub mod cli;
pub mod config;
pub mod control;
pub mod daemon;
pub mod datapath;
pub mod dns;
pub mod docker;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod gather;
mod http_client;
mod http_server;
pub mod ipam;
pub mod linux;
pub mod lock;
pub mod mesh;
pub mod network;
pub mod resolver;
#[cfg(test)]
#[path = "../tests/stopwatch/mod.rs"]
mod stopwatch;
pub mod store;
pub mod task;
pub mod types;
pub mod warnings;
