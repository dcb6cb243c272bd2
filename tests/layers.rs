//! Enforces the module layering: a module may import only from earlier ones, which rules out
//! cycles.

use std::fs;
use std::path::{Path, PathBuf};

/// The top-level modules, from the lowest layer to the highest.
const ORDER: [&str; 22] = [
    "gather",
    "lock",
    "types",
    "task",
    "http_client",
    "http_server",
    "store",
    "warnings",
    "config",
    "resolver",
    "linux",
    "mesh",
    "datapath",
    "network",
    "ipam",
    "dns",
    "docker",
    "control",
    "attach",
    "daemon",
    "cli",
    "main",
];

/// Marks the start of a file's unit tests, which may import anything.
const TESTS_MARKER: &str = "#[cfg(test)]\nmod tests {";

fn rank(module: &str) -> Option<usize> {
    ORDER.iter().position(|known| *known == module)
}

/// Returns all non-test files under a directory, recursively.
fn files(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).unwrap();
    let mut files = Vec::new();
    for path in entries.map(|entry| entry.unwrap().path()) {
        let name = path.file_stem().unwrap().to_string_lossy().into_owned();
        if is_test(&name) {
            continue;
        }
        if path.is_dir() {
            files.extend(self::files(&path));
        } else {
            files.push(path);
        }
    }
    files
}

fn is_test(name: &str) -> bool {
    ["tests", "fuzz", "lib"].contains(&name)
}

/// Returns the top-level modules that a file refers to through `crate::` paths.
fn imports(text: &str) -> impl Iterator<Item = &str> {
    let program = text.split(TESTS_MARKER).next().unwrap_or_default();
    let code = program
        .lines()
        .filter(|line| !line.trim_start().starts_with("//"));
    code.flat_map(|line| line.split("crate::").skip(1))
        .map(|rest| {
            let end = rest.find(|c: char| !c.is_alphanumeric() && c != '_');
            &rest[..end.unwrap_or(rest.len())]
        })
}

#[test]
fn modules_import_only_from_lower_layers() {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut violations = Vec::new();
    for file in files(&source) {
        let inside = file.strip_prefix(&source).unwrap();
        let first = Path::new(inside.iter().next().unwrap())
            .file_stem()
            .unwrap();
        let own = first.to_string_lossy();
        let own_rank = rank(&own).unwrap_or_else(|| panic!("{own} is missing from ORDER"));
        let text = fs::read_to_string(&file).unwrap();
        let later = |module: &&str| rank(module).is_some_and(|rank| rank > own_rank);
        for module in imports(&text).filter(later) {
            violations.push(format!("{} imports {module}", inside.display()));
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

#[test]
fn imports_are_found() {
    let text = "use crate::b::C;\n// crate::no\nlet x = crate::d::e() + crate::f;\n#[cfg(test)]\nmod tests {\nuse crate::no;";
    assert_eq!(imports(text).collect::<Vec<_>>(), ["b", "d", "f"]);
}
