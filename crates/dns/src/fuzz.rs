//! Fuzz targets for this crate's parsers; see `tests/fuzz_corpus.rs`.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, LazyLock};

use hickory_proto::op::Message;
use weave_common::types::{PeerId, SegmentId};
use weave_resolver::client::{self, Transport};

use super::acl::{Behind, Source};
use super::answer::intercepted::{self, Intercepted, Interception};
use super::answer::{Decision, Parsed, Scratch, Zone, error_reply};
use super::local::LocalContainer;
use super::record::{Binding, Registration};
use super::sandbox::{Sandbox, SandboxNetwork};
use super::table::Table;

const HOST: [u8; 4] = [172, 17, 0, 1];
const CONTAINER: [u8; 4] = [172, 17, 0, 2];

/// Building the zone takes longer than most inputs, and no query changes it.
static ZONE: LazyLock<Zone> = LazyLock::new(zone);

/// Handles `bytes` as a query from each kind of client, and as a response from Docker or an
/// upstream server.
pub fn message(bytes: &[u8]) {
    let query = Parsed::new(bytes);
    for source in [HOST, CONTAINER, [192, 0, 2, 1]] {
        for transport in [Transport::Udp, Transport::Tcp] {
            let mut scratch = Scratch::new([1; 32]);
            let decision = ZONE.answer(&query, Source::for_test(source), transport, &mut scratch);
            match decision {
                Decision::Reply(..) => {
                    assert_eq!(scratch.out[..2], bytes[..2]);
                    assert!(Message::from_vec(&scratch.out).is_ok());
                }
                Decision::Forward(_) => {
                    let failure = error_reply(bytes, hickory_proto::op::ResponseCode::ServFail);
                    assert!(Message::from_vec(&failure).is_ok());
                }
                Decision::Wait | Decision::Hold(_) | Decision::Ignore => {
                    assert!(scratch.out.is_empty())
                }
            }
        }
    }
    intercept(&ZONE, &query);

    client::check(bytes, bytes);
    intercepted::addresses_from_docker(bytes);
}

/// Handles a query from inside a container, before and after Docker has been probed.
fn intercept(zone: &Zone, query: &Parsed<'_>) {
    let network = SandboxNetwork {
        // The literal is a valid ID.
        endpoint: "e1".parse().expect("an endpoint ID"),
        segment: SegmentId::of_name("web"),
        name: Some("web".to_owned()),
        links: BTreeMap::new(),
    };
    let sandbox = Sandbox {
        networks: vec![network],
        ..Sandbox::default()
    };

    for from_docker in [None, Some(&[][..])] {
        let intercepted = Intercepted {
            query,
            transport: Transport::Udp,
            from_docker,
        };
        let mut scratch = Scratch::new([1; 32]);
        match zone.intercept(intercepted, &sandbox, &mut scratch) {
            Interception::Reply(..) => assert!(Message::from_vec(&scratch.out).is_ok()),
            Interception::Probe => assert!(intercepted::probe(query.bytes).is_some()),
            Interception::Pass(_) | Interception::Hold(_) | Interception::Ignore => {
                assert!(scratch.out.is_empty())
            }
        }
    }
}

/// Decodes `bytes` as a name record from a peer and checks that it round-trips.
pub fn record(bytes: &[u8]) {
    if let Ok(record) = Registration::decode(bytes) {
        assert_eq!(Registration::decode(&record.encode()), Ok(record));
    }
}

fn zone() -> Zone {
    let segment = SegmentId::of_name("web");
    let bindings = ["foo.weave.local", "a.sub.weave.local"].map(|name| Binding {
        segment: Some(segment.clone()),
        addresses: (1..=60)
            .map(|last| IpAddr::from([10, 1, 0, last]))
            .collect(),
        names: name.parse().into_iter().collect(),
    });
    let registration = Registration {
        origin: None,
        is_unready: false,
        container: None,
        bindings: bindings.into(),
    };
    // The literal is a valid name.
    let domain = "weave.local".parse().expect("a domain");
    let mut table = Table::new(PeerId::from_bytes([1; 16]), &domain);
    table.set_local([("c", registration.encode())].into_iter().collect());
    let mut zone = Zone::new(domain, 1, table, std::time::Instant::now());
    zone.acl.interfaces = [(Source::TEST_INTERFACE, Behind::Containers)].into();
    zone.acl.own = [HOST.into()].into();
    zone.acl.insert(&Arc::new(LocalContainer {
        source_addresses: [CONTAINER.into()].into(),
        segments: [segment].into(),
        ..LocalContainer::default()
    }));
    zone
}
