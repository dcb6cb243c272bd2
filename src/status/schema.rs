//! Generates the report's JSON Schema from its types, and checks the conventions of the JSON.
//!
//! After changing one of those types or its documentation, update the published schema with
//! `GOLDEN=add cargo test --lib golden`.

use std::{env, fs};

use schemars::Schema;
use schemars::generate::SchemaSettings;
use schemars::transform::{RecursiveTransform, Transform};
use serde_json::Value;

use super::report::Report;

const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/report.schema.json");

/// Words in field names that stand for a size or a time, and therefore need a unit.
const QUANTITIES: [&str; 9] = [
    "age", "delay", "idle", "mtu", "retry", "rtt", "size", "ttl", "uptime",
];

fn generate() -> Schema {
    // The schema describes output, in which optional fields are present and `null`.
    SchemaSettings::draft2020_12()
        .for_serialize()
        .with_transform(RecursiveTransform(tidy_description))
        .into_generator()
        .into_root_schema_for::<Report>()
}

/// Keeps the first paragraph of a doc comment. The others are notes for Rust callers.
fn tidy_description(schema: &mut Schema) {
    let Some(Value::String(description)) = schema.get_mut("description") else {
        return;
    };

    let summary = description.split("\n\n").next().unwrap_or_default();
    *description = summary.replace('\n', " ").replace("`None`", "`null`");
}

/// Checks one node of the schema, without its children.
fn assert_conventions(schema: &mut Schema) {
    let json = schema.as_value();

    // These are the forms that schemars gives to Rust's constructs.
    assert!(json["prefixItems"].is_null(), "a tuple: {json}");
    assert!(json["patternProperties"].is_null(), "numeric keys: {json}");
    assert_ne!(
        json["additionalProperties"], false,
        "an externally tagged enum: {json}"
    );

    let variants = json["enum"].as_array().into_iter().flatten();
    for variant in variants.chain([&json["const"]]).filter_map(Value::as_str) {
        assert!(is_snake_case(variant), "`{variant}` is not in snake case");
    }

    for (name, field) in json["properties"].as_object().into_iter().flatten() {
        assert_field_name(name, field);
    }
}

fn assert_field_name(name: &str, field: &Value) {
    // This also rules out the `Ok` and `Err` of a `Result`.
    assert!(is_snake_case(name), "`{name}` is not in snake case");
    assert!(!["secs", "nanos"].contains(&name), "a `Duration`: {name}");

    let is_quantity = name.split('_').any(|word| QUANTITIES.contains(&word));
    if is_quantity || field["format"] == "double" {
        let has_unit = name.ends_with("_seconds") || name.ends_with("_bytes");
        assert!(has_unit, "`{name}` does not end in a unit");
    }
}

fn is_snake_case(name: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_';
    name.starts_with(|c: char| c.is_ascii_lowercase()) && name.chars().all(is_allowed)
}

#[test]
fn golden_schema_matches_the_types() {
    let generated = serde_json::to_string_pretty(&generate()).unwrap() + "\n";
    if env::var("GOLDEN").is_ok_and(|mode| mode == "add") {
        fs::write(FILE, &generated).unwrap();
    }

    let published = fs::read_to_string(FILE).unwrap_or_default();
    assert!(
        published == generated,
        "{FILE} is out of date; rerun with GOLDEN=add, and check that no field is gone or has \
         changed its type"
    );
}

#[test]
fn json_follows_the_conventions() {
    RecursiveTransform(assert_conventions).transform(&mut generate());
}
