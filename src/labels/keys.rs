//! The `works.weave.*` keys of Docker's labels and options, and where each one has an effect.
//!
//! Docker accepts any key anywhere, so a mistyped or misplaced one would silently leave a container
//! unprotected.

use std::fmt;

use thiserror::Error;
use weave_catalog::CATALOG;
use weave_gateway::{GATEWAY, PUBLISH};
use weave_ipam::pools::NAME_OPTION;
use weave_network::VNI_OPTION;
use weave_policy::{ADDRESSES, ALLOW, AUDIT, EGRESS};

use super::fixed_ip::FIXED_IP;

/// The option that, if false, leaves the DNS queries of a network's containers to Docker.
pub(crate) const DNS_OPTION: &str = "works.weave.dns";
/// The option that enables or disables multicast for a network or a single endpoint.
pub(crate) const MULTICAST_OPTION: &str = "works.weave.multicast";
/// The option that, if false, sends multicast and ARP requests to all hosts.
pub(crate) const PRUNE_OPTION: &str = "works.weave.prune";
/// The label with which the user accepts that a privileged container can evade its outbound policy.
pub(crate) const TRUSTED: &str = "works.weave.trusted";

const PREFIX: &str = "works.weave.";

/// The prefixes that people write instead of [`PREFIX`].
const MISTAKEN_PREFIXES: [&str; 2] = ["weave.", "weave.works."];

/// The label with which Weave Scope and Weave Net 2 mark their own images.
const ROLE_LABEL: &str = "works.weave.role";

/// Maximum number of edits between a mistyped key and the one that is suggested for it.
const MAX_EDITS: usize = 2;

/// Every key, with the places in which it has an effect.
const KEYS: [(&str, &[Place]); 14] = [
    (ADDRESSES, &[Place::ContainerLabel]),
    (ALLOW, &[Place::ContainerLabel, Place::NetworkOption]),
    (AUDIT, &[Place::ContainerLabel, Place::NetworkOption]),
    (CATALOG, &[Place::NetworkOption]),
    (DNS_OPTION, &[Place::NetworkOption]),
    (EGRESS, &[Place::ContainerLabel]),
    (FIXED_IP, &[Place::ContainerLabel]),
    (GATEWAY, &[Place::ContainerLabel, Place::NetworkOption]),
    (
        MULTICAST_OPTION,
        &[Place::NetworkOption, Place::EndpointOption],
    ),
    (NAME_OPTION, &[Place::NetworkOption, Place::IpamOption]),
    (PRUNE_OPTION, &[Place::NetworkOption]),
    (PUBLISH, &[Place::ContainerLabel]),
    (TRUSTED, &[Place::ContainerLabel]),
    (VNI_OPTION, &[Place::NetworkOption]),
];

/// A place in which Docker accepts arbitrary keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Place {
    /// `docker run --label`.
    ContainerLabel,
    /// `docker network connect --driver-opt`.
    EndpointOption,
    /// `docker network create --opt`, with our driver.
    NetworkOption,
    /// `docker network create --opt`, with one of Docker's drivers.
    ForeignOption,
    /// `docker network create --ipam-opt`.
    IpamOption,
    /// `docker network create --label`.
    NetworkLabel,
    /// `docker service create --label`.
    ServiceLabel,
}

/// A key that is meant for Weave Net, but has no effect in its place.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Error)]
#[error("unknown {place} {key}; {hint}")]
pub(crate) struct UnknownKey {
    /// The place in which the key was found.
    pub place: Place,
    /// The key as the user wrote it.
    pub key: String,
    /// A suggested correction.
    pub hint: String,
}

/// Returns the keys that are meant for Weave Net, but have no effect in `place`.
pub(crate) fn unknown<'a>(
    place: Place,
    keys: impl IntoIterator<Item = &'a String>,
) -> Vec<UnknownKey> {
    let mut unknown = Vec::new();
    for key in keys {
        if let Some(hint) = hint(place, key) {
            let key = key.clone();
            unknown.push(UnknownKey { place, key, hint });
        }
    }
    unknown
}

/// Checks the keys of a request.
///
/// # Errors
/// Returns the first key that is meant for Weave Net, but has no effect in `place`.
pub(crate) fn check<'a>(
    place: Place,
    keys: impl IntoIterator<Item = &'a String>,
) -> Result<(), UnknownKey> {
    match unknown(place, keys).into_iter().next() {
        Some(error) => Err(error),
        None => Ok(()),
    }
}

/// Returns whether `key` is `known`, or probably a misspelling of it.
pub(crate) fn resembles(key: &str, known: &str) -> bool {
    closest(&key.trim().to_ascii_lowercase()).is_some_and(|(meant, _)| meant == known)
}

/// Returns how to correct a key, or `None` if it is correct or belongs to another program.
fn hint(place: Place, key: &str) -> Option<String> {
    let normalised = key.trim().to_ascii_lowercase();
    // Computing edit distances for every label of every container would be too slow.
    let may_be_ours = normalised.contains("weave") || normalised.starts_with("works.");
    if !may_be_ours || key == ROLE_LABEL {
        return None;
    }

    let Some((meant, places)) = closest(&normalised) else {
        // A key that resembles none of ours is a mistake only if it has our prefix.
        if !normalised.starts_with(PREFIX) {
            return None;
        }
        return Some(list_keys(place));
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

/// Returns the entry of [`KEYS`] that `key` is, or is probably a misspelling of.
fn closest(key: &str) -> Option<(&'static str, &'static [Place])> {
    if let Some(exact) = KEYS.into_iter().find(|(known, _)| *known == key) {
        return Some(exact);
    }

    let distance = |known: &str| {
        for prefix in MISTAKEN_PREFIXES {
            if key.strip_prefix(prefix) == known.strip_prefix(PREFIX) {
                return 0;
            }
        }
        strsim::osa_distance(key, known)
    };

    // Two edits turn a name as short as `dns` into unrelated words, such as `deny`.
    let max_edits = |known: &str| MAX_EDITS.min((known.len() - PREFIX.len()) / 2);

    KEYS.into_iter()
        .filter(|(known, _)| distance(known) <= max_edits(known))
        .min_by_key(|(known, _)| distance(known))
}

fn list_keys(place: Place) -> String {
    let valid = KEYS.iter().filter(|(_, places)| places.contains(&place));
    let valid: Vec<_> = valid.map(|(key, _)| *key).collect();
    if valid.is_empty() {
        return "remove it".to_owned();
    }
    format!("the known ones are {}", valid.join(", "))
}

impl Place {
    /// Returns the kind of Docker object that has keys in this place.
    pub(crate) fn owner(self) -> &'static str {
        match self {
            Self::ContainerLabel | Self::EndpointOption => "container",
            Self::NetworkOption | Self::ForeignOption | Self::IpamOption | Self::NetworkLabel => {
                "network"
            }
            Self::ServiceLabel => "service",
        }
    }

    /// Returns how to put a key in this place.
    fn usage(self) -> &'static str {
        match self {
            Self::ContainerLabel => {
                "on containers, with `labels` (not `deploy.labels`) or a service's \
                 `--container-label`"
            }
            Self::EndpointOption => "on an endpoint, with `driver-opt`",
            Self::NetworkOption => "on a Weave Net network, with `--opt`",
            Self::IpamOption => "with `--ipam-opt`",
            Self::ForeignOption | Self::NetworkLabel | Self::ServiceLabel => {
                unreachable!("no key has an effect as a {self:?}")
            }
        }
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::ContainerLabel | Self::NetworkLabel | Self::ServiceLabel => "label",
            Self::EndpointOption => "endpoint option",
            Self::NetworkOption | Self::ForeignOption => "network option",
            Self::IpamOption => "IPAM option",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_accepted_only_in_its_places() {
        for (key, places) in KEYS {
            for place in places {
                assert_eq!(hint(*place, key), None);
            }
            let hint = hint(Place::ServiceLabel, key).unwrap();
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
                 {PUBLISH}, {TRUSTED}"
            )
        );
    }

    #[test]
    fn keys_of_other_programs_are_ignored() {
        for key in ["allow", "weave.version", "io.weaveworks.allow", ROLE_LABEL] {
            assert_eq!(hint(Place::ContainerLabel, key), None, "{key}");
        }
    }
}
