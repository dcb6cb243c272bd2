//! Limits the connections to each published port, so that its clients cannot fill a conntrack table
//! and thereby close the other ports.

use weave_linux::nftables::{Batch, Field, Key, Rule};
use weave_linux::sysctl;

/// The counter set of the packets that a limit has dropped, by destination socket.
pub(super) const OVER_LIMIT: &str = "over-limit";

/// The conntrack table's size is divided by this number to give a port's limit. Even with headroom,
/// each count stays below a sixth of the table. A gateway keeps up to six counts for a port: from
/// outside, from this host and from other hosts, for both IP versions.
const TABLE_SHARES: u32 = 9;

/// The default of `nf_conntrack_max` on machines with more than 4 GB (Linux,
/// `nf_conntrack_init_start`).
const DEFAULT_TABLE_SIZE: u32 = 262_144;

/// The minimum mean number of connections in a bucket when a port is at its limit. For each new
/// connection, the kernel walks all connections with the same key, so spreading them over random
/// buckets keeps the walk short.
const BUCKET_MEAN: u32 = 128;
const MAX_BUCKETS: u32 = 256;

/// The room in each bucket beyond its mean, in standard deviations. At the limit, about one new
/// connection in a million finds its bucket full.
const HEADROOM: u32 = 5;

/// Returns the number of connections that one port can always have.
pub(crate) fn connections_per_port() -> u32 {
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

/// Adds `set`, and returns a rule that admits at least `limit` connections for each value of `key`.
/// The rule belongs in a NAT chain, which sees each connection once.
pub(super) fn enforce(batch: &mut Batch, set: &str, key: &[Field], limit: u32) -> Rule {
    let (buckets, size) = buckets(limit);
    let key = [key, &[Field::random(buckets)]].concat();
    batch.add_counter_set(set, Key::of(&key));
    Rule::new()
        .connections_over(&key, set, size)
        .goto(OVER_LIMIT)
}

/// Returns the number of buckets, and the connections that each admits.
fn buckets(limit: u32) -> (u32, u32) {
    let buckets = (limit / BUCKET_MEAN).min(MAX_BUCKETS);
    if buckets <= 1 {
        return (1, limit);
    }

    // The counts have a Poisson distribution, whose variance is its mean.
    let mean = limit.div_ceil(buckets);
    (buckets, mean + HEADROOM * mean.isqrt())
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng};
    use rand_chacha::ChaCha8Rng;

    use super::*;

    #[test]
    fn a_port_gets_between_a_ninth_and_a_sixth_of_any_table() {
        let mut rng = ChaCha8Rng::seed_from_u64(1);
        for table in [
            1024,
            4096,
            7680,
            16_384,
            65_536,
            DEFAULT_TABLE_SIZE,
            2_000_000,
        ] {
            let limit = table / TABLE_SHARES;
            let (buckets, size) = buckets(limit);
            assert!(buckets * size <= table / 6, "{table}");

            let mut counts = vec![0; buckets as usize];
            for _ in 0..limit {
                counts[rng.random_range(0..buckets) as usize] += 1;
            }
            assert!(counts.iter().all(|count| *count <= size), "{table}");
        }
    }
}
