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
    request(world, at, pool(network), address);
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

#[test]
fn isolated_hosts_allocate_from_a_new_range() {
    for seed in 0..scaled(200) {
        let mut world = settled(seed);
        let pool = pool(world.rng.random_range(0..NETWORKS));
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

        let (pool, now) = (pool(1), world.now(late));
        let segment = SegmentId::of_subnets([pool.subnet]);
        let allocator = world.allocator(late).at(now);
        allocator.bind_pool(pool, &"web".parse().unwrap(), &segment);
        world.pump(late);
        world.run(Duration::from_secs(2));

        isolate_all(&mut world);
        let has_started = starts(&mut world, late, pool, None);
        assert!(has_started, "seed {seed}: {:?}", world.refusals);
    }
}

#[test]
fn host_without_a_slot_allocates_from_a_new_range_while_any_other_is_off() {
    for seed in 0..scaled(200) {
        let mut world = settled(seed);
        let late = world.add();
        world.run(Duration::from_secs(5));
        let off = world.rng.random_range(0..late);
        world.crash(off);

        let has_started = starts(&mut world, late, pool(1), None);
        assert!(has_started, "seed {seed}: {:?}", world.refusals);

        // The others exhaust the range without seeing the new host's further claims.
        world.peers[late].group = 1;
        world.start(off);
        for at in world.live() {
            while starts(&mut world, at, pool(1), None) {}
        }
    }
}

#[test]
fn one_isolated_host_gets_a_static_address_and_the_others_name_alternatives() {
    for seed in 0..scaled(200) {
        let mut world = settled(seed);
        let wanted = IpAddr::from([10, 20, 2, world.rng.random_range(1..31)]);
        isolate_all(&mut world);

        let mut users = 0;
        for at in initial_peers(&world) {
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
