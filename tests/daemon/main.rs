//! Black-box tests of the daemon and the CLI: latency, secrecy, readiness and behaviour under load.
//!
//! Each test runs in its own network namespace, and is skipped unless run as root.

mod overload;
mod process;
mod secrets;
mod service;
mod speed;
#[path = "../stopwatch/mod.rs"]
mod stopwatch;
