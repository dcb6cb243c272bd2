//! The value of the network option, which selects the labels to publish.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
pub use weave_common::labels::keys::CATALOG;
use weave_common::text;
use weave_common::types::{ParseError, parse_bool};

/// Maximum length of the option's value in bytes, which is enough for a dozen tools.
const MAX_LEN: usize = 256;

/// A non-empty set of label prefixes, written with commas.
///
/// They ignore ASCII case, as Traefik does. It would otherwise get a container's route without a
/// middleware whose label starts with `Traefik.`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Prefixes(BTreeSet<String>);

impl Prefixes {
    /// Returns whether the label `key` starts with one of the prefixes.
    pub fn matches(&self, key: &str) -> bool {
        self.0.iter().any(|prefix| starts_with(key, prefix))
    }

    /// Returns whether a host with the prefixes `owner` publishes all labels that share one of
    /// these prefixes with `key`.
    pub(crate) fn is_complete_for(&self, key: &str, owner: &Self) -> bool {
        let mut shared = self.0.iter().filter(|prefix| starts_with(key, prefix));
        shared.all(|prefix| owner.matches(prefix))
    }
}

fn starts_with(key: &str, prefix: &str) -> bool {
    let start = key.get(..prefix.len());
    start.is_some_and(|start| start.eq_ignore_ascii_case(prefix))
}

impl FromStr for Prefixes {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        // Most of our options are switches, and `true` would silently match nothing.
        let is_valid = |prefix: &str| {
            let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-/".contains(c);
            prefix.chars().all(is_allowed) && parse_bool(prefix).is_err()
        };

        let prefixes = text::entries(text);
        if text.len() > MAX_LEN || prefixes.clone().count() == 0 || !prefixes.clone().all(is_valid)
        {
            let expected = "up to 256 characters of label prefixes, like traefik.,prometheus.";
            return Err(ParseError::new(expected, text));
        }
        Ok(Self(prefixes.map(str::to_ascii_lowercase).collect()))
    }
}

impl fmt::Display for Prefixes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&Vec::from_iter(self.0.iter().cloned()).join(","))
    }
}

impl TryFrom<String> for Prefixes {
    type Error = ParseError;

    fn try_from(text: String) -> Result<Self, ParseError> {
        text.parse()
    }
}

impl From<Prefixes> for String {
    fn from(prefixes: Prefixes) -> Self {
        prefixes.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn order_spaces_and_case_make_no_difference() {
        let prefixes: Prefixes = "Traefik., prometheus.".parse().unwrap();
        assert_eq!(prefixes.to_string(), "prometheus.,traefik.");
        assert!(prefixes.matches("TRAEFIK.enable"));
        assert!(!prefixes.matches("traefik"));
        assert!(!prefixes.matches("traefiké"));
    }

    #[test]
    fn values_that_would_match_everything_or_nothing_are_refused() {
        for text in ["", ",", "traefik.*", "a. b.", "true", &"a".repeat(257)] {
            assert!(text.parse::<Prefixes>().is_err(), "{text}");
        }
    }
}
