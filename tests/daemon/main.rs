//! The daemon as a process, and the command as another: how fast it answers, what it keeps to itself,
//! whom it lets wait. As root, in network namespaces of their own.

mod process;
mod secrets;
mod service;
mod speed;
#[path = "../stopwatch/mod.rs"]
mod stopwatch;
mod strain;
