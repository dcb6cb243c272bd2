//! Black-box tests of the daemon and the CLI: secrecy, readiness and behaviour under load.
//!
//! Each test runs in its own network namespace, which needs root.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod golden;
mod large_mesh;
mod overload;
mod process;
mod secrets;
mod service;
#[path = "../support/stopwatch.rs"]
mod stopwatch;
