//! Pins the formats of the network records (`docs/development/protocol.md`).

use std::fmt::Debug;
use std::net::SocketAddr;

use ipnet::IpNet;
use weave_common::golden::{assert_bytes, assert_format};
use weave_common::types::{Mac, SegmentId};
use weave_mesh::Kind;

use super::record::{EndpointRecord, LearnedRecord, Listeners, Record, SegmentRecord};

const MAC: Mac = Mac::new([2, 0, 0, 0, 0, 1]);

fn assert_record<T: Record + PartialEq + Debug>(name: &str, record: &T) {
    assert_format(name, record, T::encode, |bytes| T::decode(bytes).ok());
}

fn subnets() -> Vec<IpNet> {
    vec![
        "fd00::/64".parse().unwrap(),
        "10.40.0.0/16".parse().unwrap(),
    ]
}

#[test]
fn segment_names() {
    let segment = SegmentId::of_subnets(subnets());
    assert_bytes("segment/id", segment.as_str());
    assert_bytes("segment/tag", segment.tag().to_be_bytes());
}

#[test]
fn records() {
    let segment = SegmentRecord {
        underlay_mtu: 1500,
        mtu: 1450,
        host: "host1".to_owned(),
        encrypted: true,
    };
    assert_record("record/segment", &segment);
    let endpoint = EndpointRecord {
        segment: "name:web",
        mac: MAC,
        ipv4: Some([10, 40, 0, 1].into()),
        ipv6: Some("fd00::1".parse().unwrap()),
        container: Some("c1"),
        claim: 300,
    };
    assert_bytes("record/endpoint", endpoint.encode());
    let extended = [&endpoint.encode(), b"trailing".as_slice()].concat();
    assert_eq!(EndpointRecord::decode(&extended), Some(endpoint));
    let addresses = [(MAC, 300)].into();
    assert_record("record/learned", &LearnedRecord { addresses });
    let groups = ["239.1.1.1", "ff15::123"].map(|group| group.parse().unwrap());
    assert_record("record/listeners", &Listeners::Groups(groups.into()));
    assert_record("record/listeners-router", &Listeners::Router);
    assert_record("record/listeners-too-many", &Listeners::TooMany);

    assert_bytes("record/listeners-kind", [Kind::LISTENERS.0]);
    assert_record("record/trust", &subnets());
    assert_record("record/mapping", &SocketAddr::from(([192, 0, 2, 1], 6783)));
}
