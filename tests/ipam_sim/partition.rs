//! Scenarios with long partitions, departures, and operators who remove live hosts.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;

use weave_ipam::range::Range;

use super::*;

/// What else happens when two sides of a partition have evicted each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Meanwhile {
    /// The hosts keep running.
    Nothing,
    /// The hosts on one side restart.
    Restart,
    /// The mesh expires the records of unreachable peers.
    Forget,
    /// One host leaves just after the partition heals.
    Reset,
}

/// Partitions the hosts into two non-empty groups.
fn cut(world: &mut World) {
    let count = world.peers.len();
    let size = world.rng.random_range(1..count);
    let first = world.rng.random_range(0..count);
    for nth in 0..count {
        world.peers[(first + nth) % count].group = u8::from(nth < size);
    }
    world.reconnect();
}

pub(super) fn heal(world: &mut World) {
    world.peers.iter_mut().for_each(|peer| peer.group = 0);
    world.reconnect();
}

/// Simulates an operator on one side removing all hosts of the other side, which are alive.
fn remove_other_side(world: &mut World, side: u8) {
    let on = |world: &World, side| {
        let here = |at: &usize| world.peers[*at].group == side;
        world.live().into_iter().filter(here).collect::<Vec<_>>()
    };
    let (here, there) = (on(world, side), on(world, 1 - side));
    let operator = here[world.rng.random_range(0..here.len())];
    world.removed_live_host = true;
    for other in there {
        world.remove(operator, other);
        world.pump(operator);
    }
}

/// The mesh expires records based on time alone. With automatic takeover disabled, their owners
/// must keep their ranges.
#[test]
fn peer_keeps_its_ranges_when_its_records_expire() {
    for seed in 0..scaled(100) {
        let mut world = settled(seed);
        world.takeover_after = None;
        for at in world.live() {
            world.crash(at);
            world.start(at);
        }
        world.run(Duration::from_secs(20));
        cut(&mut world);
        run_workload(&mut world, 5);
        world.forget_absent();
        run_workload(&mut world, 60);
        heal(&mut world);
        run_workload(&mut world, 20);
        for peer in &world.peers {
            let removed = &peer.durable.removed;
            assert!(removed.is_empty(), "seed {seed}: {removed:?}");
        }
        world.assert_one_owner();
        assert_eq!(world.duplicates(), BTreeMap::new(), "seed {seed}");
    }
}

/// A host that was presumed dead returns, and first receives a ring state with the proposal of a
/// takeover that has been completed without it.
#[test]
fn late_consent_does_not_keep_a_range_that_was_taken_over() {
    let (taker, target, late) = (0, 2, 3);
    let worlds = (0..).map(settled).filter(|world| world.peers.len() == 4);
    for mut world in worlds.take(3) {
        world.peers[target].group = 1;
        world.peers[late].group = 1;
        world.reconnect();

        // The taker cannot know of these transfers.
        let ranges = world.peers[target]
            .durable
            .owned(&range().into())
            .into_owned();
        for number in ranges.iter().flat_map(|range| range.first..=range.last) {
            let address = Ipv4Addr::from(u32::try_from(number).unwrap());
            world.claim(late, format!("x{number}"), address.into(), false);
            world.pump(late);
        }
        world.run(Duration::from_secs(1));

        world.removed_live_host = true;
        for other in [target, late] {
            world.remove(taker, other);
        }
        world.pump(taker);
        let proposal = world.peers[taker].known.clone();
        assert!(world.peers[taker].durable.agreed.is_some());
        while world.peers[taker].durable.removed.is_empty() {
            world.run(MILLISECOND);
        }

        let (id, now) = (world.peers[taker].id, world.now(late));
        world.allocator(late).handle_reachable(id, now);
        for ((owner, key), (version, value)) in proposal {
            if owner == taker {
                world.deliver(late, Delivery::Record(owner, key, version, value));
            }
        }
        heal(&mut world);
        world.run(Duration::from_secs(120));
        world.assert_one_owner();
    }
}

/// This includes subnets from which no peer has allocated yet.
#[test]
fn departing_peer_hands_over_all_ranges() {
    for seed in 0..scaled(100) {
        let mut world = settled(seed);
        let leaves = world.rng.random_range(0..world.peers.len());
        world.request(leaves, String::new(), Allocator::reset);
        world.pump(leaves);
        world.run(Duration::from_secs(10));
        world.kill(leaves);
        world.run(Duration::from_secs(40));
        for subnet in [range(), "10.77.0.0/24".parse().unwrap()] {
            let live = world.live().into_iter();
            let owned = live.map(|at| world.peers[at].durable.owned(&subnet.into()).len());
            let all = Range::of_net(&subnet).len();
            assert_eq!(owned.sum::<u128>(), all, "seed {seed}: {subnet}");
        }
    }
}

/// Hosts are replaced one at a time. A new host may first receive ring states from before the last
/// takeover.
///
/// That must not make it start a second incarnation: all members would have to consent to evicting
/// the first, and the status would report a spurious eviction.
#[test]
fn joining_after_a_takeover_needs_one_incarnation() {
    for seed in 0..scaled(100) {
        let mut world = settled(seed);
        for leaves in world.live() {
            world.request(leaves, String::new(), Allocator::reset);
            world.pump(leaves);
            // The command waits for the transfer, which the previous takeover can delay.
            let deadline = world.time + Duration::from_secs(8);
            while !world.peers[leaves].durable.leaves && world.time < deadline {
                world.run(MILLISECOND * 10);
            }
            let until_stopped = MILLISECOND * world.rng.random_range(100..3000);
            world.run(until_stopped);
            world.kill(leaves);
            let until_joined = MILLISECOND * world.rng.random_range(0..6000);
            world.run(until_joined);
            let joined = world.add();
            world.run(MILLISECOND * 500);
            world.allocate(joined);
            world.pump(joined);
            let until_next = MILLISECOND * world.rng.random_range(0..6000);
            world.run(until_next);
        }
        world.run(Duration::from_secs(40));
        for at in world.live() {
            let conflicts = world.allocator(at).status().conflicts;
            assert!(conflicts.is_empty(), "seed {seed}: host{at}: {conflicts:?}");
            let incarnation = world.allocator(at).incarnation();
            assert_eq!(
                incarnation.generation,
                Peer::FIRST_GENERATION,
                "seed {seed}: host{at}"
            );
        }
        world.assert_one_owner();
    }
}

/// A host without containers may be evicted after a long downtime. It loses nothing, so there is
/// nothing to report.
#[test]
fn eviction_without_ranges_is_not_reported() {
    for seed in 0..scaled(20) {
        let mut world = settled(seed);
        let joined = world.add();
        world.run(Duration::from_secs(10));
        world.crash(joined);
        world.run(Duration::from_secs(1));
        world.removed_live_host = true;
        world.remove(0, joined);
        world.pump(0);
        world.run(Duration::from_secs(10));
        world.start(joined);
        world.run(Duration::from_secs(20));
        let conflicts = world.allocator(joined).status().conflicts;
        assert!(conflicts.is_empty(), "seed {seed}: {conflicts:?}");
    }
}

/// Both sides may allocate the same addresses during the partition. When it heals, one side yields
/// and the status reports the duplicates.
#[test]
fn mutual_eviction_converges() {
    use Meanwhile::{Forget, Nothing, Reset, Restart};
    let mut duplicates = 0;
    for seed in 0..scaled(200) {
        let meanwhile = [Nothing, Restart, Forget, Reset][seed as usize % 4];
        let mut world = settled(seed);
        cut(&mut world);
        for side in [0, 1] {
            remove_other_side(&mut world, side);
            let pause = Duration::from_secs(world.rng.random_range(0..3));
            world.run(pause);
        }
        run_workload(&mut world, 30);
        match meanwhile {
            Restart => {
                for at in world.live() {
                    if world.peers[at].group == 0 {
                        world.crash(at);
                        world.start(at);
                    }
                }
            }
            Forget => world.forget_absent(),
            Nothing | Reset => {}
        }
        heal(&mut world);
        if meanwhile == Reset {
            let pause = MILLISECOND * world.rng.random_range(0..200);
            world.run(pause);
            let leaves = world.rng.random_range(0..world.peers.len());
            world.request(leaves, String::new(), Allocator::reset);
            world.pump(leaves);
            world.run(Duration::from_secs(10));
            world.kill(leaves);
        }
        world.run(Duration::from_secs(60));
        world.assert_one_owner();
        world.assert_duplicates_are_reported();
        duplicates += world.duplicates().len();
        world.assert_new_addresses_are_free();
    }
    assert!(duplicates > 0, "no address was ever in use twice");
}
