//! Checks that the files of a crate form no import cycles. Cargo checks the same between crates.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use regex_lite::Regex;

/// A path relative to the crate root, such as `["handle", "Mesh"]`.
type ItemPath = Vec<String>;

/// The paths that each file refers to, keyed by the file's module.
type Imports = BTreeMap<ItemPath, Vec<ItemPath>>;

#[test]
fn files_form_no_cycles() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let libraries = fs::read_dir(root.join("crates")).unwrap();
    let mut packages = vec![root.to_owned()];
    packages.extend(libraries.map(|entry| entry.unwrap().path()));

    for package in packages {
        let mut imports = Imports::new();
        read_directory(&package.join("src"), &[], &mut imports);
        let cycles = cycles(&imports);
        assert!(cycles.is_empty(), "{}: {cycles:#?}", package.display());
    }
}

#[test]
fn nested_and_relative_imports_are_found() {
    let text = "use crate::{b::C, d::{self, E as F}};\n// crate::no\nlet x = super::g::h();\n\
                #[cfg(test)]\nmod tests {\nuse crate::no;";
    let found = imports(&split("a::file"), text);
    assert_eq!(found, ["b::C", "d", "d::E", "a::g::h"].map(split));
}

#[test]
fn a_cycle_through_a_re_export_is_found() {
    let files = [
        ("a", "pub use self::x::X;"),
        ("a::x", "use super::y::Y;"),
        ("a::y", "use super::X;"),
        ("a::z", "use super::{Own, X};"),
    ];
    let parse = |(module, text)| (split(module), imports(&split(module), text));
    assert_eq!(cycles(&files.map(parse).into()), ["a::x <-> a::y"]);
}

/// Adds the files below `directory`, except tests and the binary.
fn read_directory(directory: &Path, parent: &[String], all: &mut Imports) {
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_stem().unwrap().to_str().unwrap();
        if ["tests", "testing", "fuzz", "main"].contains(&name) {
            continue;
        }
        let mut module = parent.to_vec();
        if name != "mod" && name != "lib" {
            module.push(name.to_owned());
        }
        if path.is_dir() {
            read_directory(&path, &module, all);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let paths = imports(&module, &fs::read_to_string(&path).unwrap());
            all.insert(module, paths);
        }
    }
}

/// Returns the `crate::`, `self::` and `super::` paths in a file, outside comments and test modules.
fn imports(module: &[String], text: &str) -> Vec<ItemPath> {
    let tests = Regex::new(r"#\[cfg\(test\)\]\n(pub\S* )?mod \w+ \{").unwrap();
    let ignored = Regex::new(r"//.*|pub\(in [^)]*\)| as \w+").unwrap();
    let path = Regex::new(r"\b(crate|self|super)(::\w+)*::(\{[^;]*\}|\w+)").unwrap();
    let code = ignored.replace_all(tests.split(text).next().unwrap(), "");
    let written = path.find_iter(&code).flat_map(|tree| expand(tree.as_str()));
    written.map(|path| absolute(module, path)).collect()
}

/// Expands a `use` tree: `a::{b, c::{d}}` becomes `a::b` and `a::c::d`.
fn expand(tree: &str) -> Vec<ItemPath> {
    let token = Regex::new(r"\w+|[{},]").unwrap();
    let (mut paths, mut current) = (Vec::new(), ItemPath::new());
    // The length of `current` at each open brace.
    let mut prefixes = Vec::new();
    for token in token.find_iter(&format!("{tree},")) {
        match token.as_str() {
            "{" => prefixes.push(current.len()),
            end @ ("," | "}") => {
                if current.len() > prefixes.last().copied().unwrap_or(0) {
                    paths.push(current.clone());
                }
                if end == "}" {
                    prefixes.pop();
                }
                current.truncate(prefixes.last().copied().unwrap_or(0));
            }
            name => current.push(name.to_owned()),
        }
    }
    paths
}

fn absolute(module: &[String], path: ItemPath) -> ItemPath {
    let mut absolute = module.to_vec();
    for segment in path {
        match segment.as_str() {
            "crate" => absolute.clear(),
            "self" => {}
            "super" => drop(absolute.pop()),
            _ => absolute.push(segment),
        }
    }
    absolute
}

/// Returns each group of files that depend on each other.
///
/// A file may use what its parent modules define, since it is a part of them.
fn cycles(all: &Imports) -> Vec<String> {
    let dependencies = |module: &ItemPath| {
        let files = all[module]
            .iter()
            .filter_map(|path| defining_file(all, path));
        files.filter(|file| !module.starts_with(file)).collect()
    };
    let graph: BTreeMap<_, Vec<_>> = all.keys().map(|file| (file, dependencies(file))).collect();
    let reachable_from = |start| {
        let (mut seen, mut queue) = (BTreeSet::new(), vec![start]);
        while let Some(file) = queue.pop() {
            queue.extend(
                graph[file]
                    .iter()
                    .copied()
                    .filter(|next| seen.insert(*next)),
            );
        }
        seen
    };
    let reachable: BTreeMap<_, _> = all
        .keys()
        .map(|file| (file, reachable_from(file)))
        .collect();
    let mut groups = BTreeSet::new();
    for (file, others) in &reachable {
        let group = others
            .iter()
            .filter(|other| reachable[*other].contains(file));
        let names: Vec<_> = group.map(|file| file.join("::")).collect();
        if !names.is_empty() {
            groups.insert(names.join(" <-> "));
        }
    }
    groups.into_iter().collect()
}

/// Returns the file that defines `path`, following re-exports.
fn defining_file<'a>(all: &'a Imports, path: &[String]) -> Option<&'a ItemPath> {
    let mut prefixes = (0..=path.len()).rev();
    let (file, imports) = prefixes.find_map(|length| all.get_key_value(&path[..length]))?;
    let name = path.get(file.len());
    match imports
        .iter()
        .find(|import| import.last() == name && *import != path)
    {
        Some(original) => defining_file(all, original),
        None => Some(file),
    }
}

fn split(path: &str) -> ItemPath {
    path.split("::").map(str::to_owned).collect()
}
