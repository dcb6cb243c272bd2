//! Paths to peers: the lookup table used for forwarding, and the prober that measures each path.

pub(crate) mod downtime;
mod loss;
pub mod probe;
pub(super) mod table;
