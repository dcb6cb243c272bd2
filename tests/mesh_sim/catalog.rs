//! The catalog on top of the mesh: whatever restarts, a list is complete or is not given.

use weave_catalog::{Entry, KnownHosts, Listing, Network, Publication, Table};
use weave_common::types::{EndpointId, Mac, SegmentId};
use weave_mesh::FAILURE_TIMEOUT;
use weave_network::record::EndpointRecord;

use super::*;

const HOSTS: usize = 8;

/// The host that serves the catalog. Each of the others has one container.
const READER: usize = 0;

fn network() -> Network {
    Network {
        id: "n1".parse().unwrap(),
        name: "web".to_owned(),
        scope: "local".to_owned(),
        is_internal: false,
        segment: SegmentId::of_name("web"),
        subnets: vec!["10.0.0.0/24".parse().unwrap()],
        prefixes: "traefik.".parse().unwrap(),
    }
}

fn publish(sim: &mut Sim, host: usize) {
    let (network, endpoint) = (network(), "e1".parse::<EndpointId>().unwrap());
    let address = Ipv4Addr::new(10, 0, 0, host as u8);
    let record = EndpointRecord::anonymous("name:web", Mac::new([2; 6]), Some(address));
    let entry = Entry {
        name: "app".to_owned(),
        labels: [("traefik.enable".to_owned(), "true".to_owned())].into(),
        ..Entry::default()
    };
    let mut publication = Publication::new(vec![network.clone()]);
    publication.add(&network.id, &endpoint, entry).unwrap();

    let endpoints = Records::from_iter([(endpoint.short(), record.encode())]);
    for (kind, records) in [
        (Kind::ENDPOINT, endpoints),
        (Kind::CATALOG, publication.records()),
    ] {
        let state = &mut sim.nodes[host].state;
        state.set_records(kind, &records, sim.now).unwrap();
    }
    sim.drain(host);
}

/// Gives the reader a new table. Nothing reads it before the cache has been loaded.
fn start_table(sim: &mut Sim, known: &KnownHosts) {
    let mut table = Table::new(known, sim.now);
    table.handle_mesh_event(MeshEvent::Current, sim.now);
    sim.nodes[READER].catalog = Some(table);
}

fn listing(sim: &mut Sim) -> Option<Listing> {
    let table = sim.nodes[READER].catalog.as_mut()?;
    table.handle_timeout(sim.now);
    table.listing(&network())
}

/// Runs the mesh, and checks the catalog after every delivery to the reader, and at the end.
fn run_checked(sim: &mut Sim, time: Duration) {
    let until = sim.now + time;
    while sim.step(until) {
        if !std::mem::take(&mut sim.nodes[READER].delivered).is_empty() {
            assert_not_partial(sim);
        }
    }
    sim.run(until - sim.now);
    assert_not_partial(sim);
}

fn assert_not_partial(sim: &mut Sim) {
    if let Some(listing) = listing(sim) {
        assert_eq!(listing.containers.len(), HOSTS - 1, "seed {}", sim.seed);
    }
}

/// Stops some hosts, and starts them again in any order, with or without their caches.
fn restart_some(sim: &mut Sim, setup: &Setup, known: &KnownHosts) {
    let mut stopped = Vec::from_iter((0..HOSTS).filter(|_| sim.rng.random_bool(0.5)));
    for &host in &stopped {
        sim.kill(host);
        if sim.rng.random_bool(0.5) {
            sim.nodes[host].cached.clear();
        }
    }

    while !stopped.is_empty() {
        let host = stopped.swap_remove(sim.rng.random_range(0..stopped.len()));
        if host == READER {
            start_table(sim, known);
        }
        sim.restart(host, setup, false);

        // Docker takes a while to report the containers.
        let delay = ms(sim.rng.random_range(0..2000));
        run_checked(sim, delay);
        if host != READER {
            publish(sim, host);
        }
    }
}

#[test]
fn a_list_is_never_partial_until_a_host_fails() {
    for seed in 0..scaled(60) {
        // For odd seeds, the reader knows most hosts only through others.
        let setup = Setup {
            conn_limit: if seed.is_multiple_of(2) { 200 } else { 4 },
            ..Setup::default()
        };
        let mut sim = Sim::new(seed, HOSTS, &setup);
        sim.latency = (1, 100);
        sim.logs_records = true;
        start_table(&mut sim, &KnownHosts::new());
        seed_one_each(&mut sim);
        (1..HOSTS).for_each(|host| publish(&mut sim, host));
        sim.run(ms(30_000));

        let (first, reader) = (listing(&mut sim), &sim.nodes[READER]);
        let table = reader.catalog.as_ref().unwrap();
        let known = table.known_hosts(reader.id, &first);
        assert_eq!(known.len(), HOSTS - 1, "seed {seed}");

        for _ in 0..3 {
            restart_some(&mut sim, &setup, &known);
            run_checked(&mut sim, ms(60_000));
            assert!(listing(&mut sim).is_some(), "seed {seed}");
        }

        // A new password in the settings shuts out every host until it has connected again.
        let state = &mut sim.nodes[READER].state;
        state.handle_credentials_changed(Some(Lapse::PasswordRetired), sim.now);
        sim.drain(READER);
        run_checked(&mut sim, ms(60_000));

        sim.kill(1);
        sim.run(FAILURE_TIMEOUT + ms(10_000));
        let listed = listing(&mut sim).unwrap().containers;
        assert_eq!(listed.len(), HOSTS - 2, "seed {seed}");
    }
}
