//! Checks that every state file has a pinned layout and a capture; see `tests/golden/README.md`.
//!
//! The state files are found in the source, so that a new one cannot be overlooked.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod layout;
mod source;

use std::fs;
use std::path::Path;

use serde_json::Value;
use weave_common::golden::captures;
use weave_common::store::format_of;

use self::source::Source;

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

const JOURNAL: &str = "ipam.journal";

/// The position of the format in the journal, after the first entry's length and checksum.
const JOURNAL_FORMAT_AT: usize = 8;

struct StateFile {
    name: String,
    format: u64,
    layout: String,
}

fn state_files() -> Vec<StateFile> {
    let source = Source::of_workspace(Path::new(ROOT));

    let mut files = Vec::new();
    for (module, name, content) in source.documents() {
        files.push(StateFile {
            format: format_of(&name),
            name: format!("{name}.json"),
            layout: layout::of(&source, module, &content),
        });
    }
    assert!(files.len() > 30, "the documents were not found");

    // The journal has the ring states of other hosts as opaque bytes.
    let journal = ["weave_ipam", "journal"].map(str::to_owned);
    let content = syn::parse_quote!((Entry, crate::ring::PeerRingState, crate::ring::Extension));
    files.push(StateFile {
        name: JOURNAL.to_owned(),
        format: source.number(&journal, "FORMAT"),
        layout: layout::of(&source, &journal, &content),
    });
    files
}

#[test]
fn a_stored_type_changes_only_with_its_format() {
    for StateFile {
        name,
        format,
        layout,
    } in state_files()
    {
        let path = Path::new(ROOT).join(format!("tests/golden/formats/{name}.{format}.txt"));
        if !path.exists() {
            let may_add = std::env::var("GOLDEN").is_ok_and(|mode| mode == "add");
            assert!(
                may_add,
                "format {format} of {name} is new; rerun with GOLDEN=add"
            );
            fs::write(&path, &layout).unwrap();
        }

        let pinned = fs::read_to_string(&path).unwrap();
        let mut lines = layout
            .lines()
            .chain(["(end)"])
            .zip(pinned.lines().chain(["(end)"]));
        if let Some((now, before)) = lines.find(|(now, before)| now != before) {
            panic!(
                "{name} has `{}` where format {format} has `{}`; raise its format and migrate it, \
                 as docs/development/protocol.md describes",
                now.trim(),
                before.trim()
            );
        }
    }
}

#[test]
fn every_state_file_has_a_capture_in_its_format() {
    let mut missing = Vec::new();
    for StateFile { name, format, .. } in state_files() {
        let is_in = |capture: &Path| {
            let directories = ["var/lib/weave", "var/lib/weave/ipam", "run/weave"].iter();
            let mut found = directories.flat_map(|dir| fs::read(capture.join(dir).join(&name)));
            found.any(|bytes| format_in(&name, &bytes) == Some(format))
        };
        if !captures("").iter().any(|capture| is_in(capture)) {
            missing.push(format!("{name} in format {format}"));
        }
    }
    assert!(
        missing.is_empty(),
        "run tests/golden/capture-state.sh for {missing:?}"
    );
}

/// Returns the format of a captured file, or `None` if it is empty and so shows nothing.
fn format_in(name: &str, bytes: &[u8]) -> Option<u64> {
    if name == JOURNAL {
        return Some(bytes[JOURNAL_FORMAT_AT].into());
    }
    match serde_json::from_slice(bytes).unwrap() {
        Value::Array(items) if items.is_empty() => None,
        Value::Object(fields) if fields.is_empty() => None,
        value => Some(value["version"].as_u64().unwrap_or(1)),
    }
}
