//! Scenarios in which no host may be special: the first ones die, and others lose their past or
//! their disks.

use rand::seq::SliceRandom;
use weave_common::types::SegmentId;
use weave_ipam::{AddressRequest, AddressSpace, Pool};

use super::*;

const MINUTE: Duration = Duration::from_secs(60);

/// A subnet within the main range, which starts out with a single owner.
const INNER: &str = "10.32.0.0/24";

/// Returns a ring that one host has bootstrapped alone, with the default range and timeout.
fn founded(seed: u64) -> World {
    let mut world = World::empty(seed, "10.32.0.0/12".parse().unwrap());
    world.faults_enabled = false;
    world.takeover_after = Some(weave_common::types::TAKEOVER_AFTER);
    world.init = Some(Init::Consensus { expected: 1 });
    world.add();
    assert_starts(&mut world, 0, None);
    world.init = Some(Init::Observer);
    world
}

/// Adds up to `most` hosts, and at least two.
fn grow(world: &mut World, most: usize) {
    for _ in 0..world.rng.random_range(2..=most) {
        world.add();
        let pause = MILLISECOND * world.rng.random_range(0..3000);
        world.run(pause);
    }
    world.run(Duration::from_secs(10));
}

/// Asserts that the request gets an address. The world panics if that is in use.
fn assert_granted(world: &mut World, at: usize, request: impl FnOnce(&mut Allocator, u64)) {
    let container = format!("s{}", world.sequence);
    world.request(at, container.clone(), request);
    world.pump(at);
    while !world.peers[at].waiting.is_empty() {
        world.run(MILLISECOND * 100);
    }

    let is_granted = world.peers[at].containers.contains_key(&container);
    assert!(is_granted, "seed {}: {:?}", world.seed, world.refusals);
}

fn assert_starts(world: &mut World, at: usize, subnet: Option<&str>) {
    let subnet = subnet.map(|subnet| subnet.parse().unwrap());
    let container = format!("s{}", world.sequence);
    assert_granted(world, at, |allocator, id| {
        allocator.allocate(id, container, subnet);
    });
}

fn assert_starts_in(world: &mut World, at: usize, pool: Pool) {
    let request = AddressRequest {
        pool,
        address: None,
        gateway: false,
    };
    assert_granted(world, at, |allocator, id| {
        allocator.request_address(id, &request);
    });
}

/// Kills the first host and, with it, the largest minority.
fn kill_minority(world: &mut World) {
    let mut others = Vec::from_iter(1..world.peers.len());
    others.shuffle(&mut world.rng);
    others.truncate((world.peers.len() - 1) / 2 - 1);

    for at in others.into_iter().chain([0]) {
        world.kill(at);
    }
    world.run(MINUTE);
}

/// Asserts that the live hosts form one ring in which each address has one owner.
fn assert_whole(world: &mut World) {
    let seed = world.seed;
    world.assert_one_owner();

    for subnet in [world.range, "10.77.0.0/24".parse().unwrap()] {
        let live = world.live().into_iter();
        let owned = live.map(|at| world.peers[at].durable.owned(&subnet.into()).len());
        let all = weave_ipam::range::Range::of_net(&subnet).len();
        assert_eq!(owned.sum::<u128>(), all, "seed {seed}: {subnet}");
    }

    let rings = BTreeSet::from_iter(world.live().into_iter().map(|at| {
        let ring_info = world.peers[at].durable.ring_info.as_ref();
        ring_info.map(|ring_info| ring_info.ring_id)
    }));
    assert_eq!(rings.len(), 1, "seed {seed}");
}

#[test]
fn survivors_of_any_minority_use_old_and_new_networks() {
    for seed in 0..scaled(100) {
        let mut world = founded(seed);
        assert_starts(&mut world, 0, Some("10.9.1.0/24"));
        grow(&mut world, 6);

        let inner = Pool::new(AddressSpace::Local, INNER.parse().unwrap(), None).unwrap();
        for at in world.live() {
            let (segment, now) = (SegmentId::of_subnets([inner.subnet]), world.now(at));
            let allocator = world.allocator(at).at(now);
            allocator.bind_pool(inner, &"web".parse().unwrap(), &segment);
            world.pump(at);
        }
        world.run(Duration::from_secs(20));
        kill_minority(&mut world);

        for at in world.live() {
            assert_starts(&mut world, at, None);
            assert_starts_in(&mut world, at, inner);
            for subnet in ["10.9.1.0/24", "10.9.2.0/24", "fd00:9::/64"] {
                assert_starts(&mut world, at, Some(subnet));
            }
        }
    }
}

#[test]
fn any_node_can_replace_the_first_manager() {
    let pools = [
        "weave-global-10.90.0.0/24",
        "weave-global-10.91.0.0/24-10.91.0.0/26",
        "weave-global-10.32.1.0/24",
    ]
    .map(|pool| pool.parse::<Pool>().unwrap());

    for seed in 0..scaled(100) {
        let mut world = founded(seed);

        // The networks are older than the other nodes in some runs, and newer in the others.
        let is_early = seed.is_multiple_of(2);
        if !is_early {
            grow(&mut world, 4);
        }
        for pool in pools {
            assert_starts_in(&mut world, 0, pool);
        }
        if is_early {
            grow(&mut world, 4);
        }
        world.run(Duration::from_secs(10));
        kill_minority(&mut world);

        let leader = world.live()[0];
        for pool in pools.into_iter().cycle().take(15) {
            assert_starts_in(&mut world, leader, pool);
        }
    }
}

/// The stakes move during the faults, while the hosts start to use the subnets.
#[test]
fn no_schedule_allocates_an_address_twice_in_a_ring_that_grows() {
    for seed in 0..scaled(1000) {
        let mut world = World::empty(seed, range());
        world.faults_enabled = false;
        world.is_traced = std::env::var("IPAM_SIM_SEED") == Ok(seed.to_string());
        world.init = Some(Init::Consensus { expected: 1 });
        world.add();
        assert_starts(&mut world, 0, None);

        world.init = Some(Init::Observer);
        world.add();
        world.add();
        world.run(MILLISECOND * 200);
        world.faults_enabled = true;
        for step in 0..world.rng.random_range(20..100) {
            if step % 20 == 19 {
                world.add();
            }
            world.random_step();
            let most = if world.chance(20) { 40_000 } else { 600 };
            let pause = MILLISECOND * world.rng.random_range(1..most);
            world.run(pause);
            world.assert_one_owner_per_epoch();
        }
        world.heal_and_check();
    }
}

#[test]
fn a_host_that_is_reverted_to_a_snapshot_rejoins() {
    for seed in 0..scaled(100) {
        let mut world = founded(seed);
        let early = world.peers[0].durable.clone();
        grow(&mut world, 4);

        let reverted = world.rng.random_range(0..world.peers.len());
        let mut snapshot = world.peers[reverted].durable.clone();
        if reverted == 0 {
            snapshot = early;
        }

        // Each host takes an address from each other one.
        for at in world.live() {
            for high in (0..=255).step_by(8) {
                let address = IpAddr::from([10, 32 + high / 16, high, at as u8 + 9]);
                world.claim(at, format!("x{address}"), address, false);
                world.pump(at);
            }
        }
        assert_starts(&mut world, reverted, Some("10.9.3.0/24"));
        world.run(Duration::from_secs(10));

        world.crash(reverted);
        world.lose_containers(reverted);
        world.peers[reverted].durable = snapshot;
        world.reboot(reverted);
        world.start(reverted);
        world.run(MINUTE);

        assert_whole(&mut world);
        for at in world.live() {
            assert_starts(&mut world, at, None);
        }
    }
}

#[test]
fn a_rebuilt_host_that_has_started_alone_rejoins() {
    for seed in 0..scaled(100) {
        let mut world = founded(seed);
        grow(&mut world, 4);
        let ring_id = world.peers[1].durable.ring_info.as_ref().unwrap().ring_id;

        // It keeps its key in some runs. In the others, it is a new host.
        let mut rebuilt = 0;
        if seed.is_multiple_of(2) {
            world.crash(0);
            world.lose_containers(0);
        } else {
            rebuilt = world.peers.len();
            world.peers.push(Peer::new(rebuilt as u8, &mut world.rng));
        }
        world.peers[rebuilt].durable = State::new(world.peers[rebuilt].id, world.range, 1_000_000);
        world.peers[rebuilt].group = 1;
        world.init = Some(Init::Consensus { expected: 1 });
        world.start(rebuilt);
        assert_starts(&mut world, rebuilt, Some("10.9.4.0/24"));

        partition::heal(&mut world);
        world.run(MINUTE);
        assert_whole(&mut world);

        for at in world.live() {
            let status = world.allocator(at).status();
            assert_eq!(status.ring, Some(ring_id.to_string()), "seed {seed}");
            assert_eq!(status.conflicts, [""; 0], "seed {seed}");
            assert_starts(&mut world, at, Some("10.9.4.0/24"));
        }
    }
}

#[test]
fn two_groups_that_have_divided_the_range_separately_merge() {
    for seed in 0..scaled(100) {
        let mut world = founded(seed);
        grow(&mut world, 3);

        let first = world.peers.len();
        for at in first..first + world.rng.random_range(1..=4) {
            world.peers.push(Peer::new(at as u8, &mut world.rng));
            world.peers[at].group = 1;
            world.init = Some(Init::Consensus { expected: 1 });
            world.start(at);
            world.run(Duration::from_secs(1));
            assert_starts(&mut world, at, Some("10.9.5.0/24"));
        }

        partition::heal(&mut world);
        world.run(MINUTE);
        assert_whole(&mut world);
        for at in world.live() {
            assert_starts(&mut world, at, Some("10.9.5.0/24"));
        }
    }
}

#[test]
fn a_voter_with_a_full_disk_stops_no_other_host() {
    let (healthy, sick, dead) = (0, 1, 2);
    let worlds = (0..).map(settled).filter(|world| world.peers.len() == 3);
    for mut world in worlds.take(scaled(50) as usize) {
        let seed = world.seed;
        world.run(Duration::from_secs(10));
        world.fill_disk(sick);
        world.kill(dead);
        world.run(10 * TAKEOVER_AFTER);

        let proposals = world.peers[healthy].durable.electorates.accepted.len();
        assert!(proposals <= 4, "seed {seed}: {proposals} proposals");
        let status = world.allocator(healthy).status();
        assert_eq!(status.state, weave_ipam::IpamState::Ready, "seed {seed}");

        // The sick host is named when one of its addresses is needed.
        let theirs = world.peers[sick]
            .durable
            .owned(&range().into())
            .iter()
            .next();
        let number = u32::try_from(theirs.unwrap().last).unwrap();
        world.claim(healthy, "x".to_owned(), IpAddr::V4(number.into()), false);
        world.pump(healthy);
        world.run(Duration::from_secs(8));
        let error = world.refusals.pop().unwrap();
        assert!(error.contains("host1 cannot write"), "seed {seed}: {error}");

        // It is also named if it holds up the takeover of a removed host.
        let theirs = world.peers[dead].durable.owned(&range().into());
        let number = u32::try_from(theirs.iter().next().unwrap().last).unwrap();
        world.remove(healthy, dead);
        world.claim(healthy, "y".to_owned(), IpAddr::V4(number.into()), false);
        world.pump(healthy);
        world.run(Duration::from_secs(10));
        let error = world.refusals.pop().unwrap();
        assert!(error.contains("host1 cannot write"), "seed {seed}: {error}");

        world.free_disk(sick);
        world.run(3 * TAKEOVER_AFTER);
        assert_whole(&mut world);
    }
}

#[test]
fn workers_outlive_a_manager_that_has_allocated_nothing() {
    for seed in 0..scaled(20) {
        let mut world = World::empty(seed, "10.32.0.0/12".parse().unwrap());
        world.faults_enabled = false;
        world.takeover_after = Some(weave_common::types::TAKEOVER_AFTER);
        world.init = Some(Init::Consensus { expected: 1 });
        world.add();
        world.init = Some(Init::Observer);
        grow(&mut world, 4);
        kill_minority(&mut world);

        for at in world.live() {
            assert_starts(&mut world, at, Some("10.9.1.0/24"));
        }
    }
}

#[test]
fn a_reverted_host_keeps_its_static_addresses_while_another_is_down() {
    let [kept, moved] = [7, 8].map(|last| IpAddr::from([10, 32, 0, last]));
    for seed in 0..scaled(20) {
        let mut world = founded(seed);
        for _ in 0..4 {
            world.add();
        }
        world.run(Duration::from_secs(10));
        let (reverted, other) = (1, 4);
        for address in [kept, moved] {
            world.claim(reverted, format!("x{address}"), address, false);
            world.pump(reverted);
        }
        world.run(Duration::from_secs(10));
        world.lose_containers(reverted);
        for address in [kept, moved] {
            let now = world.now(reverted);
            let allocator = world.allocator(reverted).at(now);
            allocator.release(&format!("x{address}"), None);
        }
        world.pump(reverted);
        let snapshot = world.peers[reverted].durable.clone();

        world.claim(other, "moved".to_owned(), moved, false);
        world.pump(other);
        world.run(Duration::from_secs(10));
        if seed.is_multiple_of(2) {
            world.kill(other);
        } else {
            world.fill_disk(other);
        }

        world.crash(reverted);
        world.peers[reverted].durable = snapshot;
        world.reboot(reverted);
        world.start(reverted);
        world.run(MINUTE);
        for _ in 0..(seed + 1) % 3 {
            world.crash(reverted);
            world.reboot(reverted);
            world.start(reverted);
            world.run(MINUTE);
        }

        for address in [kept, moved] {
            world.claim(reverted, format!("y{address}"), address, false);
            world.pump(reverted);
        }
        world.run(Duration::from_secs(10));
        let has = |address| {
            world.peers[reverted]
                .containers
                .contains_key(&format!("y{address}"))
        };
        assert!(
            has(kept) && !has(moved),
            "seed {seed}: {:?}",
            world.refusals
        );
    }
}

#[test]
fn a_full_disk_is_named_if_it_holds_up_a_new_range() {
    let pool = "weave-global-10.91.0.0/24-10.91.0.0/29".parse().unwrap();
    let request = AddressRequest {
        pool,
        address: None,
        gateway: false,
    };

    let mut world = founded(1);
    grow(&mut world, 2);
    let subnet = "10.91.0.0/24".parse::<IpNet>().unwrap();
    let first = weave_ipam::range::Range::of_net(&subnet).first;
    let is_owner = |at: &usize| {
        let owned = world.peers[*at].durable.owned(&subnet.into());
        owned.iter().any(|range| range.first == first)
    };
    let owner = world.live().into_iter().find(is_owner).unwrap();
    world.fill_disk(owner);

    let other = (owner + 1) % 3;
    world.request(other, "web".to_owned(), |allocator, id| {
        allocator.request_address(id, &request);
    });
    world.pump(other);
    world.run(Duration::from_secs(8));
    let error = world.refusals.pop().unwrap();
    assert!(
        error.contains(&format!("host{owner} cannot write")),
        "{error}"
    );
}
