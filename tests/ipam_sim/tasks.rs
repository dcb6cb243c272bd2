//! Scenarios in which swarm tasks on several hosts compete for one fixed address.

use weave_ipam::{AddressRequest, AddressSpace, InUse, Pool};

use super::*;

fn fixed() -> IpNet {
    "10.90.0.53/24".parse().unwrap()
}

fn request(world: &mut World, at: usize, space: AddressSpace, address: Option<IpAddr>) {
    let range = "10.90.0.128/25".parse().ok();
    let request = AddressRequest {
        pool: Pool::new(space, fixed().trunc(), range).unwrap(),
        address,
        gateway: false,
    };

    // Only the tasks are tracked as containers.
    let name = if address.is_some() { "task" } else { "" };
    world.request(at, name.to_owned(), |allocator, id| {
        allocator.request_address(id, &request);
    });
    world.pump(at);
    world.run(Duration::from_secs(3));
}

/// Returns whether a task gets the address. The world panics if another one still has it.
fn start_task(world: &mut World, at: usize) -> bool {
    request(world, at, AddressSpace::Local, Some(fixed().addr()));
    world.peers[at].containers.remove("task").is_some()
}

fn restart_daemon(world: &mut World, at: usize) {
    world.crash(at);
    world.start(at);
    world.run(Duration::from_secs(3));
}

/// Applies a snapshot in which Docker lists no task.
fn reconcile(world: &mut World, at: usize, has_endpoint: bool) {
    let mut in_use = InUse::default();
    in_use
        .containers
        .extend(world.peers[at].containers.keys().cloned());
    if has_endpoint {
        in_use.driver_endpoints.insert(fixed().addr());
    }

    let now = world.now(at);
    world.allocator(at).at(now).reconcile(&in_use);
    world.pump(at);
}

#[test]
fn a_fixed_address_is_free_as_soon_as_its_task_is_known_to_be_dead() {
    for seed in 0..scaled(100) {
        let mut world = settled(seed);
        let count = world.peers.len();
        request(&mut world, 0, AddressSpace::Global, None);

        for _ in 0..8 {
            let [at, rival] = [(); 2].map(|()| world.rng.random_range(0..count));
            assert!(start_task(&mut world, at), "seed {seed}: host{at}");

            // A task that is still starting keeps the address, as does one that outlives the daemon.
            reconcile(&mut world, at, false);
            assert!(!start_task(&mut world, rival), "seed {seed}");
            if world.chance(500) {
                restart_daemon(&mut world, at);
                reconcile(&mut world, at, true);
                assert!(!start_task(&mut world, rival), "seed {seed}");
            }

            // The task dies with its host, or with its Engine only.
            world.holders.remove(&fixed().addr());
            if world.chance(500) {
                restart_daemon(&mut world, at);
                // A replacement that asks too early must not prolong the allocation.
                assert!(!start_task(&mut world, rival), "seed {seed}");
                reconcile(&mut world, at, false);
            } else {
                let now = world.now(at);
                world.allocator(at).at(now).release_dead_task(fixed());
                world.pump(at);
            }
        }
    }
}
