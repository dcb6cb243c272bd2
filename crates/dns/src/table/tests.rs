use std::collections::BTreeSet;
use std::sync::Arc;

use proptest::prelude::*;

use super::*;
use crate::local::LocalContainer;
use crate::record::{Binding, Registration};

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
        origin: None,
        is_unready: false,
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
    let found = table.find(&tree_key(name), (client, None), &mut addresses);
    found.then(|| addresses.into_iter().collect())
}

fn only(registration: &Registration) -> Records {
    Records::from_iter([("c1", registration.encode())])
}

/// Delivers the records of the first peer.
fn receive(table: &mut Table, records: &Records, presence: Presence) {
    table.handle_mesh_event(MeshEvent::records(peer(1), Kind::NAME, records, presence));
}

#[test]
fn a_name_is_visible_to_the_host_and_its_segment() {
    let (mut one, mut two) = (table(peer(1)), table(peer(2)));
    let web = only(&registration(
        Some("web"),
        &["foo.weave.local"],
        &[[10, 1, 0, 1]],
    ));
    one.set_local(web.clone());
    receive(&mut two, &web, Presence::Reachable);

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
fn names_resolve_until_their_peer_has_failed() {
    let mut two = table(peer(2));
    let web = only(&registration(
        None,
        &["a.foo.weave.local"],
        &[[10, 1, 0, 1]],
    ));

    for (presence, resolves, unreachable) in [
        (Presence::Missing, true, 1),
        (Presence::Failed, false, 1),
        (Presence::Unconfirmed, true, 1),
        (Presence::Reachable, true, 0),
    ] {
        receive(&mut two, &web, presence);
        for name in ["a.foo.weave.local", "foo.weave.local"] {
            assert_eq!(found(&two, name, Client::Host).is_some(), resolves);
        }
        assert_eq!(
            two.names_of([10, 1, 0, 1].into(), Client::Host).is_some(),
            resolves
        );
        assert_eq!(two.count(), (1, unreachable));
    }

    receive(&mut two, &Records::default(), Presence::Failed);
    assert_eq!(two.snapshot().entries().count(), 0);
}

#[test]
fn a_fallback_leaves_a_name_that_has_other_replicas_for_the_client() {
    let replica = |on, last| {
        only(&registration(
            Some(on),
            &["foo.weave.local"],
            &[[10, 1, 0, last]],
        ))
    };
    let mut two = table(peer(2));
    two.set_local(replica("db", 2));

    for presence in [Presence::Missing, Presence::Unconfirmed] {
        receive(&mut two, &replica("web", 1), presence);

        let at = |client| found(&two, "foo.weave.local", client).unwrap();
        let (remote, local) = (([10, 1, 0, 1].into(), false), ([10, 1, 0, 2].into(), true));
        assert_eq!(at(Client::Host), [local].into());
        assert_eq!(at(Client::Container(&on("web"))), [remote].into());
    }
}

#[test]
fn a_name_that_only_has_names_below_it_exists_without_addresses() {
    let mut table = table(peer(1));
    let deep = registration(Some("web"), &["a.sub.weave.local"], &[[10, 1, 0, 1]]);
    table.set_local(only(&deep));
    let at = |name, client| found(&table, name, client);
    assert_eq!(at("sub.weave.local", Client::Host), Some([].into()));
    assert_eq!(at("su.weave.local", Client::Host), None);
    assert_eq!(at("b.sub.weave.local", Client::Host), None);
    let other = on("db");
    assert_eq!(at("sub.weave.local", Client::Container(&other)), None);
}

/// Returns the counts, and the results of looking up the names and addresses that tests use.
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
        parents.push(records.below(&key).count());
    }
    (table.count(), lookups, parents)
}

proptest! {
    #[test]
    fn incremental_updates_match_a_bulk_load(
        steps in proptest::collection::vec(
            proptest::collection::btree_map("o[0-5]", (0..4_u8, 0..3_u8), 0..6),
            1..20,
        ),
    ) {
        let named = |(name, last): (u8, u8)| {
            let names = [format!("n{name}.weave.local"), format!("a.n{last}.weave.local")];
            let names: Vec<&str> = names.iter().map(String::as_str).collect();
            registration((last > 0).then_some("web"), &names, &[[10, 0, 0, last], [10, 0, 1, name]])
        };

        let mut incremental = table(peer(2));
        for step in steps {
            let records = step.iter().map(|(origin, what)| (origin, named(*what).encode())).collect();
            let mut at_once = table(peer(2));
            receive(&mut incremental, &records, Presence::Reachable);
            receive(&mut at_once, &records, Presence::Reachable);
            prop_assert_eq!(contents(&incremental), contents(&at_once));
        }
    }
}
