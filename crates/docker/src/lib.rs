//! The Docker Engine API client ([`engine`]), and a cache of the Engine's state that follows its
//! event stream ([`mirror`]).
//!
//! This crate knows none of our features. Start reading at [`engine::Engine`] for a request, or at
//! [`mirror::Mirror`] for the cache.

// Serde takes paths as strings, so `read_from_docker!` cannot use `$crate`.
extern crate self as weave_docker;

pub mod abridge;
pub mod address_pools;
mod bolt;
pub mod container_config;
pub mod content_store;
pub mod crash_loop;
pub mod data_root;
pub mod engine;
pub mod json;
pub mod mirror;
pub mod ports;
pub mod runtime;
mod task_message;
pub mod task_store;
#[cfg(any(test, feature = "test-utils"))]
pub mod testing;
