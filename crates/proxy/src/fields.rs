//! Access to the fields of a JSON request. Names are matched case-insensitively, as in Docker.

use serde_json::{Map, Value, json};

/// Returns the key in `object` that matches `name`, ignoring case.
pub(super) fn key(object: &Map<String, Value>, name: &str) -> Option<String> {
    if object.contains_key(name) {
        return Some(name.to_owned());
    }
    object
        .keys()
        .find(|key| key.eq_ignore_ascii_case(name))
        .cloned()
}

/// Returns a field's value.
pub(super) fn field<'a>(object: &'a Map<String, Value>, name: &str) -> Option<&'a Value> {
    object.get(&key(object, name)?)
}

/// Returns a field's value if it is an object.
pub(super) fn object_field<'a>(
    object: &'a Map<String, Value>,
    name: &str,
) -> Option<&'a Map<String, Value>> {
    field(object, name)?.as_object()
}

/// Returns a field's value if it is a string that is not empty.
pub(super) fn text_field<'a>(object: &'a Map<String, Value>, name: &str) -> Option<&'a str> {
    let text = field(object, name)?.as_str();
    text.filter(|text| !text.is_empty())
}

/// Returns the elements of a list, or none if the field is anything else.
pub(super) fn list_field<'a>(object: &'a Map<String, Value>, name: &str) -> &'a [Value] {
    match field(object, name) {
        Some(Value::Array(list)) => list,
        _ => &[],
    }
}

/// Returns a field's value, inserting `null` if the field is missing.
pub(super) fn field_mut<'a>(object: &'a mut Map<String, Value>, name: &str) -> &'a mut Value {
    let key = key(object, name).unwrap_or_else(|| name.to_owned());
    object.entry(key).or_insert(Value::Null)
}

/// Returns a field as an object, replacing any other value with an empty object.
pub(super) fn object_mut<'a>(
    parent: &'a mut Map<String, Value>,
    name: &str,
) -> &'a mut Map<String, Value> {
    let value = field_mut(parent, name);
    if !value.is_object() {
        *value = json!({});
    }
    match value {
        Value::Object(object) => object,
        _ => unreachable!("the value was just set to an object"),
    }
}

/// Appends to a list, replacing any other value.
pub(super) fn append(object: &mut Map<String, Value>, name: &str, text: String) {
    match field_mut(object, name) {
        Value::Array(list) => list.push(json!(text)),
        other => *other = json!([text]),
    }
}
