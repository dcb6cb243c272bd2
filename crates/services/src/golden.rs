//! Pins the formats of the service records (`docs/development/protocol.md`).

use std::collections::BTreeSet;
use std::fmt::Debug;

use weave_common::golden::{assert_bytes, assert_format};
use weave_common::swarm::{Service, ServiceId, TaskState};
use weave_network::record::Record;

use super::record::{Backend, DOWN, MANAGER};

fn assert_record<T: Record + PartialEq + Debug>(name: &str, record: &T) {
    assert_format(name, record, T::encode, |bytes| T::decode(bytes).ok());
}

#[test]
fn service_records() {
    let service = Service {
        name: "shop".to_owned(),
        vips: vec![("network1".parse().unwrap(), [10, 0, 1, 2].into())],
    };
    assert_record("record/service", &service);
    assert_bytes("record/service-manager-key", MANAGER);
    assert_bytes("record/service-down-key", DOWN);
    assert_record("record/service-down", &BTreeSet::from(["node1".to_owned()]));
}

#[test]
fn backend_records() {
    for (name, state) in [
        ("ready", TaskState::Ready),
        ("starting", TaskState::Starting),
        ("unhealthy", TaskState::Unhealthy),
        ("stopping", TaskState::Stopping),
        ("paused", TaskState::Paused),
    ] {
        let backend = Backend {
            service: ServiceId("service1".to_owned()),
            network: "network1".parse().unwrap(),
            address: [10, 0, 1, 3].into(),
            state,
            node: "node1".to_owned(),
            slot: "2".to_owned(),
        };

        assert_record(&format!("record/backend-{name}"), &backend);
    }
}
