//! Parses the workspace's modules, and resolves paths in them.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use quote::ToTokens;
use regex_lite::Regex;
use syn::{GenericArgument, Item, PathArguments, Type, UseTree};

/// The items of each module, by its path from the crate's name on. Inline modules are left out.
#[derive(Default)]
pub(crate) struct Source(BTreeMap<Vec<String>, Vec<Item>>);

impl Source {
    pub(crate) fn of_workspace(root: &Path) -> Self {
        let mut source = Self::default();
        source.read(&root.join("src"), &["weave_net".to_owned()]);
        for package in fs::read_dir(root.join("crates")).unwrap() {
            let package = package.unwrap();
            let name = format!("weave_{}", package.file_name().display());
            source.read(&package.path().join("src"), &[name]);
        }
        source
    }

    pub(crate) fn add(&mut self, module: Vec<String>, text: &str) {
        self.0.insert(module, syn::parse_file(text).unwrap().items);
    }

    fn read(&mut self, directory: &Path, parent: &[String]) {
        for entry in fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            let name = path.file_stem().unwrap().to_str().unwrap();
            if ["tests", "testing", "golden", "main"].contains(&name) {
                continue;
            }

            let mut module = parent.to_vec();
            if name != "mod" && name != "lib" {
                module.push(name.to_owned());
            }
            if path.is_dir() {
                self.read(&path, &module);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                self.add(module, &fs::read_to_string(&path).unwrap());
            }
        }
    }

    /// Returns the module, the name and the type of content of each `Document`.
    pub(crate) fn documents(&self) -> Vec<(&[String], String, Type)> {
        let argument = Regex::new(r"^Document :: new \(([^)]+)\)").unwrap();

        let mut documents = Vec::new();
        for (module, items) in &self.0 {
            for (_, declared, value) in items.iter().filter_map(constant) {
                let Some(found) = argument.captures(&value) else {
                    continue;
                };
                let mut name = found[1].to_owned();
                if !name.starts_with('"') {
                    name = self.value(module, &name);
                }
                let content = type_arguments(declared)[0].clone();
                documents.push((&module[..], name.replace('"', ""), content));
            }
        }
        documents
    }

    pub(crate) fn number(&self, module: &[String], name: &str) -> u64 {
        self.value(module, name).parse().unwrap()
    }

    fn value(&self, module: &[String], name: &str) -> String {
        let (_, item) = self.resolve(module, &[name.to_owned()]).unwrap();
        constant(item).unwrap().2
    }

    /// Returns whether a module has a hand-written `Serialize` for the type `name`.
    pub(crate) fn implements_serialize(&self, module: &[String], name: &str) -> bool {
        let header = Regex::new(&format!(r"Serialize for {name}\b")).unwrap();
        let mut blocks = self.0[module]
            .iter()
            .filter(|item| matches!(item, Item::Impl(_)));
        blocks.any(|block| header.is_match(&block.to_token_stream().to_string()))
    }

    /// Returns the definition that `path` refers to in `module`, and the module that has it. Returns
    /// `None` for one that is outside the workspace or in a macro.
    pub(crate) fn resolve(&self, module: &[String], path: &[String]) -> Option<(&[String], &Item)> {
        let (module, items) = self.0.get_key_value(module)?;
        let (first, rest) = path.split_first()?;
        match first.as_str() {
            "self" => return self.resolve(module, rest),
            "super" => return self.resolve(&module[..module.len() - 1], rest),
            "crate" => return self.resolve(&module[..1], rest),
            _ => {}
        }

        for item in items {
            if rest.is_empty() && name_of(item).as_ref() == Some(first) {
                return Some((module, item));
            }
            if let Item::Use(import) = item
                && let Some(imported) = imported_as(&import.tree, first)
                && imported != [first.clone()]
            {
                return self.resolve(module, &[&imported, rest].concat());
            }
        }

        let first = std::slice::from_ref(first);
        let child = self.resolve(&[module, first].concat(), rest);
        child.or_else(|| self.resolve(first, rest))
    }
}

/// Returns the types between the angle brackets of a type.
pub(crate) fn type_arguments(generic: &Type) -> Vec<&Type> {
    let mut types = Vec::new();
    if let Type::Path(generic) = generic
        && let PathArguments::AngleBracketed(list) =
            &generic.path.segments.last().unwrap().arguments
    {
        for argument in &list.args {
            if let GenericArgument::Type(argument) = argument {
                types.push(argument);
            }
        }
    }
    types
}

/// Returns the name, the type and the value of a `const` or a `static`.
fn constant(item: &Item) -> Option<(String, &Type, String)> {
    let (name, declared, value) = match item {
        Item::Const(item) => (&item.ident, &item.ty, &item.expr),
        Item::Static(item) => (&item.ident, &item.ty, &item.expr),
        _ => return None,
    };
    Some((
        name.to_string(),
        declared,
        value.to_token_stream().to_string(),
    ))
}

fn name_of(item: &Item) -> Option<String> {
    match item {
        Item::Struct(item) => Some(item.ident.to_string()),
        Item::Enum(item) => Some(item.ident.to_string()),
        Item::Type(item) => Some(item.ident.to_string()),
        _ => constant(item).map(|(name, ..)| name),
    }
}

/// Returns the path that a `use` makes available under `name`.
fn imported_as(tree: &UseTree, name: &str) -> Option<Vec<String>> {
    match tree {
        UseTree::Path(parent) => {
            let is_itself = parent.ident == name && imported_as(&parent.tree, "self").is_some();
            let rest = if is_itself {
                Vec::new()
            } else {
                imported_as(&parent.tree, name)?
            };
            Some([vec![parent.ident.to_string()], rest].concat())
        }
        UseTree::Name(leaf) => (leaf.ident == name).then(|| vec![name.to_owned()]),
        UseTree::Rename(leaf) => (leaf.rename == name).then(|| vec![leaf.ident.to_string()]),
        UseTree::Group(group) => group.items.iter().find_map(|tree| imported_as(tree, name)),
        UseTree::Glob(_) => None,
    }
}
