//! Checks that no two producers of warnings share a key, with which each would clear the other's.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use regex_lite::Regex;

/// Matches a key in a constant, in a call, or in the list of diagnostics.
const KEY: &str = concat!(
    r#"SUBJECT: &str = "(.+?)""#,
    r#"|warnings\s*\.(?:set|note|clear)\(\s*"(.+?)""#,
    r#"|\("(.+?)", (?:AT_ONCE|SECOND_ROUND),"#,
);

#[test]
fn each_key_belongs_to_one_crate() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let libraries = fs::read_dir(root.join("crates")).unwrap();
    let mut packages = vec![root.to_owned()];
    packages.extend(libraries.map(|entry| entry.unwrap().path()));

    let pattern = Regex::new(KEY).unwrap();
    let mut owners = BTreeMap::<String, BTreeSet<&PathBuf>>::new();
    for package in &packages {
        for key in keys(&package.join("src"), &pattern) {
            owners.entry(key).or_default().insert(package);
        }
    }
    assert!(owners.len() > 50, "the pattern is outdated: {owners:#?}");

    owners.retain(|_, packages| packages.len() > 1);
    assert!(owners.is_empty(), "{owners:#?}");
}

/// Returns the keys in a file or a directory, without those in test modules.
fn keys(path: &Path, pattern: &Regex) -> Vec<String> {
    if path.is_dir() {
        let entries = fs::read_dir(path).unwrap();
        return entries
            .flat_map(|entry| keys(&entry.unwrap().path(), pattern))
            .collect();
    }

    let text = fs::read_to_string(path).unwrap();
    let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
    pattern
        .captures_iter(code)
        .filter_map(|found| Some(found.iter().skip(1).flatten().next()?.as_str().to_owned()))
        .collect()
}
