//! Pins the format of the gateway record (`docs/development/protocol.md`).

use weave_common::golden::{assert_bytes, assert_format};
use weave_mesh::Kind;
use weave_network::record::Record;

use super::record::{AcceptedRecord, Backend, Claim, GatewayRecord};

#[test]
fn record() {
    let record = GatewayRecord {
        transit_mtu: Some(1450),
        open: ["80-81", "[fd00::/8]:53/udp"]
            .map(|port| (port.parse().unwrap(), "web".to_owned()))
            .into(),
        addresses: [[192, 0, 2, 1].into()].into(),
        backends: vec![Backend {
            container: "web.1".to_owned(),
            service: "web".to_owned(),
            addresses: vec![[10, 40, 0, 1].into(), "fd00::1".parse().unwrap()],
            mtu: 1376,
            is_encrypted: false,
            is_ready: true,
            claims: vec![Claim {
                port: "192.0.2.1:443".parse().unwrap(),
                target: 8443,
                rank: 7,
                transit_port: 1025,
            }],
        }],
    };
    let decode = |bytes: &[u8]| GatewayRecord::decode(bytes).ok();
    assert_format("record/gateway", &record, GatewayRecord::encode, decode);
}

#[test]
fn accepted_ports() {
    let record = AcceptedRecord {
        ports: vec!["80".parse().unwrap(), "5000-5009/udp".parse().unwrap()],
    };
    let decode = |bytes: &[u8]| AcceptedRecord::decode(bytes).ok();
    assert_format(
        "record/gateway-accepted",
        &record,
        AcceptedRecord::encode,
        decode,
    );
}

#[test]
fn kind() {
    assert_bytes("record/gateway-kind", [Kind::GATEWAY.0]);
}
