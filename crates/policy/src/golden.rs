//! Pins the formats of the policy's records and messages (`docs/development/protocol.md`).

use std::fmt::Debug;

use serde::Serialize;
use serde::de::DeserializeOwned;
use weave_common::golden::{assert_bytes, assert_format};
use weave_mesh::Kind;

use super::party::Party;
use super::party::tests::port;
use super::record::{Body, Interest, Message, Support, decode, encode};
use super::survey::{BlindSpot, Cause, Findings, Observation};
use super::workload::tests::workload;
use super::{ALLOW, AUDIT, Traffic, Usage, Use, Verdict};

fn assert_record<T: Serialize + DeserializeOwned + PartialEq + Debug>(name: &str, record: &T) {
    assert_format(name, record, encode, |bytes| decode(bytes));
}

#[test]
fn records_and_messages() {
    assert_bytes("policy/kinds", [Kind::POLICY.0, Kind::PARTY.0]);
    assert_record(
        "policy/support",
        &Support {
            failure: Some("no".to_owned()),
        },
    );
    assert_record("policy/interest", &Interest { is_enforcing: true });
    let db = workload("shop/db", &[(ALLOW, "api:5432"), (AUDIT, "true")]);
    assert_record("policy/party", &Party::new(&port(1, Some("edge/*")), &db));
    let db = db.identity.unwrap();
    let usage = [
        Use::Nothing,
        Use::Lost,
        Use::Lookup("a.example".parse().unwrap()),
        Use::Connection("fd00::1".parse().unwrap(), Traffic::Ping),
    ];
    let usage = usage.map(|used| Usage {
        client: db.clone(),
        used,
    });
    let mut findings = Findings {
        observations: [Observation::new(
            &db,
            Some((&db, Traffic::Ping, Verdict::Audited)),
        )]
        .into(),
        blind_spots: [BlindSpot::new(&db, Cause::Restarted)].into(),
        is_truncated: true,
        usage: usage.into(),
        images: [(db.clone(), "sha256:1".to_owned())].into(),
    };
    for used in [
        Use::Lookup("private a.example".parse().unwrap()),
        Use::ReverseLookup,
        Use::NameServer([192, 0, 2, 53].into()),
    ] {
        let client = db.clone();
        findings.usage.insert(Usage { client, used });
    }
    let located = Body::Located([("e1".to_owned(), db)].into());
    for (name, body) in [
        ("policy/confirm", Body::Confirm("e1".to_owned())),
        ("policy/confirmed", Body::Confirmed),
        ("policy/observe", Body::Observe),
        ("policy/observed", Body::Observed(findings)),
        ("policy/locate", Body::Locate("db".to_owned())),
        ("policy/located", located),
    ] {
        assert_record(name, &Message { id: 300, body });
    }
}
