//! Deserialisation of Docker's JSON.

use std::hash::{DefaultHasher, Hash, Hasher};

use serde::{Deserialize, Deserializer};
use serde_json::Value;

/// The hash of a large value that is only compared with others.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(from = "Value")]
pub struct Digest(u64);

impl From<Value> for Digest {
    fn from(value: Value) -> Self {
        let mut hasher = DefaultHasher::new();
        value.hash(&mut hasher);
        Self(hasher.finish())
    }
}

/// Defines structs that deserialise a subset of the fields of Docker's JSON objects.
///
/// A field that is missing or `null` gets its default value, because the Engine encodes empty lists
/// in both ways.
#[macro_export]
macro_rules! read_from_docker {
    ($($(#[$struct_attr:meta])* $vis:vis struct $name:ident {
        $($(#[$field_attr:meta])* pub $field:ident: $type:ty,)*
    })*) => {$(
        $(#[$struct_attr])*
        #[derive(Debug, Clone, Default, PartialEq, Eq, serde::Deserialize)]
        #[serde(default, rename_all = "PascalCase")]
        $vis struct $name {$(
            $(#[$field_attr])*
            #[serde(deserialize_with = "weave_docker::json::or_default")]
            pub $field: $type,
        )*}
    )*};
}

pub use read_from_docker;

/// Deserialises `null` as the default value.
pub fn or_default<'de, D, T>(deserializer: D) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de> + Default,
{
    Option::deserialize(deserializer).map(Option::unwrap_or_default)
}
