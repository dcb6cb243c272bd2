use std::collections::BTreeSet;
use std::sync::Arc;

use hickory_proto::op::{Edns, Message, MessageType, OpCode};
use hickory_proto::rr::{RData, Record};
use proptest::prelude::*;
use weave_common::types::{PeerId, SegmentId};
use weave_mesh::{Kind, MeshEvent, Presence};

use super::*;
use crate::acl::Behind;
use crate::local::LocalContainer;
use crate::record::{Binding, Registration};

const HOST: [u8; 4] = [172, 17, 0, 1];
const ON_WEB: [u8; 4] = [172, 18, 0, 2];
const ON_DB: [u8; 4] = [172, 18, 0, 3];

fn binding(segment: Option<&str>, name: &str, addresses: &[&str]) -> Binding {
    Binding {
        segment: segment.map(SegmentId::of_name),
        addresses: addresses.iter().map(|a| a.parse().unwrap()).collect(),
        names: vec![name.parse().unwrap()],
    }
}

fn domain() -> DnsName {
    "weave.local".parse().unwrap()
}

fn zone() -> Zone {
    let mut table = Table::new(PeerId::from_bytes([1; 16]), &domain());
    let many: Vec<String> = (1..=60).map(|last| format!("10.9.0.{last}")).collect();
    let many: Vec<&str> = many.iter().map(String::as_str).collect();
    let registration = Registration {
        origin: None,
        is_unready: false,
        container: None,
        bindings: vec![
            binding(Some("web"), "foo.weave.local", &["10.1.0.1", "fd00::1"]),
            binding(Some("web"), "a.sub.weave.local", &["10.1.0.2"]),
            binding(None, "many.weave.local", &many),
        ],
    };
    table.set_local([("c1", registration.encode())].into_iter().collect());
    let mut zone = Zone::new(domain(), 1, table, std::time::Instant::now());
    zone.acl.interfaces = [(Source::TEST_INTERFACE, Behind::Containers)].into();
    zone.acl.own = [HOST.into()].into();
    zone.acl.bridges = vec!["172.18.0.0/16".parse().unwrap()];
    for (address, segment) in [(ON_WEB, "web"), (ON_DB, "db")] {
        zone.acl.insert(&Arc::new(LocalContainer {
            source_addresses: [address.into()].into(),
            segments: [SegmentId::of_name(segment)].into(),
            ..LocalContainer::default()
        }));
    }
    zone
}

fn query(name: &str, kind: RecordType) -> Message {
    let mut query = Message::new(4711, MessageType::Query, OpCode::Query);
    query.metadata.recursion_desired = true;
    query.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
    query
}

fn decision(message: &Message, source: [u8; 4], transport: Transport) -> Decision {
    handle(&message.to_vec().unwrap(), source, transport).0
}

/// Returns the decision for a query and the response bytes, if any.
fn handle(query: &[u8], source: [u8; 4], transport: Transport) -> (Decision, Vec<u8>) {
    let mut scratch = Scratch::new([1; 32]);
    let (query, source) = (Parsed::new(query), Source::for_test(source));
    let decision = zone().answer(&query, source, transport, &mut scratch);
    (decision, scratch.out)
}

fn reply(message: &Message, source: [u8; 4], transport: Transport) -> Message {
    match handle(&message.to_vec().unwrap(), source, transport) {
        (Decision::Reply(..), bytes) => Message::from_vec(&bytes).unwrap(),
        (other, _) => panic!("{other:?}"),
    }
}

fn code(name: &str, kind: RecordType, source: [u8; 4]) -> (ResponseCode, usize) {
    let reply = reply(&query(name, kind), source, Transport::Udp);
    (reply.metadata.response_code, reply.answers.len())
}

#[test]
fn names_are_answered_by_type_in_any_case_and_only_on_their_segment() {
    use RecordType::*;
    let (found, none) = (ResponseCode::NoError, ResponseCode::NXDomain);
    for (name, kind, source, expected) in [
        ("foo.weave.local.", A, HOST, (found, 1)),
        ("foo.weave.local.", A, ON_WEB, (found, 1)),
        ("foo.weave.local.", A, ON_DB, (none, 0)),
        ("FOO.Weave.LOCAL.", AAAA, ON_WEB, (found, 1)),
        ("foo.weave.local.", MX, ON_WEB, (found, 0)),
        ("foo.weave.local.", ANY, ON_WEB, (found, 2)),
        ("bar.weave.local.", A, ON_WEB, (none, 0)),
        ("sub.weave.local.", A, ON_WEB, (found, 0)),
        ("sub.weave.local.", A, ON_DB, (none, 0)),
        ("weave.local.", A, ON_WEB, (found, 0)),
        ("foo.", A, ON_WEB, (found, 1)),
        ("1.0.1.10.in-addr.arpa.", PTR, ON_WEB, (found, 1)),
        ("1.0.1.10.IN-ADDR.arpa.", PTR, ON_WEB, (found, 1)),
        ("1.0.1.10.in-addr.arpa.", PTR, ON_DB, (none, 0)),
    ] {
        assert_eq!(
            code(name, kind, source),
            expected,
            "{name} {kind} {source:?}"
        );
    }
    let reverse = reply(&query("2.0.1.10.in-addr.arpa.", PTR), HOST, Transport::Udp);
    assert_eq!(reverse.answers[0].data.to_string(), "a.sub.weave.local.");
    let mixed = reply(&query("FoO.weave.local.", A), HOST, Transport::Udp);
    assert_eq!(mixed.queries[0].name.to_string(), "FoO.weave.local.");
    assert_eq!(mixed.answers[0].name.to_string(), "FoO.weave.local.");
    assert_eq!(mixed.answers[0].ttl, 1);
    assert!(mixed.metadata.authoritative && mixed.metadata.recursion_desired);
    assert_eq!(mixed.metadata.id, 4711);
}

#[test]
fn external_names_are_forwarded_and_unknown_clients_wait() {
    for (name, kind, source) in [
        ("example.org.", RecordType::A, ON_DB),
        ("bar.", RecordType::A, ON_DB),
        ("foo.", RecordType::A, ON_DB),
        ("fooweave.local.", RecordType::A, HOST),
        ("9.0.1.10.in-addr.arpa.", RecordType::PTR, HOST),
        ("0.1.10.in-addr.arpa.", RecordType::PTR, HOST),
        // External names are forwarded even for a container that is not identified yet.
        ("example.org.", RecordType::MX, [172, 18, 0, 9]),
    ] {
        let forwarded = decision(&query(name, kind), source, Transport::Udp);
        assert_eq!(forwarded, Decision::Forward(QueryKind::of(kind)), "{name}");
    }
    let name = query("foo.weave.local.", RecordType::A);
    for source in [[172, 18, 0, 9], [192, 0, 2, 1]] {
        assert_eq!(decision(&name, source, Transport::Udp), Decision::Wait);
    }
}

#[test]
fn large_responses_are_truncated_without_edns_or_tcp() {
    let mut many = query("many.weave.local.", RecordType::A);
    let cut = reply(&many, HOST, Transport::Udp);
    assert!(cut.metadata.truncation);
    assert!(cut.answers.len() > 20 && cut.answers.len() < 60);
    assert!(cut.to_vec().unwrap().len() <= usize::from(MAX_PLAIN_UDP_SIZE));
    let whole = reply(&many, HOST, Transport::Tcp);
    assert!(!whole.metadata.truncation);
    assert_eq!(whole.answers.len(), 60);
    let mut edns = Edns::new();
    edns.set_max_payload(4096);
    many.set_edns(edns);
    let large = reply(&many, HOST, Transport::Udp);
    assert!(!large.metadata.truncation && large.edns.is_some());
    assert_eq!(large.answers.len(), 60);
    many.edns
        .as_mut()
        .unwrap()
        .set_max_payload(100)
        .set_version(1);
    let version = reply(&many, HOST, Transport::Udp);
    // Compare numerically, because BADVERS and BADSIG share a code.
    let code = u16::from(version.metadata.response_code);
    assert_eq!(code, u16::from(ResponseCode::BADVERS));
}

#[test]
fn local_addresses_come_first_and_all_in_random_order() {
    let mut zone = zone();
    let remote = Registration {
        origin: None,
        is_unready: false,
        container: None,
        bindings: vec![binding(None, "many.weave.local", &["10.8.0.1", "10.8.0.2"])],
    };
    let records = [("c2", remote.encode())].into_iter().collect();
    let other = PeerId::from_bytes([2; 16]);
    zone.table.handle_mesh_event(MeshEvent::records(
        other,
        Kind::NAME,
        &records,
        Presence::Reachable,
    ));
    let message = query("many.weave.local.", RecordType::A).to_vec().unwrap();
    let (message, host) = (Parsed::new(&message), Source::for_test(HOST));
    let mut scratch = Scratch::new([7; 32]);
    let mut first = BTreeSet::new();
    for _ in 0..100 {
        scratch.out.clear();
        let decision = zone.answer(&message, host, Transport::Tcp, &mut scratch);
        assert_eq!(decision, Decision::Reply(QueryKind::A, QueryOutcome::Found));
        let answers = Message::from_vec(&scratch.out).unwrap().answers;
        let remote = |record: &Record| record.data.to_string().starts_with("10.8.");
        assert_eq!(answers.len(), 62);
        assert!(answers[60..].iter().all(remote));
        first.insert(answers[0].data.to_string());
    }
    assert!(first.len() > 30, "{first:?}");
}

#[test]
fn malformed_queries_are_rejected_and_responses_ignored() {
    let name = query("foo.weave.local.", RecordType::A);
    let bytes = name.to_vec().unwrap();
    let code = |change: &dyn Fn(&mut Vec<u8>)| {
        let mut changed = bytes.clone();
        change(&mut changed);
        match handle(&changed, HOST, Transport::Udp) {
            (Decision::Reply(_, QueryOutcome::Refused), reply) => Some(reply[3] & 0x0f),
            (Decision::Ignore, _) => None,
            (other, _) => panic!("{other:?}"),
        }
    };
    let low = |code: ResponseCode| Some(code.low());
    assert_eq!(code(&|q| q[2] |= 0x80), None);
    assert_eq!(code(&|q| q.truncate(11)), None);
    assert_eq!(code(&|q| q.truncate(20)), low(ResponseCode::FormErr));
    assert_eq!(code(&|q| q[5] = 0), low(ResponseCode::FormErr));
    assert_eq!(code(&|q| q[5] = 2), low(ResponseCode::FormErr));
    assert_eq!(code(&|q| q[11] = 9), low(ResponseCode::FormErr));
    assert_eq!(code(&|q| q[2] |= 0x28), low(ResponseCode::NotImp));
    let class = bytes.len() - 1;
    assert_eq!(code(&|q| q[class] = 3), low(ResponseCode::Refused));
    // A compression pointer into the header, whose bytes differ in the response.
    let points = [3, b'f', b'o', b'o', 0xc0, 4, 0, 1, 0, 1];
    assert_eq!(
        code(&|q| q.splice(12.., points).for_each(drop)),
        low(ResponseCode::FormErr)
    );
    // A name that points at itself.
    assert_eq!(
        code(&|q| q.splice(12.., [0xc0, 12, 0, 1, 0, 1]).for_each(drop)),
        low(ResponseCode::FormErr)
    );
}

#[test]
fn only_a_small_query_with_at_most_an_opt_record_is_answered() {
    let refused = Decision::Reply(QueryKind::Other, QueryOutcome::Refused);
    let with_record = |name| {
        let mut message = query(name, RecordType::A);
        let data = RData::A("192.0.2.1".parse().unwrap());
        message.add_additional(Record::from_rdata(Name::root(), 1, data));
        decision(&message, HOST, Transport::Tcp)
    };
    assert_eq!(with_record("foo.weave.local."), refused);
    assert_eq!(with_record("example.org."), Decision::Forward(QueryKind::A));

    let found = Decision::Reply(QueryKind::A, QueryOutcome::Found);
    let mut padded = query("foo.weave.local.", RecordType::A).to_vec().unwrap();
    for (size, expected) in [(MAX_QUERY_SIZE, found), (MAX_QUERY_SIZE + 1, refused)] {
        padded.resize(size, 0);
        assert_eq!(handle(&padded, HOST, Transport::Udp).0, expected);
    }
}

proptest! {
    #[test]
    fn no_bytes_make_the_server_panic(bytes: Vec<u8>, source: [u8; 4]) {
        for source in [source, HOST, ON_WEB] {
            for transport in [Transport::Udp, Transport::Tcp] {
                handle(&bytes, source, transport);
            }
        }
    }

    /// A corrupted query is either dropped or gets a well-formed response that has the same ID and
    /// fits in a datagram.
    #[test]
    fn corrupted_queries_get_well_formed_responses(
        name in "(many|foo|a\\.sub|1\\.0\\.1\\.10)",
        damage in proptest::collection::vec((2_usize..40, any::<u8>()), 0..6),
        tail in proptest::collection::vec(any::<u8>(), 0..40),
    ) {
        let mut bytes = query(&format!("{name}.weave.local."), RecordType::A).to_vec().unwrap();
        bytes.extend(tail);
        for (at, value) in damage {
            let at = at.min(bytes.len() - 1);
            bytes[at] = value;
        }
        if let (Decision::Reply(..), reply) = handle(&bytes, HOST, Transport::Udp) {
            prop_assert_eq!(&reply[..2], &bytes[..2]);
            prop_assert!(reply[2] & 0x80 != 0);
            prop_assert!(reply.len() <= usize::from(MAX_UDP_SIZE));
            prop_assert!(Message::from_vec(&reply).is_ok());
        }
    }
}
