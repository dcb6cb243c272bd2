//! Pins the format of the name record (`docs/development/protocol.md`).

use weave_common::golden::assert_format;
use weave_common::types::SegmentId;

use super::record::{Binding, Registration};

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
