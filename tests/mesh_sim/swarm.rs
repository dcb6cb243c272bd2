//! Simulations of swarm membership: a removed node is excluded, however it behaves.

use rustls_pki_types::UnixTime;
use weave_mesh::{Removed, Swarm, SwarmNode};

use super::*;

/// A Unix time at which the certificates in `tests/fixtures/swarm` are valid.
const TIME: u64 = 1_797_600_000;

const MANAGER: &str = "manager-node";
const WORKER: &str = "worker-node";

impl Sim {
    /// Gives a peer a test certificate and a freshly signed membership proof.
    fn join(&mut self, index: usize, certificate: &str) {
        let read = |file: &str| {
            let path = format!("{}/tests/fixtures/swarm/{file}", env!("CARGO_MANIFEST_DIR"));
            std::fs::read(path).unwrap()
        };
        let swarm = Swarm::Node(Arc::new(SwarmNode {
            chain: vec![read(&format!("{certificate}.der")).into()],
            key: Some(read(&format!("{certificate}.key")).into()),
            roots: vec![read("one-root.der").into()],
        }));
        let elapsed = self.now.duration_since(self.start).as_secs();
        let time = UnixTime::since_unix_epoch(Duration::from_secs(TIME + elapsed));
        let (id, removed) = (self.nodes[index].id, Arc::new(Removed::default()));
        let membership = Membership::new(swarm, id, &removed, None, time).unwrap();
        let now = self.now;
        let state = &mut self.nodes[index].state;
        state.handle_membership(membership, true, time, now);
        self.drain(index);
    }

    /// Supplies the node list to a manager once per second, four times.
    fn list(&mut self, index: usize, nodes: &[&str]) {
        for _ in 0..4 {
            let nodes = nodes.iter().map(|node| (*node).to_owned());
            let now = self.now;
            let state = &mut self.nodes[index].state;
            state.handle_swarm_nodes(nodes.collect(), now);
            self.drain(index);
            self.run(ms(1000));
        }
    }

    /// Returns the indices of all peers that any node in `indices` has records of, reaches or is
    /// connected to.
    fn known_to(&self, indices: std::ops::Range<usize>) -> BTreeSet<usize> {
        let mut known = BTreeSet::new();
        for node in &self.nodes[indices] {
            let records = node
                .state
                .records()
                .filter(|(_, kind, _)| *kind != Kind::RING);
            let owners = records.map(|(owner, ..)| owner);
            let connections = node.state.status(self.now).connections;
            let connected = connections
                .into_iter()
                .filter(|connection| connection.state == ConnectionState::Established);
            let peers = connected.filter_map(|connection| connection.peer);
            let peers = owners.chain(peers).chain(node.reachable.iter().copied());
            known.extend(peers.filter_map(|id| self.nodes.iter().position(|n| n.id == id)));
        }
        known
    }
}

/// Returns a swarm with three peers on a manager node and `workers` peers on a worker node. Peer 4
/// targets only peer 1, and withholds its records if `hides` is set.
fn swarm(workers: usize, hides: bool) -> Sim {
    let count = 3 + workers;
    let mut sim = Sim::new(1, count, &signed());
    for index in 0..count {
        let certificate = if index < 3 {
            "one-manager"
        } else {
            "one-worker"
        };
        sim.join(index, certificate);
        sim.publish(index, 1, Some(1));
    }
    for index in 1..count {
        sim.nodes[index].hides = hides && index == 4;
        sim.target(index, &[usize::from(index == 4)]);
    }
    sim.run(ms(5000));
    sim
}

#[test]
fn all_peers_of_a_removed_node_are_excluded() {
    for hides in [false, true] {
        let mut sim = swarm(2, hides);
        sim.list(0, &[MANAGER, WORKER]);
        assert_eq!(sim.known_to(0..3), (0..5).collect(), "hides: {hides}");
        sim.list(0, &[MANAGER]);
        sim.run(ms(2000));
        assert_eq!(sim.known_to(0..3), (0..3).collect(), "hides: {hides}");
        // The removed node receives no further messages, however often it reconnects.
        let received = |sim: &Sim| -> usize {
            sim.nodes[3..]
                .iter()
                .flat_map(|node| &node.received_from)
                .filter_map(|(from, count)| (*from < 3).then_some(count))
                .sum()
        };
        let before = received(&sim);
        sim.publish(1, 2, Some(2));
        sim.run(ms(600_000));
        assert_eq!(received(&sim), before, "hides: {hides}");
        assert!(sim.nodes[..3].iter().all(|node| node.flaps <= 2));
    }
}

#[test]
fn forged_records_cannot_hide_a_node_from_the_managers() {
    let mut sim = swarm(1, false);
    let (worker, peers) = (sim.nodes[3].id, [sim.nodes[3].id]);
    for counter in 1..10 {
        // Forge a deletion of the record that holds the worker's certificate.
        let mut delta = forged(&mut sim.rng, worker, later_epoch(counter), &peers);
        delta.entries[0].key = Key::new(Kind::PEER, Bytes::new());
        delta.entries[0].value = None;
        sim.inject(2, 0, Message::Delta(delta));
    }
    sim.run(ms(1000));
    assert_eq!(sim.known_to(0..3), (0..4).collect());
    // The worker was never listed, so the manager knows it only from its certificate.
    sim.list(0, &[MANAGER]);
    sim.run(ms(2000));
    assert_eq!(sim.known_to(0..3), (0..3).collect());
}

#[test]
fn new_certificates_close_no_session() {
    let mut sim = swarm(2, false);
    sim.list(0, &[MANAGER, WORKER]);
    for _ in 0..6 {
        (0..3).for_each(|index| sim.join(index, "one-manager"));
        (3..5).for_each(|index| sim.join(index, "one-worker"));
        sim.run(ms(5000));
    }
    sim.list(0, &[MANAGER, WORKER]);
    assert_eq!(sim.known_to(0..3), (0..5).collect());
    assert!(sim.nodes.iter().all(|node| node.flaps == 0));
}

#[test]
fn a_new_peer_learns_about_earlier_removals() {
    let mut sim = swarm(2, false);
    sim.list(0, &[MANAGER, WORKER]);
    sim.list(0, &[MANAGER]);
    // The new peer first targets only the removed node, and then also a member.
    let new = sim.add(&signed(), None);
    sim.join(new, "one-manager");
    sim.target(new, &[3]);
    sim.run(ms(2000));
    sim.target(new, &[3, 1]);
    sim.run(ms(5000));
    assert_eq!(sim.known_to(new..new + 1), BTreeSet::from([0, 1, 2, new]));
}

#[test]
fn a_peer_that_joins_within_the_grace_period_keeps_its_records() {
    let mut sim = connected(1, 3, &signed());
    (0..3).for_each(|index| sim.publish(index, 1, Some(1)));
    sim.run(ms(5000));
    sim.join(0, "one-manager");
    sim.run(ms(60_000));
    assert!(sim.nodes[0].reachable.is_empty());
    assert_eq!(sim.known_to(0..1), (0..3).collect());
    sim.join(1, "one-worker");
    sim.run(ms(700_000));
    assert_eq!(sim.known_to(0..1), BTreeSet::from([0, 1]));
}

#[test]
fn a_node_that_leaves_the_swarm_gets_no_grace_period() {
    let mut sim = swarm(20, false);
    let leaver = sim.nodes[22].id;
    let has_records = |sim: &Sim| {
        let mut owners = sim.nodes[..22].iter().flat_map(|node| node.view.keys());
        owners.any(|(owner, _)| *owner == leaver)
    };
    assert!(has_records(&sim));

    let time = UnixTime::since_unix_epoch(Duration::from_secs(TIME));
    let state = &mut sim.nodes[22].state;
    state.handle_membership(Membership::default(), false, time, sim.now);
    sim.drain(22);
    sim.run_until("dropping its records", ms(10_000), |sim| !has_records(sim));

    sim.run(ms(120_000));
    assert!(!has_records(&sim));
}
