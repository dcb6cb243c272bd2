//! Fields that were appended to a postcard format, which has no defaults of its own.

use serde::{Deserialize, Deserializer};

/// Deserialises a field at the end of a value, or returns its default if the input ends before it.
pub(super) fn or_default<'de, D, T>(deserializer: D) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de> + Default,
{
    Ok(T::deserialize(deserializer).unwrap_or_default())
}
