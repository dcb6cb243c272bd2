//! Keeps the clients of one published port from filling a conntrack table, and thereby closing the
//! other ports.
//!
//! All ports share a *pool*, which is most of the table. Once that is full, each port can still use a
//! small *reserve* of its own. The host and each gateway have a table, and thus a pool. The rules are
//! in the family `inet`, so that both versions of IP count together.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weave_linux::ip_version::IpVersion;
use weave_linux::nftables::{
    Batch, ChainKind, Data, Element, Family, Field, Hook, Key, Rule, Verdict,
};
use weave_linux::sysctl;

use crate::label::PublishedPort;
use crate::layout::{Layout, Socket};

/// The default of `nf_conntrack_max` on machines with more than 4 GB (Linux,
/// `nf_conntrack_init_start`).
const DEFAULT_TABLE_SIZE: u32 = 262_144;

/// The pool, which leaves room for four full reserves and the host's own connections.
const POOL: Share = Share {
    per_mille: 850,
    bucket_size: 768,
};

/// A port's reserve. It also takes the connections whose bucket fills before the rest of the pool,
/// which is why the pool's buckets must be large.
const RESERVE: Share = Share {
    per_mille: 32,
    bucket_size: 128,
};

const POOL_CHAIN: &str = "pool";
const RESERVES_CHAIN: &str = "reserves";
const OVER_LIMIT_CHAIN: &str = "over-limit";

/// A part of a conntrack table.
struct Share {
    per_mille: u32,
    /// For each new connection, the kernel looks up all that it has counted under the same key.
    /// Dealing them into buckets of at least this size keeps that short.
    bucket_size: u32,
}

/// The destinations of the connections that use one port's reserve.
#[derive(Debug, PartialEq)]
pub(super) struct Reserve {
    port: PublishedPort,
    table_size: u32,
    frontends: BTreeSet<IpAddr>,
    arrivals: BTreeSet<Socket>,
}

/// Returns how many connections a conntrack table holds.
pub(crate) fn table_size() -> u32 {
    // The size is the same in all namespaces, and zero means that it has no limit.
    let size = sysctl::number("net/netfilter/nf_conntrack_max").filter(|size| *size != 0);
    size.unwrap_or(DEFAULT_TABLE_SIZE)
}

/// Returns the name of the counter set of the dropped packets, by destination socket.
pub(super) fn over_limit(version: IpVersion) -> String {
    name_for(OVER_LIMIT_CHAIN, version)
}

/// Adds the rules that all ports have in common, to a table of [`Family::Inet`]. They apply to the
/// connections that `is_request` matches, in a NAT chain, which sees each connection once.
pub(super) fn add_pool(
    batch: &mut Batch,
    (hook, priority): (Hook, i32),
    is_request: Rule,
    table_size: u32,
) {
    batch.add_chain(RESERVES_CHAIN);
    batch.add_chain(OVER_LIMIT_CHAIN);
    for version in IpVersion::BOTH {
        let is_version = version.packets_in_inet();
        let socket = version.destination_socket();

        for (map, key) in [("frontends", &socket[..1]), ("arrivals", &socket)] {
            let map = name_for(map, version);
            batch.add_verdict_map(&map, Field::key_type(key));
            batch.add_rule(RESERVES_CHAIN, &is_version.clone().dispatch(key, &map));
        }

        let counters = over_limit(version);
        batch.add_counter_set(&counters, Field::key_type(&socket));
        batch.add_rule(OVER_LIMIT_CHAIN, &is_version.count(&socket, &counters));
    }
    batch.add_rule(OVER_LIMIT_CHAIN, &Rule::new().count_and_drop());

    let is_full = POOL.add_count(batch, POOL_CHAIN, table_size);
    batch.add_base_chain(POOL_CHAIN, ChainKind::Nat, hook, priority);
    batch.add_rule(POOL_CHAIN, &is_request.and(&is_full).goto(RESERVES_CHAIN));
}

/// Returns the reserves of the host's table.
pub(super) fn host_reserves(
    layouts: &[Layout],
    table_size: u32,
) -> BTreeMap<PublishedPort, Reserve> {
    let mut reserves = BTreeMap::new();
    for frontend in layouts.iter().flat_map(Layout::open_frontends) {
        let reserve = Reserve::of(&mut reserves, frontend.port, table_size);
        for &link in frontend.links() {
            let address = frontend.slot.address_on(link, frontend.version);
            reserve.frontends.insert(address);
        }
    }
    reserves
}

/// Returns the reserves of a gateway's table, which also tracks the connections from other hosts.
pub(super) fn gateway_reserves(
    layout: &Layout,
    table_size: u32,
) -> BTreeMap<PublishedPort, Reserve> {
    let mut reserves = host_reserves(std::slice::from_ref(layout), table_size);
    for (socket, arrival) in &layout.arrivals {
        let reserve = Reserve::of(&mut reserves, arrival.port, table_size);
        reserve.arrivals.insert(*socket);
    }
    reserves
}

impl Reserve {
    fn of(
        all: &mut BTreeMap<PublishedPort, Self>,
        port: PublishedPort,
        table_size: u32,
    ) -> &mut Self {
        all.entry(port).or_insert_with(|| Self {
            port,
            table_size,
            frontends: BTreeSet::new(),
            arrivals: BTreeSet::new(),
        })
    }

    /// Adds the port's rules to a table that has a [pool](add_pool).
    pub(super) fn add_to(&self, batch: &mut Batch) {
        // `nft` could not load a name with the punctuation of an address.
        let is_punctuation = |character: char| !character.is_ascii_alphanumeric();
        let name = format!("reserve-{}", self.port).replace(is_punctuation, "-");

        batch.family = Family::Inet;
        let is_full = RESERVE.add_count(batch, &name, self.table_size);
        batch.add_chain(&name);
        batch.add_rule(&name, &is_full.goto(OVER_LIMIT_CHAIN));

        let goto = Data::Verdict(Verdict::Goto(name));
        for version in IpVersion::BOTH {
            let frontends = self.frontends.iter().filter(|own| version.has(**own));
            let frontends = frontends.map(|address| Element::address(*address).to(goto.clone()));
            batch.add_elements(&name_for("frontends", version), &Vec::from_iter(frontends));

            let arrivals = self.arrivals.iter().filter(|own| version.has(own.address));
            let arrivals = arrivals.map(|socket| socket.element().to(goto.clone()));
            batch.add_elements(&name_for("arrivals", version), &Vec::from_iter(arrivals));
        }
    }
}

impl Share {
    /// Adds `set`, and returns a rule that counts each connection there, and matches if the share is
    /// used up.
    fn add_count(&self, batch: &mut Batch, set: &str, table_size: u32) -> Rule {
        let (buckets, size) = self.buckets(table_size);
        let key = [Field::cycle(buckets)];
        batch.add_counter_set(set, Key::of(&key));
        Rule::new().connections_over(&key, set, size)
    }

    /// Returns the number of buckets, and the connections that each admits.
    fn buckets(&self, table_size: u32) -> (u32, u32) {
        let connections = (u64::from(table_size) * u64::from(self.per_mille) / 1000) as u32;
        // A counter set has room for this many keys.
        let buckets = (connections / self.bucket_size).clamp(1, u16::MAX.into());
        (buckets, connections / buckets)
    }
}

fn name_for(name: &str, version: IpVersion) -> String {
    match version {
        IpVersion::V4 => format!("{name}-ipv4"),
        IpVersion::V6 => format!("{name}-ipv6"),
    }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng};
    use rand_chacha::ChaCha8Rng;

    use super::*;

    const TABLE_SIZES: [u32; 5] = [1024, 4096, 7680, 65_536, DEFAULT_TABLE_SIZE];

    #[test]
    fn four_flooded_ports_leave_room_in_any_table() {
        for table_size in TABLE_SIZES.into_iter().chain([u32::MAX]) {
            let capacity = |share: Share| {
                let (buckets, size) = share.buckets(table_size);
                buckets * size
            };
            let used = capacity(POOL) + 4 * capacity(RESERVE);
            assert!(used <= table_size - table_size / 50, "{table_size}");
        }
    }

    #[test]
    fn one_port_can_keep_four_fifths_of_any_table_busy() {
        let mut rng = ChaCha8Rng::seed_from_u64(1);
        for table_size in TABLE_SIZES {
            let [(pool_buckets, pool_size), (reserve_buckets, reserve_size)] =
                [POOL, RESERVE].map(|share| share.buckets(table_size));
            let mut pool = vec![0; pool_buckets as usize];
            let mut reserve = vec![0; reserve_buckets as usize];

            // Each new connection replaces a random one, which fills the buckets least evenly.
            let mut open = Vec::<(usize, Option<usize>)>::new();
            let (attempts, mut spilled, mut dropped) = (table_size as usize * 5, 0, 0);
            for attempt in 0..attempts {
                if open.len() == table_size as usize * 4 / 5 {
                    let (shared, own) = open.swap_remove(rng.random_range(0..open.len()));
                    pool[shared] -= 1;
                    if let Some(own) = own {
                        reserve[own] -= 1;
                    }
                }

                let shared = attempt % pool.len();
                let own = (pool[shared] >= pool_size).then_some(spilled % reserve.len());
                if let Some(own) = own {
                    spilled += 1;
                    if reserve[own] == reserve_size {
                        dropped += 1;
                        continue;
                    }
                    reserve[own] += 1;
                }
                pool[shared] += 1;
                open.push((shared, own));
            }
            assert_eq!(dropped, 0, "{table_size}");
        }
    }
}
