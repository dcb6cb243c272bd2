//! Tests of the reconciliation with Docker's state.

use super::*;
use crate::gc::MISSES_TO_COLLECT;

const SUBNETS: [&str; 2] = ["10.40.0.0/24", "fd00:40::/64"];

/// An allocator with a network on one subnet.
struct Host {
    peer: Peer,
    subnet: IpNet,
    now: Instant,
    requests: u64,
}

impl Host {
    fn new(subnet: &str) -> Self {
        let now = Instant::now();
        let peer = Peer::start(1, Init::Consensus { expected: 1 }, now);
        Self::of(peer, subnet, now)
    }

    fn of(peer: Peer, subnet: &str, now: Instant) -> Self {
        Self {
            peer,
            subnet: subnet.parse().unwrap(),
            now,
            requests: 0,
        }
    }

    fn restart(&mut self) {
        self.peer = rebooted(&self.peer, clock(1, Duration::from_secs(3600)), self.now);
    }

    fn pool(&self, space: AddressSpace) -> Pool {
        Pool::new(space, self.subnet, None).unwrap()
    }

    fn request(
        &mut self,
        space: AddressSpace,
        address: Option<IpAddr>,
        gateway: bool,
    ) -> (IpNet, IpAddr) {
        self.requests += 1;
        let request = AddressRequest {
            pool: self.pool(space),
            address,
            gateway,
        };
        let allocator = self.peer.allocator.at(self.now);
        allocator.request_address(self.requests, &request);
        self.peer.settle();
        match self.peer.response(self.requests) {
            Some(Ok(Some(granted))) => (self.subnet, granted.net.addr()),
            other => panic!("{other:?}"),
        }
    }

    fn allocate(&mut self, space: AddressSpace) -> (IpNet, IpAddr) {
        self.request(space, None, false)
    }

    /// Applies a snapshot `times` times and returns the addresses that are allocated afterwards.
    fn reconcile(&mut self, in_use: &InUse, times: u8) -> Vec<IpAddr> {
        for _ in 0..times {
            self.peer.allocator.at(self.now).reconcile(in_use);
            self.peer.settle();
        }
        let held = self.peer.allocator.state().in_use();
        held.map(|((ring_subnet, n), _)| range::address(&ring_subnet, n))
            .collect()
    }

    /// Applies a snapshot often enough to free whatever it does not list.
    fn collect(&mut self, in_use: &InUse) -> Vec<IpAddr> {
        self.reconcile(in_use, MISSES_TO_COLLECT)
    }
}

fn local(addresses: &[(IpNet, IpAddr)]) -> InUse {
    InUse {
        local: addresses.iter().copied().collect(),
        ..InUse::default()
    }
}

fn manager(addresses: &[(IpNet, IpAddr)], is_leader: bool) -> InUse {
    InUse {
        swarm: SwarmUsage::Listed {
            addresses: addresses.iter().copied().collect(),
            is_leader,
        },
        ..InUse::default()
    }
}

#[test]
fn lost_release_is_collected_without_a_restart() {
    for subnet in SUBNETS {
        let mut host = Host::new(subnet);
        let [used, _lost] = [(); 2].map(|()| host.allocate(AddressSpace::Local));
        assert_eq!(host.collect(&local(&[used])), [used.1]);
    }
}

#[test]
fn checking_a_partial_snapshot_does_not_count_as_a_miss() {
    let mut host = Host::new(SUBNETS[0]);
    let [running, starting] = [(); 2].map(|()| host.allocate(AddressSpace::Local));
    let allocator = &host.peer.allocator;
    assert!(allocator.is_covered_by(&local(&[running, starting])));
    assert!(!allocator.is_covered_by(&local(&[running])));

    let held = host.reconcile(&local(&[running]), MISSES_TO_COLLECT - 1);
    assert_eq!(held.len(), 2);
}

#[test]
fn starting_container_keeps_its_address_across_a_restart() {
    let mut host = Host::new(SUBNETS[0]);
    let starting = host.allocate(AddressSpace::Local);
    host.restart();
    // Only consecutive misses count.
    for _ in 0..2 {
        let held = host.reconcile(&local(&[]), MISSES_TO_COLLECT - 1);
        assert_eq!(held, [starting.1]);
        assert_eq!(host.reconcile(&local(&[starting]), 1), [starting.1]);
    }
}

#[test]
fn snapshot_does_not_undo_a_concurrent_release() {
    let mut host = Host::new(SUBNETS[0]);
    let ended = host.allocate(AddressSpace::Local);
    let pool = host.pool(AddressSpace::Local);
    host.peer.allocator.release_address(pool, ended.1);
    assert!(host.reconcile(&local(&[ended]), 1).is_empty());
    // A later snapshot that lists it shows that the release was meant for an earlier user.
    assert_eq!(host.reconcile(&local(&[ended]), 1), [ended.1]);
}

#[test]
fn repeated_request_restarts_the_grace_period() {
    let mut host = Host::new(SUBNETS[0]);
    let task = host.allocate(AddressSpace::Global);
    host.reconcile(&manager(&[], true), MISSES_TO_COLLECT - 1);
    host.request(AddressSpace::Global, Some(task.1), false);
    let held = host.reconcile(&manager(&[], true), MISSES_TO_COLLECT - 1);
    assert_eq!(held, [task.1]);
}

#[test]
fn address_outlives_its_endpoint() {
    let mut host = Host::new(SUBNETS[0]);
    let (_, address) = host.allocate(AddressSpace::Local);
    let plugged = InUse {
        driver_endpoints: [address].into(),
        ..InUse::default()
    };
    assert_eq!(host.collect(&plugged), [address]);
    assert!(host.reconcile(&local(&[]), 1).is_empty());
}

#[test]
fn only_inherited_and_unlisted_addresses_are_released_early() {
    let mut host = Host::new(SUBNETS[0]);
    let [running, stopped] = [(); 2].map(|()| host.allocate(AddressSpace::Local));
    host.restart();
    let starting = host.allocate(AddressSpace::Local);
    host.reconcile(&local(&[running]), 1);
    let pool = host.pool(AddressSpace::Local);
    for (_, address) in [running, stopped, starting] {
        host.peer.allocator.release_abandoned(pool, address);
    }
    assert_eq!(host.reconcile(&local(&[]), 0), [running.1, starting.1]);
}

#[test]
fn former_leader_frees_what_the_swarm_no_longer_lists() {
    for subnet in SUBNETS {
        let mut host = Host::new(subnet);
        let [live, _removed] = [(); 2].map(|()| host.allocate(AddressSpace::Global));
        host.restart();
        assert_eq!(host.collect(&manager(&[live], false)), [live.1]);
    }
}

#[test]
fn swarm_addresses_stay_while_they_cannot_be_listed() {
    let mut host = Host::new(SUBNETS[0]);
    let (subnet, task) = host.allocate(AddressSpace::Global);
    // A deposed leader serves stale lists until it notices that it has no quorum.
    for _ in 0..2 {
        host.reconcile(&manager(&[], true), MISSES_TO_COLLECT - 1);
        assert_eq!(host.collect(&InUse::default()), [task]);
    }
    let overlay = InUse {
        unlisted: [(subnet, AddressSpace::Global)].into(),
        ..manager(&[], true)
    };
    assert_eq!(host.collect(&overlay), [task]);
    assert_eq!(host.peer.allocator.state().swarm_pools, [subnet].into());
}

#[test]
fn demoted_leader_frees_addresses_once_every_peer_is_reachable() {
    let begin = Instant::now();
    let peer = initial_peers(2, begin).remove(0);
    let mut host = Host::of(peer, "10.32.0.0/12", begin + Duration::from_secs(5));
    let (_, task) = host.allocate(AddressSpace::Global);
    let worker = InUse {
        swarm: SwarmUsage::Worker,
        ..InUse::default()
    };
    host.peer.allocator.handle_unreachable(id(2), host.now);
    assert_eq!(host.collect(&worker), [task]);
    host.peer.allocator.handle_reachable(id(2), host.now);
    assert!(host.collect(&worker).is_empty());
}

#[test]
fn only_the_leader_adopts_the_addresses_of_the_swarm() {
    let mut host = Host::new(SUBNETS[0]);
    let task = (host.subnet, IpAddr::from([10, 40, 0, 9]));
    assert!(host.reconcile(&manager(&[task], false), 1).is_empty());
    assert_eq!(host.reconcile(&manager(&[task], true), 1), [task.1]);
}

#[test]
fn local_task_does_not_pin_its_address_to_a_former_leader() {
    let mut host = Host::new(SUBNETS[0]);
    let task = host.allocate(AddressSpace::Global);
    host.request(AddressSpace::Local, Some(task.1), false);
    let running = InUse {
        global: [task].into(),
        ..manager(&[task], false)
    };
    host.reconcile(&running, 1);
    let state = host.peer.allocator.state();
    let key = state.address_key(task.0, task.1);
    assert_eq!(state.holders(&key), [Holder::Docker(AddressSpace::Global)]);
    assert_eq!(state.borrowed, [key].into());
    host.collect(&manager(&[], false));
    assert!(host.peer.allocator.state().borrowed.is_empty());
}

#[test]
fn removed_network_leaves_no_gateway_and_no_pool() {
    for space in [AddressSpace::Local, AddressSpace::Global] {
        let mut host = Host::new(SUBNETS[0]);
        let (subnet, gateway) = host.request(space, Some([10, 40, 0, 1].into()), true);
        let second = Pool::new(space, "10.41.0.0/24".parse().unwrap(), None).unwrap();
        let exists = InUse {
            reserved: [(subnet, gateway, space)].into(),
            pools: [subnet, second.subnet].into(),
            networks: vec![[host.pool(space), second].into()],
            ..manager(&[], false)
        };
        assert_eq!(host.collect(&exists), [gateway]);
        assert_eq!(host.peer.allocator.state().networks.iter().count(), 1);

        assert!(host.collect(&manager(&[], false)).is_empty());
        assert_eq!(host.peer.allocator.state().networks.iter().count(), 0);
        let state = host.peer.allocator.state();
        assert!(state.swarm_pools.is_empty() && state.subnets.is_empty());
    }
}

/// A swarm leader asks any of a network's pools, and may do so before the first snapshot.
#[test]
fn swarm_gets_ipv4_from_a_dual_stack_network_after_a_restart() {
    let mut host = Host::new(SUBNETS[1]);
    let subnets = [SUBNETS[0], SUBNETS[1], "10.41.0.0/24"];
    // A new leader requests all pools again.
    for subnet in subnets.repeat(2) {
        let request = PoolRequest {
            space: AddressSpace::Global,
            subnet: Some(subnet.parse().unwrap()),
            size: None,
            range: None,
            options: Default::default(),
            v6: false,
            continues: subnet != subnets[0],
        };
        let allocator = host.peer.allocator.at(host.now);
        allocator.request_pool(&request).unwrap();
        host.peer.settle();
    }
    host.restart();
    let (_, address) = host.allocate(AddressSpace::Global);
    assert!(address.is_ipv4(), "{address}");
    assert_eq!(host.peer.allocator.state().networks.iter().count(), 1);
}

#[test]
fn clone_drops_the_addresses_of_the_original_at_once() {
    let mut original = Host::new(SUBNETS[0]);
    let [running, _copied] = [(); 2].map(|()| original.allocate(AddressSpace::Local));
    let state = original.peer.allocator.state().clone();
    let peer = Peer::with(state, 2, Init::Observer, original.now);
    let mut clone = Host::of(peer, SUBNETS[0], original.now);
    assert_eq!(clone.reconcile(&local(&[running]), 1), [running.1]);
}
