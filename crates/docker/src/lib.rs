//! The Docker Engine API client ([`engine`]), and a cache of the Engine's state that follows its
//! event stream ([`mirror`]).

pub(crate) mod address_pools;

pub(crate) mod data_root;
pub(crate) mod engine;

pub(crate) mod json;

pub(crate) mod mirror;
pub(crate) mod runtime;
