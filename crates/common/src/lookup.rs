//! Resolves a reference that a user typed to the ID of a container or a peer.
//!
//! The precedence is Docker's: a full ID, then an exact name, then an ID prefix. Unlike in Docker,
//! a prefix has a minimum length, because the container that the user means is often on another
//! host, and its name must not select an unrelated one here.

use std::collections::BTreeMap;

use thiserror::Error;

/// Minimum length of an ID prefix, the same as Git's. Names such as `db` are hexadecimal too, and
/// would match one in 256 IDs.
const MIN_PREFIX_LEN: usize = 4;

/// Length of a container's short ID, as in `docker ps`.
const SHORT_ID_LEN: usize = 12;

/// How a reference matches an object. A greater value takes precedence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Match {
    /// The text is a prefix of the ID.
    IdPrefix,
    /// The text is the name.
    Name,
    /// The text is the full ID.
    Id,
}

/// A reference that matches several objects equally well.
#[derive(Debug, Error, PartialEq, Eq)]
#[error("{reference} is ambiguous: specify one of {}", choices.join(", "))]
pub struct Ambiguous {
    /// The name or ID as the user typed it.
    pub reference: String,
    /// An unambiguous reference to each of the objects.
    pub choices: Vec<String>,
}

/// Returns how `reference` matches the object with this ID and name, if it does.
pub fn compare(reference: &str, id: &str, name: &str) -> Option<Match> {
    if reference.is_empty() {
        None
    } else if reference == id {
        Some(Match::Id)
    } else if reference == name {
        Some(Match::Name)
    } else if reference.len() >= MIN_PREFIX_LEN && id.starts_with(reference) {
        Some(Match::IdPrefix)
    } else {
        None
    }
}

/// Returns whether `reference` could select an object by a prefix of its ID.
pub fn could_be_prefix(reference: &str) -> bool {
    reference.len() >= MIN_PREFIX_LEN && reference.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Returns the ID of the object that `reference` selects, or `None` if nothing matches.
///
/// `objects` yields pairs of an ID and a name. An ID may occur more than once.
///
/// # Errors
/// Fails if objects with different IDs share the best match.
pub fn resolve<'a>(
    reference: &str,
    objects: impl IntoIterator<Item = (&'a str, &'a str)>,
) -> Result<Option<&'a str>, Ambiguous> {
    let mut matches = BTreeMap::<Match, BTreeMap<&str, &str>>::new();
    for (id, name) in objects {
        if let Some(quality) = compare(reference, id, name) {
            matches.entry(quality).or_default().insert(id, name);
        }
    }

    let Some((_, best)) = matches.pop_last() else {
        return Ok(None);
    };
    if best.len() == 1 {
        return Ok(best.into_keys().next());
    }

    let mut choices = Vec::new();
    for (id, name) in best {
        choices.push(format!("{} ({name})", short_id(id)));
    }
    Err(Ambiguous {
        reference: reference.to_owned(),
        choices,
    })
}

/// Abbreviates an ID as Docker does.
pub fn short_id(id: &str) -> &str {
    id.get(..SHORT_ID_LEN).unwrap_or(id)
}

/// Returns whether `text` has the form of a [`short_id`], in any case.
pub fn is_short_id(text: &str) -> bool {
    text.len() == SHORT_ID_LEN && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

#[cfg(test)]
mod tests {
    use super::*;

    const OBJECTS: [(&str, &str); 6] = [
        ("cafe01", "web"),
        ("cafe01", "web"),
        ("db0002", "cafe"),
        ("beef03", "twin"),
        ("beef04", "twin"),
        ("aaaa05", "db0002"),
    ];

    #[test]
    fn a_full_id_wins_over_a_name_and_a_name_over_a_prefix() {
        assert_eq!(resolve("db0002", OBJECTS), Ok(Some("db0002")));
        assert_eq!(resolve("cafe", OBJECTS), Ok(Some("db0002")));
        assert_eq!(resolve("cafe0", OBJECTS), Ok(Some("cafe01")));
        assert_eq!(resolve("web", OBJECTS), Ok(Some("cafe01")));
    }

    #[test]
    fn a_short_name_is_not_an_id_prefix() {
        for reference in ["", "d", "db", "db0", "we"] {
            assert_eq!(resolve(reference, OBJECTS), Ok(None), "{reference}");
        }
    }

    #[test]
    fn an_ambiguous_reference_lists_the_choices() {
        for reference in ["twin", "beef"] {
            assert_eq!(
                resolve(reference, OBJECTS).unwrap_err().to_string(),
                format!("{reference} is ambiguous: specify one of beef03 (twin), beef04 (twin)")
            );
        }
    }
}
