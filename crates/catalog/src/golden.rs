//! Pins the formats of the catalog's records (`docs/development/protocol.md`).

use weave_common::golden::{assert_bytes, assert_format};
use weave_network::record::Record;

use crate::record::{Header, JUNIOR};
use crate::testing::{labels, network};
use crate::{Entry, Health, Publication};

#[test]
fn catalog_records() {
    let network = network("traefik.,prometheus.");
    let header = Header {
        segment: network.segment.clone(),
        prefixes: network.prefixes.clone(),
    };
    let decode = |bytes: &[u8]| Header::decode(bytes).ok();
    assert_format("record/catalog-header", &header, Header::encode, decode);

    let ports = ["53/udp", "80/tcp", "3868/sctp"].map(|port| port.parse().unwrap());
    let mut entry = Entry {
        id: "c0ffee".to_owned(),
        name: "shop-api-1".to_owned(),
        started: 1_700_000_000,
        health: None,
        is_paused: true,
        ports: ports.into(),
        labels: labels(&[("traefik.enable", "true")]),
        compose: Some(("shop".to_owned(), "api".to_owned())),
        group: "shop/api".to_owned(),
    };
    for health in [Health::Starting, Health::Healthy, Health::Unhealthy] {
        entry.health = Some(health);
        let name = format!("record/catalog-entry-{health}");
        assert_format(&name, &entry, Entry::encode, |b| Entry::decode(b).ok());
    }

    assert_bytes("record/catalog-junior-key", format!("{JUNIOR}{}", entry.id));

    let mut publication = Publication::new(vec![network.clone()]);
    let endpoint = "0123456789abcdef".parse().unwrap();
    publication.add(&network.id, &endpoint, entry).unwrap();
    let records = publication.records();
    for (name, (key, _)) in ["header", "entry"].iter().zip(records.iter()) {
        assert_bytes(&format!("record/catalog-{name}-key"), key);
    }
}
