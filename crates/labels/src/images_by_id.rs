//! Converts the first layout of `image-labels.json`, which had no manifests, and decides how far
//! its labels can be trusted.
//!
//! They describe whichever manifest Docker chose for an image's ID, so they count only if that ID
//! has no other. They also cover only the keys that policy reads, unless a catalog had stored all of
//! them in a second file.

use std::collections::BTreeMap;

use weave_common::labels::{ContainerLabels, LabelMap};
use weave_common::store::{Discard, Document, Store, StoreError, migration};

/// The labels by image ID, and then by the digest of a manifest or one of the keys below.
type Known = BTreeMap<String, BTreeMap<String, LabelMap>>;

const CATALOG_DOCUMENT: &str = "catalog-image-labels";

/// The key of an image's complete labels.
const ALL: &str = "(all, by ID)";

/// The key of those of its labels that begin with one of the [`POLICY_PREFIXES`].
const POLICY: &str = "(policy, by ID)";

const POLICY_PREFIXES: [&str; 2] = ["works.weave.", "com.docker."];

/// Converts `document` if it has the first layout, and adds the catalog's file to it.
pub(crate) fn migrate(
    store: &Store,
    document: &Document<Known, Discard>,
) -> Result<(), StoreError> {
    let read = |name| migration::read::<BTreeMap<String, LabelMap>>(store, name);
    let policy = read(document.name()).unwrap_or_default();
    let all = read(CATALOG_DOCUMENT).unwrap_or_default();
    if policy.is_empty() && all.is_empty() {
        return Ok(());
    }

    let mut known = Known::new();
    if policy.is_empty() {
        known = document.load(store);
    }
    for (key, images) in [(POLICY, policy), (ALL, all)] {
        for (id, labels) in images {
            known.entry(id).or_default().insert(key.to_owned(), labels);
        }
    }

    migration::replace(store, document, &known)?;
    migration::remove(store, CATALOG_DOCUMENT)
}

/// Returns the labels that a container may have inherited from an image with a single manifest, if
/// the image's `entries` have been migrated.
pub(crate) fn inherited(
    entries: &BTreeMap<String, LabelMap>,
    container: &ContainerLabels,
) -> Option<LabelMap> {
    if let Some(all) = entries.get(ALL) {
        return Some(all.clone());
    }

    let mut labels = entries.get(POLICY)?.clone();
    for key in container.keys() {
        if !POLICY_PREFIXES.iter().any(|prefix| key.starts_with(prefix)) {
            labels.insert(key.clone(), container.any(key)?.to_owned());
        }
    }
    Some(labels)
}

/// Removes the migrated ones among an image's `entries`, once Docker has described it.
pub(crate) fn forget(entries: &mut BTreeMap<String, LabelMap>) {
    entries.remove(ALL);
    entries.remove(POLICY);
}
