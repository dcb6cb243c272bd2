//! Simulates a large ring and measures the cost of allocating addresses on every peer.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use bytes::Bytes;
use ipnet::IpNet;
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use weave_common::types::PeerId;
use weave_ipam::allocator::{Action, Allocator};
use weave_ipam::clock::Reading;
use weave_ipam::state::State;
use weave_ipam::{Config, Init, MeshCommand};
use weave_mesh::gossip::message::{MAX_PAYLOAD, MAX_VALUE};

/// The measured cost of a ring.
pub(crate) struct Ring {
    peers: usize,
    addresses: usize,
    time: Duration,
    published: usize,
    stored: usize,
    memory: usize,
    largest: usize,
}

impl Ring {
    /// Returns whether each peer needs little more than 1 MB and all messages fit the mesh's size limit.
    pub(crate) fn within_bounds(&self) -> bool {
        self.stored < 1 << 20 && self.memory < 1_100_000 && self.largest <= MAX_PAYLOAD
    }
}

impl fmt::Display for Ring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} peers with {} addresses each after {:?}: {} bytes published per peer, records of \
             all peers {} bytes, largest message {} bytes, memory per peer {} bytes",
            self.peers,
            self.addresses,
            self.time,
            self.published,
            self.stored,
            self.largest,
            self.memory
        )
    }
}

fn resident_bytes() -> usize {
    let statm = std::fs::read_to_string("/proc/self/statm").unwrap();
    let pages: usize = statm.split(' ').nth(1).unwrap().parse().unwrap();
    pages * 4096
}

/// Runs `count` peers, nine of them voters, until each has allocated `each` addresses from a /12.
pub(crate) fn converge(count: usize, each: usize) -> Ring {
    let range: IpNet = "10.32.0.0/12".parse().unwrap();
    let id = |n: usize| PeerId::from_bytes((n as u128 + 1).to_be_bytes());
    let before = resident_bytes();
    let base = Instant::now();
    let mut allocators: Vec<Allocator> = (0..count)
        .map(|n| {
            let config = Config {
                init: if n < 9 {
                    Init::Consensus { expected: 9 }
                } else {
                    Init::Observer
                },
                ..Config::new(id(n), format!("host{n}"), range)
            };
            let rng = ChaCha8Rng::seed_from_u64(n as u64);
            let clock = Reading {
                time: Duration::ZERO,
                is_trusted: true,
                boot: 1,
                uptime: Duration::ZERO,
            };
            Allocator::new(config, State::new(id(n), range, 1), clock, rng, base)
        })
        .collect();
    for (n, allocator) in allocators.iter_mut().enumerate() {
        (0..count)
            .filter(|other| *other != n)
            .for_each(|other| allocator.handle_reachable(id(other), base));
    }
    let mut records: BTreeMap<(usize, Bytes), Bytes> = BTreeMap::new();
    let mut addresses: BTreeSet<IpAddr> = BTreeSet::new();
    let (mut sent, mut largest, mut requests) = (0, 0, 0);
    let mut time = Duration::ZERO;
    while addresses.len() < count * each {
        assert!(
            time < Duration::from_secs(60),
            "{} granted",
            addresses.len()
        );
        time += Duration::from_millis(50);
        let now = base + time;
        let mut updates: BTreeMap<(usize, Bytes), Bytes> = BTreeMap::new();
        let mut messages = Vec::new();
        for (n, allocator) in allocators.iter_mut().enumerate() {
            if allocator.state().ring_info.is_some() && requests < count * each {
                let first = allocator.state().active() == 0 && addresses.len() < count * each;
                for nth in 0..if first { each } else { 0 } {
                    requests += 1;
                    let container = format!("c{nth}");
                    allocator.at(now).allocate(requests as u64, container, None);
                }
            }
            if allocator.poll_timeout().0 <= now {
                allocator.handle_timeout(now);
            }
            while let Some(action) = allocator.poll_action() {
                match action {
                    Action::Mesh(MeshCommand::Publish(new)) => {
                        for (key, value) in new.iter() {
                            let (name, value) = (
                                (n, Bytes::copy_from_slice(key)),
                                Bytes::copy_from_slice(value),
                            );
                            assert!(value.len() <= MAX_VALUE, "{}", value.len());
                            // The mesh sends only the records that have changed.
                            if updates.get(&name).or(records.get(&name)) != Some(&value) {
                                sent += value.len();
                                updates.insert(name, value);
                            }
                        }
                    }
                    Action::Mesh(MeshCommand::Send { to, payload }) => {
                        largest = largest.max(payload.len());
                        messages.push((n, to, payload));
                    }
                    Action::Reply {
                        result: Ok(Some(granted)),
                        ..
                    } => assert!(addresses.insert(granted.net.addr()), "{granted:?} twice"),
                    Action::Reply { result, .. } => panic!("{result:?}"),
                    Action::Persist(_) | Action::Mesh(MeshCommand::Forget(_)) => {}
                }
            }
        }
        for ((owner, key), value) in &updates {
            for (n, allocator) in allocators.iter_mut().enumerate() {
                if n != *owner {
                    allocator.handle_record(id(*owner), key, Some(value), now);
                }
            }
        }
        records.extend(updates);
        for (from, to, payload) in messages {
            let to = (u128::from_be_bytes(*to.as_bytes()) - 1) as usize;
            allocators[to].handle_message(id(from), &payload, now);
        }
    }
    let owned: u128 = allocators
        .iter()
        .map(|allocator| allocator.state().owned(&range.into()).len())
        .sum();
    let given: u128 = allocators
        .iter()
        .flat_map(|allocator| &allocator.state().transfers)
        .map(|transfer| transfer.range.len())
        .sum();
    assert!(owned + given >= 1 << 20, "ranges were lost");
    Ring {
        peers: count,
        addresses: each,
        time,
        published: sent / count,
        stored: records.values().map(Bytes::len).sum(),
        memory: resident_bytes().saturating_sub(before) / count,
        largest,
    }
}
