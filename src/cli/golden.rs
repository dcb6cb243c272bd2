//! Checks that `weave launch` reads the settings that each release has saved.

use std::fs;

use super::saved_settings::SavedSettings;
use crate::common::store::Store;

#[test]
fn saved_settings_of_each_release_are_loaded() {
    let captures = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden/state");
    for capture in fs::read_dir(captures).unwrap() {
        let dir = capture.unwrap().path().join("var/lib/weave");
        let saved = SavedSettings::load(&Store::at(&dir)).unwrap();
        let written: serde_json::Value = Store::at(&dir).load("launch").unwrap().unwrap();
        let loaded = serde_json::to_value(saved).unwrap();
        for (field, value) in written.as_object().unwrap() {
            assert_eq!(loaded[field], *value, "{field} in {}", dir.display());
        }
    }
}
