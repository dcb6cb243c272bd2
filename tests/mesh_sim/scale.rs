//! Simulations of large meshes, in which each peer has only a partial view.

use super::*;

/// Returns the number of neighbours of each live peer.
fn sessions(sim: &Sim) -> Vec<usize> {
    let active = |node: &Node| {
        let connections = node.state.status(sim.now).connections;
        let peers = connections
            .iter()
            .filter(|c| c.state == ConnectionState::Established);
        peers.filter_map(|c| c.peer).collect::<BTreeSet<_>>().len()
    };
    sim.alive().map(active).collect()
}

/// Returns the total number of messages received by all peers.
fn messages(sim: &Sim) -> usize {
    let received_from = sim
        .nodes
        .iter()
        .flat_map(|node| node.received_from.values());
    received_from.sum()
}

/// Returns a converged, idle mesh. Each peer publishes `names` records and targets the first peer.
fn large_mesh(seed: u64, count: usize, names: u16) -> Sim {
    let mut sim = Sim::new(seed, count, &Setup::default());
    for index in 0..count {
        for name in 0..names {
            sim.publish(index, name, Some(1));
        }
    }
    for index in 1..count {
        sim.target(index, &[0]);
    }
    let took = sim.run_until("forming", ms(10_000), Sim::converged);
    let formed = sim.received();
    sim.run(ms(30_000));
    let rested = sim.received();
    sim.run(ms(60_000));
    let idle = (sim.received() - rested) / 60;
    let sessions = sessions(&sim);
    println!(
        "{count} peers: formed in {took:?} with {formed} bytes each, {} more until at rest, \
         then {idle} bytes per second; {}..={} sessions, {} on average",
        rested - formed,
        sessions.iter().min().unwrap(),
        sessions.iter().max().unwrap(),
        sessions.iter().sum::<usize>() / count,
    );
    assert!(sessions.iter().all(|count| (6..=16).contains(count)));
    assert!(idle < 1000, "{idle} bytes per second");
    sim
}

#[test]
fn sixty_peers_detect_failures_as_fast_as_a_small_mesh() {
    for seed in 0..scaled(3) {
        let mut sim = large_mesh(seed, 60, 1);
        sim.kill(3);
        let took = sim.run_until("noticing a killed peer", ms(1000), Sim::converged);
        sim.run(ms(5000));
        sim.partition(|index| u32::from(index == 7));
        let cut = sim.run_until("noticing a cut link", ms(5000), Sim::converged);
        println!("killed: {took:?}, cut: {cut:?}");
    }
}

#[test]
fn in_a_larger_mesh_a_change_arrives_once_at_nearly_each_peer() {
    let mut sim = large_mesh(9, 60, 1);
    let rested = messages(&sim);
    sim.run(ms(20_000));
    let before = messages(&sim);
    let at_rest = before - rested;
    sim.count_entries = true;
    for value in 10..30 {
        sim.publish(5, 0, Some(value));
        sim.run(ms(1000));
    }
    let each = (messages(&sim) - before - at_rest) / 20;
    assert!(sim.converged(), "{}", sim.divergence());
    let arrived: u32 = sim
        .nodes
        .iter()
        .flat_map(|node| node.entries.values())
        .sum();
    println!("20 changes arrived {arrived} times at 59 peers, with {each} messages for each");
    assert!((20 * 59..20 * 59 * 5 / 4).contains(&arrived), "{arrived}");
    assert!(each < 59 * 6, "{each} messages");
}

#[test]
fn targeting_all_peers_does_not_create_a_full_mesh() {
    let count = 60;
    let mut sim = Sim::new(3, count, &Setup::default());
    for index in 0..count {
        let all: Vec<_> = (0..count).collect();
        sim.target(index, &all);
    }
    sim.run_until("forming", ms(10_000), Sim::converged);
    sim.run(ms(600_000));
    let (dialled, sessions) = (sim.pipes.len(), sessions(&sim));
    println!("{count} peers targeting each other dialled {dialled} times: {sessions:?}");
    assert!(dialled < count * 20, "{dialled}");
    assert!(sessions.iter().all(|count| (6..=16).contains(count)));
}

/// Checks that the mesh converges within ten seconds of a crash, a partition and each restart.
fn survives_failures(count: usize, names: u16) {
    let setup = Setup::default();
    let mut sim = large_mesh(1, count, names);
    let killed = count / 3;
    sim.kill(killed);
    let took = sim.run_until("noticing a killed peer", ms(1000), Sim::converged);
    println!("all peers detected the crash after {took:?}");
    sim.restart(killed, &setup, false);
    sim.target(killed, &[0]);
    sim.partition(|index| index as u32 % 2);
    let took = sim.run_until("noticing a partition", ms(10_000), Sim::converged);
    println!("both halves detected the partition after {took:?}");
    sim.publish(0, 0, Some(2));
    sim.publish(1, 0, Some(2));
    sim.run(ms(60_000));
    sim.partition(|_| 0);
    let took = sim.run_until("joining the halves", ms(10_000), Sim::converged);
    println!("the partition healed after {took:?}");
    sim.run(ms(10_000));
    let before = sim.received();
    let pause = Duration::from_secs(60) / (count / 100).max(1) as u32;
    let mut longest = Duration::ZERO;
    for round in 0..(count / 100).max(3) {
        let index = sim.rng.random_range(1..count);
        sim.restart(index, &setup, round % 5 == 0);
        sim.target(index, &[0]);
        let took = sim.run_until("converging after a restart", ms(10_000), Sim::converged);
        longest = longest.max(took);
        sim.run(pause.saturating_sub(took));
    }
    let each = (sim.received() - before) / (count / 100).max(3);
    println!(
        "restarts converged within {longest:?}; each cost {each} bytes per peer, \
         including heartbeats"
    );
}

#[test]
fn a_large_mesh_survives_failures() {
    survives_failures(large_mesh_size(), 1);
}

#[test]
#[ignore = "takes many minutes and gigabytes"]
fn manual_a_thousand_peers_survive_failures() {
    survives_failures(
        number("PEERS").unwrap_or(1000),
        number("NAMES").unwrap_or(10) as u16,
    );
}

/// Returns the resident set size of this process, in bytes.
fn resident_bytes() -> usize {
    let pages = std::fs::read_to_string("/proc/self/statm").unwrap();
    let resident = pages.split(' ').nth(1).unwrap();
    resident.parse::<usize>().unwrap() * 4096
}

#[test]
#[ignore = "run on its own: measures the memory of the whole process"]
fn manual_many_records_take_less_than_fifty_megabytes() {
    let mut sim = Sim::new(1, 2, &Setup::default());
    sim.target(0, &[1]);
    sim.run(ms(2000));
    let before = resident_bytes();
    let neighbour = sim.nodes[1].id;
    let (conn, _) = sim.nodes[0].pipes.first_key_value().unwrap();
    let conn = *conn;
    let all: Vec<PeerId> = (0..1000_u32)
        .map(|number| {
            PeerId::of_public_key(&[number.to_be_bytes(); 8].concat().try_into().unwrap())
        })
        .collect();
    for (index, owner) in all.iter().enumerate() {
        let links = (1..11)
            .map(|step| all[(index + step * step * 7) % all.len()])
            .map(|to| Key::new(Kind::LINK, to.as_bytes().to_vec()));
        let names = (0..100_u8).map(|name| Key::new(Kind::NAME, [[name; 20]].concat()));
        let entries = links.chain(names).zip(1..).map(|(key, version)| Entry {
            key,
            version,
            value: Some(Bytes::from(vec![7; 60])),
        });
        let delta = Delta {
            owner: *owner,
            epoch: 1 << 32,
            from: 0,
            to: 110,
            collected: 0,
            entries: entries.collect(),
            signature: None,
        };
        let message = Message::decode(&Message::Delta(delta).encode())
            .unwrap()
            .unwrap();
        let now = sim.now;
        let state = &mut sim.nodes[0].state;
        state.handle_message(conn, message, now);
        while state.poll_action(now).is_some() {}
    }
    assert_eq!(sim.nodes[0].state.status(sim.now).peers.len(), 1002);
    assert_ne!(neighbour, all[0]);
    let taken = (resident_bytes() - before) / 1_000_000;
    println!("100,000 records of 1,000 peers take {taken} MB");
    assert!(taken < 50, "{taken} MB");
}
