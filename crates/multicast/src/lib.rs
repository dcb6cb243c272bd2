//! Discovers which multicast groups the local containers listen to.
//!
//! The daemon acts as an IGMP and MLD querier for each segment, and reads the containers' reports
//! from the segment's bridge. [`weave_network`] advertises the result, and
//! other hosts then send this host only those groups.
//!
//! The bridge's own snooping stays off, so all containers on a host see every frame that reaches
//! it. Kernel snooping would need an IPv6 address on the bridge and firewall rules that slow down
//! unicast, and it disables itself when its table is full.
//!
//! - `packet` parses reports and builds queries.
//! - `querier` is the sans-IO state machine for one segment.
//! - `shell` connects the queriers to their bridges.
//!
//! Start reading at [`run`].

mod packet;
mod querier;
mod shell;

pub use self::shell::run;
