//! Allocators side by side, with a clock that the test moves and a mesh that carries what it says.

use std::collections::BTreeSet;
use std::time::Instant;

use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;

use super::allocator::{Action, Core};
use super::range::Range;
use super::ring::{Epoch, Gift, Life, Lineage};
use super::state::{Born, Entry, State};
use super::*;
use crate::config::TAKEOVER_AFTER;
use crate::ipam::allocator::bootstrap::{Ballot, Ballots};
use crate::ipam::clock::Reading;
use crate::ipam::wire::{Message, Refusal};

mod collection;

const STEP: Duration = Duration::from_millis(10);

/// One allocator, and what it was told to do beside writing to the disk.
struct Peer {
    core: Core,
    told: Vec<Action>,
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
        let core = Core::new(config, state, clock, rng, now);
        Self {
            core,
            told: Vec::new(),
        }
    }

    fn allocate(&mut self, request: u64, now: Instant) {
        let container = format!("c{request}");
        self.core.at(now).allocate(request, container, None);
        self.settle();
    }

    fn wait_until(&mut self, now: Instant) {
        self.core.handle_timeout(now);
        self.settle();
    }

    fn settle(&mut self) {
        while let Some(action) = self.core.poll_action() {
            self.told.push(action);
        }
    }

    /// Tells the other what this one has published or sent since it was last told.
    fn tell(&mut self, other: &mut Self, now: Instant) {
        let me = self.core.life().peer;
        for action in &self.told {
            match action {
                Action::Mesh(MeshCommand::Publish { key, value }) => {
                    other.core.handle_record(me, key, value.as_deref(), now);
                }
                Action::Mesh(MeshCommand::Send { payload, .. }) => {
                    other.core.handle_message(me, payload, now);
                }
                Action::Persist(_) | Action::Reply { .. } => {}
            }
        }
        self.told
            .retain(|action| matches!(action, Action::Reply { .. }));
        other.settle();
    }

    fn answer(&self, wanted: u64) -> Option<&Answer> {
        self.told.iter().find_map(|action| match action {
            Action::Reply { request, result } if *request == wanted => Some(result),
            _ => None,
        })
    }
}

/// What the clocks of a host say that has just started, and knows what time it is.
fn clock(boot: u128, time: Duration) -> Reading {
    Reading {
        time,
        is_right: true,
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

/// A founder with all space, and an observer whose request has waited almost as long as one may wait
/// for the ring when it hears of the founder.
fn late_birth(begin: Instant) -> (Peer, Peer, Instant) {
    let mut founder = Peer::start(1, Init::Consensus { expected: 1 }, begin);
    let mut late = Peer::start(2, Init::Observer, begin);
    founder.allocate(1, begin);
    assert!(matches!(founder.answer(1), Some(Ok(_))));
    late.allocate(1, begin);
    let now = begin + Duration::from_millis(4900);
    late.wait_until(now);
    late.core.handle_reachable(id(1), now);
    founder.core.handle_reachable(id(2), now);
    founder.tell(&mut late, now);
    assert!(late.core.state().born.is_some());
    (founder, late, now)
}

#[test]
fn who_waited_for_the_ring_still_has_time_to_be_given_space() {
    let (mut founder, mut late, now) = late_birth(Instant::now());
    let later = now + Duration::from_millis(1500);
    late.wait_until(later);
    assert_eq!(late.answer(1), None);
    late.tell(&mut founder, later);
    founder.tell(&mut late, later);
    assert!(
        matches!(late.answer(1), Some(Ok(_))),
        "{:?}",
        late.answer(1)
    );
}

#[test]
fn who_waited_for_the_ring_is_told_in_time_who_gave_nothing() {
    let (_, mut late, now) = late_birth(Instant::now());
    late.wait_until(now + Duration::from_secs(2));
    let Some(Err(error)) = late.answer(1) else {
        panic!("{:?}", late.answer(1));
    };
    assert!(
        error.to_string().contains("host1 did not answer"),
        "{error}"
    );
}

#[test]
fn a_late_founder_follows_what_it_heard_before_it_began() {
    let begin = Instant::now();
    let [now, later] = [20, 40].map(|seconds| begin + Duration::from_secs(seconds));
    let founders = || Init::Seed(vec!["host1".to_owned(), "host2".to_owned()]);
    let gone = Life {
        peer: id(3),
        incarnation: 1,
    };
    let mut state = State::new(id(1), range(), 1);
    state.removed.insert(gone);
    state.announced.insert(gone);
    let mut first = Peer::with(state, 1, founders(), begin);
    first.wait_until(now);
    let mut late = Peer::start(2, founders(), now);
    first.tell(&mut late, now);
    hears_nothing(&mut late, now, later);
    assert!(late.core.state().removed.contains(&gone));
}

/// Lets time pass for a peer that hears nothing, one timeout after the other.
fn hears_nothing(peer: &mut Peer, from: Instant, until: Instant) {
    let mut now = from;
    loop {
        let (next, reason) = peer.core.poll_timeout();
        if next > until {
            return;
        }
        assert!(next > now, "due at once again: {reason}");
        now = next;
        peer.wait_until(now);
    }
}

/// Asks for an address of which the other peer owns the range.
fn claim(peer: &mut Peer, request: u64, address: IpAddr, now: Instant) {
    let address = IpNet::new(address, 12).unwrap();
    let core = peer.core.at(now);
    core.claim(request, "web".to_owned(), address, false);
    peer.settle();
}

#[test]
fn a_request_waits_for_a_peer_that_is_slow_but_can_be_reached() {
    let (mut founder, mut late, now) = late_birth(Instant::now());
    claim(&mut late, 2, IpAddr::from([10, 47, 0, 1]), now);
    let later = now + Duration::from_secs(4);
    hears_nothing(&mut late, now, later);
    assert_eq!(late.answer(2), None);
    late.tell(&mut founder, later);
    founder.tell(&mut late, later);
    assert!(
        matches!(late.answer(2), Some(Ok(_))),
        "{:?}",
        late.answer(2)
    );
}

#[test]
fn a_request_does_not_wait_for_a_peer_that_cannot_be_reached() {
    let (_, mut late, now) = late_birth(Instant::now());
    claim(&mut late, 2, IpAddr::from([10, 47, 0, 1]), now);
    claim(&mut late, 3, IpAddr::from([10, 47, 0, 2]), now);
    let later = now + Duration::from_secs(3);
    hears_nothing(&mut late, now, later);
    assert_eq!(late.answer(2), None);
    late.core.handle_unreachable(id(1), later);
    hears_nothing(&mut late, later, later + Duration::from_millis(500));
    for request in [2, 3] {
        let Some(Err(error)) = late.answer(request) else {
            panic!("{:?}", late.answer(request));
        };
        assert!(error.to_string().contains("cannot be reached"), "{error}");
    }
}

/// Which half of the space was whose is unknown to a host that lost its state.
#[test]
fn a_host_that_lost_its_state_says_whom_it_waits_for_whichever_address_is_wanted() {
    let mut now = Instant::now();
    let founders = || Init::Seed(vec!["host1".to_owned(), "host2".to_owned()]);
    let mut other = Peer::start(2, founders(), now);
    now += Duration::from_secs(3);
    other.wait_until(now);
    let mut lost = Peer::start(1, Init::Observer, now);
    lost.core.handle_reachable(id(2), now);
    other.tell(&mut lost, now);
    lost.core.handle_unreachable(id(2), now);
    for (request, address) in [(1, [10, 32, 0, 9]), (2, [10, 47, 0, 9])] {
        claim(&mut lost, request, IpAddr::from(address), now);
        let later = now + Duration::from_secs(8);
        hears_nothing(&mut lost, now, later);
        now = later;
        let Some(Err(error)) = lost.answer(request) else {
            panic!("{:?}", lost.answer(request));
        };
        let whom = "host2 cannot be reached";
        assert!(error.to_string().contains(whom), "{error}");
    }
}

/// A peer comes back shortly before the request would be refused.
#[test]
fn a_request_waits_for_a_peer_that_was_asked_a_moment_ago() {
    let (mut founder, mut late, now) = late_birth(Instant::now());
    late.core.handle_unreachable(id(1), now);
    claim(&mut late, 2, IpAddr::from([10, 47, 0, 1]), now);
    let back = now + Duration::from_millis(1800);
    hears_nothing(&mut late, now, back);
    late.core.handle_reachable(id(1), back);
    let later = back + Duration::from_millis(300);
    hears_nothing(&mut late, back, later);
    assert_eq!(late.answer(2), None);
    late.tell(&mut founder, later);
    founder.tell(&mut late, later);
    let answer = late.answer(2);
    assert!(matches!(answer, Some(Ok(_))), "{answer:?}");
}

#[test]
fn a_request_does_not_wait_for_ever() {
    let (_, mut late, now) = late_birth(Instant::now());
    claim(&mut late, 2, IpAddr::from([10, 47, 0, 1]), now);
    hears_nothing(&mut late, now, now + Duration::from_secs(7));
    let Some(Err(error)) = late.answer(2) else {
        panic!("{:?}", late.answer(2));
    };
    assert!(
        error.to_string().contains("host1 did not answer"),
        "{error}"
    );
}

/// Over a satellite an answer takes longer than a peer waits before it asks on.
#[test]
fn a_refusal_that_comes_late_counts() {
    let (mut founder, mut late, now) = late_birth(Instant::now());
    let Some(Ok(Some(used))) = founder.answer(1).cloned() else {
        panic!("{:?}", founder.answer(1));
    };
    claim(&mut late, 2, used.net.addr(), now);
    late.tell(&mut founder, now + Duration::from_millis(300));
    let later = now + Duration::from_millis(600);
    hears_nothing(&mut late, now, later);
    founder.tell(&mut late, later);
    let Some(Err(error)) = late.answer(2) else {
        panic!("{:?}", late.answer(2));
    };
    assert!(error.to_string().contains("host1"), "{error}");
    assert!(matches!(error, IpamError::InUse { .. }), "{error}");
}

#[test]
fn requests_wait_while_a_slow_peer_gives_one_address_after_the_other() {
    let (mut founder, mut late, mut now) = late_birth(Instant::now());
    // A gift from so small a subnet is one address.
    let subnet: IpNet = "10.40.0.0/29".parse().unwrap();
    for request in 2..5 {
        let container = format!("c{request}");
        let core = late.core.at(now);
        core.allocate(request, container, Some(subnet));
        late.settle();
    }
    for _ in 0..9 {
        let later = now + Duration::from_millis(500);
        hears_nothing(&mut late, now, later);
        now = later;
        late.tell(&mut founder, now);
        founder.tell(&mut late, now);
    }
    for request in 2..5 {
        let answer = late.answer(request);
        assert!(matches!(answer, Some(Ok(_))), "{answer:?}");
    }
}

#[test]
fn a_refusal_for_the_process_before_this_one_does_not_count() {
    let (_, mut late, now) = late_birth(Instant::now());
    claim(&mut late, 2, IpAddr::from([10, 47, 0, 1]), now);
    for id_before in 1..4 {
        let refusal = Message::Refusal {
            id: id_before,
            reason: Refusal::SwarmOwned,
        };
        let payload = wire::encode(&(1_u64, refusal));
        late.core.handle_message(id(1), &payload, now);
        late.settle();
    }
    assert_eq!(late.answer(2), None);
}

#[test]
fn an_elector_whose_disk_is_full_waits() {
    let now = Instant::now();
    let [mut one, mut two] = [1, 2].map(|n| Peer::start(n, Init::Consensus { expected: 3 }, now));
    one.core.handle_reachable(id(2), now);
    one.allocate(1, now);
    two.settle();
    two.tell(&mut one, now);
    one.core.store_failed("disk full".to_owned());
    one.settle();
    hears_nothing(&mut one, now, now + Duration::from_secs(5));
}

/// Docker was granted an address that a container had before the state was lost, and has given that call up.
#[test]
fn a_container_keeps_its_address_that_docker_did_not_wait_for() {
    let now = Instant::now();
    let mut peer = Peer::start(1, Init::Consensus { expected: 1 }, now);
    let subnet: IpNet = "10.40.0.0/24".parse().unwrap();
    let request = any_address(AddressSpace::Local, subnet);
    peer.core.at(now).request_address(1, &request);
    peer.settle();
    let Some(Ok(Some(granted))) = peer.answer(1).cloned() else {
        panic!("{:?}", peer.answer(1));
    };
    peer.core.at(now).take_back(granted.clone());
    peer.settle();
    assert_eq!(peer.core.state().in_use().count(), 0);
    let in_use = InUse {
        local: BTreeSet::from([(subnet, granted.net.addr())]),
        ..InUse::default()
    };
    peer.core.at(now).reconcile(&in_use);
    peer.settle();
    assert_eq!(peer.core.state().in_use().count(), 1);
}

/// The others still say what they promised its former life.
#[test]
fn who_lost_its_state_does_not_go_on_with_its_former_lifes_proposal() {
    let now = Instant::now();
    let former = Ballot {
        round: 5,
        proposer: *id(1).as_bytes(),
    };
    let state = State::new(id(1), range(), 1000);
    let mut peer = Peer::with(state, 1, Init::Consensus { expected: 3 }, now);
    let vote = wire::encode(&Ballots {
        incarnation: 7,
        range: range(),
        elector: true,
        expected: 3,
        wanted: false,
        promised: former,
        accepted: None,
    });
    peer.core.handle_reachable(id(2), now);
    peer.core
        .handle_record(id(2), wire::BIRTH_KEY, Some(&vote), now);
    peer.settle();
    assert_eq!(peer.core.state().promised, former);
    assert_eq!(peer.core.state().accepted, None);
    assert!(peer.core.state().born.is_none());
}

/// One of three electors has accepted something: that may not be what the majority decides.
#[test]
fn one_electors_vote_is_no_decision_for_an_observer() {
    let now = Instant::now();
    let mut observer = Peer::start(2, Init::Observer, now);
    let founder = Life {
        peer: id(1),
        incarnation: 1,
    };
    let ballot = Ballot {
        round: 1,
        proposer: *id(1).as_bytes(),
    };
    let vote = wire::encode(&Ballots {
        incarnation: 1,
        range: range(),
        elector: true,
        expected: 3,
        wanted: true,
        promised: ballot,
        accepted: Some((ballot, vec![founder])),
    });
    let key = wire::BIRTH_KEY;
    observer.core.handle_record(id(1), key, Some(&vote), now);
    observer.settle();
    assert_eq!(observer.core.state().born, None);
}

/// A founder whose fellows have not been heard of owns a part of the range, and says what it lacks.
#[test]
fn a_founder_alone_says_that_the_other_founders_are_missing() {
    let begin = Instant::now();
    let init = Init::Seed(vec!["host1".to_owned(), "host2".to_owned()]);
    let mut founder = Peer::start(1, init, begin);
    let subnet = Some("10.40.0.0/16".parse().unwrap());
    let core = founder.core.at(begin);
    core.allocate(1, "web".to_owned(), subnet);
    let mut now = begin;
    while founder.answer(1).is_none() {
        now += STEP;
        founder.wait_until(now);
        assert!(now < begin + Duration::from_secs(5), "no answer");
    }
    let Some(Err(error)) = founder.answer(1) else {
        panic!("{:?}", founder.answer(1));
    };
    let missing = "has not heard yet of the peers that own the rest";
    assert!(error.to_string().contains(missing), "{error}");
    founder.allocate(2, now);
    assert!(matches!(founder.answer(2), Some(Ok(_))));
}

/// A swarm's manager that lost its state knows from the other hosts what their tasks have, from its
/// Engine what services have, and hands out neither.
#[test]
fn a_manager_without_a_memory_hands_out_nothing_that_tasks_and_services_have() {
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
        peer.core.at(now).reconcile(&in_use);
        peer.wait_until(now + Duration::from_secs(1));
    }
    let now = now + Duration::from_secs(1);
    worker.tell(&mut manager, now);
    let any = any_address(AddressSpace::Global, subnet);
    let mut given = Vec::new();
    for request in 2..5 {
        manager.core.at(now).request_address(request, &any);
        manager.settle();
        match manager.answer(request) {
            Some(Ok(Some(granted))) => given.push(granted.net.addr()),
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(given, [4, 5, 6].map(ip));
    manager.core.at(now).release_address(any.pool, ip(3));
    manager.settle();
    assert_eq!(manager.core.state().holders(&(range(), 0x0a28_0003)), []);
}

/// A request for any address of a network of this subnet.
fn any_address(space: AddressSpace, subnet: IpNet) -> AddressRequest {
    AddressRequest {
        pool: Pool::new(space, subnet, None).unwrap(),
        address: None,
        gateway: false,
    }
}

/// Docker asks for the pool of a network without a subnet.
fn ask_pool(peer: &mut Peer, name: Option<&str>, now: Instant) -> Result<IpNet, IpamError> {
    let name = name.map(|name| (pools::NAME_OPTION.to_owned(), name.to_owned()));
    let pool = peer.core.at(now).request_pool(&PoolRequest {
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
fn no_other_host_has_the_subnet_of_a_network_without_a_name() {
    let begin = Instant::now();
    let [mut one, mut two] = <[Peer; 2]>::try_from(founders(2, begin)).ok().unwrap();
    let now = begin + Duration::from_secs(5);
    let first = ask_pool(&mut one, None, now).unwrap();
    one.tell(&mut two, now);
    let others = std::iter::from_fn(|| ask_pool(&mut two, None, now).ok());
    let others: BTreeSet<IpNet> = others.collect();
    assert!(!others.contains(&first), "{first}");
    assert_eq!(others.len(), 255);
    // Once the network is gone, others may have it.
    let pool = format!("weave-local-{first}").parse().unwrap();
    one.core.at(now).release_pool(pool);
    one.settle();
    one.tell(&mut two, now);
    assert_eq!(ask_pool(&mut two, None, now), Ok(first));
}

/// Another host gave the name its subnet when it could not know that a network without a name has it here.
#[test]
fn a_network_with_a_name_never_gets_the_subnet_of_one_without() {
    let begin = Instant::now();
    let [mut one, mut two] = <[Peer; 2]>::try_from(founders(2, begin)).ok().unwrap();
    let now = begin + Duration::from_secs(5);
    let subnets = std::iter::from_fn(|| ask_pool(&mut one, None, now).ok());
    assert_eq!(subnets.count(), 256);
    ask_pool(&mut two, Some("app"), now).unwrap();
    two.tell(&mut one, now);
    let answer = ask_pool(&mut one, Some("app"), now);
    assert!(matches!(answer, Err(IpamError::Invalid(_))), "{answer:?}");
}

/// Docker asks for the pool of a swarm's network once more on each host that has a task there.
#[test]
fn a_swarms_network_keeps_its_subnet_when_a_host_has_no_task_left() {
    let now = Instant::now();
    let mut peer = Peer::start(1, Init::Consensus { expected: 1 }, now);
    let subnet = ask_pool(&mut peer, None, now).unwrap();
    for (request, space, left) in [(2, "local", 1), (3, "global", 0)] {
        let any = any_address(AddressSpace::Global, subnet);
        peer.core.at(now).request_address(request, &any);
        let pool = format!("weave-{space}-{subnet}").parse().unwrap();
        peer.core.at(now).release_pool(pool);
        peer.settle();
        assert_eq!(peer.core.state().subnets.len(), left, "{space}");
    }
}

/// Docker removed a network while the daemon was down.
#[test]
fn after_a_restart_subnets_of_networks_that_are_gone_are_free() {
    let now = Instant::now();
    let mut peer = Peer::start(1, Init::Consensus { expected: 1 }, now);
    let [kept, _] = [1, 2].map(|_| ask_pool(&mut peer, None, now).unwrap());
    let mut peer = rebooted(&peer, clock(1, Duration::from_secs(3600)), now);
    let in_use = InUse {
        pools: [kept].into(),
        ..InUse::default()
    };
    for _ in 0..gc::MISSES_TO_COLLECT {
        peer.core.at(now).reconcile(&in_use);
    }
    peer.settle();
    assert_eq!(peer.core.state().subnets, [(String::new(), kept)].into());
}

/// The state was lost, and Docker still has the network.
#[test]
fn a_named_network_that_docker_has_keeps_its_name() {
    let now = Instant::now();
    let mut peer = Peer::start(1, Init::Consensus { expected: 1 }, now);
    let subnet = "10.33.7.0/24".parse().unwrap();
    let in_use = InUse {
        pools: [subnet].into(),
        names: [("app".to_owned(), subnet)].into(),
        ..InUse::default()
    };
    peer.core.at(now).reconcile(&in_use);
    peer.settle();
    assert_eq!(peer.core.state().subnets.len(), 1);
    assert_eq!(ask_pool(&mut peer, Some("app"), now), Ok(subnet));
}

/// Founders of a ring that have met, with a slot each.
fn founders(count: u8, now: Instant) -> Vec<Peer> {
    let names = (1..=count).map(|n| format!("host{n}"));
    let init = Init::Seed(names.collect());
    let mut peers: Vec<_> = (1..=count)
        .map(|n| Peer::start(n, init.clone(), now))
        .collect();
    for (n, peer) in (1..).zip(&mut peers) {
        for other in (1..=count).filter(|other| *other != n) {
            peer.core.handle_reachable(id(other), now);
        }
    }
    for after in [3, 4] {
        let now = now + Duration::from_secs(after);
        for n in 0..peers.len() {
            peers[n].wait_until(now);
            let mut speaker = peers.remove(n);
            for other in &mut peers {
                let told = speaker.told.clone();
                speaker.tell(other, now);
                speaker.told = told;
            }
            peers.insert(n, speaker);
        }
    }
    peers
}

/// The same host after a power cut, with what its clocks say then.
fn rebooted(peer: &Peer, clock: Reading, now: Instant) -> Peer {
    let config = peer.core.config.clone();
    let rng = ChaCha8Rng::seed_from_u64(7);
    Peer {
        core: Core::new(config, peer.core.state().clone(), clock, rng, now),
        told: Vec::new(),
    }
}

/// Without a battery a clock starts in 1970, or where it was written down last, as if the host had been off
/// for a moment: the others may have taken its addresses over.
#[test]
fn after_a_power_cut_a_wrong_clock_is_not_believed() {
    let now = Instant::now();
    let [one, two, three] = founders(3, now).try_into().ok().unwrap();
    let hour = Duration::from_secs(3600);
    let noted = one.core.state().contact.unwrap().time;
    let wrong = |time| Reading {
        is_right: false,
        ..clock(99, time)
    };
    for time in [Duration::ZERO, noted, noted + hour] {
        let mut back = rebooted(&one, wrong(time), now);
        back.allocate(1, now);
        assert_eq!(back.answer(1), None);
        // It hears what time it is: not much later.
        back.core.handle_clock(clock(99, noted + hour), now);
        back.allocate(2, now);
        assert!(
            matches!(back.answer(2), Some(Ok(_))),
            "{:?}",
            back.answer(2)
        );
    }
    // Or the others tell that they have taken nothing.
    let mut back = rebooted(&one, wrong(noted), now);
    for mut other in [two, three] {
        let peer = other.core.life().peer;
        back.core.handle_reachable(peer, now);
        back.settle();
        back.tell(&mut other, now);
        other.tell(&mut back, now);
    }
    back.allocate(1, now);
    assert!(
        matches!(back.answer(1), Some(Ok(_))),
        "{:?}",
        back.answer(1)
    );
}

/// All hosts were off for long, and Docker does not start a container again whose start has failed.
#[test]
fn who_is_up_first_after_a_long_power_cut_waits_for_the_others() {
    let now = Instant::now();
    let [one, two, three] = founders(3, now).try_into().ok().unwrap();
    let noted = one.core.state().contact.unwrap().time;
    let off = Duration::from_secs(60 * 3600);
    let mut back = rebooted(&one, clock(99, noted + off), now);
    back.allocate(1, now);
    let later = now + Duration::from_secs(4);
    hears_nothing(&mut back, now, later);
    assert_eq!(back.answer(1), None);
    for mut other in [two, three] {
        let peer = other.core.life().peer;
        back.core.handle_reachable(peer, later);
        back.settle();
        back.tell(&mut other, later);
        other.tell(&mut back, later);
    }
    let answer = back.answer(1);
    assert!(matches!(answer, Some(Ok(_))), "{answer:?}");
}

/// That nobody has reached a host for long is no order to take its addresses over.
#[test]
fn whom_the_mesh_forgets_keeps_its_addresses() {
    let now = Instant::now();
    let [mut one, two] = <[Peer; 2]>::try_from(founders(2, now)).ok().unwrap();
    let half = one.core.state().owned(&range()).len();
    let lost = two.core.life();
    one.core.handle_unreachable(lost.peer, now);
    for days in [7, 8] {
        let now = now + Duration::from_secs(24 * 3600) * days;
        for key in [wire::PART_KEY, wire::BIRTH_KEY] {
            one.core.handle_record(lost.peer, key, None, now);
        }
        one.wait_until(now);
        one.wait_until(now + Duration::from_secs(60));
    }
    assert_eq!(one.core.state().owned(&range()).len(), half);
}

/// The founders' votes are gone once all of them have taken their slots. Who waits for them looks around every second.
#[test]
fn who_joins_an_old_ring_knows_that_it_is_no_founder() {
    let now = Instant::now();
    let [mut founder, mut late] =
        [1, 2].map(|n| Peer::start(n, Init::Consensus { expected: 1 }, now));
    founder.allocate(1, now);
    late.core.handle_reachable(id(1), now);
    founder.tell(&mut late, now);
    let born = late.core.state().born.clone().unwrap();
    assert!(born.settled && born.slots.is_empty());
}

/// A founder may learn late that it is one, after it took over another founder's space and gave some of it away.
#[test]
fn a_founder_that_learns_of_its_slot_takes_nothing_back() {
    let universe: IpNet = "10.40.0.0/24".parse().unwrap();
    let all = Range::of_net(&universe);
    let born = |slots: &[u16]| {
        Entry::Born(Born {
            lineage: Lineage(1),
            epoch: Epoch::default(),
            total: 4,
            slots: slots.iter().copied().collect(),
            settled: false,
        })
    };
    let given = Range::new(all.first, all.first);
    let mut state = State::new(id(1), range(), 1);
    for entry in [
        born(&[0]),
        Entry::Give(Gift {
            to: Life {
                peer: id(2),
                incarnation: 1,
            },
            number: 1,
            universe,
            range: given,
            in_use: false,
        }),
        born(&[0, 1]),
    ] {
        state.apply(&entry);
    }
    assert_eq!(state.owned(&universe).len(), 127);
    assert!(!state.owned(&universe).contains(given.first));
}

/// The other half may be dead; it can take nothing over.
#[test]
fn who_has_half_of_the_slots_goes_on_alone() {
    let now = Instant::now();
    let peers = founders(2, now);
    let wrong = Reading {
        is_right: false,
        ..clock(99, Duration::ZERO)
    };
    let mut back = rebooted(&peers[0], wrong, now);
    for (request, days) in [(1, 0), (2, 30)] {
        let now = now + Duration::from_secs(24 * 3600) * days;
        back.wait_until(now);
        back.allocate(request, now);
        let answer = back.answer(request);
        assert!(matches!(answer, Some(Ok(_))), "{answer:?}");
    }
}

#[test]
fn the_time_that_a_host_slept_counts() {
    let begin = Instant::now();
    let [mut one, ..] = <[Peer; 3]>::try_from(founders(3, begin)).ok().unwrap();
    let now = begin + Duration::from_secs(5);
    for n in [2, 3] {
        one.core.handle_unreachable(id(n), now);
    }
    one.allocate(1, now);
    assert!(matches!(one.answer(1), Some(Ok(_))), "{:?}", one.answer(1));
    let awake = clock(1, Duration::from_secs(3600));
    one.core.handle_clock(awake.later(TAKEOVER_AFTER), now);
    one.allocate(2, now);
    assert_eq!(one.answer(2), None);
    one.wait_until(now);
    hears_nothing(&mut one, now, now + Duration::from_secs(7));
    let Some(Err(error)) = one.answer(2) else {
        panic!("{:?}", one.answer(2));
    };
    assert!(error.to_string().contains("was cut off"), "{error}");
}

/// A machine was cloned with its state: what it owned stays the original's, and what its containers
/// have is asked for.
#[test]
fn a_clone_owns_nothing_of_what_the_original_owns() {
    let now = Instant::now();
    let mut original = Peer::start(1, Init::Consensus { expected: 1 }, now);
    original.allocate(1, now);
    assert!(!original.core.state().owned(&range()).is_empty());
    let cloned = original.core.state().clone();
    let clone = Peer::with(cloned, 2, Init::Observer, now);
    let state = clone.core.state();
    assert_eq!(state.born, None);
    assert!(state.owned(&range()).is_empty());
    assert_eq!(state.held().count(), 1);
}

/// The disk takes nothing while a clone becomes another: it must not go on as the owner of what the original owns.
#[test]
fn a_clone_whose_disk_is_full_owns_nothing_either() {
    let now = Instant::now();
    let mut original = Peer::start(1, Init::Consensus { expected: 1 }, now);
    original.allocate(1, now);
    original.settle();
    let on_disk = original.core.state().clone();
    assert!(!on_disk.owned(&range()).is_empty());
    let mut clone = Peer::with(on_disk, 2, Init::Observer, now);
    clone.core.store_failed("no space left".to_owned());
    assert!(clone.core.state().owned(&range()).is_empty());
    clone.core.store_recovered();
    clone.settle();
    assert!(clone.core.state().owned(&range()).is_empty());
}
