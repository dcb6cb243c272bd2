//! Scenarios with networks that have an `--ip-range`.

use weave_common::types::SegmentId;
use weave_ipam::{AddressRequest, Pool};

use super::*;

/// The number of networks. With several, some are first used in the middle of the faults.
const NETWORKS: u8 = 8;

/// Returns the pools. Each range is a quarter of its subnet, and has an address for every host.
pub(super) fn pools() -> impl Iterator<Item = Pool> {
    (0..NETWORKS).map(pool)
}

/// Returns the pool that an address belongs to.
pub(super) fn pool_of(address: IpAddr) -> Option<Pool> {
    pools().find(|pool| pool.subnet.contains(&address))
}

/// Starts a container on a random network, a third of the time with a static address.
pub(super) fn start_any(world: &mut World, at: usize) {
    let network = world.rng.random_range(0..NETWORKS);
    let address = IpAddr::from([10, 20, network, world.rng.random_range(1..31)]);
    let address = world.chance(333).then_some(address);

    // The hosts disagree about the range of every other network.
    let pool = match network % 2 {
        0 => pool(network),
        _ => pool_on_host(network, at),
    };
    request(world, at, pool, address);
}

/// Returns a network's pool with the usual range, one twice as large, or none.
fn pool_on_host(network: u8, at: usize) -> Pool {
    let usual = pool(network);
    let ranges = [usual.range, usual.range.unwrap().supernet(), None];
    Pool::new(usual.space, usual.subnet, ranges[at % 3]).unwrap()
}

fn create_network(world: &mut World, at: usize, pool: Pool) {
    let (segment, now) = (SegmentId::of_subnets([pool.subnet]), world.now(at));
    let allocator = world.allocator(at).at(now);
    allocator.bind_pool(pool, &"web".parse().unwrap(), &segment);
    world.pump(at);
    world.run(Duration::from_secs(2));
}

fn pool(network: u8) -> Pool {
    let net = |first, prefix| IpNet::new([10, 20, network, first].into(), prefix).unwrap();
    let range = net(network % 4 * 8, 29);
    Pool::new(weave_ipam::AddressSpace::Local, net(0, 27), Some(range)).unwrap()
}

/// Requests an address as Docker does, and returns the name of the container.
fn request(world: &mut World, at: usize, pool: Pool, address: Option<IpAddr>) -> String {
    let container = format!("r{}", world.sequence);
    let request = AddressRequest {
        pool,
        address,
        gateway: false,
    };
    world.request(at, container.clone(), |allocator, id| {
        allocator.request_address(id, &request);
    });
    container
}

/// Returns whether a container gets an address.
fn starts(world: &mut World, at: usize, pool: Pool, address: Option<IpAddr>) -> bool {
    let container = request(world, at, pool, address);
    world.pump(at);
    while !world.peers[at].waiting.is_empty() {
        world.run(MILLISECOND * 100);
    }
    world.peers[at].containers.contains_key(&container)
}

fn isolate_all(world: &mut World) {
    for (at, peer) in world.peers.iter_mut().enumerate() {
        peer.group = at as u8;
    }
    world.reconnect();
}

fn initial_peers(world: &World) -> Vec<usize> {
    let mut peers = world.live();
    peers.retain(|at| {
        let ring_info = world.peers[*at].durable.ring_info.as_ref();
        !ring_info.unwrap().slots.is_empty()
    });
    peers
}

#[test]
fn no_schedule_allocates_an_address_of_a_range_twice() {
    if let Ok(seed) = std::env::var("IPAM_SIM_SEED") {
        schedule(seed.parse().unwrap(), true, Workload::Ranges);
        return;
    }
    for seed in 0..scaled(1000) {
        schedule(seed, false, Workload::Ranges);
    }
}

/// In this schedule, a taker is left out of the next epoch before the evicted host has returned.
#[test]
fn evicted_host_rejoins_after_its_taker_was_left_out() {
    schedule(320, false, Workload::Ranges);
}

#[test]
fn ranges_that_are_created_in_a_partition_give_no_address_twice() {
    for seed in 0..scaled(50) {
        let mut world = settled(seed);
        isolate_all(&mut world);

        // The world panics at a duplicate.
        for network in 0..4 {
            for at in world.live() {
                while starts(&mut world, at, pool_on_host(network, at), None) {}
            }
        }

        partition::heal(&mut world);
        world.run(Duration::from_secs(10));
        world.assert_one_owner();
    }
}

#[test]
fn isolated_hosts_allocate_from_a_range_that_any_host_has_announced() {
    for seed in 0..scaled(200) {
        let mut world = settled(seed);
        let pool = pool(world.rng.random_range(0..NETWORKS));

        // Shares that cannot be delivered at first follow when the hosts meet.
        if seed % 2 == 0 {
            isolate_all(&mut world);
        }
        create_network(&mut world, 0, pool);
        partition::heal(&mut world);
        world.run(Duration::from_secs(5));
        isolate_all(&mut world);

        for at in initial_peers(&world) {
            let has_started = starts(&mut world, at, pool, None);
            assert!(has_started, "seed {seed}: {:?}", world.refusals);
            while starts(&mut world, at, pool, None) {}

            let conflicts = world.allocator(at).status().conflicts;
            assert!(conflicts.is_empty(), "seed {seed}: {conflicts:?}");
        }

        partition::heal(&mut world);
        world.run(Duration::from_secs(10));
        world.assert_one_owner();
        assert_nothing_is_lost(&world, 0);
    }
}

#[test]
fn one_host_can_use_all_shares() {
    for seed in 0..scaled(100) {
        let mut world = settled(seed);
        for _ in 0..8 {
            let has_started = starts(&mut world, 0, pool(1), None);
            assert!(has_started, "seed {seed}: {:?}", world.refusals);
        }
    }
}

#[test]
fn host_without_a_slot_gets_addresses_with_the_network() {
    for seed in 0..scaled(100) {
        let mut world = settled(seed);
        let late = world.add();
        world.run(Duration::from_secs(5));

        let pool = pool(1);
        create_network(&mut world, late, pool);

        isolate_all(&mut world);
        let has_started = starts(&mut world, late, pool, None);
        assert!(has_started, "seed {seed}: {:?}", world.refusals);
    }
}

#[test]
fn no_address_is_set_aside_for_an_unreachable_host() {
    for seed in 0..scaled(100) {
        let mut world = settled(seed);
        isolate_all(&mut world);

        for at in initial_peers(&world) {
            let subnet = pool(1).subnet.into();
            let before = world.peers[at].durable.owned(&subnet).len();
            create_network(&mut world, at, pool(1));
            let after = world.peers[at].durable.owned(&subnet).len();
            assert_eq!(after, before, "seed {seed}");
        }
    }
}

#[test]
fn one_isolated_host_gets_a_static_address_and_the_others_name_alternatives() {
    for seed in 0..scaled(200) {
        let mut world = settled(seed);
        let wanted = IpAddr::from([10, 20, 2, world.rng.random_range(1..31)]);
        // A host that has missed the bootstrap gets its stake meanwhile.
        world.run(Duration::from_secs(10));
        isolate_all(&mut world);

        let mut users = 0;
        for at in world.live() {
            if starts(&mut world, at, pool(2), Some(wanted)) {
                users += 1;
                continue;
            }

            let error = world.refusals.pop().unwrap();
            let (_, list) = error.split_once("addresses now: ").expect(&error);
            for end in list.split(';').next().unwrap().split([',', '-']) {
                let has_started = starts(&mut world, at, pool(2), Some(end.parse().unwrap()));
                assert!(has_started, "seed {seed}: {end} of {error}");
            }
        }
        assert_eq!(users, 1, "seed {seed}: users of {wanted}");
    }
}
