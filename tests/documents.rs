//! Checks the Markdown files for broken links, driver names that lack a tag, and missing warning codes.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{env, fs};

use weave_common::warnings::Code;

/// The directories at the top level that hold build output, besides any named `target`.
const BUILD_DIRS: [&str; 2] = ["plugin", "plugin.new"];

/// The flags of `docker network create` that take a driver name.
const DRIVER_FLAGS: [&str; 3] = ["-d", "--driver", "--ipam-driver"];

/// Returns the canonical path of the project directory.
fn root() -> PathBuf {
    let root = env::var_os("CARGO_MANIFEST_DIR").unwrap_or_else(|| ".".into());
    Path::new(&root).canonicalize().unwrap()
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Reads all files with this suffix under a directory, recursively.
fn files(directory: &Path, suffix: &str) -> BTreeMap<PathBuf, String> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if name.starts_with('.') || path.is_symlink() {
            continue;
        }
        if path.is_dir() {
            if name != "target" && !BUILD_DIRS.iter().any(|one| path == root().join(one)) {
                found.extend(files(&path, suffix));
            }
        } else if name.ends_with(suffix) {
            let text = read(&path);
            found.insert(path, text);
        }
    }
    found
}

/// Returns the lines outside fenced code blocks.
fn prose(text: &str) -> impl Iterator<Item = &str> {
    let mut in_code = false;
    text.lines().filter(move |line| {
        let is_fence = line.trim_start().starts_with("```");
        in_code ^= is_fence;
        !in_code && !is_fence
    })
}

/// Returns the link targets in a document.
fn links(text: &str) -> Vec<String> {
    let mut links = Vec::new();
    for line in prose(text) {
        let without_code: String = line.split('`').step_by(2).collect();
        let after_texts = without_code.split("](").skip(1);
        links.extend(after_texts.filter_map(|rest| Some(rest.split_once(')')?.0.to_owned())));
    }
    links
}

/// Returns the anchors that GitHub generates for a document's headings.
fn anchors(text: &str) -> BTreeSet<String> {
    let mut anchors = BTreeSet::new();
    for line in prose(text).filter(|line| line.starts_with('#')) {
        let heading = line.trim_start_matches('#').trim().to_lowercase();
        let kept = heading.chars().filter_map(|c| match c {
            ' ' => Some('-'),
            c if c.is_alphanumeric() || "-_".contains(c) => Some(c),
            _ => None,
        });
        let anchor: String = kept.collect();
        let again = (1..).map(|number| format!("{anchor}-{number}"));
        let mut names = [anchor.clone()].into_iter().chain(again);
        let free = names.find(|name| !anchors.contains(name));
        anchors.extend(free);
    }
    anchors
}

/// Returns the reason why a link is broken, or `None` if it is valid.
fn broken_link_reason(
    from: &Path,
    link: &str,
    documents: &BTreeMap<PathBuf, String>,
) -> Option<&'static str> {
    if link.contains("://") || link.starts_with("mailto:") {
        return None;
    }
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let path = match file {
        "" => from.to_owned(),
        file => from.parent()?.join(file),
    };
    let Ok(path) = path.canonicalize() else {
        return Some("no such file");
    };
    let text = documents.get(&path);
    let exists = anchor.is_empty() || text.is_none_or(|text| anchors(text).contains(anchor));
    (!exists).then_some("no such heading")
}

/// Returns the references to our driver that lack a tag.
fn drivers_without_tag(text: &str) -> Vec<&str> {
    let words: Vec<&str> = text
        .split(|c: char| c.is_whitespace() || "`='\"".contains(c))
        .filter(|word| !word.is_empty())
        .collect();
    let after_flags = words
        .windows(2)
        .filter(|two| DRIVER_FLAGS.contains(&two[0]));
    let ours = after_flags.map(|two| two[1].trim_end_matches([',', '.', ')']));
    ours.filter(|name| name.contains("net-plugin"))
        .filter(|name| !name.rsplit('/').next().unwrap_or(name).contains(':'))
        .collect()
}

#[test]
fn no_link_is_broken() {
    let documents = files(&root(), ".md");
    let mut violations = Vec::new();
    for (path, text) in &documents {
        for link in links(text) {
            if let Some(reason) = broken_link_reason(path, &link, &documents) {
                violations.push(format!("{}: {link}: {reason}", path.display()));
            }
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

#[test]
fn each_warning_code_is_documented_and_used() {
    let page = read(&root().join("docs/guides/troubleshooting.md"));
    let (_, table) = page.split_once("## Warning codes").unwrap();
    let rows = table.lines().filter_map(|line| line.strip_prefix("| `"));
    let documented = Vec::from_iter(rows.filter_map(|row| row.split('`').next()));
    assert_eq!(documented, Code::NAMES);

    let sources = ["src", "crates"].map(|directory| files(&root().join(directory), ".rs"));
    for name in Code::NAMES {
        let constant = format!("Code::{}", name.to_uppercase().replace('-', "_"));
        let mut texts = sources.iter().flat_map(BTreeMap::values);
        assert!(texts.any(|text| text.contains(&constant)), "{name}");
    }
}

#[test]
fn commands_name_the_driver_with_its_tag() {
    for (path, text) in files(&root(), ".md") {
        let violations = drivers_without_tag(&text);
        let path = path.display();
        assert!(
            violations.is_empty(),
            "{path}: Docker requires the driver name to include its tag: {violations:?}"
        );
    }
}

#[test]
fn checks_detect_violations() {
    let text = "# The `weave` command: how?\n[a](b.md#c) `[no](link)` [`d`](#e)\n```\n# no\n```\n# A\n# A\n";
    assert_eq!(links(text), ["b.md#c", "#e"]);
    let found = anchors(text);
    assert_eq!(
        found.iter().map(String::as_str).collect::<Vec<_>>(),
        ["a", "a-1", "the-weave-command-how"]
    );
    let from = root().join("README.md");
    let known = BTreeMap::from([(from.clone(), text.to_owned())]);
    assert!(broken_link_reason(&from, "no-such-file.md", &known).is_some());
    assert!(broken_link_reason(&from, "#b", &known).is_some());
    assert!(broken_link_reason(&from, "README.md#a-1", &known).is_none());
    assert!(broken_link_reason(&from, "https://example.com/x", &known).is_none());
    let commands =
        "docker network create -d a.example:5000/x/net-plugin --ipam-driver=x/net-plugin:latest w";
    assert_eq!(
        drivers_without_tag(commands),
        ["a.example:5000/x/net-plugin"]
    );
}
