//! Reads the labels of an image manifest from containerd's content store.
//!
//! The Engine API describes a manifest only through an image that still refers to it, and Engine 28
//! not even then if the host already had one of its layers. The blobs have neither problem, and can
//! be read while dockerd is starting. Each is verified against its digest, so it does not matter
//! which containerd it comes from.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use serde::de::{Deserialize, Deserializer, MapAccess, Visitor};
use serde_json::value::RawValue;
use sha2::{Digest, Sha256};
use tracing::debug;
use weave_common::labels::{LabelMap, MAX_LABEL_BYTES};
use weave_linux::dockerd_mounts;

/// A file below containerd's root directory that it never closes (containerd,
/// `plugins/metadata/plugin.go`).
const OPEN_FILE: &str = "io.containerd.metadata.v1.bolt/meta.db";

/// The directory of the blobs, below that root.
const BLOBS: &str = "io.containerd.content.v1.content/blobs/sha256";

/// Returns the labels in the configuration of the manifest with this digest, or `None` if its blobs
/// are missing, too large or ambiguous.
pub fn labels(manifest: &str) -> Option<LabelMap> {
    for file in dockerd_mounts::containerd_files(OPEN_FILE) {
        let root = file.parent()?.parent()?;
        if let Some(labels) = labels_in(&root.join(BLOBS), manifest) {
            return Some(labels);
        }
    }
    debug!(manifest, "found no usable blobs of a manifest");
    None
}

/// Follows a manifest to its labels (OCI Image Format, `manifest.md` and `config.md`).
fn labels_in(blobs: &Path, manifest: &str) -> Option<LabelMap> {
    let manifest = read_blob(blobs, manifest)?;
    let digest = field(field(&manifest, "config")?, "digest")?;
    let config = read_blob(blobs, serde_json::from_str(digest).ok()?)?;

    let labels = field(field(&config, "config")?, "Labels")?;
    let labels: Option<LabelMap> = serde_json::from_str(labels).ok()?;
    Some(labels.unwrap_or_default())
}

fn read_blob(blobs: &Path, digest: &str) -> Option<String> {
    let name = digest.strip_prefix("sha256:")?;
    if !name.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return None;
    }

    // A blob that is cut off at the limit does not match its digest.
    let mut text = String::new();
    let file = File::open(blobs.join(name)).ok()?;
    let mut limited = file.take(MAX_LABEL_BYTES as u64);
    limited.read_to_string(&mut text).ok()?;
    (hex_digest(&text) == name).then_some(text)
}

fn hex_digest(text: &str) -> String {
    let digest = Sha256::digest(text);
    digest.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Returns the JSON of an object's field, which is `null` if the field or the object is missing.
///
/// Returns `None` unless Docker must read the same value. Go's `encoding/json` ignores the case of
/// keys, folds some other letters into ASCII ones, and merges the values of a repeated key.
fn field<'a>(object: &'a str, name: &str) -> Option<&'a str> {
    let fields: Option<Fields<'a>> = serde_json::from_str(object).ok()?;

    let mut found = None;
    for (key, value) in fields.unwrap_or_default().0 {
        if !key.is_ascii() {
            return None;
        }
        if key.eq_ignore_ascii_case(name) && found.replace(value.get()).is_some() {
            return None;
        }
    }
    Some(found.unwrap_or("null"))
}

/// The fields of a JSON object. Unlike a map, this keeps repeated keys.
#[derive(Default)]
struct Fields<'a>(Vec<(String, &'a RawValue)>);

impl<'de> Deserialize<'de> for Fields<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self::default())
    }
}

impl<'de> Visitor<'de> for Fields<'de> {
    type Value = Self;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some(field) = map.next_entry()? {
            self.0.push(field);
        }
        Ok(self)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn write_blob(blobs: &Path, text: &str) -> String {
        fs::write(blobs.join(hex_digest(text)), text).unwrap();
        format!("sha256:{}", hex_digest(text))
    }

    fn write_manifest(blobs: &Path, config: &str) -> String {
        let config = write_blob(blobs, config);
        write_blob(blobs, &format!(r#"{{"config":{{"digest":"{config}"}}}}"#))
    }

    #[test]
    fn labels_are_read_as_docker_reads_them_or_not_at_all() {
        let blobs = tempfile::tempdir().unwrap();
        let labels = |config| labels_in(blobs.path(), &write_manifest(blobs.path(), config));
        let expected = LabelMap::from([("a".to_owned(), "1".to_owned())]);

        for config in [
            r#"{"os":"linux","config":{"Env":[],"Labels":{"a":"1"}}}"#,
            r#"{"Config":{"labels":{"a":"1"}}}"#,
        ] {
            assert_eq!(labels(config).as_ref(), Some(&expected), "{config}");
        }
        for config in ["{}", r#"{"config":{}}"#, r#"{"config":{"Labels":null}}"#] {
            assert_eq!(labels(config), Some(LabelMap::new()), "{config}");
        }
        for config in [
            r#"{"config":{"Labels":{"a":"1"},"Labels":{}}}"#,
            r#"{"CONFIG":{"Labels":{"a":"1"}},"config":{}}"#,
            r#"{"config":{"Labelß":{"a":"1"}}}"#,
            r#"{"config":{"Labels":{"a":null}}}"#,
            r#"{"config":[]}"#,
        ] {
            assert_eq!(labels(config), None, "{config}");
        }
    }

    #[test]
    fn only_the_blob_with_the_digest_counts() {
        let blobs = tempfile::tempdir().unwrap();
        let config = r#"{"config":{"Labels":{"a":"1"}}}"#;
        let manifest = write_manifest(blobs.path(), config);

        fs::write(blobs.path().join(hex_digest(config)), "{}").unwrap();
        assert_eq!(labels_in(blobs.path(), &manifest), None);

        let index = write_blob(blobs.path(), r#"{"manifests":[]}"#);
        assert_eq!(labels_in(blobs.path(), &index), None);
        assert_eq!(labels_in(blobs.path(), "sha256:../x"), None);
    }
}
