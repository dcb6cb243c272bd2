//! The presence of a host's records, through failures and restarts.

use weave_mesh::gossip::records::PeerInfo;
use weave_mesh::{FAILURE_TIMEOUT, PathCondition};

use super::*;

/// Every kind of record that a subsystem publishes, and one that a later version might add.
const KINDS: [Kind; 17] = [
    Kind::SEGMENT,
    Kind::ENDPOINT,
    Kind::RING,
    Kind::NAME,
    Kind::SERVICE,
    Kind::BACKEND,
    Kind::TRUST,
    Kind::MAPPING,
    Kind::NETWORK,
    Kind::LEARNED,
    Kind::LISTENERS,
    Kind::POLICY,
    Kind::PARTY,
    Kind::GATEWAY,
    Kind::PLACEMENT,
    Kind::CONDITION,
    Kind(200),
];

/// The time in which all hosts notice that one has lost its sessions.
const NOTICED_AFTER: Duration = Duration::from_secs(8);

/// What one host knows about the host that restarts.
#[derive(Default)]
struct Observer {
    /// The instance in the latest `PEER` record.
    instance: u64,
    records: BTreeMap<Kind, (Records, Presence)>,
}

/// A mesh in which the host `subject` restarts.
struct Scenario {
    sim: Sim,
    setup: Setup,
    subject: usize,
    observers: Vec<Observer>,
}

impl Scenario {
    /// Forms a mesh in which, for odd seeds, most hosts know the subject only through others.
    fn new(seed: u64) -> Self {
        let setup = Setup {
            conn_limit: if seed.is_multiple_of(2) { 200 } else { 4 },
            ..Setup::default()
        };
        let mut sim = Sim::new(seed, 10, &setup);
        sim.latency = (1, 200);
        sim.logs_records = true;
        seed_one_each(&mut sim);
        sim.run(ms(30_000));

        let subject = sim.rng.random_range(0..sim.nodes.len());
        let observers = sim.nodes.iter().map(|_| Observer::default()).collect();
        let mut scenario = Self {
            sim,
            setup,
            subject,
            observers,
        };
        for kind in KINDS {
            scenario.publish(kind, true);
        }
        scenario.run(ms(10_000), |_, _, _| {});
        scenario
    }

    /// Publishes a record that names the subject's current instance, or none.
    fn publish(&mut self, kind: Kind, has_record: bool) {
        let node = &mut self.sim.nodes[self.subject];
        let record = has_record.then(|| (node.instance.to_be_bytes(), ""));
        node.state
            .set_records(kind, &Records::from_iter(record), self.sim.now)
            .unwrap();
        self.sim.drain(self.subject);
    }

    /// Runs the mesh, and calls `check` with each delivery of the subject's records: their kind, the
    /// instance that has published them, and their presence.
    fn run(&mut self, time: Duration, check: impl Fn(Kind, Option<u64>, Presence)) {
        self.sim.run(time);

        let subject = self.sim.nodes[self.subject].id;
        for (node, observer) in self.sim.nodes.iter_mut().zip(&mut self.observers) {
            for (owner, kind, records, presence) in node.delivered.drain(..) {
                if owner != subject {
                    continue;
                }
                if kind == Kind::PEER {
                    observer.instance =
                        PeerInfo::decode(records.get("").unwrap()).unwrap().instance;
                    continue;
                }

                let author = records
                    .iter()
                    .next()
                    .map(|(id, _)| u64::from_be_bytes(id.try_into().unwrap()));
                let is_outdated = author.is_some_and(|author| author != observer.instance);
                assert!(
                    !is_outdated || presence != Presence::Reachable,
                    "seed {}: {kind:?}",
                    self.sim.seed
                );
                check(kind, author, presence);
                observer.records.insert(kind, (records, presence));
            }
        }
    }

    /// Returns the presence of the subject's records on all other hosts.
    fn presences(&self) -> BTreeSet<Presence> {
        let all = self
            .observers
            .iter()
            .flat_map(|observer| observer.records.values());
        all.filter(|(records, _)| !records.is_empty())
            .map(|(_, presence)| *presence)
            .collect()
    }

    /// Stops the subject, with or without closing its connections.
    fn stop(&mut self, is_silent: bool) {
        let subject = self.subject;
        self.sim
            .partition(|index| u32::from(is_silent && index == subject));
        self.sim.kill(subject);
    }

    fn restart(&mut self) {
        let loses_state = self.sim.rng.random_bool(0.2);
        self.sim.restart(self.subject, &self.setup, loses_state);
        self.sim.partition(|_| 0);
        self.sim
            .target(self.subject, &[(self.subject + 1) % self.sim.nodes.len()]);
    }
}

#[test]
fn nothing_stale_counts_as_current_after_a_host_returns() {
    for seed in 0..scaled(300) {
        let mut scenario = Scenario::new(seed);
        let rng = &mut scenario.sim.rng;
        let is_silent = rng.random();
        let downtime = *pick(
            rng,
            &[
                ms(100),
                ms(2000),
                NOTICED_AFTER,
                FAILURE_TIMEOUT + NOTICED_AFTER,
            ],
        );

        scenario.stop(is_silent);
        scenario.run(downtime, |_, _, _| {});
        scenario.restart();

        // A host that the others have not missed yet looks unchanged until it speaks.
        let instance = scenario.sim.nodes[scenario.subject].instance;
        let check = |kind, author: Option<u64>, presence| {
            let is_stale = author.is_some_and(|author| author != instance);
            if is_stale && downtime > FAILURE_TIMEOUT {
                assert_eq!(presence, Presence::Failed, "seed {seed}: {kind:?}");
            } else if is_stale && downtime >= NOTICED_AFTER {
                assert_ne!(presence, Presence::Reachable, "seed {seed}: {kind:?}");
            }
        };

        // Each subsystem publishes a record, or that it has none, or nothing at all.
        let mut published = BTreeSet::new();
        for kind in KINDS {
            let pause = ms(scenario.sim.rng.random_range(0..500));
            scenario.run(pause, check);
            match scenario.sim.rng.random_range(0..3) {
                0 => {}
                1 => scenario.publish(kind, false),
                _ => {
                    scenario.publish(kind, true);
                    published.insert(kind);
                }
            }
        }
        scenario.run(ms(60_000), check);

        for (index, observer) in scenario.observers.iter().enumerate() {
            for (kind, (records, presence)) in &observer.records {
                let is_current = records.get(instance.to_be_bytes()).is_some()
                    && *presence == Presence::Reachable;
                let is_right = if published.contains(kind) {
                    is_current
                } else {
                    records.is_empty()
                };
                assert!(is_right, "seed {seed}: {kind:?} at {index}");
            }
            assert!(index == scenario.subject || observer.records.len() == KINDS.len());
        }
    }
}

#[test]
fn a_restart_of_the_daemon_takes_no_record_away() {
    for seed in 0..scaled(100) {
        let mut scenario = Scenario::new(seed);
        let check = |kind, author: Option<u64>, presence| {
            assert!(
                author.is_some() && presence != Presence::Failed,
                "seed {seed}: {kind:?}"
            );
        };

        scenario.stop(false);
        scenario.run(ms(1000), check);
        scenario.restart();
        scenario.run(ms(5000), check);
        for kind in KINDS {
            scenario.publish(kind, true);
        }
        scenario.run(ms(60_000), check);

        assert_eq!(
            scenario.presences(),
            [Presence::Reachable].into(),
            "seed {seed}"
        );
    }
}

#[test]
fn an_unreachable_host_is_missing_and_then_failed_even_if_the_others_restart() {
    let mut scenario = Scenario::new(0);
    scenario.stop(false);

    scenario.run(FAILURE_TIMEOUT - ms(1), |_, _, _| {});
    assert_eq!(scenario.presences(), [Presence::Missing].into());
    scenario.run(NOTICED_AFTER, |_, _, _| {});
    assert_eq!(scenario.presences(), [Presence::Failed].into());

    let other = (scenario.subject + 1) % scenario.sim.nodes.len();
    scenario.sim.restart(other, &scenario.setup, false);
    scenario.observers[other] = Observer::default();
    scenario.run(ms(5000), |_, _, presence| {
        assert_eq!(presence, Presence::Failed)
    });
    assert_eq!(scenario.observers[other].records.len(), KINDS.len());
}

#[test]
fn a_host_that_has_long_been_blocked_fails_at_once() {
    for (blocked_for, has_failed) in [(ms(1000), false), (ms(15_000), true)] {
        let mut scenario = Scenario::new(0);
        let subject = scenario.sim.nodes[scenario.subject].id;
        let since = scenario.sim.now;
        for node in &mut scenario.sim.nodes {
            node.state
                .handle_path(subject, PathCondition::Blocked { since });
        }

        scenario.run(blocked_for, |_, _, _| {});
        assert_eq!(
            scenario.presences(),
            [Presence::Reachable, Presence::Blocked].into()
        );
        scenario.stop(true);
        scenario.run(NOTICED_AFTER, |_, _, _| {});
        let expected = if has_failed {
            [Presence::Failed].into()
        } else {
            [Presence::Missing, Presence::Overdue].into()
        };
        assert_eq!(scenario.presences(), expected);
    }
}

#[test]
fn a_host_is_forgotten_only_if_it_stops_while_it_is_leaving() {
    for (seed, withdraws, restarts) in [
        (0, false, false),
        (1, false, false),
        (2, true, false),
        (3, false, true),
    ] {
        let mut scenario = Scenario::new(seed);
        let subject = scenario.subject;
        let id = scenario.sim.nodes[subject].id;
        let count_forgetting = |sim: &Sim| {
            let nodes = sim.nodes.iter();
            nodes.filter(|node| node.forgotten.contains(&id)).count()
        };

        for is_leaving in [true, !withdraws] {
            let sim = &mut scenario.sim;
            sim.nodes[subject].state.set_leaving(is_leaving, sim.now);
            sim.drain(subject);
            sim.run(ms(10_000));
        }
        assert_eq!(count_forgetting(&scenario.sim), 0, "seed {seed}");

        if restarts {
            scenario.stop(false);
            scenario.restart();
            scenario.sim.run(ms(30_000));
            for node in &mut scenario.sim.nodes {
                node.forgotten.clear();
            }
        }
        scenario.stop(false);
        scenario.sim.run(ms(15_000));

        let others = scenario.sim.nodes.len() - 1;
        let expected = if withdraws || restarts { 0 } else { others };
        assert_eq!(count_forgetting(&scenario.sim), expected, "seed {seed}");
    }
}

#[test]
fn an_announced_stop_steers_clients_away_but_ends_no_connection() {
    for seed in 0..scaled(300) {
        let mut scenario = Scenario::new(seed);
        let subject = scenario.subject;

        // `Overdue` and anything worse would reset connections.
        let is_harmless = |kind, _, presence| {
            assert!(presence <= Presence::Suspected, "seed {seed}: {kind:?}");
        };
        let now = scenario.sim.now;
        scenario.sim.nodes[subject].state.announce_stop(now);
        scenario.sim.drain(subject);
        scenario.run(ms(2500), is_harmless);

        for observer in &scenario.observers {
            for (kind, (_, presence)) in &observer.records {
                let is_replica = [Kind::NAME, Kind::BACKEND, Kind::GATEWAY].contains(kind);
                let is_avoided = *presence == Presence::Suspected;
                assert_eq!(is_avoided, is_replica, "seed {seed}: {kind:?}");
            }
        }

        scenario.stop(false);
        scenario.run(ms(300), is_harmless);
        scenario.restart();
        for kind in KINDS {
            scenario.publish(kind, true);
        }
        scenario.run(ms(20_000), is_harmless);
        assert_eq!(scenario.presences(), [Presence::Reachable].into());
    }
}
