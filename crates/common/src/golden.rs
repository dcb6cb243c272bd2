//! Compares encodings with the golden files; see `tests/golden/README.md`.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::fmt::Debug;
use std::fs::{self, OpenOptions};
use std::io::Write;
use std::path::PathBuf;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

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

/// Returns the bytes of the entry `name`, for a format that is only read.
pub fn pinned(name: &str) -> Vec<u8> {
    let text = fs::read_to_string(FILE).unwrap();
    let mut entries = text.lines().filter_map(|line| line.split_once(' '));
    let (_, hex) = entries.find(|(other, _)| *other == name).unwrap();
    let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
    (0..hex.len()).step_by(2).map(byte).collect()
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

/// Returns the directories of the captures whose name starts with `version`.
pub fn captures(version: &str) -> Vec<PathBuf> {
    let all = fs::read_dir(PathBuf::from(FILE).with_file_name("state")).unwrap();
    let mut all = Vec::from_iter(all.map(|capture| capture.unwrap()));
    all.retain(|capture| capture.file_name().to_string_lossy().starts_with(version));
    assert!(!all.is_empty(), "{version} has no capture");
    all.iter().map(fs::DirEntry::path).collect()
}

/// Asserts that `T` keeps all of the document `name` in each capture of `version`.
#[track_caller]
pub fn assert_loads_whole<T: Serialize + DeserializeOwned>(version: &str, name: &str) {
    for capture in captures(version) {
        let text = fs::read(capture.join(format!("var/lib/weave/{name}.json"))).unwrap();
        let loaded: T = serde_json::from_slice(&text).unwrap();
        let written: Value = serde_json::from_slice(&text).unwrap();
        assert_eq!(
            serde_json::to_value(loaded).unwrap(),
            written,
            "{capture:?}"
        );
    }
}
