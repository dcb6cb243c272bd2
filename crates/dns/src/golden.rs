//! Pins the formats of the name and claim records (`docs/development/protocol.md`).

use weave_common::golden::{assert_bytes, assert_format, pinned};
use weave_common::stage::Stage;
use weave_common::types::{PeerId, SegmentId};

use super::owners::claim::{Claim, Key, Tenure};
use super::owners::record::{Candidate, Record};
use super::record::{Binding, Registration, Role};
use super::swarm::{LocalTask, SwarmNames, TaskEndpoint};

const PUBLISHER: PeerId = PeerId::from_bytes([1; 16]);

#[test]
fn record() {
    let mut registration = Registration {
        is_unready: true,
        container: Some("c1".to_owned()),
        bindings: vec![Binding {
            segment: Some(SegmentId::of_name("web")),
            addresses: vec![[10, 40, 0, 1].into(), "fd00::1".parse().unwrap()],
            names: vec!["c1.weave.local".parse().unwrap()],
        }],
        origin: None,
    };
    let decode = |bytes: &[u8]| Registration::decode(bytes).ok();
    assert_format("record/name", &registration, Registration::encode, decode);

    registration.origin = Some((Some("shop/db".to_owned()), Role::Standby));
    assert_format(
        "record/name-origin",
        &registration,
        Registration::encode,
        decode,
    );
}

fn claim() -> Claim {
    Claim {
        key: Key {
            name: "db.weave.local".parse().unwrap(),
            segment: Some(SegmentId::of_name("web")),
            project: Some("shop".to_owned()),
        },
        epoch: 1_700_000_000_000,
        age: 5000,
        host: PUBLISHER,
        tenure: Tenure::Host,
        holder: "shop/db".to_owned(),
        container: "shop-db-1".to_owned(),
        data: "volume data".to_owned(),
        former: Some(PeerId::from_bytes([3; 16])),
        addresses: [[192, 0, 2, 1].into()].into(),
    }
}

#[test]
fn claim_records() {
    let given = Claim {
        host: PeerId::from_bytes([2; 16]),
        tenure: Tenure::Given,
        ..claim()
    };
    let candidate = Candidate {
        key: claim().key,
        holder: "shop/db".to_owned(),
        container: "shop-db-1".to_owned(),
        data: "volume copy".to_owned(),
        is_added: false,
        is_running: true,
    };

    for (name, record) in [
        ("record/claim-terms", Record::Claim(claim())),
        ("record/claim-remembered", Record::Claim(given)),
        ("record/claim-candidate", Record::Candidate(candidate)),
    ] {
        let encode = |record: &Record| record.encode(PUBLISHER).1;
        assert_format(name, &record, encode, |b| Record::decode(b, PUBLISHER));
    }
}

#[test]
fn claims_without_terms_name_the_same_owners() {
    let own = Claim {
        age: 0,
        former: None,
        holder: "shop-db-1".to_owned(),
        ..claim()
    };
    let decoded = Record::decode(&pinned("record/claim"), PUBLISHER);
    assert_eq!(decoded, Some(Record::Claim(own)));

    let Some(Record::Claim(winner)) = Record::decode(&pinned("record/claim-defeat"), PUBLISHER)
    else {
        panic!("a defeat names no owner");
    };
    assert!(winner.key.overlaps(&claim().key) && winner.epoch > claim().epoch);
    assert!(winner.admits(PeerId::from_bytes([2; 16]), "db"));
}

#[test]
fn swarm_records() {
    let task = LocalTask {
        container: "0123456789abcdef".to_owned(),
        name: "shop.1.task1".to_owned(),
        service_id: "service1".to_owned(),
        service: "shop".to_owned(),
        identity: None,
        stage: Stage::Ready,
        endpoints: vec![TaskEndpoint {
            segment: SegmentId::of_swarm_network(&"network1".parse().unwrap()),
            address: [10, 0, 1, 3].into(),
            vip: Some([10, 0, 1, 2].into()),
            aliases: vec!["www".to_owned()],
        }],
    };
    let withdrawn = LocalTask {
        stage: Stage::Withdrawn,
        ..task.clone()
    };
    let mut names = SwarmNames::default();
    names.handle_tasks(Some(vec![task, withdrawn]), &"weave.local".parse().unwrap());

    assert_eq!(names.records().count(), 4);
    let kinds = ["service", "swarm", "task", "withdrawn"];
    for (name, (id, value)) in kinds.iter().zip(names.records()) {
        assert_bytes(&format!("record/name-{name}-key"), id);
        let (before, appended) = value.split_at(pinned(&format!("record/name-{name}")).len());
        assert_bytes(&format!("record/name-{name}"), before);
        assert!(appended.is_empty() || appended == [0, Role::Task as u8]);
    }
}
