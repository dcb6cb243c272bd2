//! An entry of a state file that is serialised only once.
//!
//! A state file is replaced as a whole, several times for each container that starts. With these
//! entries, that takes little more than copying its bytes.

use std::ops::{Deref, DerefMut};
use std::sync::{Arc, OnceLock};

use serde::ser::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::value::{RawValue, to_raw_value};

/// A value that remembers its JSON, and supports no other format. Clones share both until one of
/// them is borrowed mutably, and are compared in constant time until then.
#[derive(Debug, Clone)]
pub struct CachedJson<T>(Arc<(T, OnceLock<Box<RawValue>>)>);

impl<T> From<T> for CachedJson<T> {
    fn from(value: T) -> Self {
        Self(Arc::new((value, OnceLock::new())))
    }
}

impl<T> Deref for CachedJson<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0.0
    }
}

impl<T: Clone> DerefMut for CachedJson<T> {
    fn deref_mut(&mut self) -> &mut T {
        let (value, json) = Arc::make_mut(&mut self.0);
        json.take();
        value
    }
}

impl<T: PartialEq> PartialEq for CachedJson<T> {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0) || **self == **other
    }
}

impl<T: Eq> Eq for CachedJson<T> {}

impl<T: Serialize> Serialize for CachedJson<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let (value, json) = &*self.0;
        if let Some(json) = json.get() {
            return json.serialize(serializer);
        }

        let encoded = to_raw_value(value).map_err(S::Error::custom)?;
        json.get_or_init(|| encoded).serialize(serializer)
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for CachedJson<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        T::deserialize(deserializer).map(Self::from)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_affects_the_json_of_only_that_clone() {
        let json = |value: &CachedJson<Vec<u8>>| serde_json::to_string(value).unwrap();
        let original: CachedJson<Vec<u8>> = serde_json::from_str("[1]").unwrap();
        assert_eq!(json(&original), "[1]");

        let mut copy = original.clone();
        for expected in ["[1,2]", "[1,2,2]"] {
            copy.push(2);
            assert_eq!(json(&copy), expected);
            assert_ne!(copy, original);
        }
        assert_eq!(json(&original), "[1]");
    }
}
