//! Tests of small groups of allocators, with a manual clock and manual message delivery.

use std::collections::BTreeSet;
use std::time::Instant;

use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use weave_common::types::TAKEOVER_AFTER;

use super::allocator::{Action, Allocator};
use super::range::Range;
use super::ring::{Epoch, Incarnation, RingId, Transfer};
use super::state::{Entry, RingInfo, State};
use super::*;
use crate::clock::Reading;
use crate::paxos::{Ballot, PaxosRecord};
use crate::wire::{Message, Refusal};

mod collection;
mod departure;
mod ranges;
mod segments;
mod statics;
mod survival;

const STEP: Duration = Duration::from_millis(10);

/// An allocator and the actions that it has emitted.
struct Peer {
    allocator: Allocator,
    actions: Vec<Action>,
}

impl Peer {
    fn start(n: u8, init: Init, now: Instant) -> Self {
        Self::with(State::new(id(n), range(), 1), n, init, now)
    }

    fn with(state: State, n: u8, init: Init, now: Instant) -> Self {
        let config = Config {
            init,
            ..Config::new(id(n), format!("host{n}"), range())
        };
        let rng = ChaCha8Rng::seed_from_u64(u64::from(n));
        let clock = clock(n.into(), Duration::from_secs(3600));
        let allocator = Allocator::new(config, state, clock, rng, now);
        Self {
            allocator,
            actions: Vec::new(),
        }
    }

    fn allocate(&mut self, request: u64, now: Instant) {
        let container = format!("c{request}");
        self.allocator.at(now).allocate(request, container, None);
        self.settle();
    }

    fn wait_until(&mut self, now: Instant) {
        self.allocator.handle_timeout(now);
        self.settle();
    }

    fn settle(&mut self) {
        while let Some(action) = self.allocator.poll_action() {
            self.actions.push(action);
        }
    }

    /// Delivers this peer's undelivered records and messages to `other`.
    fn deliver_to(&mut self, other: &mut Self, now: Instant) {
        let me = self.allocator.incarnation().peer;
        for action in &self.actions {
            match action {
                Action::Mesh(MeshCommand::Publish(records)) => {
                    for (id, value) in records.iter() {
                        other.allocator.handle_record(me, id, Some(value), now);
                    }
                }
                Action::Mesh(MeshCommand::Send { payload, .. }) => {
                    other.allocator.handle_message(me, payload, now);
                }
                _ => {}
            }
        }
        self.actions
            .retain(|action| matches!(action, Action::Reply { .. }));
        other.settle();
    }

    fn response(&self, wanted: u64) -> Option<&Response> {
        self.actions.iter().find_map(|action| match action {
            Action::Reply { request, result } if *request == wanted => Some(result),
            _ => None,
        })
    }
}

/// Returns the clock reading of a freshly booted host with a trusted wall clock.
fn clock(boot: u128, time: Duration) -> Reading {
    Reading {
        time,
        is_trusted: true,
        boot,
        uptime: Duration::ZERO,
    }
}

fn range() -> IpNet {
    "10.32.0.0/12".parse().unwrap()
}

fn id(n: u8) -> PeerId {
    PeerId::from_bytes([n; 16])
}

/// Returns an initial peer that owns the whole range, and an observer that discovers the ring just
/// before its pending request would time out.
fn late_bootstrap(begin: Instant) -> (Peer, Peer, Instant) {
    let mut initial_peer = Peer::start(1, Init::Consensus { expected: 1 }, begin);
    let mut late = Peer::start(2, Init::Observer, begin);
    initial_peer.allocate(1, begin);
    assert!(matches!(initial_peer.response(1), Some(Ok(_))));
    late.allocate(1, begin);
    let now = begin + Duration::from_millis(4900);
    late.wait_until(now);
    late.allocator.handle_reachable(id(1), now);
    initial_peer.allocator.handle_reachable(id(2), now);
    initial_peer.deliver_to(&mut late, now);
    assert!(late.allocator.state().ring_info.is_some());
    (initial_peer, late, now)
}

#[test]
fn transfer_timeout_starts_after_bootstrap() {
    let (mut initial_peer, mut late, now) = late_bootstrap(Instant::now());
    let later = now + Duration::from_millis(1500);
    late.wait_until(later);
    assert_eq!(late.response(1), None);
    late.deliver_to(&mut initial_peer, later);
    initial_peer.deliver_to(&mut late, later);
    assert!(
        matches!(late.response(1), Some(Ok(_))),
        "{:?}",
        late.response(1)
    );
}

#[test]
fn timeout_after_bootstrap_names_the_unresponsive_peer() {
    let (_, mut late, now) = late_bootstrap(Instant::now());
    late.wait_until(now + Duration::from_secs(2));
    let Some(Err(error)) = late.response(1) else {
        panic!("{:?}", late.response(1));
    };
    assert!(
        error.to_string().contains("host1 did not respond"),
        "{error}"
    );
}

#[test]
fn late_initial_peer_processes_earlier_ring_states() {
    let begin = Instant::now();
    let [now, later] = [20, 40].map(|seconds| begin + Duration::from_secs(seconds));
    let initial_peers = || Init::Seed(vec!["host1".to_owned(), "host2".to_owned()]);
    let gone = Incarnation {
        peer: id(3),
        generation: 1,
    };
    let mut state = State::new(id(1), range(), 1);
    state.removed.insert(gone);
    state.announced.insert(gone);
    let mut first = Peer::with(state, 1, initial_peers(), begin);
    first.wait_until(now);
    let mut late = Peer::start(2, initial_peers(), now);
    first.deliver_to(&mut late, now);
    run_timers(&mut late, now, later);
    assert!(late.allocator.state().removed.contains(&gone));
}

/// Advances time through each of a peer's timers without delivering anything to it.
fn run_timers(peer: &mut Peer, from: Instant, until: Instant) {
    let mut now = from;
    loop {
        let (next, reason) = peer.allocator.poll_timeout();
        if next > until {
            return;
        }
        assert!(next > now, "timer is due again immediately: {reason}");
        now = next;
        peer.wait_until(now);
    }
}

/// Claims an address in another peer's range.
fn claim(peer: &mut Peer, request: u64, address: IpAddr, now: Instant) {
    let address = IpNet::new(address, 12).unwrap();
    let allocator = peer.allocator.at(now);
    allocator.claim(request, "web".to_owned(), address, false);
    peer.settle();
}

#[test]
fn request_waits_for_a_slow_reachable_peer() {
    let (mut initial_peer, mut late, now) = late_bootstrap(Instant::now());
    claim(&mut late, 2, IpAddr::from([10, 47, 0, 1]), now);
    let later = now + Duration::from_secs(4);
    run_timers(&mut late, now, later);
    assert_eq!(late.response(2), None);
    late.deliver_to(&mut initial_peer, later);
    initial_peer.deliver_to(&mut late, later);
    assert!(
        matches!(late.response(2), Some(Ok(_))),
        "{:?}",
        late.response(2)
    );
}

#[test]
fn request_does_not_wait_for_an_unreachable_peer() {
    let (_, mut late, now) = late_bootstrap(Instant::now());
    claim(&mut late, 2, IpAddr::from([10, 47, 0, 1]), now);
    claim(&mut late, 3, IpAddr::from([10, 47, 0, 2]), now);
    let later = now + Duration::from_secs(3);
    run_timers(&mut late, now, later);
    assert_eq!(late.response(2), None);
    late.allocator.handle_unreachable(id(1), later);
    run_timers(&mut late, later, later + Duration::from_millis(500));
    for request in [2, 3] {
        let Some(Err(error)) = late.response(request) else {
            panic!("{:?}", late.response(request));
        };
        assert!(error.to_string().contains("cannot be reached"), "{error}");
    }
}

/// A host that has lost its state does not know which peer owned which half of the range.
#[test]
fn error_names_unreachable_peers_after_state_loss() {
    let mut now = Instant::now();
    let initial_peers = || Init::Seed(vec!["host1".to_owned(), "host2".to_owned()]);
    let mut other = Peer::start(2, initial_peers(), now);
    now += Duration::from_secs(3);
    other.wait_until(now);
    let mut lost = Peer::start(1, Init::Observer, now);
    lost.allocator.handle_reachable(id(2), now);
    other.deliver_to(&mut lost, now);
    lost.allocator.handle_unreachable(id(2), now);
    for (request, address) in [(1, [10, 32, 0, 9]), (2, [10, 47, 0, 9])] {
        claim(&mut lost, request, IpAddr::from(address), now);
        let later = now + Duration::from_secs(8);
        run_timers(&mut lost, now, later);
        now = later;
        let Some(Err(error)) = lost.response(request) else {
            panic!("{:?}", lost.response(request));
        };
        let whom = "host2 cannot be reached";
        assert!(error.to_string().contains(whom), "{error}");
    }
}

/// The owner reconnects just before the request would time out.
#[test]
fn request_waits_for_a_recently_queried_peer() {
    let (mut initial_peer, mut late, now) = late_bootstrap(Instant::now());
    late.allocator.handle_unreachable(id(1), now);
    claim(&mut late, 2, IpAddr::from([10, 47, 0, 1]), now);
    let back = now + Duration::from_millis(1800);
    run_timers(&mut late, now, back);
    late.allocator.handle_reachable(id(1), back);
    let later = back + Duration::from_millis(300);
    run_timers(&mut late, back, later);
    assert_eq!(late.response(2), None);
    late.deliver_to(&mut initial_peer, later);
    initial_peer.deliver_to(&mut late, later);
    let response = late.response(2);
    assert!(matches!(response, Some(Ok(_))), "{response:?}");
}

#[test]
fn request_times_out() {
    let (_, mut late, now) = late_bootstrap(Instant::now());
    claim(&mut late, 2, IpAddr::from([10, 47, 0, 1]), now);
    run_timers(&mut late, now, now + Duration::from_secs(7));
    let Some(Err(error)) = late.response(2) else {
        panic!("{:?}", late.response(2));
    };
    assert!(
        error.to_string().contains("host1 did not respond"),
        "{error}"
    );
}

/// On a satellite link, the round trip exceeds the timeout after which the next peer is tried.
#[test]
fn late_refusal_is_accepted() {
    let (mut initial_peer, mut late, now) = late_bootstrap(Instant::now());
    let Some(Ok(Some(used))) = initial_peer.response(1).cloned() else {
        panic!("{:?}", initial_peer.response(1));
    };
    claim(&mut late, 2, used.net.addr(), now);
    late.deliver_to(&mut initial_peer, now + Duration::from_millis(300));
    let later = now + Duration::from_millis(600);
    run_timers(&mut late, now, later);
    initial_peer.deliver_to(&mut late, later);
    let Some(Err(error)) = late.response(2) else {
        panic!("{:?}", late.response(2));
    };
    assert!(error.to_string().contains("host1"), "{error}");
    assert!(matches!(error, IpamError::InUse { .. }), "{error}");
}

#[test]
fn requests_wait_for_successive_slow_transfers() {
    let (mut initial_peer, mut late, mut now) = late_bootstrap(Instant::now());
    // In a subnet this small, each transfer is a single address.
    let subnet: IpNet = "10.40.0.0/29".parse().unwrap();
    for request in 2..5 {
        let container = format!("c{request}");
        let allocator = late.allocator.at(now);
        allocator.allocate(request, container, Some(subnet));
        late.settle();
    }
    for _ in 0..9 {
        let later = now + Duration::from_millis(500);
        run_timers(&mut late, now, later);
        now = later;
        late.deliver_to(&mut initial_peer, now);
        initial_peer.deliver_to(&mut late, now);
    }
    for request in 2..5 {
        let response = late.response(request);
        assert!(matches!(response, Some(Ok(_))), "{response:?}");
    }
}

#[test]
fn refusal_for_a_previous_process_is_ignored() {
    let (_, mut late, now) = late_bootstrap(Instant::now());
    claim(&mut late, 2, IpAddr::from([10, 47, 0, 1]), now);
    for id_before in 1..4 {
        let refusal = Message::Refusal {
            id: id_before,
            reason: Refusal::SwarmOwned,
        };
        let payload = wire::encode(&(1_u64, refusal));
        late.allocator.handle_message(id(1), &payload, now);
        late.settle();
    }
    assert_eq!(late.response(2), None);
}

#[test]
fn a_voter_whose_disk_is_full_waits() {
    let now = Instant::now();
    let [mut one, mut two] = [1, 2].map(|n| Peer::start(n, Init::Consensus { expected: 3 }, now));
    one.allocator.handle_reachable(id(2), now);
    one.allocate(1, now);
    two.settle();
    two.deliver_to(&mut one, now);
    one.allocator.store_failed("disk full".to_owned(), 0);
    one.settle();
    run_timers(&mut one, now, now + Duration::from_secs(5));
}

/// After a loss of state, Docker is allocated an address that a container still uses, and then
/// abandons the call.
#[test]
fn rolled_back_address_is_adopted_if_in_use() {
    let now = Instant::now();
    let mut peer = Peer::start(1, Init::Consensus { expected: 1 }, now);
    let subnet: IpNet = "10.40.0.0/24".parse().unwrap();
    let request = any_address(AddressSpace::Local, subnet);
    peer.allocator.at(now).request_address(1, &request);
    peer.settle();
    let Some(Ok(Some(granted))) = peer.response(1).cloned() else {
        panic!("{:?}", peer.response(1));
    };
    peer.allocator.at(now).roll_back(granted.clone());
    peer.settle();
    assert_eq!(peer.allocator.state().in_use().count(), 0);
    let in_use = InUse {
        local: BTreeSet::from([(subnet, granted.net.addr())]),
        ..InUse::default()
    };
    peer.allocator.at(now).reconcile(&in_use);
    peer.settle();
    assert_eq!(peer.allocator.state().in_use().count(), 1);
}

/// The other voters still advertise their promises to the previous incarnation.
#[test]
fn new_incarnation_does_not_resume_an_old_proposal() {
    let now = Instant::now();
    let former = Ballot {
        round: 5,
        proposer: *id(1).as_bytes(),
    };
    let state = State::new(id(1), range(), 1000);
    let mut peer = Peer::with(state, 1, Init::Consensus { expected: 3 }, now);
    let vote = wire::encode(&PaxosRecord {
        generation: 7,
        range: range(),
        is_voter: true,
        expected: 3,
        wanted: false,
        promised: former,
        accepted: None,
    });
    peer.allocator.handle_reachable(id(2), now);
    peer.allocator
        .handle_record(id(2), wire::PAXOS_KEY, Some(&vote), now);
    peer.settle();
    assert_eq!(peer.allocator.state().promised, former);
    assert_eq!(peer.allocator.state().accepted, None);
    assert!(peer.allocator.state().ring_info.is_none());
}

/// A value accepted by one of three voters may differ from the one that the majority chooses.
#[test]
fn observer_does_not_decide_on_a_single_vote() {
    let now = Instant::now();
    let mut observer = Peer::start(2, Init::Observer, now);
    let initial_peer = Incarnation {
        peer: id(1),
        generation: 1,
    };
    let ballot = Ballot {
        round: 1,
        proposer: *id(1).as_bytes(),
    };
    let vote = wire::encode(&PaxosRecord {
        generation: 1,
        range: range(),
        is_voter: true,
        expected: 3,
        wanted: true,
        promised: ballot,
        accepted: Some((ballot, vec![initial_peer])),
    });
    let key = wire::PAXOS_KEY;
    observer
        .allocator
        .handle_record(id(1), key, Some(&vote), now);
    observer.settle();
    assert_eq!(observer.allocator.state().ring_info, None);
}

/// An initial peer that has not met the other initial peers owns only its own slot, and its errors
/// say so.
#[test]
fn lone_initial_peer_reports_unknown_owners() {
    let begin = Instant::now();
    let init = Init::Seed(vec!["host1".to_owned(), "host2".to_owned()]);
    let mut initial_peer = Peer::start(1, init, begin);
    let subnet = Some("10.40.0.0/16".parse().unwrap());
    let allocator = initial_peer.allocator.at(begin);
    allocator.allocate(1, "web".to_owned(), subnet);
    let mut now = begin;
    while initial_peer.response(1).is_none() {
        now += STEP;
        initial_peer.wait_until(now);
        assert!(now < begin + Duration::from_secs(5), "no response");
    }
    let Some(Err(error)) = initial_peer.response(1) else {
        panic!("{:?}", initial_peer.response(1));
    };
    let missing = "the owners of the remaining ranges are not known yet";
    assert!(error.to_string().contains(missing), "{error}");
    initial_peer.allocate(2, now);
    assert!(matches!(initial_peer.response(2), Some(Ok(_))));
}

/// A swarm manager that has lost its state learns task addresses from the other hosts and service
/// addresses from its Engine, and allocates neither.
#[test]
fn manager_skips_swarm_addresses_after_state_loss() {
    let now = Instant::now();
    let subnet: IpNet = "10.40.0.0/29".parse().unwrap();
    let ip = |n: u8| IpAddr::from([10, 40, 0, n]);
    let mut worker = Peer::start(2, Init::Seed(vec!["host1".to_owned()]), now);
    let mut manager = Peer::start(1, Init::Seed(vec!["host1".to_owned()]), now);
    for peer in [&mut worker, &mut manager] {
        peer.wait_until(now + Duration::from_secs(3));
    }
    let now = now + Duration::from_secs(3);
    let on = |n| BTreeSet::from([(subnet, ip(n))]);
    let leader = SwarmUsage::Listed {
        addresses: on(3),
        is_leader: true,
    };
    for (peer, task, swarm) in [
        (&mut worker, 1, SwarmUsage::Worker),
        (&mut manager, 2, leader),
    ] {
        let in_use = InUse {
            global: on(task),
            swarm,
            ..InUse::default()
        };
        peer.allocator.at(now).reconcile(&in_use);
        peer.wait_until(now + Duration::from_secs(1));
    }
    let now = now + Duration::from_secs(1);
    worker.deliver_to(&mut manager, now);
    let any = any_address(AddressSpace::Global, subnet);
    let mut given = Vec::new();
    for request in 2..5 {
        manager.allocator.at(now).request_address(request, &any);
        manager.settle();
        match manager.response(request) {
            Some(Ok(Some(granted))) => given.push(granted.net.addr()),
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(given, [4, 5, 6].map(ip));
    manager.allocator.at(now).release_address(any.pool, ip(3));
    manager.settle();
    assert_eq!(
        manager
            .allocator
            .state()
            .holders(&(range().into(), 0x0a28_0003)),
        []
    );
}

/// Builds a request for any address in `subnet`.
fn any_address(space: AddressSpace, subnet: IpNet) -> AddressRequest {
    AddressRequest {
        pool: Pool::new(space, subnet, None).unwrap(),
        address: None,
        gateway: false,
    }
}

/// Requests a pool as Docker does for a network without `--subnet`.
fn request_pool(peer: &mut Peer, name: Option<&str>, now: Instant) -> Result<IpNet, IpamError> {
    let name = name.map(|name| (pools::NAME_OPTION.to_owned(), name.to_owned()));
    let pool = peer.allocator.at(now).request_pool(&PoolRequest {
        space: AddressSpace::Local,
        subnet: None,
        size: None,
        range: None,
        options: name.into_iter().collect(),
        v6: false,
        continues: false,
    });
    peer.settle();
    pool.map(|pool| pool.subnet)
}

#[test]
fn unnamed_network_gets_a_unique_subnet() {
    let begin = Instant::now();
    let [mut one, mut two] = <[Peer; 2]>::try_from(initial_peers(2, begin)).ok().unwrap();
    let now = begin + Duration::from_secs(5);
    let first = request_pool(&mut one, None, now).unwrap();
    one.deliver_to(&mut two, now);
    let others = std::iter::from_fn(|| request_pool(&mut two, None, now).ok());
    let others: BTreeSet<IpNet> = others.collect();
    assert!(!others.contains(&first), "{first}");
    assert_eq!(others.len(), 255);
    // Once the network is removed, its subnet is available to other hosts.
    let pool = format!("weave-local-{first}").parse().unwrap();
    one.allocator.at(now).release_pool(pool);
    one.settle();
    one.deliver_to(&mut two, now);
    assert_eq!(request_pool(&mut two, None, now), Ok(first));
}

/// The other host assigned a subnet to the name before it learned that an unnamed network uses that
/// subnet here.
#[test]
fn named_network_never_shares_an_unnamed_subnet() {
    let begin = Instant::now();
    let [mut one, mut two] = <[Peer; 2]>::try_from(initial_peers(2, begin)).ok().unwrap();
    let now = begin + Duration::from_secs(5);
    let subnets = std::iter::from_fn(|| request_pool(&mut one, None, now).ok());
    assert_eq!(subnets.count(), 256);
    request_pool(&mut two, Some("app"), now).unwrap();
    two.deliver_to(&mut one, now);
    let response = request_pool(&mut one, Some("app"), now);
    assert!(
        matches!(response, Err(IpamError::Invalid(_))),
        "{response:?}"
    );
}

/// Docker requests a swarm network's pool again on each host that runs one of its tasks.
#[test]
fn swarm_network_keeps_its_subnet_without_local_tasks() {
    let now = Instant::now();
    let mut peer = Peer::start(1, Init::Consensus { expected: 1 }, now);
    let subnet = request_pool(&mut peer, None, now).unwrap();
    for (request, space, left) in [(2, "local", 1), (3, "global", 0)] {
        let any = any_address(AddressSpace::Global, subnet);
        peer.allocator.at(now).request_address(request, &any);
        let pool = format!("weave-{space}-{subnet}").parse().unwrap();
        peer.allocator.at(now).release_pool(pool);
        peer.settle();
        assert_eq!(peer.allocator.state().subnets.len(), left, "{space}");
    }
}

/// Docker removed a network while the daemon was down.
#[test]
fn subnets_of_removed_networks_are_freed_after_a_restart() {
    let now = Instant::now();
    let mut peer = Peer::start(1, Init::Consensus { expected: 1 }, now);
    let [kept, _] = [1, 2].map(|_| request_pool(&mut peer, None, now).unwrap());
    let mut peer = rebooted(&peer, clock(1, Duration::from_secs(3600)), now);
    let in_use = InUse {
        pools: [kept].into(),
        ..InUse::default()
    };
    for _ in 0..gc::MISSES_TO_COLLECT {
        peer.allocator.at(now).reconcile(&in_use);
    }
    peer.settle();
    assert_eq!(
        peer.allocator.state().subnets,
        [(String::new(), kept)].into()
    );
}

/// The state was lost, and Docker still has the network.
#[test]
fn existing_named_network_is_adopted() {
    let now = Instant::now();
    let mut peer = Peer::start(1, Init::Consensus { expected: 1 }, now);
    let subnet = "10.49.7.0/24".parse().unwrap();
    let in_use = InUse {
        pools: [subnet].into(),
        names: [("app".to_owned(), subnet)].into(),
        ..InUse::default()
    };
    peer.allocator.at(now).reconcile(&in_use);
    peer.settle();
    assert_eq!(peer.allocator.state().subnets.len(), 1);
    assert_eq!(request_pool(&mut peer, Some("app"), now), Ok(subnet));
}

/// Returns `count` connected initial peers of a ring, each with one slot.
fn initial_peers(count: u8, now: Instant) -> Vec<Peer> {
    let names = (1..=count).map(|n| format!("host{n}"));
    let init = Init::Seed(names.collect());
    let mut peers: Vec<_> = (1..=count)
        .map(|n| Peer::start(n, init.clone(), now))
        .collect();
    for (n, peer) in (1..).zip(&mut peers) {
        for other in (1..=count).filter(|other| *other != n) {
            peer.allocator.handle_reachable(id(other), now);
        }
    }
    for after in [3, 4] {
        let now = now + Duration::from_secs(after);
        for n in 0..peers.len() {
            peers[n].wait_until(now);
            let mut sender = peers.remove(n);
            for other in &mut peers {
                let actions = sender.actions.clone();
                sender.deliver_to(other, now);
                sender.actions = actions;
            }
            peers.insert(n, sender);
        }
    }
    peers
}

/// Restarts a peer from its durable state with the given clock reading.
fn rebooted(peer: &Peer, clock: Reading, now: Instant) -> Peer {
    let config = peer.allocator.config().clone();
    let rng = ChaCha8Rng::seed_from_u64(7);
    Peer {
        allocator: Allocator::new(config, peer.allocator.state().clone(), clock, rng, now),
        actions: Vec::new(),
    }
}

/// Without a battery, the clock restarts in 1970 or at the last saved time. The downtime then
/// appears short, although the host's ranges may have been taken over.
#[test]
fn untrusted_clock_fences_a_peer_after_reboot() {
    let now = Instant::now();
    let [one, two, three] = initial_peers(3, now).try_into().ok().unwrap();
    let hour = Duration::from_secs(3600);
    let noted = one.allocator.state().contact.unwrap().time;
    let wrong = |time| Reading {
        is_trusted: false,
        ..clock(99, time)
    };
    for time in [Duration::ZERO, noted, noted + hour] {
        let mut back = rebooted(&one, wrong(time), now);
        back.allocate(1, now);
        assert_eq!(back.response(1), None);
        // The clock is synchronised and shows that little time has passed.
        back.allocator.handle_clock(clock(99, noted + hour), now);
        back.allocate(2, now);
        assert!(
            matches!(back.response(2), Some(Ok(_))),
            "{:?}",
            back.response(2)
        );
    }
    // Alternatively, the other peers confirm that the host has not been evicted.
    let mut back = rebooted(&one, wrong(noted), now);
    for mut other in [two, three] {
        let peer = other.allocator.incarnation().peer;
        back.allocator.handle_reachable(peer, now);
        back.settle();
        back.deliver_to(&mut other, now);
        other.deliver_to(&mut back, now);
    }
    back.allocate(1, now);
    assert!(
        matches!(back.response(1), Some(Ok(_))),
        "{:?}",
        back.response(1)
    );
}

/// All hosts were down for a long time. The request must wait, because Docker does not retry a
/// container that failed to start.
#[test]
fn first_peer_up_after_an_outage_waits_for_a_majority() {
    let now = Instant::now();
    let [one, two, three] = initial_peers(3, now).try_into().ok().unwrap();
    let noted = one.allocator.state().contact.unwrap().time;
    let off = Duration::from_secs(60 * 3600);
    let mut back = rebooted(&one, clock(99, noted + off), now);
    back.allocate(1, now);
    let later = now + Duration::from_secs(4);
    run_timers(&mut back, now, later);
    assert_eq!(back.response(1), None);
    for mut other in [two, three] {
        let peer = other.allocator.incarnation().peer;
        back.allocator.handle_reachable(peer, later);
        back.settle();
        back.deliver_to(&mut other, later);
        other.deliver_to(&mut back, later);
    }
    let response = back.response(1);
    assert!(matches!(response, Some(Ok(_))), "{response:?}");
}

/// The mesh dropping an unreachable peer's records must not trigger a takeover.
#[test]
fn peer_keeps_its_ranges_when_its_records_expire() {
    let now = Instant::now();
    let [mut one, two] = <[Peer; 2]>::try_from(initial_peers(2, now)).ok().unwrap();
    let half = one.allocator.state().owned(&range().into()).len();
    let lost = two.allocator.incarnation();
    one.allocator.handle_unreachable(lost.peer, now);
    for days in [7, 8] {
        let now = now + Duration::from_secs(24 * 3600) * days;
        for key in [wire::RING_STATE_KEY, wire::PAXOS_KEY] {
            one.allocator.handle_record(lost.peer, key, None, now);
        }
        one.wait_until(now);
        one.wait_until(now + Duration::from_secs(60));
    }
    assert_eq!(one.allocator.state().owned(&range().into()).len(), half);
}

/// The initial peers withdraw their votes once all have taken their slots. A peer that kept waiting
/// for the votes would wake up every second.
#[test]
fn late_joiner_knows_it_is_not_an_initial_peer() {
    let now = Instant::now();
    let [mut initial_peer, mut late] =
        [1, 2].map(|n| Peer::start(n, Init::Consensus { expected: 1 }, now));
    initial_peer.allocate(1, now);
    late.allocator.handle_reachable(id(1), now);
    initial_peer.deliver_to(&mut late, now);
    let ring_info = late.allocator.state().ring_info.clone().unwrap();
    assert!(ring_info.settled && ring_info.slots.is_empty());
}

/// An initial peer may learn of its own slot only after it has taken over another initial peer's
/// ranges and transferred some of them.
#[test]
fn late_slot_does_not_undo_transfers() {
    let ring_subnet = ScopedSubnet::from("10.40.0.0/24".parse::<IpNet>().unwrap());
    let all = Range::of_net(&ring_subnet);
    let ring_info = |slots: &[u16]| {
        Entry::JoinRing(RingInfo {
            ring_id: RingId(1),
            epoch: Epoch::default(),
            total: 4,
            slots: slots.iter().copied().collect(),
            settled: false,
        })
    };
    let given = Range::new(all.first, all.first);
    let mut state = State::new(id(1), range(), 1);
    for entry in [
        ring_info(&[0]),
        Entry::Donate(Transfer {
            to: Incarnation {
                peer: id(2),
                generation: 1,
            },
            number: 1,
            ring_subnet,
            range: given,
            in_use: false,
        }),
        ring_info(&[0, 1]),
    ] {
        state.apply(&entry);
    }
    assert_eq!(state.owned(&ring_subnet).len(), 127);
    assert!(!state.owned(&ring_subnet).contains(given.first));
}

/// The other half may be dead, and cannot form the majority needed for a takeover.
#[test]
fn peer_with_half_of_the_slots_is_never_fenced() {
    let now = Instant::now();
    let peers = initial_peers(2, now);
    let wrong = Reading {
        is_trusted: false,
        ..clock(99, Duration::ZERO)
    };
    let mut back = rebooted(&peers[0], wrong, now);
    for (request, days) in [(1, 0), (2, 30)] {
        let now = now + Duration::from_secs(24 * 3600) * days;
        back.wait_until(now);
        back.allocate(request, now);
        let response = back.response(request);
        assert!(matches!(response, Some(Ok(_))), "{response:?}");
    }
}

#[test]
fn suspended_time_counts_towards_fencing() {
    let begin = Instant::now();
    let [mut one, ..] = <[Peer; 3]>::try_from(initial_peers(3, begin)).ok().unwrap();
    let now = begin + Duration::from_secs(5);
    for n in [2, 3] {
        one.allocator.handle_unreachable(id(n), now);
    }
    one.allocate(1, now);
    assert!(
        matches!(one.response(1), Some(Ok(_))),
        "{:?}",
        one.response(1)
    );
    let awake = clock(1, Duration::from_secs(3600));
    one.allocator.handle_clock(awake.later(TAKEOVER_AFTER), now);
    one.allocate(2, now);
    assert_eq!(one.response(2), None);
    one.wait_until(now);
    run_timers(&mut one, now, now + Duration::from_secs(7));
    let Some(Err(error)) = one.response(2) else {
        panic!("{:?}", one.response(2));
    };
    assert!(error.to_string().contains("has been cut off"), "{error}");
}

/// A machine was cloned with its state. The original keeps its ranges, and the clone claims its
/// containers' addresses.
#[test]
fn clone_owns_no_ranges() {
    let now = Instant::now();
    let mut original = Peer::start(1, Init::Consensus { expected: 1 }, now);
    original.allocate(1, now);
    assert!(!original.allocator.state().owned(&range().into()).is_empty());
    let cloned = original.allocator.state().clone();
    let clone = Peer::with(cloned, 2, Init::Observer, now);
    let state = clone.allocator.state();
    assert_eq!(state.ring_info, None);
    assert!(state.owned(&range().into()).is_empty());
    assert_eq!(state.held().count(), 1);
}

/// Even if the clone cannot persist its new identity, it must not use the original's ranges.
#[test]
fn clone_with_a_full_disk_owns_no_ranges() {
    let now = Instant::now();
    let mut original = Peer::start(1, Init::Consensus { expected: 1 }, now);
    original.allocate(1, now);
    original.settle();
    let on_disk = original.allocator.state().clone();
    assert!(!on_disk.owned(&range().into()).is_empty());
    let mut clone = Peer::with(on_disk, 2, Init::Observer, now);
    clone.allocator.store_failed("no space left".to_owned(), 0);
    assert!(clone.allocator.state().owned(&range().into()).is_empty());
    clone.allocator.store_recovered();
    clone.settle();
    assert!(clone.allocator.state().owned(&range().into()).is_empty());
}

/// Returns a peer that has bootstrapped a ring by itself.
fn lone_ring(n: u8, now: Instant) -> Peer {
    let mut peer = Peer::start(n, Init::Consensus { expected: 1 }, now);
    peer.allocate(1, now);
    peer
}

#[test]
fn another_ring_is_reported_until_its_host_has_gone() {
    let (mut member, mut late, now) = late_bootstrap(Instant::now());
    late.deliver_to(&mut member, now);
    member.allocator.handle_reachable(id(3), now);
    lone_ring(3, now).deliver_to(&mut member, now);

    let conflicts = member.allocator.status().conflicts;
    assert_eq!(conflicts.len(), 1, "{conflicts:?}");
    assert!(conflicts[0].contains("on host3,"), "{conflicts:?}");

    member.allocator.handle_unreachable(id(3), now);
    assert_eq!(member.allocator.status().conflicts, [""; 0]);

    // It has nothing that this ring could take over.
    member.allocator.at(now).remove_peer(2, id(3));
    member.settle();
    assert_eq!(member.response(2), Some(&Ok(None)));
}

#[test]
fn a_new_host_does_not_join_a_ring_whose_host_was_reset() {
    let now = Instant::now();
    let mut stray = lone_ring(1, now);
    stray.allocator.at(now).reset(2);
    stray.settle();

    let mut new = Peer::start(3, Init::Observer, now);
    stray.deliver_to(&mut new, now);
    let mut member = lone_ring(2, now);
    member.deliver_to(&mut new, now);

    let ring_id = member.allocator.state().ring_id();
    assert_eq!(new.allocator.state().ring_id(), ring_id);
}
