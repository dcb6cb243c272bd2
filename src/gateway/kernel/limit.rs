//! Limits the connections to each published port, so that its clients cannot fill a conntrack table
//! and thereby close the other ports.

use crate::linux::nftables::{Batch, Field, Key, Rule};
use crate::linux::sysctl;

/// The counter set of the packets that a limit has dropped, by destination socket.
pub(super) const OVER_LIMIT: &str = "over-limit";

/// Each count of a port's connections may reach this fraction of a table. In a gateway's table, a
/// port has up to six: from outside, from this host and from other hosts, in both versions of IP.
const TABLE_SHARES: u32 = 8;

/// The default of `nf_conntrack_max` on machines with more than 4 GB (Linux,
/// `nf_conntrack_init_start`).
const DEFAULT_TABLE_SIZE: u32 = 262_144;

/// For each new connection, the kernel looks up all those that it counts with it. Spreading them
/// over this many counts at random keeps that short. The first fills at about 85% of the limit.
const BUCKETS: u32 = 256;

/// Returns the number of connections that one port may have.
pub(in crate::gateway) fn connections_per_port() -> u32 {
    // The size is the same in all namespaces, and zero means that it has no limit.
    let size = sysctl::number("net/netfilter/nf_conntrack_max").filter(|size| *size != 0);
    size.unwrap_or(DEFAULT_TABLE_SIZE) / TABLE_SHARES
}

/// Adds the chain [`OVER_LIMIT`], which drops packets and counts them under `socket`.
pub(super) fn add_refusals(batch: &mut Batch, socket: &[Field]) {
    batch.add_counter_set(OVER_LIMIT, Field::key_type(socket));
    batch.add_chain(OVER_LIMIT);
    batch.add_rule(OVER_LIMIT, &Rule::new().count(socket, OVER_LIMIT));
    batch.add_rule(OVER_LIMIT, &Rule::new().count_and_drop());
}

/// Adds `set`, and returns a rule that refuses connections beyond `limit` for each value of `key`.
/// The rule belongs into a NAT chain, which sees each connection once.
pub(super) fn enforce(batch: &mut Batch, set: &str, key: &[Field], limit: u32) -> Rule {
    let key = [key, &[Field::random(BUCKETS)]].concat();
    batch.add_counter_set(set, Key::of(&key));
    Rule::new()
        .connections_over(&key, set, limit.div_ceil(BUCKETS))
        .goto(OVER_LIMIT)
}
