//! Reads the labels of an image manifest from containerd's content store.
//!
//! The Engine API describes a manifest only through an image that still refers to it, and Engine 28
//! not even then if the host already had one of its layers. The blobs have neither problem, and can
//! be read while dockerd is starting. Each is verified against its digest, so it does not matter
//! which containerd it comes from.
//!
//! Engine 26 can merge the labels of another manifest than the one that it records for a container.
//! The labels of every manifest of the image that is on the host therefore count as well.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{ErrorKind, Read};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::de::{Deserialize, Deserializer, MapAccess, Visitor};
use serde_json::value::RawValue;
use sha2::{Digest, Sha256};
use thiserror::Error;
use weave_common::labels::{LabelMap, MAX_LABEL_BYTES, add_image_labels};
use weave_linux::dockerd_mounts;

/// A file below containerd's root directory that it never closes (containerd,
/// `plugins/metadata/plugin.go`).
const OPEN_FILE: &str = "io.containerd.metadata.v1.bolt/meta.db";

/// The directory of the blobs, below that root.
const BLOBS: &str = "io.containerd.content.v1.content/blobs/sha256";

/// The number of manifests and indexes up to which an image is read. Official images have about 20.
const MAX_MANIFESTS: usize = 256;

/// The length of a SHA-256 digest in hexadecimal digits.
const DIGEST_LEN: usize = 64;

/// Maximum age of a search for containerd's directories. It visits every process and each of
/// dockerd's open files, which is too slow to repeat for every container.
const MAX_SEARCH_AGE: Duration = Duration::from_secs(30);

static LAST_SEARCH: Mutex<Option<Search>> = Mutex::new(None);

/// The result of a search for [`OPEN_FILE`].
#[derive(Debug)]
struct Search {
    files: Vec<PathBuf>,
    at: Instant,
}

impl Search {
    fn run() -> Self {
        Self {
            files: dockerd_mounts::containerd_files(OPEN_FILE),
            at: Instant::now(),
        }
    }

    /// A path that leads through `/proc` disappears when containerd exits.
    fn is_current(&self) -> bool {
        self.at.elapsed() < MAX_SEARCH_AGE
            && !self.files.is_empty()
            && self.files.iter().all(|file| file.exists())
    }
}

/// The reason why the labels of an image cannot be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum BlobError {
    /// The image has been removed, or containerd's directory cannot be found.
    #[error("a blob is missing")]
    Missing,
    /// Docker may read labels that this module cannot.
    #[error("a blob is too large, malformed or ambiguous")]
    Unusable,
    /// An I/O error, which says nothing about the image.
    #[error("cannot read a blob: {0}")]
    Unreadable(ErrorKind),
}

/// Returns the labels that a container of the `manifest` may have inherited from the `image`. Both
/// are digests.
pub fn labels(image: &str, manifest: &str) -> Result<LabelMap, BlobError> {
    for file in containerd_files() {
        let root = file.ancestors().nth(2).ok_or(BlobError::Missing)?;
        match labels_in(&root.join(BLOBS), image, manifest) {
            Err(BlobError::Missing) => {}
            result => return result,
        }
    }
    Err(BlobError::Missing)
}

fn containerd_files() -> Vec<PathBuf> {
    let mut last = LAST_SEARCH.lock();
    last.take_if(|search| !search.is_current());
    last.get_or_insert_with(Search::run).files.clone()
}

/// Follows an image to its labels (OCI Image Format, `image-index.md`, `manifest.md` and `config.md`).
fn labels_in(blobs: &Path, image: &str, manifest: &str) -> Result<LabelMap, BlobError> {
    let manifest = read_blob(blobs, manifest)?;
    let config = follow(blobs, field(&manifest, "config")?)?;
    let mut labels = labels_of(&config.ok_or(BlobError::Missing)?)?;

    let mut unread = vec![read_blob(blobs, image)?];
    let mut seen = BTreeSet::new();
    while let Some(document) = unread.pop() {
        let config = field(&document, "config")?;
        if config != "null"
            && let Some(config) = follow(blobs, config)?
        {
            add_image_labels(&mut labels, labels_of(&config)?);
            ensure_small(labels.keys().chain(labels.values()))?;
        }

        let children: Option<Vec<&RawValue>> = parse(field(&document, "manifests")?)?;
        for child in children.unwrap_or_default() {
            if seen.insert(hex_digest(child.get())) {
                unread.extend(follow(blobs, child.get())?);
            }
            ensure_small(unread.iter())?;
            if seen.len() > MAX_MANIFESTS {
                return Err(BlobError::Unusable);
            }
        }
    }
    Ok(labels)
}

fn ensure_small<'a>(texts: impl Iterator<Item = &'a String>) -> Result<(), BlobError> {
    if texts.map(String::len).sum::<usize>() > MAX_LABEL_BYTES {
        return Err(BlobError::Unusable);
    }
    Ok(())
}

fn labels_of(config: &str) -> Result<LabelMap, BlobError> {
    let labels: Option<LabelMap> = parse(field(field(config, "config")?, "Labels")?)?;
    Ok(labels.unwrap_or_default())
}

/// Reads the blob of a descriptor. Returns `None` if Docker cannot have read it either.
fn follow(blobs: &Path, descriptor: &str) -> Result<Option<String>, BlobError> {
    match read_blob(blobs, parse(field(descriptor, "digest")?)?) {
        Ok(text) => Ok(Some(text)),
        Err(BlobError::Missing) if field(descriptor, "data")? == "null" => Ok(None),
        Err(BlobError::Missing) => Err(BlobError::Unusable),
        Err(error) => Err(error),
    }
}

fn read_blob(blobs: &Path, digest: &str) -> Result<String, BlobError> {
    let name = digest.strip_prefix("sha256:");
    let name = name.filter(|name| name.bytes().all(|byte| byte.is_ascii_hexdigit()));
    // The author of an image must not be able to cause an I/O error.
    let name = name.filter(|name| (1..=DIGEST_LEN).contains(&name.len()));
    let name = name.ok_or(BlobError::Unusable)?;
    let file = File::open(blobs.join(name)).map_err(|error| match error.kind() {
        ErrorKind::NotFound => BlobError::Missing,
        kind => BlobError::Unreadable(kind),
    })?;

    // A blob that is cut off at the limit does not match its digest.
    let mut bytes = Vec::new();
    let read = file.take(MAX_LABEL_BYTES as u64).read_to_end(&mut bytes);
    read.map_err(|error| BlobError::Unreadable(error.kind()))?;
    match String::from_utf8(bytes) {
        Ok(text) if hex_digest(&text) == name => Ok(text),
        _ => Err(BlobError::Unusable),
    }
}

fn parse<'a, T: Deserialize<'a>>(json: &'a str) -> Result<T, BlobError> {
    serde_json::from_str(json).map_err(|_| BlobError::Unusable)
}

fn hex_digest(text: &str) -> String {
    let digest = Sha256::digest(text);
    digest.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Returns the JSON of an object's field, which is `null` if the field or the object is missing.
///
/// Fails unless Docker must read the same value. Go's `encoding/json` ignores the case of
/// keys, folds some other letters into ASCII ones, and merges the values of a repeated key.
fn field<'a>(object: &'a str, name: &str) -> Result<&'a str, BlobError> {
    let fields: Option<Fields<'a>> = parse(object)?;

    let mut found = None;
    for (key, value) in fields.unwrap_or_default().0 {
        if !key.is_ascii() {
            return Err(BlobError::Unusable);
        }
        if key.eq_ignore_ascii_case(name) && found.replace(value.get()).is_some() {
            return Err(BlobError::Unusable);
        }
    }
    Ok(found.unwrap_or("null"))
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

    use serde_json::json;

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
        let labels = |config| {
            let manifest = write_manifest(blobs.path(), config);
            labels_in(blobs.path(), &manifest, &manifest).ok()
        };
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
        let index = write_blob(blobs.path(), r#"{"manifests":[]}"#);
        let too_long = format!("sha256:{}", "0".repeat(300));
        for digest in [&manifest, &index, "sha256:../x", "sha256:", &too_long] {
            let labels = labels_in(blobs.path(), digest, digest);
            assert_eq!(labels, Err(BlobError::Unusable), "{digest}");
        }
    }

    #[test]
    fn an_io_error_is_not_blamed_on_the_image() {
        let blobs = tempfile::tempdir().unwrap();
        let manifest = write_manifest(blobs.path(), "{}");
        let config = blobs.path().join(hex_digest("{}"));
        fs::remove_file(&config).unwrap();
        fs::create_dir(&config).unwrap();

        let labels = labels_in(blobs.path(), &manifest, &manifest);
        assert_eq!(labels, Err(BlobError::Unreadable(ErrorKind::IsADirectory)));
    }

    #[test]
    fn a_search_is_repeated_once_its_files_are_gone() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let search = |files| Search {
            files,
            at: Instant::now() + MAX_SEARCH_AGE * 100,
        };
        assert!(!search(Vec::new()).is_current());

        let search = search(vec![file.path().to_owned()]);
        assert!(search.is_current());
        drop(file);
        assert!(!search.is_current());
    }

    #[test]
    fn every_manifest_on_the_host_counts() {
        let blobs = tempfile::tempdir().unwrap();
        let index = |children: &[&str]| {
            let children = children.iter().map(|digest| json!({"digest": digest}));
            let index = json!({"manifests": Vec::from_iter(children)});
            write_blob(blobs.path(), &index.to_string())
        };
        let own = write_manifest(blobs.path(), r#"{"config":{"Labels":{"a":"1"}}}"#);
        let other = write_manifest(blobs.path(), r#"{"config":{"Labels":{"b":"2"}}}"#);

        let image = index(&[&own, &index(&[&other]), "sha256:00"]);
        let labels = labels_in(blobs.path(), &image, &own).unwrap();
        assert_eq!(Vec::from_iter(labels.keys()), ["a", "b"]);

        let inline = r#"{"manifests":[{"digest":"sha256:00","data":"e30="}]}"#;
        let image = write_blob(blobs.path(), inline);
        let labels = labels_in(blobs.path(), &image, &own);
        assert_eq!(labels, Err(BlobError::Unusable));
    }
}
