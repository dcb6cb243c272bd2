//! Tests that static addresses are kept free while their containers are down.

use super::*;

/// Two connected initial peers.
pub(super) struct Pair {
    pub(super) peers: [Peer; 2],
    pub(super) now: Instant,
    requests: u64,
}

impl Pair {
    pub(super) fn new() -> Self {
        let begin = Instant::now();
        Self {
            peers: <[Peer; 2]>::try_from(initial_peers(2, begin)).ok().unwrap(),
            now: begin + Duration::from_secs(5),
            requests: 0,
        }
    }

    pub(super) fn allocator(&mut self, host: usize) -> &mut Allocator {
        self.peers[host].allocator.at(self.now)
    }

    /// Requests an address as Docker does, and runs both peers until there is a response.
    pub(super) fn request(
        &mut self,
        host: usize,
        pool: Pool,
        address: Option<&str>,
    ) -> Result<String, IpamError> {
        self.requests += 1;
        let id = self.requests;
        let request = AddressRequest {
            pool,
            address: address.map(|address| address.parse().unwrap()),
            gateway: false,
        };
        self.allocator(host).request_address(id, &request);

        loop {
            self.step();
            if let Some(response) = self.peers[host].response(id).cloned() {
                let granted = response?.unwrap();
                self.allocator(host).address_granted(pool, &granted);
                return Ok(granted.net.addr().to_string());
            }
        }
    }

    pub(super) fn release(&mut self, host: usize, pool: Pool, address: &str) {
        self.allocator(host)
            .release_address(pool, address.parse().unwrap());
        self.step();
    }

    fn start_and_stop(&mut self, host: usize, pool: Pool, address: &str) {
        self.request(host, pool, Some(address)).unwrap();
        self.release(host, pool, address);
    }

    fn step(&mut self) {
        self.now += 10 * STEP;
        let [one, two] = &mut self.peers;
        one.wait_until(self.now);
        two.wait_until(self.now);
        one.deliver_to(two, self.now);
        two.deliver_to(one, self.now);
    }
}

fn pool(subnet: &str) -> Pool {
    format!("weave-local-{subnet}").parse().unwrap()
}

#[test]
fn static_addresses_are_allocated_last_wherever_they_were_used() {
    for (subnet, statics, size) in [
        ("10.90.0.0/28", ["10.90.0.1", "10.90.0.3", "10.90.0.9"], 14),
        ("10.40.0.0/28", ["10.40.0.1", "10.40.0.3", "10.40.0.9"], 14),
        ("fd00::/124", ["fd00::1", "fd00::3", "fd00::9"], 15),
    ] {
        for (user, allocating) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
            let mut pair = Pair::new();
            let pool = pool(subnet);
            for address in statics {
                pair.start_and_stop(user, pool, address);
            }

            let all = std::iter::from_fn(|| pair.request(allocating, pool, None).ok());
            let mut all: Vec<_> = all.collect();
            assert_eq!(all.len(), size, "{user} {allocating}: {all:?}");

            let mut last = all.split_off(size - statics.len());
            last.sort();
            assert_eq!(last, statics, "{user} {allocating}: {all:?}");
        }
    }
}

#[test]
fn static_address_is_remembered_after_a_restart() {
    let mut pair = Pair::new();
    let pool = pool("10.90.0.0/16");
    pair.start_and_stop(1, pool, "10.90.0.250");

    let reading = clock(2, Duration::from_secs(3600));
    pair.peers[1] = rebooted(&pair.peers[1], reading, pair.now);
    assert_eq!(pair.request(1, pool, None).unwrap(), "10.90.128.0");
}

#[test]
fn static_address_is_remembered_after_a_takeover() {
    let mut pair = Pair::new();
    let pool = pool("10.90.0.0/16");
    pair.start_and_stop(1, pool, "10.90.0.1");

    let [survivor, _] = &mut pair.peers;
    survivor.allocator.handle_unreachable(id(2), pair.now);
    survivor.allocator.at(pair.now).remove_peer(100, id(2));
    let later = pair.now + Duration::from_secs(5);
    survivor.settle();
    run_timers(survivor, pair.now, later);
    assert_eq!(survivor.response(100), Some(&Ok(None)));

    let any = any_address(AddressSpace::Local, pool.subnet);
    survivor.allocator.at(later).request_address(101, &any);
    survivor.settle();
    let granted = survivor.response(101).cloned().unwrap().unwrap().unwrap();
    assert_eq!(granted.net.to_string(), "10.90.0.2/16");
}

#[test]
fn static_address_is_kept_while_an_unreachable_peer_may_have_others() {
    let mut pair = Pair::new();
    let pool = pool("10.90.0.0/30");
    pair.start_and_stop(0, pool, "10.90.0.1");

    let now = pair.now;
    pair.allocator(0).handle_unreachable(id(2), now);
    let error = pair.request(0, pool, None).unwrap_err().to_string();
    assert!(error.contains("host2 cannot be reached"), "{error}");
}

#[test]
fn container_that_got_a_static_address_first_does_not_get_it_again() {
    let mut pair = Pair::new();
    let pool = pool("10.90.0.0/16");
    let taken = pair.request(0, pool, None).unwrap();
    pair.request(1, pool, Some(&taken)).unwrap_err();

    pair.release(0, pool, &taken);
    assert_ne!(pair.request(0, pool, None).unwrap(), taken);
}

#[test]
fn address_that_an_attachment_has_claimed_is_static() {
    let mut pair = Pair::new();
    let address: IpNet = "10.90.0.1/16".parse().unwrap();
    pair.allocator(0)
        .claim(100, "dns".to_owned(), address, false);
    pair.allocator(0).release("dns", None);

    let next = pair.request(0, pool("10.90.0.0/16"), None);
    assert_eq!(next.unwrap(), "10.90.0.2");
}

#[test]
fn addresses_of_swarm_tasks_are_not_static() {
    let mut pair = Pair::new();
    let global = "weave-global-10.90.0.0/16".parse().unwrap();
    let task = pair.request(0, global, None).unwrap();
    pair.request(0, global, Some(&task)).unwrap();
    pair.request(1, pool("10.90.0.0/16"), Some(&task)).unwrap();

    for host in [0, 1] {
        assert_eq!(pair.allocator(host).state().statics.iter().count(), 0);
    }
}
