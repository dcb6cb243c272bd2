use std::time::{Duration, UNIX_EPOCH};

use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use weave_common::labels::keys::EGRESS;
use weave_docker::engine::{Service, Timestamp};
use weave_docker::task_store::Task;
use weave_policy::{ALLOW, ServicePolicy};

use super::register::{Register, Table};
use super::*;

const ID: &str = "db";
const MALFORMED: &str = "api:http";

fn labels(allow: Option<&str>) -> LabelMap {
    LabelMap::from_iter(allow.map(|allow| (ALLOW.to_owned(), allow.to_owned())))
}

fn service(index: u64, second: u64, allow: Option<&str>) -> Service {
    let mut service = Service {
        id: ID.to_owned(),
        updated_at: Timestamp(Some(UNIX_EPOCH + Duration::from_secs(second))),
        ..Service::default()
    };
    service.version.index = index;
    service.spec.labels = labels(allow);
    service
}

/// Returns a task that was created after the revision with the index `replaced` had been replaced.
fn task(replaced: u64, allow: Option<&str>) -> Task {
    Task {
        service_id: ID.to_owned(),
        service_labels: labels(allow),
        spec_version: replaced,
        ..Task::default()
    }
}

fn table(revisions: &[Option<&str>]) -> Table {
    let mut table = Table::default();
    for (index, allow) in (1..).zip(revisions) {
        table.handle_listed(&service(index, index, *allow));
    }
    table
}

fn allowed(table: &Table, task: &Task) -> Option<String> {
    let policy = table.assigned(ID, Some(task)).unwrap().policy;
    policy.allow.map(|rules| rules.to_string())
}

type Label = Option<&'static str>;

#[test]
fn a_task_gets_the_latest_valid_labels() {
    let bad = Some(MALFORMED);
    let cases: [(&[Label], Task, Label); 10] = [
        (&[], task(0, Some("a")), Some("a")),
        (&[], task(0, bad), Some("none")),
        (&[None, Some("a")], task(0, None), Some("a")),
        (&[Some("a"), None], task(0, Some("a")), None),
        (&[Some("a")], task(1, Some("b")), Some("b")),
        (&[Some("a")], task(1, bad), Some("a")),
        (&[Some("a"), bad, bad], task(2, bad), Some("a")),
        (&[None, bad], task(0, None), Some("none")),
        (&[bad], task(0, Some("a")), Some("a")),
        (&[Some("a"), bad, Some("b")], task(1, bad), Some("b")),
    ];
    for (revisions, task, expected) in cases {
        let actual = allowed(&table(revisions), &task);
        assert_eq!(actual.as_deref(), expected, "{revisions:?} {task:?}");
    }
    assert_eq!(table(&[]).assigned(ID, None), None);
}

#[test]
fn only_a_service_that_has_never_been_open_is_strict() {
    let is_strict = |revisions| table(revisions).assigned(ID, None).unwrap().is_strict;
    assert!(is_strict(&[Some("a"), Some("b")]));
    assert!(!is_strict(&[None, Some("a")]));
    assert!(!is_strict(&[Some("a"), Some(MALFORMED)]));
}

#[test]
fn a_change_applies_after_the_swarm_has_been_restored_from_a_backup() {
    let mut table = Table::default();
    table.handle_listed(&service(900, 10, Some("a")));
    table.handle_listed(&service(50, 20, Some("b")));
    assert_eq!(allowed(&table, &task(0, None)).as_deref(), Some("b"));
}

#[test]
fn only_a_key_that_the_container_lacks_is_refused() {
    let of_service = LabelMap::from([
        (ALLOW.to_owned(), "api".to_owned()),
        (EGRESS.to_owned(), "none".to_owned()),
    ]);
    assert!(check_keys(&of_service, |_| None).is_err());
    assert!(check_keys(&of_service, |_| Some("*")).is_err());
    assert!(check_keys(&of_service, |_| Some("none")).is_ok());
    assert!(check_keys(&labels(Some(MALFORMED)), |_| None).is_ok());
}

/// Three managers read a changing service late, and the leader's clock jumps in both directions. Their
/// registers reach a worker late, repeatedly and in any order, and the worker reboots.
#[test]
fn a_worker_never_returns_to_an_earlier_policy_and_ends_with_the_latest() {
    for seed in 0..500 {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let mut current = service(1, 1000, Some("client1"));
        let running = task(0, Some("client1"));
        let mut managers: [Table; 3] = Default::default();
        let mut worker = Table::default();
        let mut in_flight = Vec::<Register>::new();
        let (mut applied, mut last_valid) = (1, 1);

        for _ in 0..100 {
            let manager = rng.random_range(0..managers.len());
            match rng.random_range(0..5) {
                0 => {
                    // Each revision is read at least once, by the manager that has seen all others.
                    let index = current.version.index + 1;
                    let mut allow = MALFORMED.to_owned();
                    if rng.random_bool(0.7) {
                        allow = format!("client{index}");
                        last_valid = index;
                    }
                    managers[0].handle_listed(&current);
                    current = service(index, 1000 + index * 10, Some(&allow));
                    if seed % 2 == 1 {
                        current.updated_at = service(0, rng.random_range(0..2000), None).updated_at;
                    }
                    managers[0].handle_listed(&current);
                    in_flight.push(managers[0].registers()[ID].clone());
                }
                1 => {
                    // With wrong clocks, a manager relies on having heard of the previous revision.
                    if seed % 2 == 1
                        && let Some(known) = managers[0].registers().get(ID).cloned()
                    {
                        managers[manager].handle_register(ID, known);
                    }
                    managers[manager].handle_listed(&current);
                    in_flight.push(managers[manager].registers()[ID].clone());
                }
                2 => worker = Table::new(worker.to_store([&running].into_iter())),
                receiver => {
                    if let Some(register) = in_flight.choose(&mut rng).cloned() {
                        let table = match receiver {
                            3 => &mut managers[manager],
                            _ => &mut worker,
                        };
                        table.handle_register(ID, register);
                    }
                }
            }

            let allow = allowed(&worker, &running).unwrap();
            let index = allow.strip_prefix("client").unwrap().parse().unwrap();
            assert!(index >= applied, "seed {seed}: {index} after {applied}");
            applied = index;
        }

        for register in in_flight {
            worker.handle_register(ID, register);
        }
        let expected = ServicePolicy::parse(&labels(Some(&format!("client{last_valid}"))), None);
        let assigned = worker.assigned(ID, Some(&running)).unwrap();
        assert_eq!(assigned.policy, expected.unwrap(), "seed {seed}");
    }
}
