//! Describes what serde stores for a type: its fields and variants in order, with their attributes.
//!
//! The description leaves out what cannot affect a file, such as comments, the names and places of
//! types, and the choice among Rust's collections.

use std::collections::BTreeMap;
use std::fmt::Write;

use quote::ToTokens;
use syn::punctuated::Punctuated;
use syn::{Attribute, Fields, Item, Meta, Token, Type};

use crate::source::{Source, type_arguments};

pub(crate) fn of(source: &Source, module: &[String], stored: &Type) -> String {
    let scope = Scope {
        source,
        module,
        parameters: BTreeMap::new(),
    };
    scope.of_type(stored) + "\n"
}

struct Scope<'a> {
    source: &'a Source,
    module: &'a [String],
    /// The layouts for which the generic parameters stand.
    parameters: BTreeMap<String, String>,
}

impl Scope<'_> {
    fn of_type(&self, stored: &Type) -> String {
        let path = match stored {
            Type::Path(named) => &named.path,
            Type::Reference(reference) => return self.of_type(&reference.elem),
            Type::Slice(slice) => return format!("list of {}", self.of_type(&slice.elem)),
            Type::Array(array) => {
                let len = array.len.to_token_stream();
                return format!("{len} of {}", self.of_type(&array.elem));
            }
            Type::Tuple(tuple) => {
                return block("tuple", tuple.elems.iter().map(|one| self.of_type(one)));
            }
            other => panic!("cannot describe {}", other.to_token_stream()),
        };

        let path = Vec::from_iter(path.segments.iter().map(|one| one.ident.to_string()));
        let name = path.last().unwrap();
        let arguments = type_arguments(stored).into_iter();
        let arguments = Vec::from_iter(arguments.map(|one| self.of_type(one)));
        if let Some(layout) = self.parameters.get(name) {
            return layout.clone();
        }
        if name == "CachedJson" {
            return arguments.concat();
        }
        if let Some((module, item)) = self.source.resolve(self.module, &path) {
            return self.of_definition(module, item, name, arguments);
        }

        match (name.as_str(), &arguments[..]) {
            ("Box" | "Arc" | "Zeroizing", [inner]) => inner.clone(),
            ("Vec" | "VecDeque" | "BTreeSet", [inner]) => format!("list of {inner}"),
            ("Option", [inner]) => format!("optional {inner}"),
            ("BTreeMap", _) => block("map", arguments),
            ("String" | "str" | "PathBuf", []) => "string".to_owned(),
            _ => block(name, arguments),
        }
    }

    fn of_definition(
        &self,
        module: &[String],
        item: &Item,
        name: &str,
        arguments: Vec<String>,
    ) -> String {
        let (attributes, generics) = match item {
            Item::Struct(item) => (&item.attrs, &item.generics),
            Item::Enum(item) => (&item.attrs, &item.generics),
            Item::Type(item) => (&item.attrs, &item.generics),
            _ => panic!("{name} is not a type"),
        };
        let parameters = generics.type_params().map(|one| one.ident.to_string());
        let scope = Scope {
            source: self.source,
            module,
            parameters: parameters.zip(arguments).collect(),
        };

        let options = serde_options(attributes);
        if let Some(other) = options.iter().find_map(|one| one.strip_prefix("into = ")) {
            return scope.of_type(&syn::parse_str(other.trim_matches('"')).unwrap());
        }
        let content = match item {
            Item::Type(alias) => return scope.of_type(&alias.ty),
            // The macro `as_text!` stores the type as a string.
            _ if !derives_serialize(attributes)
                && !self.source.implements_serialize(module, name) =>
            {
                return name.to_owned();
            }
            Item::Struct(item) => scope.of_fields(&item.fields),
            Item::Enum(item) => {
                let variants = item.variants.iter().map(|variant| {
                    let options = prefix(&serde_options(&variant.attrs));
                    format!(
                        "{}: {options}{}",
                        variant.ident,
                        scope.of_fields(&variant.fields)
                    )
                });
                block("enum", variants)
            }
            _ => unreachable!(),
        };
        prefix(&options) + &content
    }

    fn of_fields(&self, fields: &Fields) -> String {
        let mut lines = Vec::new();
        for field in fields {
            let options = serde_options(&field.attrs);
            if !options.iter().any(|option| option == "skip") {
                let name = field.ident.as_ref().map(|name| format!("{name}: "));
                lines.push(name.unwrap_or_default() + &prefix(&options) + &self.of_type(&field.ty));
            }
        }

        match fields {
            Fields::Named(_) => block("struct", lines),
            Fields::Unnamed(_) if fields.len() == 1 => lines.concat(),
            Fields::Unnamed(_) => block("tuple", lines),
            Fields::Unit => "unit".to_owned(),
        }
    }
}

/// Returns a heading with its parts indented below it.
fn block(heading: &str, parts: impl IntoIterator<Item = String>) -> String {
    let mut text = heading.to_owned();
    for part in parts {
        write!(text, "\n  {}", part.replace('\n', "\n  ")).unwrap();
    }
    text
}

fn prefix(options: &[String]) -> String {
    if options.is_empty() {
        return String::new();
    }
    format!("({}) ", options.join(", "))
}

/// Returns the entries of all attributes with this name, such as `default` in `#[serde(default)]`.
fn entries(attributes: &[Attribute], name: &str) -> Vec<String> {
    let mut entries = Vec::new();
    for attribute in attributes.iter().filter(|one| one.path().is_ident(name)) {
        let list = attribute.parse_args_with(Punctuated::<Meta, Token![,]>::parse_terminated);
        entries.extend(
            list.unwrap()
                .iter()
                .map(|one| one.to_token_stream().to_string()),
        );
    }
    entries
}

fn serde_options(attributes: &[Attribute]) -> Vec<String> {
    let mut options = entries(attributes, "serde");
    options.retain(|option| !option.starts_with("bound"));
    options
}

fn derives_serialize(attributes: &[Attribute]) -> bool {
    entries(attributes, "derive")
        .iter()
        .any(|name| name.ends_with("Serialize"))
}

#[test]
fn only_changes_that_can_affect_a_file_change_the_layout() {
    const STORED: &str =
        "use weave_b::Inner; #[derive(Serialize)] struct S { a: u8, b: Vec<Inner> }";
    const INNER: &str = "#[derive(Serialize)] enum Inner { One(u8), Two }";
    let layout = |from: &str, to: &str| {
        let mut source = Source::default();
        for (name, text) in [("weave_a", STORED), ("weave_b", INNER)] {
            source.add(vec![name.to_owned()], &text.replace(from, to));
        }
        of(&source, &["weave_a".to_owned()], &syn::parse_quote!(S))
    };

    for (from, to, is_change) in [
        ("Inner", "Renamed", false),
        ("Vec<Inner>", "Box<[Inner]>", false),
        (
            "a: u8",
            "#[serde(skip)] cache: u8, /** Text. */ pub a: u8",
            false,
        ),
        ("a: u8", "a: u16", true),
        ("a: u8", "a: u8, #[serde(default)] more: u8", true),
        ("a: u8", "#[serde(rename = \"c\")] a: u8", true),
        ("Two", "Two, Three", true),
        ("One(u8), Two", "Two, One(u8)", true),
    ] {
        assert_eq!(layout(from, to) != layout("", ""), is_change, "{to}");
    }
}
