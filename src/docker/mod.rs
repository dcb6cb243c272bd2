//! The Docker Engine API client ([`engine`]), and a cache of the Engine's state that follows its
//! event stream ([`mirror`]).

pub(crate) mod address_pools;
mod container_files;
pub(crate) mod data_root;
pub(crate) mod engine;
mod images;
pub(crate) mod json;
pub(crate) mod keys;
pub(crate) mod mirror;
pub(crate) mod runtime;
pub(crate) mod workloads;
