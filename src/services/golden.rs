//! Pins the formats of the service records (`docs/protocol.md`).

use std::collections::BTreeSet;
use std::fmt::Debug;

use super::record::{Backend, BackendRecord, Service, ServiceId, TaskState, down_key, manager_key};
use crate::common::golden::{assert_bytes, assert_format};
use crate::network::record::Record;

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
    assert_bytes("record/service-count-key", manager_key().id);
    assert_record("record/service-count", &300_usize);
    assert_bytes("record/service-down-key", down_key().id);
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
        let instance = 300;
        let record = BackendRecord { instance, backend };
        assert_record(&format!("record/backend-{name}"), &record);
    }
}
