//! Finds the `works.weave.*` keys that have no effect where they are.
//!
//! Docker accepts any key anywhere, so a mistyped or misplaced one would silently leave a container
//! unprotected.

pub use weave_common::labels::keys::{DNS_OPTION, MULTICAST_OPTION, PRUNE_OPTION, TRUSTED};

use thiserror::Error;
use weave_common::labels::ContainerLabels;
pub use weave_common::labels::keys::Place;
use weave_common::labels::keys::{ALLOW, EGRESS, KEYS};
use weave_docker::engine::Network;

const PREFIX: &str = "works.weave.";

/// The words of which people compose a prefix instead of [`PREFIX`], as in `weave.works/` or `weave-`.
const PREFIX_WORDS: [&str; 4] = ["weave", "works", "weaveworks", "weavenet"];

/// The characters that people put between the words of a key.
const SEPARATORS: [char; 4] = ['.', '-', '_', '/'];

/// The start of the options that Docker defines.
const DOCKER_PREFIX: &str = "com.docker.";

/// The label with which Weave Scope and Weave Net 2 mark their own images.
const ROLE_LABEL: &str = "works.weave.role";

/// The network option that encrypts traffic between hosts. As with Docker's overlay driver
/// (libnetwork, `drivers/overlay`, `secureOption`), its value is ignored.
pub const ENCRYPTED_OPTION: &str = "encrypted";

/// How much of a key an error repeats. Docker does not limit their length.
const MAX_REPEATED_CHARS: usize = 300;

/// Maximum number of edits between a mistyped key and the one that is suggested for it.
const MAX_EDITS: usize = 2;

/// The number of bytes by which that many edits can change the length of a key in UTF-8.
const MAX_LENGTH_DIFFERENCE: usize = 4 * MAX_EDITS;

/// A key that is meant for Weave Net, but has no effect in its place.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Error)]
#[error("unknown {place} {key}; {hint}")]
pub struct UnknownKey {
    /// The place in which the key was found.
    pub place: Place,
    /// The key as the user wrote it, or its start.
    pub key: String,
    /// A suggested correction.
    pub hint: String,
}

/// Returns the keys that are meant for Weave Net, but have no effect in `place`.
pub fn unknown<'a>(place: Place, keys: impl IntoIterator<Item = &'a String>) -> Vec<UnknownKey> {
    let mut unknown = Vec::new();
    for key in keys {
        if let Some(hint) = hint(place, key) {
            let key = key.chars().take(MAX_REPEATED_CHARS).collect();
            unknown.push(UnknownKey { place, key, hint });
        }
    }
    unknown
}

/// Checks the keys of a request.
///
/// # Errors
/// Returns the first key that is meant for Weave Net, but has no effect in `place`.
pub fn check<'a>(
    place: Place,
    keys: impl IntoIterator<Item = &'a String>,
) -> Result<(), UnknownKey> {
    match unknown(place, keys).into_iter().next() {
        Some(error) => Err(error),
        None => Ok(()),
    }
}

/// Checks the keys of a container's labels.
///
/// An image's keys are not the user's mistake. While the image is unknown, any key may be the user's.
///
/// # Errors
/// Fails like [`check`].
pub fn check_container(labels: &ContainerLabels) -> Result<(), UnknownKey> {
    let may_be_own = |key: &&String| !labels.is_image_known() || labels.own(key).is_some();
    check(Place::ContainerLabel, labels.keys().filter(may_be_own))
}

/// Returns the keys of a network's IPAM options, except those that another plugin may understand.
pub fn ipam_keys(network: &Network) -> impl Iterator<Item = &String> {
    let is_known = ["", "default", &network.driver].contains(&network.ipam.driver.as_str());
    let keys = network.ipam.options.keys();
    keys.filter(move |key| is_known || may_be_ours(key))
}

/// Returns whether a key could be meant for Weave Net, in a place that other programs use too.
pub fn may_be_ours(key: &str) -> bool {
    let key = key.trim().to_ascii_lowercase();
    key.contains("weave") || key.starts_with("works.")
}

/// Returns how to correct a key, or `None` if it is correct or belongs to another program.
fn hint(place: Place, key: &str) -> Option<String> {
    let normalised = key.trim().to_ascii_lowercase();
    if place == Place::NetworkOption
        && key != ENCRYPTED_OPTION
        && let Some(meant) = restriction_without_prefix(&normalised)
    {
        return Some(format!("did you mean {meant}?"));
    }

    // Only the driver reads its options, whereas labels are shared with other programs.
    let is_option = matches!(place, Place::NetworkOption | Place::IpamOption);
    let is_encryption = place == Place::NetworkOption && key == ENCRYPTED_OPTION;
    if is_encryption || (is_option && key.starts_with(DOCKER_PREFIX)) {
        return None;
    }

    // Computing edit distances for every label of every container would be too slow.
    if !is_option && (!may_be_ours(key) || key == ROLE_LABEL) {
        return None;
    }

    let Some((meant, places)) = closest(&normalised) else {
        // A label that resembles none of ours is a mistake only if it has our prefix.
        return (is_option || normalised.starts_with(PREFIX)).then(|| list_keys(place));
    };

    match (meant == key, places.contains(&place)) {
        (true, true) => None,
        (false, true) => Some(format!("did you mean {meant}?")),
        (_, false) => {
            let usages: Vec<_> = places.iter().map(|place| place.usage()).collect();
            Some(format!("set {meant} {}", usages.join(", or ")))
        }
    }
}

/// Returns the restriction that a network option without our prefix is probably meant to be.
fn restriction_without_prefix(key: &str) -> Option<&'static str> {
    let name = ["weave.", "com.docker.network.driver."]
        .iter()
        .find_map(|prefix| key.strip_prefix(prefix));
    let name = name.unwrap_or(key);
    if name.starts_with("encrypt") || strsim::osa_distance(name, ENCRYPTED_OPTION) <= MAX_EDITS {
        return Some(ENCRYPTED_OPTION);
    }

    match name {
        "allow" => Some(ALLOW),
        "internal" => Some("the flag --internal"),
        _ => None,
    }
}

/// Returns the entry of [`KEYS`] that `key` is, or is probably a misspelling of.
fn closest(key: &str) -> Option<(&'static str, &'static [Place])> {
    if let Some(exact) = KEYS.iter().copied().find(|(known, _)| *known == key) {
        return Some(exact);
    }

    let key = &with_our_prefix(key);
    let distance = |known: &str| {
        // Docker does not limit the length of a key, and the comparison takes quadratic time.
        match key.len().abs_diff(known.len()) {
            ..=MAX_LENGTH_DIFFERENCE => strsim::osa_distance(key, known),
            difference => difference,
        }
    };

    // Two edits turn a name as short as `dns` into unrelated words, such as `deny`.
    let max_edits = |known: &str| MAX_EDITS.min((known.len() - PREFIX.len()) / 2);

    KEYS.iter()
        .copied()
        .filter(|(known, _)| distance(known) <= max_edits(known))
        .min_by_key(|(known, _)| distance(known))
}

/// Replaces a prefix that is a variation of ours.
fn with_our_prefix(key: &str) -> String {
    let mut name = key;
    while let Some((word, rest)) = name.split_once(SEPARATORS)
        && PREFIX_WORDS.contains(&word)
    {
        name = rest;
    }

    // A key with a mistyped prefix, such as `works.waeve.allow`, is compared as it is.
    if name == key {
        return key.to_owned();
    }

    // An invented restriction, such as `weave.policy.allow`, would leave the container open.
    for word in name.split(SEPARATORS) {
        if let Some(meant) = [ALLOW, EGRESS]
            .iter()
            .find(|one| one[PREFIX.len()..] == *word)
        {
            return (*meant).to_owned();
        }
    }
    if name.contains('.') {
        return key.to_owned();
    }
    format!("{PREFIX}{name}")
}

fn list_keys(place: Place) -> String {
    let valid = KEYS.iter().filter(|(_, places)| places.contains(&place));
    let valid: Vec<_> = valid.map(|(key, _)| *key).collect();
    if valid.is_empty() {
        return "remove it".to_owned();
    }
    format!("the known ones are {}", valid.join(", "))
}

#[cfg(test)]
mod tests {
    use weave_common::labels::keys::{ADDRESSES, AUDIT, FIXED_IP, GATEWAY, PUBLISH, REPLICAS};

    use super::*;

    #[test]
    fn a_key_is_accepted_only_in_its_places() {
        for (key, places) in KEYS {
            for place in *places {
                assert_eq!(hint(*place, key), None);
            }
            let hint = hint(Place::NetworkLabel, key).unwrap();
            assert!(hint.starts_with(&format!("set {key} on ")), "{hint}");
        }
    }

    #[test]
    fn a_mistyped_key_gets_a_suggestion() {
        for key in [
            "works.weave.alow",
            "works.weave.allowed",
            "Works.Weave.Allow",
            "works.weave.allow ",
            "work.weave.allow",
            "works.waeve.allow",
            "works_weave_allow",
            "weave.allow",
            "weave.works.allow",
            "weave.alow",
            "weave_allow",
            "weave.works/allow",
            "weave.policy.allow",
            "weave.allow-from",
            "works.weavenet.allow",
            "works.allow",
        ] {
            let error = check(Place::NetworkOption, [&key.to_owned()]).unwrap_err();
            let expected = format!("unknown network option {key}; did you mean {ALLOW}?");
            assert_eq!(error.to_string(), expected);
        }
    }

    #[test]
    fn an_invented_key_gets_a_list() {
        assert_eq!(
            hint(Place::ContainerLabel, "works.weave.deny").unwrap(),
            format!(
                "the known ones are {ADDRESSES}, {ALLOW}, {AUDIT}, {EGRESS}, {FIXED_IP}, {GATEWAY}, \
                 {PUBLISH}, {REPLICAS}, {TRUSTED}"
            )
        );
    }

    #[test]
    fn keys_of_other_programs_are_ignored() {
        for key in [
            "allow",
            "weave.version",
            "io.weave.gateway",
            "net.weave.allow",
            "traefik.http.routers.weave.gateway",
            ROLE_LABEL,
        ] {
            assert_eq!(hint(Place::ContainerLabel, key), None, "{key}");
        }
    }

    #[test]
    fn an_option_must_be_ours_or_dockers() {
        for place in [Place::NetworkOption, Place::IpamOption] {
            for key in ["secure", "egress", "mtu", "io.weave.gateway"] {
                assert!(hint(place, key).is_some(), "{key}");
            }
            assert_eq!(hint(place, "com.docker.network.driver.mtu"), None);
        }
        assert!(hint(Place::IpamOption, ENCRYPTED_OPTION).is_some());
    }

    #[test]
    fn a_near_miss_of_a_restricting_option_gets_a_suggestion() {
        for key in [
            "encrypt",
            "Encrypted",
            "encryption",
            "encrpyted",
            "com.docker.network.driver.encrypted",
            "encrypted ",
        ] {
            let hint = hint(Place::NetworkOption, key);
            assert_eq!(hint.unwrap(), "did you mean encrypted?", "{key}");
        }
        assert!(hint(Place::NetworkOption, "internal").is_some());
        assert_eq!(hint(Place::NetworkOption, ENCRYPTED_OPTION), None);
        assert_eq!(hint(Place::ContainerLabel, "encrypt"), None);
    }

    #[test]
    fn a_mistake_is_tolerated_only_if_it_is_known_to_be_the_images() {
        let typo = [("works.weave.alow", "none")];
        let inherited = ContainerLabels::merged(&[], &typo);

        assert_eq!(check_container(&inherited), Ok(()));
        assert!(check_container(&inherited.with_image(None)).is_err());
        assert!(check_container(&ContainerLabels::merged(&typo, &[])).is_err());
    }
}
