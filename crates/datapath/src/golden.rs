//! Pins the format of VXLAN probes (`docs/development/protocol.md`).

use weave_common::golden::{assert_bytes, assert_format};

use super::probe_io::{Message, PROBE_VNI};

#[test]
fn vxlan_probe() {
    assert_bytes("vxlan/probe-vni", PROBE_VNI.get().to_be_bytes());
    let message = Message {
        seq: 300,
        is_reply: true,
    };
    assert_format("vxlan/probe", &message, Message::encode, Message::decode);
}
