//! Checks that `weave launch` reads the settings that each release has saved.

use std::fs;

use weave_common::store::{Document, Report, Store};

use super::saved_settings::{DOCUMENT, SavedSettings};

/// The record as it is in the file, including any fields that [`SavedSettings`] would drop.
const WRITTEN: Document<serde_json::Value, Report> = Document::new(DOCUMENT.name());

#[test]
fn saved_settings_of_each_release_are_loaded() {
    let captures = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden/state");
    for capture in fs::read_dir(captures).unwrap() {
        let dir = capture.unwrap().path().join("var/lib/weave");
        // A host that has only the plugin was never launched.
        if !Store::at(&dir).path(DOCUMENT.name()).exists() {
            continue;
        }

        let saved = SavedSettings::load(&Store::at(&dir)).unwrap();
        let written = WRITTEN.load(&Store::at(&dir)).unwrap();
        let loaded = serde_json::to_value(saved).unwrap();
        for (field, value) in written.as_object().unwrap() {
            assert_eq!(loaded[field], *value, "{field} in {}", dir.display());
        }
    }
}
