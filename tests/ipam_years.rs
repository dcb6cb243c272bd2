//! Simulates years of address allocation without an operator, while hosts and networks come and go.
//!
//! `ipam_sim.rs` checks that nothing bad happens during minutes of faults. These scenarios have no
//! faults, and check that allocation keeps succeeding and that history does not accumulate.
//!
//! `EFFORT=100` simulates one year, and `EFFORT=1000` ten. An autoscaling group is so busy that it
//! gets a quarter of that.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::time::Duration;

use effort::scaled;
use rand::RngExt;
use rand::seq::IndexedRandom;
use weave_common::types::SegmentId;
use weave_ipam::{AddressRequest, IpamState, Pool};
use world::World;

#[path = "support/effort.rs"]
mod effort;
#[path = "ipam_years/world.rs"]
mod world;

const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);
const DAY: Duration = Duration::from_secs(86_400);

const DEFAULT_RANGE: &str = "10.32.0.0/12";

fn days() -> u64 {
    scaled(365)
}

/// Replaces a container on each running host.
fn work(world: &mut World) {
    for host in world.running() {
        world.stop_container(host);
        world.start_container(host);
    }
}

/// Lets a day pass, in which every host starts containers and one restarts its daemon.
fn ordinary_day(world: &mut World) {
    for _ in 0..2 {
        world.run(12 * HOUR);
        work(world);
    }
    let host = *world.running().choose(&mut world.rng).unwrap();
    world.restart_daemon(host);
    world.assert_departed_hosts_are_forgotten();
}

#[test]
fn home_lab_with_hosts_that_are_off_for_weeks() {
    let mut world = World::new(1, DEFAULT_RANGE, 2);
    for _ in 0..3 {
        world.add_host();
    }

    for day in 0..days() {
        let host = world.rng.random_range(0..5);
        if day % 3 == 0 && !world.running().contains(&host) {
            world.switch_on(host);
        } else if day % 3 == 0 && world.running().len() > 2 {
            world.switch_off(host);
        }

        if day % 50 == 5 {
            let hosts = world.running();
            hosts.iter().for_each(|host| world.switch_off(*host));
            world.run(3 * DAY);
            hosts.iter().for_each(|host| world.switch_on(*host));
        }
        ordinary_day(&mut world);
    }
}

#[test]
fn growing_company_retires_its_first_hosts() {
    let mut world = World::new(2, DEFAULT_RANGE, 2);
    for _ in 0..3 {
        world.add_host();
    }
    world.switch_off(1);

    for day in 0..days() {
        if day % 20 == 2 {
            world.add_host();
        }
        if day % 25 == 3 {
            world.switch_off(world.running()[0]);
        }
        ordinary_day(&mut world);
    }
}

#[test]
fn either_of_two_hosts_keeps_working_alone() {
    for lost in 0..2 {
        let mut world = World::new(3, DEFAULT_RANGE, 2);
        world.switch_off(lost);
        for _ in 0..30 {
            world.run(DAY);
            work(&mut world);
        }
    }
}

#[test]
fn host_without_a_majority_warns_for_hours_before_it_stops() {
    let mut world = World::new(4, DEFAULT_RANGE, 3);
    world.switch_off(1);
    world.switch_off(2);

    world.run(3 * HOUR);
    let status = world.status(0);
    assert_eq!(status.state, IpamState::Ready);
    assert!(
        format!("{:?}", status.warnings).contains("host1"),
        "{status:?}"
    );

    world.run(16 * HOUR);
    assert_eq!(world.status(0).state, IpamState::Fenced);

    world.switch_on(2);
    work(&mut world);
    assert_eq!(world.status(0).warnings, []);
}

#[test]
fn half_of_the_voters_report_that_takeovers_have_stopped() {
    let mut world = World::new(4, DEFAULT_RANGE, 4);
    world.switch_off(2);
    world.switch_off(3);
    world.run(2 * DAY);
    work(&mut world);
    let warnings = format!("{:?}", world.status(0).warnings);
    assert!(warnings.contains("not being taken over"), "{warnings}");

    world.switch_on(2);
    world.run(HOUR);
    assert_eq!(world.status(0).warnings, []);
}

#[test]
fn host_that_never_stops_allocating_is_never_taken_over() {
    let mut world = World::new(4, DEFAULT_RANGE, 3);
    world.never_fenced = Some(2);
    world.restart_daemon(2);
    world.run(HOUR);

    world.switch_off(2);
    world.run(3 * DAY);
    assert_eq!(world.status(0).subnets[0].peers.len(), 3);
}

/// Replaces 20 of 8 hosts each day. `choose` picks the next one from the running hosts.
fn autoscale(range: &str, choose: impl Fn(&mut World) -> usize) {
    let mut world = World::new(5, range, 3);
    for _ in 0..5 {
        world.add_host();
    }

    let mut early_size = 0;
    for day in 0..days().div_ceil(4) {
        for _ in 0..20 {
            let host = choose(&mut world);
            world.switch_off(host);
            let host = world.add_host();
            for _ in 0..10 {
                world.start_container(host);
            }
            world.run(DAY / 20);
        }

        work(&mut world);
        for host in world.running() {
            world.restart_daemon(host);
        }
        world.assert_departed_hosts_are_forgotten();

        let size = world.largest_allocator();
        if day < 5 {
            early_size = early_size.max(size);
        }
        assert!(size <= early_size * 2, "day {day}: {size} {early_size}");
    }
}

#[test]
fn autoscaling_group_replaces_its_oldest_hosts() {
    autoscale(DEFAULT_RANGE, |world| world.running()[0]);
}

#[test]
fn autoscaling_group_in_a_small_range_replaces_any_host() {
    autoscale("10.32.0.0/20", |world| {
        *world.running().choose(&mut world.rng).unwrap()
    });
}

#[test]
fn autoscaling_group_loses_most_of_its_hosts_every_night() {
    let mut world = World::new(7, DEFAULT_RANGE, 3);
    for _ in 0..days().div_ceil(4) {
        let added = [(); 6].map(|()| world.add_host());
        world.run(12 * HOUR);
        added.into_iter().for_each(|host| world.switch_off(host));
        world.run(12 * HOUR);

        work(&mut world);
        world.assert_departed_hosts_are_forgotten();
    }
}

#[test]
fn takeovers_complete_although_a_dead_host_always_seems_reachable() {
    let mut world = World::new(9, "10.32.0.0/20", 3);
    let mut lost = world.add_host();
    world.lose_silently(lost);

    for _ in 0..80 {
        let next = world.add_host();
        world.run(HOUR);
        world.lose_silently(next);
        world.notice_loss(lost);
        lost = next;
        world.assert_departed_hosts_are_forgotten();
    }
}

#[test]
fn slots_of_a_first_host_go_to_one_that_is_likely_to_stay() {
    for seed in 0..4 {
        let mut world = World::new(seed, DEFAULT_RANGE, 3);
        world.switch_off(2);
        world.run(DAY - HOUR);
        let newcomers = [(); 6].map(|()| world.add_host());
        world.run(2 * HOUR);

        for host in newcomers {
            world.call(host, |allocator| {
                assert!(
                    allocator
                        .state()
                        .ring_info
                        .as_ref()
                        .unwrap()
                        .slots
                        .is_empty()
                );
            });
        }
    }
}

#[test]
fn later_hosts_outvote_the_first_ones_after_a_day() {
    let mut world = World::new(8, DEFAULT_RANGE, 2);
    for _ in 0..3 {
        world.add_host();
    }
    world.run(DAY + HOUR);

    world.switch_off(0);
    world.switch_off(1);
    world.run(DAY);
    ordinary_day(&mut world);
}

#[test]
fn later_hosts_create_networks_as_soon_as_the_first_ones_have_died() {
    let mut world = World::new(11, DEFAULT_RANGE, 1);
    let mut serial = 0;
    for _ in 0..4 {
        world.add_host();
    }
    // Only then do all five have a vote.
    world.run(DAY + HOUR);

    for _ in 0..days().div_ceil(2) {
        for host in world.running().into_iter().take(2) {
            world.switch_off(host);
        }
        for host in world.running() {
            serial += 1;
            run_project(&mut world, host, serial, "", None);
        }

        world.run(HOUR);
        world.add_host();
        world.add_host();
        ordinary_day(&mut world);
        ordinary_day(&mut world);
    }
}

/// Creates a network with a unique name, runs a container on it, and removes both.
fn run_project(world: &mut World, host: usize, serial: u32, range: &str, address: Option<&str>) {
    let pool: Pool = format!("weave-local-10.90.0.0/24{range}#{serial}")
        .parse()
        .unwrap();
    let name = format!("build{serial}");
    let (network, segment) = (name.parse().unwrap(), SegmentId::of_name(&name));
    world.call(host, |allocator| {
        allocator.bind_pool(pool, &network, &segment)
    });

    let request = AddressRequest {
        pool,
        address: address.map(|address| address.parse().unwrap()),
        gateway: false,
    };
    let address = world.request(host, |allocator, id| {
        allocator.request_address(id, &request)
    });
    world.call(host, |allocator| {
        allocator.release_address(pool, address);
        allocator.release_pool(pool);
    });
    world.run(DAY / 200);
}

#[test]
fn ci_host_runs_200_projects_a_day() {
    let mut world = World::new(6, DEFAULT_RANGE, 2);
    let host = world.add_host();
    run_project(&mut world, host, 0, "", None);
    world.run(HOUR);
    let new_size = world.largest_allocator();

    let mut serial = 0;
    for day in 0..days() {
        for _ in 0..200 {
            serial += 1;
            let has_range = serial % 10 == 0;
            let range = if has_range { "-10.90.0.128/25" } else { "" };
            run_project(&mut world, host, serial, range, None);
        }

        world.run(HOUR);
        world.reconcile(host);
        let size = world.largest_allocator();
        assert!(size * 10 <= new_size * 12, "day {day}: {size} {new_size}");
        for host in world.running() {
            assert_eq!(world.status(host).subnets.len(), 1, "day {day}");
        }
    }
}

#[test]
fn network_with_a_static_address_leaves_the_ring_after_a_day() {
    let mut world = World::new(10, DEFAULT_RANGE, 2);
    let host = world.add_host();
    run_project(&mut world, host, 1, "", Some("10.90.0.9"));

    world.run(12 * HOUR);
    assert_eq!(world.status(0).subnets.len(), 2);
    world.run(13 * HOUR);
    assert_eq!(world.status(0).subnets.len(), 1);
}
