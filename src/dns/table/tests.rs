use std::collections::BTreeSet;
use std::sync::Arc;

use proptest::prelude::*;

use super::*;
use crate::dns::DnsEntry;
use crate::dns::local::LocalContainer;
use crate::dns::record::Binding;

fn peer(byte: u8) -> PeerId {
    PeerId::from_bytes([byte; 16])
}

fn table(own: PeerId) -> Table {
    Table::new(own, &"weave.local".parse().unwrap())
}

fn segment(name: &str) -> SegmentId {
    SegmentId::of_name(name)
}

/// Creates a client container on the segment `name`.
fn on(name: &str) -> [Arc<LocalContainer>; 1] {
    [Arc::new(LocalContainer {
        segments: [segment(name)].into(),
        ..LocalContainer::default()
    })]
}

fn registration(on: Option<&str>, names: &[&str], addresses: &[[u8; 4]]) -> Registration {
    Registration {
        container: Some("c".to_owned()),
        bindings: vec![Binding {
            segment: on.map(segment),
            addresses: addresses.iter().map(|a| IpAddr::from(*a)).collect(),
            names: names.iter().map(|name| name.parse().unwrap()).collect(),
        }],
    }
}

fn found(table: &Table, name: &str, client: Client<'_>) -> Option<BTreeSet<(IpAddr, bool)>> {
    let mut addresses = Vec::new();
    let found = table.find(&tree_key(name), client, &mut addresses);
    found.then(|| addresses.into_iter().collect())
}

/// Delivers one table's published records to another.
fn carry(from: &mut Table, to: &mut Table) {
    let owner = from.own;
    from.handle_complete();
    while let Some((key, value)) = from.poll_publish() {
        to.handle_mesh_event(MeshEvent::Record { owner, key, value }, Instant::now());
    }
}

fn meet(table: &mut Table, other: PeerId) {
    table.handle_mesh_event(
        MeshEvent::Reachable {
            peer: other,
            address: None,
        },
        Instant::now(),
    );
}

fn pair() -> (Table, Table) {
    let (mut one, mut two) = (table(peer(1)), table(peer(2)));
    meet(&mut one, peer(2));
    meet(&mut two, peer(1));
    (one, two)
}

#[test]
fn a_name_is_visible_to_the_host_and_its_segment() {
    let (mut one, mut two) = pair();
    let web = registration(Some("web"), &["foo.weave.local"], &[[10, 1, 0, 1]]);
    for _ in 0..2 {
        one.handle_registrations([("c1".to_owned(), Some(web.clone()))].into());
    }
    assert_eq!(
        one.outbox.len(),
        1,
        "an unchanged record is not republished"
    );
    carry(&mut one, &mut two);
    let address = IpAddr::from([10, 1, 0, 1]);
    let (ours, other) = (on("web"), on("db"));
    let at = |table: &Table, client| found(table, "foo.weave.local", client);
    assert_eq!(at(&one, Client::Host), Some([(address, true)].into()));
    assert_eq!(at(&two, Client::Host), Some([(address, false)].into()));
    assert_eq!(
        at(&two, Client::Container(&ours)),
        Some([(address, false)].into())
    );
    assert_eq!(at(&two, Client::Container(&other)), None);
    assert_eq!(
        two.names_of(address, Client::Container(&other)),
        Some(vec![])
    );
    assert_eq!(two.names_of(address, Client::Host).unwrap().len(), 1);
    assert_eq!(two.names_of([10, 1, 0, 9].into(), Client::Host), None);
}

#[test]
fn names_outlast_the_reachability_of_their_peer_by_the_grace_period() {
    let (mut one, mut two) = pair();
    let web = registration(None, &["foo.weave.local"], &[[10, 1, 0, 1]]);
    one.handle_registrations([("c1".to_owned(), Some(web))].into());
    carry(&mut one, &mut two);
    let there = |table: &Table| found(table, "foo.weave.local", Client::Host).is_some();
    let reverse = |table: &Table| table.names_of([10, 1, 0, 1].into(), Client::Host).is_some();

    // The first grace period must not cut the second one short.
    let start = Instant::now();
    let later = start + GRACE_PERIOD / 2;
    two.handle_mesh_event(MeshEvent::Unreachable { peer: peer(1) }, start);
    meet(&mut two, peer(1));
    two.handle_mesh_event(MeshEvent::Unreachable { peer: peer(1) }, later);
    two.handle_timeout(start + GRACE_PERIOD);
    assert!(there(&two) && reverse(&two));

    assert_eq!(two.poll_timeout(), Some(later + GRACE_PERIOD));
    two.handle_timeout(later + GRACE_PERIOD);
    assert!(!there(&two) && !reverse(&two));
    assert_eq!((two.count(), two.poll_timeout()), ((1, 1), None));

    meet(&mut two, peer(1));
    assert!(there(&two));
    two.handle_mesh_event(MeshEvent::Forgotten { peer: peer(1) }, later);
    assert!(!there(&two));
    assert_eq!(two.records().len(), 0);
}

#[test]
fn an_unreachable_peer_leaves_a_name_that_has_other_replicas_for_the_client() {
    let (mut one, mut two) = pair();
    for (table, on, last) in [(&mut one, "web", 1), (&mut two, "db", 2)] {
        let replica = registration(Some(on), &["foo.weave.local"], &[[10, 1, 0, last]]);
        table.handle_registrations([("c1".to_owned(), Some(replica))].into());
    }
    carry(&mut one, &mut two);
    two.handle_mesh_event(MeshEvent::Unreachable { peer: peer(1) }, Instant::now());

    let at = |client| found(&two, "foo.weave.local", client).unwrap();
    let (remote, local) = (([10, 1, 0, 1].into(), false), ([10, 1, 0, 2].into(), true));
    assert_eq!(at(Client::Host), [local].into());
    assert_eq!(at(Client::Container(&on("web"))), [remote].into());
}

#[test]
fn cached_names_resolve_before_their_peer_is_reachable() {
    let (mut one, mut restarted) = (table(peer(1)), table(peer(2)));
    let web = registration(None, &["foo.weave.local"], &[[10, 1, 0, 1]]);
    one.handle_registrations([("c1".to_owned(), Some(web))].into());
    carry(&mut one, &mut restarted);
    assert!(found(&restarted, "foo.weave.local", Client::Host).is_some());

    restarted.handle_timeout(restarted.poll_timeout().unwrap());
    assert_eq!(found(&restarted, "foo.weave.local", Client::Host), None);
}

#[test]
fn a_name_that_only_has_names_below_it_exists_without_addresses() {
    let mut table = table(peer(1));
    let deep = registration(Some("web"), &["a.sub.weave.local"], &[[10, 1, 0, 1]]);
    table.handle_registrations([("c1".to_owned(), Some(deep))].into());
    let at = |name, client| found(&table, name, client);
    assert_eq!(at("sub.weave.local", Client::Host), Some([].into()));
    assert_eq!(at("su.weave.local", Client::Host), None);
    assert_eq!(at("b.sub.weave.local", Client::Host), None);
    let other = on("db");
    assert_eq!(at("sub.weave.local", Client::Container(&other)), None);
}

/// The completion marker invalidates the records from before a restart.
#[test]
fn the_completion_marker_is_published_last_and_once() {
    let mut one = table(peer(1));
    let web = registration(None, &["foo.weave.local"], &[[10, 1, 0, 1]]);
    one.handle_registrations([("c1".to_owned(), Some(web))].into());
    one.handle_complete();
    one.handle_complete();
    let published = std::iter::from_fn(|| one.poll_publish());
    let keys: Vec<_> = published.map(|(key, _)| key).collect();
    assert_eq!(keys, [Registration::key("c1"), Key::complete(Kind::NAME)]);
}

type Changes = BTreeMap<String, Option<Registration>>;

/// Converts a full set of registrations into changes to an empty table.
fn whole(all: &BTreeMap<String, Registration>) -> Changes {
    let all = all.clone().into_iter();
    all.map(|(origin, one)| (origin, Some(one))).collect()
}

fn entries(table: &Table) -> Vec<DnsEntry> {
    let records = table.records().into_iter();
    records
        .flat_map(|(record, reachable)| DnsEntry::all_of(&record, reachable))
        .collect()
}

/// Returns the entries, and the results of looking up the names and addresses that tests use.
fn contents(table: &Table) -> impl PartialEq + std::fmt::Debug {
    fn sorted(entries: Vec<impl std::fmt::Debug>) -> Vec<String> {
        let mut shown: Vec<_> = entries.iter().map(|entry| format!("{entry:?}")).collect();
        shown.sort();
        shown
    }

    let records = &table.records;
    let mut lookups = Vec::new();
    let mut parents = Vec::new();
    for number in 0..4 {
        let key = format!("local.weave.n{number}");
        lookups.push(sorted(records.named(&key)));
        lookups.push(sorted(records.named(&format!("{key}.a"))));
        lookups.push(sorted(records.with_address([10, 0, 0, number].into())));
        lookups.push(sorted(records.with_address([10, 0, 1, number].into())));
        parents.push(records.has_below(&key, |_| true));
    }
    (sorted(entries(table)), lookups, parents)
}

/// One step of a simulation with three peers.
#[derive(Debug, Clone)]
enum Step {
    Register(u8, u8, Option<u8>),
    Restart(u8),
    Cut(u8),
    Heal,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        4 => (0..3_u8, 0..4_u8, proptest::option::of(0..3_u8))
            .prop_map(|(who, origin, what)| Step::Register(who, origin, what)),
        1 => (0..3_u8).prop_map(Step::Restart),
        1 => (0..3_u8).prop_map(Step::Cut),
        2 => Just(Step::Heal),
    ];
    proptest::collection::vec(step, 1..60)
}

proptest! {
    /// Incremental updates produce the same table as a bulk load, both locally and on a peer.
    #[test]
    fn incremental_updates_match_a_bulk_load(
        steps in proptest::collection::vec(
            proptest::collection::btree_map("o[0-5]", proptest::option::of((0..4_u8, 0..3_u8)), 0..4),
            1..20,
        ),
    ) {
        let named = |(name, last): (u8, u8)| {
            let names = [format!("n{name}.weave.local"), format!("a.n{last}.weave.local")];
            let names: Vec<&str> = names.iter().map(String::as_str).collect();
            registration((last > 0).then_some("web"), &names, &[[10, 0, 0, last], [10, 0, 1, name]])
        };
        let (mut one, mut two) = pair();
        let mut all = BTreeMap::new();
        for step in steps {
            let changes: Changes = step
                .into_iter()
                .map(|(origin, what)| (origin, what.map(named)))
                .collect();
            for (origin, registration) in &changes {
                match registration {
                    Some(one) => drop(all.insert(origin.clone(), one.clone())),
                    None => drop(all.remove(origin)),
                }
            }
            one.handle_registrations(changes);
            let queued = one.outbox.len();
            one.handle_registrations(whole(&all));
            prop_assert_eq!(one.outbox.len(), queued, "nothing is new");
            carry(&mut one, &mut two);
        }
        let mut at_once = table(peer(1));
        at_once.handle_registrations(whole(&all));
        prop_assert_eq!(&contents(&one), &contents(&at_once));
        prop_assert_eq!(contents(&one), contents(&two));
    }

    /// Peers converge after any sequence of partitions and restarts, regardless of record order.
    #[test]
    fn partitions_and_restarts_end_in_the_same_names(steps in steps(), order: u64) {
        let mut origins: Vec<BTreeMap<String, Registration>> = vec![BTreeMap::new(); 3];
        let mut tables: Vec<Table> = (0..3).map(|i| table(peer(i))).collect();
        // Each peer's unpublished changes.
        let mut changes: Vec<Changes> = vec![Changes::new(); 3];
        // The records that the mesh holds for each peer, and the partitioned peers.
        let mut kept: Vec<BTreeMap<Key, Option<Bytes>>> = vec![BTreeMap::new(); 3];
        let mut cut = BTreeSet::new();
        let mut shuffle = order;
        for step in steps.iter().chain([&Step::Heal]) {
            match step {
                Step::Register(who, origin, what) => {
                    let all = &mut origins[usize::from(*who)];
                    let origin = format!("o{origin}");
                    let one = what.map(|what| {
                        let name = format!("n{what}.weave.local");
                        registration(None, &[&name], &[[10, *who, 0, what]])
                    });
                    match one.clone() {
                        None => drop(all.remove(&origin)),
                        Some(one) => drop(all.insert(origin.clone(), one)),
                    }
                    changes[usize::from(*who)].insert(origin, one);
                }
                Step::Restart(who) => {
                    let who = usize::from(*who);
                    tables[who] = table(peer(who as u8));
                    changes[who] = whole(&origins[who]);
                    // The completion marker removes every record that is not republished.
                    kept[who].values_mut().for_each(|value| *value = None);
                }
                Step::Cut(who) => drop(cut.insert(*who)),
                Step::Heal => cut.clear(),
            }
            for who in 0..3_u8 {
                let index = usize::from(who);
                tables[index].handle_registrations(std::mem::take(&mut changes[index]));
                tables[index].handle_complete();
                while let Some((key, value)) = tables[index].poll_publish() {
                    kept[index].insert(key, value);
                }
            }
            for (to, from) in [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)] {
                let table = &mut tables[to];
                if cut.contains(&(to as u8)) || cut.contains(&(from as u8)) {
                    table.handle_mesh_event(MeshEvent::Unreachable { peer: peer(from as u8) }, Instant::now());
                    continue;
                }
                let mut records: Vec<_> = kept[from].clone().into_iter().collect();
                shuffle = shuffle.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                let middle = shuffle as usize % records.len();
                records.rotate_left(middle);
                for (key, value) in records {
                    let owner = peer(from as u8);
                    table.handle_mesh_event(MeshEvent::Record { owner, key, value }, Instant::now());
                }
                meet(table, peer(from as u8));
            }
        }
        for table in &tables {
            let entries = entries(table);
            let unreachable = entries.iter().filter(|entry| !entry.reachable).count();
            assert_eq!(table.count(), (entries.len(), unreachable));
            let known: BTreeSet<_> = entries
                .into_iter()
                .filter(|entry| entry.reachable)
                .map(|entry| (entry.peer, entry.name, entry.address))
                .collect();
            let expected: BTreeSet<_> = origins
                .iter()
                .zip(0_u8..)
                .flat_map(|(all, who)| all.values().map(move |one| (peer(who), one)))
                .map(|(owner, one)| {
                    let binding = &one.bindings[0];
                    (owner, binding.names[0].clone(), binding.addresses[0])
                })
                .collect();
            prop_assert_eq!(known, expected);
        }
    }
}
