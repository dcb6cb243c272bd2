//! Paths to peers: the lookup table used for forwarding, and the prober that measures each path.

pub mod probe;
pub(crate) mod table;
