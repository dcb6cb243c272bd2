//! The Docker Engine API client ([`engine`]), and a cache of the Engine's state that follows its
//! event stream ([`mirror`]).

pub mod address_pools;
pub mod data_root;
pub mod engine;
mod images;
pub(crate) mod json;
pub mod keys;
pub mod mirror;
pub mod workloads;
