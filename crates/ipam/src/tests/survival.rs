//! Tests of stakes on disk, of lone hosts, and of swarm's failures.

use super::*;
use crate::journal::Journal;
use crate::stake::STAKES;

/// Exchanges everything between two peers for ten seconds.
fn converse(one: &mut Peer, two: &mut Peer, mut now: Instant) {
    for _ in 0..100 {
        now += 10 * STEP;
        one.wait_until(now);
        two.wait_until(now);
        one.deliver_to(two, now);
        two.deliver_to(one, now);
    }
}

#[test]
fn a_stake_in_flight_survives_compaction() {
    let mut first = lone_ring(1, Instant::now()).allocator.state().clone();
    first.apply(&Entry::DonateStake(Transfer {
        to: Incarnation {
            peer: id(2),
            generation: 1,
        },
        number: 1,
        ring_subnet: STAKES,
        range: Range::new(0, 999),
        in_use: false,
    }));
    assert_eq!(first.excepted[&1], [range().into()].into());

    let dir = tempfile::tempdir().unwrap();
    Journal::open(dir.path(), || first.clone()).unwrap();
    assert_eq!(Journal::read(dir.path()).unwrap(), Some(first));
}

#[test]
fn forfeited_addresses_survive_compaction() {
    let mut state = lone_ring(1, Instant::now()).allocator.state().clone();
    state.apply(&Entry::Forfeited([(range().into(), 7)].into()));

    let dir = tempfile::tempdir().unwrap();
    Journal::open(dir.path(), || state.clone()).unwrap();
    let stored = Journal::read(dir.path()).unwrap().unwrap();
    assert_eq!(stored.forfeited, [(range().into(), 7)].into());
}

#[test]
fn a_host_that_may_be_alone_by_accident_avoids_the_lowest_addresses() {
    let now = Instant::now();
    let first_address = |n, range| {
        let config = Config {
            may_be_stray: true,
            ..Config::new(id(n), "host", range)
        };
        let (state, rng) = (State::new(id(n), range, 1), ChaCha8Rng::seed_from_u64(1));
        let mut peer = Peer {
            allocator: Allocator::new(config, state, clock(1, Duration::ZERO), rng, now),
            actions: Vec::new(),
        };
        peer.allocate(1, now);
        peer.allocator.lookup("c1")[0].addr()
    };

    let addresses = BTreeSet::from_iter((1..=8).map(|n| first_address(n, range())));
    assert_eq!(addresses.len(), 8);
    assert!(
        addresses
            .iter()
            .all(|one| *one >= IpAddr::from([10, 39, 0, 0]))
    );

    for (subnet, middle) in [("10.5.0.0/25", 64), ("10.5.0.0/28", 8), ("10.5.0.0/30", 2)] {
        let address = first_address(1, subnet.parse().unwrap());
        assert!(address >= IpAddr::from([10, 5, 0, middle]), "{address}");
    }
}

#[test]
fn a_host_that_first_booted_in_1970_gets_no_early_vote() {
    let begin = Instant::now();
    let today = Duration::from_secs(1_800_000_000);
    let [one, two, three] = initial_peers(3, begin).try_into().ok().unwrap();
    let mut peers = Vec::from([one, two, three, Peer::start(4, Init::Observer, begin)]);
    let mut now = begin + Duration::from_secs(5);
    for (n, peer) in (1..).zip(&mut peers) {
        peer.allocator.handle_clock(clock(n.into(), today), now);
        for other in (1..=4).filter(|other| *other != n) {
            peer.allocator.handle_reachable(id(other), now);
        }
    }

    for _ in 0..30 {
        now += Duration::from_secs(1);
        for n in 0..peers.len() {
            let mut sender = peers.remove(n);
            sender.wait_until(now);
            let actions = sender.actions.clone();
            for other in &mut peers {
                let to = other.allocator.incarnation().peer;
                sender.actions.clone_from(&actions);
                sender.actions.retain(|action| match action {
                    Action::Mesh(MeshCommand::Send { to: recipient, .. }) => *recipient == to,
                    _ => true,
                });
                sender.deliver_to(other, now);
            }
            peers.insert(n, sender);
        }
    }

    assert!(peers[3].allocator.state().ring_info.is_some());
    let voters = &peers[0].allocator.state().electorates.current.voters;
    assert_eq!(
        Vec::from_iter(voters.iter().map(|one| one.peer)),
        [1, 2, 3].map(id)
    );
}

#[test]
fn a_task_that_waits_for_an_address_is_reported_with_the_cause() {
    let (mut first, mut late, now) = late_bootstrap(Instant::now());
    late.allocator.handle_unreachable(id(1), now);
    let request = any_address(AddressSpace::Global, "10.90.0.0/24".parse().unwrap());
    late.allocator.at(now).request_address(2, &request);
    late.settle();
    let later = now + Duration::from_secs(3);
    run_timers(&mut late, now, later);

    let warnings = late.allocator.status().warnings;
    let cause = "waiting for an address: no address available in 10.90.0.1 to 10.90.0.254: host1";
    assert!(warnings[0].message.contains(cause), "{warnings:?}");
    assert_eq!(late.allocator.swarm_recoveries(), 0);

    late.allocator.handle_reachable(id(1), later);
    converse(&mut first, &mut late, later);
    assert_eq!(late.allocator.status().warnings, []);
    assert_eq!(late.allocator.swarm_recoveries(), 1);
}

#[test]
fn a_chosen_subnet_has_a_reachable_owner() {
    let now = Instant::now();
    let [one, _] = initial_peers(2, now).try_into().ok().unwrap();
    let config = Config {
        default_subnet: "10.32.0.0/20".parse().unwrap(),
        ..one.allocator.config().clone()
    };
    let (state, rng) = (one.allocator.state().clone(), ChaCha8Rng::seed_from_u64(1));
    let mut alone = Peer {
        allocator: Allocator::new(config, state, clock(1, Duration::ZERO), rng, now),
        actions: Vec::new(),
    };

    let own_half: IpNet = "10.32.0.0/13".parse().unwrap();
    for _ in 0..20 {
        let subnet = request_pool(&mut alone, None, now).unwrap();
        assert!(own_half.contains(&subnet), "{subnet}");
    }
}
