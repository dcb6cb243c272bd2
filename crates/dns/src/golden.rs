//! Pins the formats of the name and claim records (`docs/development/protocol.md`).

use weave_common::golden::{assert_bytes, assert_format};
use weave_common::types::{PeerId, SegmentId};

use super::claims::record::{Claim, Defeat, Record, Subject};
use super::record::{Binding, Registration};
use super::swarm::{LocalTask, SwarmNames, TaskEndpoint, TaskStage};

#[test]
fn record() {
    let registration = Registration {
        is_unready: true,
        container: Some("c1".to_owned()),
        bindings: vec![Binding {
            segment: Some(SegmentId::of_name("web")),
            addresses: vec![[10, 40, 0, 1].into(), "fd00::1".parse().unwrap()],
            names: vec!["c1.weave.local".parse().unwrap()],
        }],
    };
    let decode = |bytes: &[u8]| Registration::decode(bytes).ok();
    assert_format("record/name", &registration, Registration::encode, decode);
}

#[test]
fn claim_records() {
    let subject = Subject {
        holder: "c0ffeec0ffee".to_owned(),
        segment: Some(SegmentId::of_name("web")),
        name: "db.weave.local".parse().unwrap(),
    };
    let claim = Record::Claim(Claim {
        subject: subject.clone(),
        stamp: Some(1_700_000_000_000),
        is_serving: true,
        container: "shop-db-1".to_owned(),
        data: "volume data".to_owned(),
        project: Some("shop".to_owned()),
        addresses: [[192, 0, 2, 1].into()].into(),
    });
    let defeat = Record::Defeat(Defeat {
        loser: PeerId::from_bytes([1; 16]),
        subject,
        stamp: 1_800_000_000_000,
        winner: PeerId::from_bytes([2; 16]),
        description: "container db".to_owned(),
    });

    for (name, record) in [("record/claim", claim), ("record/claim-defeat", defeat)] {
        assert_format(name, &record, Record::encode, |b| Record::decode(b).ok());
    }
}

#[test]
fn swarm_records() {
    let task = LocalTask {
        container: "0123456789abcdef".to_owned(),
        name: "shop.1.task1".to_owned(),
        service_id: "service1".to_owned(),
        service: "shop".to_owned(),
        stage: TaskStage::Ready,
        endpoints: vec![TaskEndpoint {
            segment: SegmentId::of_swarm_network(&"network1".parse().unwrap()),
            address: [10, 0, 1, 3].into(),
            vip: Some([10, 0, 1, 2].into()),
            aliases: vec!["www".to_owned()],
        }],
    };
    let withdrawn = LocalTask {
        stage: TaskStage::Withdrawn,
        ..task.clone()
    };
    let mut names = SwarmNames::default();
    names.handle_tasks(Some(vec![task, withdrawn]), &"weave.local".parse().unwrap());

    assert_eq!(names.records().count(), 4);
    let kinds = ["service", "swarm", "task", "withdrawn"];
    for (name, (id, value)) in kinds.iter().zip(names.records()) {
        assert_bytes(&format!("record/name-{name}-key"), id);
        assert_bytes(&format!("record/name-{name}"), value);
    }
}
