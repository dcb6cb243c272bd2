//! Compares encodings with the golden file `tests/golden/wire.txt`; see `tests/golden/README.md`.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::fmt::Debug;
use std::fs::{self, OpenOptions};
use std::io::Write;

const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/golden/wire.txt");

/// Stands in for fields that a later version appends.
pub const LATER_FIELDS: &[u8] = b"\x01\x05later";

/// Asserts that `bytes` equal the entry `name`.
///
/// With `GOLDEN=add` in the environment, a missing entry is appended. Existing entries are never
/// overwritten.
#[track_caller]
pub fn assert_bytes(name: &str, bytes: impl AsRef<[u8]>) {
    let hex: String = bytes.as_ref().iter().map(|b| format!("{b:02x}")).collect();

    let text = fs::read_to_string(FILE).unwrap();
    let mut entries = text.lines().filter_map(|line| line.split_once(' '));
    if let Some((_, golden)) = entries.find(|(other, _)| *other == name) {
        assert_eq!(
            hex, golden,
            "{name} changed; see docs/development/protocol.md"
        );
        return;
    }

    let may_add = std::env::var("GOLDEN").is_ok_and(|mode| mode == "add");
    assert!(may_add, "{name} is not in {FILE}; rerun with GOLDEN=add");
    let mut file = OpenOptions::new().append(true).open(FILE).unwrap();
    file.write_all(format!("{name} {hex}\n").as_bytes())
        .unwrap();
}

/// Asserts that `value` encodes to the entry `name`, and that it decodes from that entry both with
/// and without unknown trailing fields.
#[track_caller]
pub fn assert_format<T: PartialEq + Debug, B: AsRef<[u8]>>(
    name: &str,
    value: &T,
    encode: impl Fn(&T) -> B,
    decode: impl Fn(&[u8]) -> Option<T>,
) {
    let bytes = encode(value);
    assert_bytes(name, &bytes);
    assert_eq!(decode(bytes.as_ref()).as_ref(), Some(value), "{name}");
    let extended = decode(&[bytes.as_ref(), LATER_FIELDS].concat());
    assert_eq!(extended.as_ref(), Some(value), "{name} with later fields");
}
