//! Finds and remembers the labels that containers have inherited from their images.
//!
//! With the containerd image store, an image's ID is that of an index, whose manifests can have
//! different labels. A description counts only if it covers the very manifest that a container runs.
//! Anything else leaves the labels unknown, so that none of the container's grants anything.
//!
//! No description lasts as long as the container: rebuilding its tag can be enough to remove it
//! (docker/compose#14028). The labels are therefore stored until the last container of their image is
//! removed.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, MissedTickBehavior, interval_at};
use tracing::{debug, warn};
use weave_common::labels::{ContainerLabels, LabelMap, OVERSIZED, add_image_labels};
use weave_common::store::{Discard, Document, Saved, Store};
use weave_common::task::blocking;
use weave_docker::content_store::{self, BlobError};
use weave_docker::engine::{ContainerImage, Descriptor, Engine, EngineError, Image};

use super::container_files::ContainerFiles;
use super::images_by_id;

/// The labels by image ID, and then by the digest of the manifest. The classic image store has no
/// manifests, and its ID is the digest of the configuration, so that serves as both keys.
type Known = BTreeMap<String, BTreeMap<String, LabelMap>>;

/// The known labels. Docker reports them again for the images that still exist.
static DOCUMENT: Document<Known, Discard> = Document::new("image-labels").holding(
    "the labels of removed images",
    "recreate the containers whose image has been removed",
);

/// Interval for forgetting unused images, and for retrying a failed save.
const GC_INTERVAL: Duration = Duration::from_secs(300);

/// The labels of the images that containers on this host were created from.
#[derive(Debug)]
pub(super) struct Images {
    engine: Engine,
    files: ContainerFiles,
    saved: Mutex<Saved<Known>>,
    state: Mutex<State>,
    added: Notify,
}

#[derive(Debug)]
struct State {
    known: Known,
    /// The IDs of the images that have not been looked up since the last garbage collection began.
    idle: BTreeSet<String>,
    /// The containers for which `known` is up to date. A host can gain manifests of an image.
    checked: BTreeSet<String>,
}

impl Images {
    /// Loads the stored labels.
    pub(super) fn load(engine: Engine, files: ContainerFiles, store: &Store) -> Self {
        if let Err(error) = images_by_id::migrate(store, &DOCUMENT) {
            warn!(%error, "failed to migrate the labels of images");
        }

        let saved = Saved::load(&DOCUMENT, store);
        let state = State {
            known: saved.content().clone(),
            idle: BTreeSet::new(),
            checked: BTreeSet::new(),
        };
        Self {
            engine,
            files,
            saved: Mutex::new(saved),
            state: Mutex::new(state),
            added: Notify::new(),
        }
    }

    /// Returns the labels that a container has inherited, or `None` if they are unknown.
    ///
    /// # Errors
    /// Fails if the image has to be inspected and Docker does not respond.
    pub(super) async fn labels(
        &self,
        image: &ContainerImage,
    ) -> Result<Option<LabelMap>, EngineError> {
        let is_checked = self.state.lock().checked.contains(&image.container);
        if let Some(labels) = self.recall(image, image.manifest.as_ref())
            && (is_checked || image.manifest.is_none())
        {
            return Ok(Some(labels));
        }

        let manifest = self.manifest_of(image).await;
        let labels = match &manifest {
            Ok(Some(manifest)) => self.of_manifest(image, manifest).await?,
            Ok(None) => self.of_classic_image(image, true).await?,
            Err(error) => {
                debug!(%error, image.container, "failed to read the manifest of a container");
                self.of_classic_image(image, false).await?
            }
        };
        let Some(labels) = labels.filter(|labels| !labels.contains_key(OVERSIZED)) else {
            debug!(?image, "the labels of an image are unknown");
            return Ok(None);
        };

        let digest = digest(image, manifest.ok().flatten().as_ref()).to_owned();
        let mut state = self.state.lock();
        state.checked.insert(image.container.clone());
        let manifests = state.known.entry(image.id.clone()).or_default();
        images_by_id::forget(manifests);
        if manifests.insert(digest, labels.clone()).as_ref() != Some(&labels) {
            self.added.notify_one();
        }
        Ok(Some(labels))
    }

    /// Returns what a container may have inherited according to the migrated labels, if its image
    /// can have no other manifest than the one that they describe.
    pub(super) async fn migrated_labels(
        &self,
        image: &ContainerImage,
        container: &ContainerLabels,
    ) -> Option<LabelMap> {
        let labels = images_by_id::inherited(self.state.lock().known.get(&image.id)?, container)?;
        let manifest = self.manifest_of(image).await.ok()?;
        (digest(image, manifest.as_ref()) == image.id).then_some(labels)
    }

    /// Keeps the stored document up to date. This is a task of its own, so that a slow disk does
    /// not delay the start of a container.
    pub(super) async fn maintain(&self) {
        let mut gc = interval_at(Instant::now() + GC_INTERVAL, GC_INTERVAL);
        gc.set_missed_tick_behavior(MissedTickBehavior::Delay);

        loop {
            tokio::select! {
                () = self.added.notified() => {}
                _ = gc.tick() => {
                    if let Err(error) = self.collect_garbage().await {
                        debug!(%error, "failed to list the containers; keeping their images' labels");
                    }
                }
            }
            self.save();
        }
    }

    fn recall(&self, image: &ContainerImage, manifest: Option<&Descriptor>) -> Option<LabelMap> {
        let mut state = self.state.lock();
        state.idle.remove(&image.id);
        let manifests = state.known.get(&image.id)?;
        manifests.get(digest(image, manifest)).cloned()
    }

    /// Returns the manifest that a container runs, or `None` with the classic image store.
    async fn manifest_of(&self, image: &ContainerImage) -> io::Result<Option<Descriptor>> {
        if image.manifest.is_some() {
            return Ok(image.manifest.clone());
        }

        // Engines 24 to 27 record the manifest, but their API does not report it.
        let stored = self.files.read(&image.container).await?;
        Ok(stored.image.manifest)
    }

    async fn of_manifest(
        &self,
        image: &ContainerImage,
        manifest: &Descriptor,
    ) -> Result<Option<LabelMap>, EngineError> {
        let known = self.recall(image, Some(manifest));
        if known.is_some() && self.state.lock().checked.contains(&image.container) {
            return Ok(known);
        }

        let (id, digest) = (image.id.clone(), manifest.digest.clone());
        match blocking(move || content_store::labels(&id, &digest)).await {
            Ok(mut labels) => {
                add_image_labels(&mut labels, known.unwrap_or_default());
                return Ok(Some(labels));
            }
            // The stored labels may be the only copy.
            Err(BlobError::Missing | BlobError::Unreadable(_)) if known.is_some() => {
                return Ok(known);
            }
            Err(error) => {
                debug!(%error, manifest.digest, "failed to read the labels of a manifest");
                if let Some(manifests) = self.state.lock().known.get_mut(&image.id) {
                    manifests.remove(&manifest.digest);
                }
            }
        }

        // The Engines that describe a single manifest also merge the labels of the one they record.
        // An index can have several manifests for one platform.
        let inspected = self.inspect(&image.id, manifest.platform.as_ref()).await?;
        let is_same = |other: &Descriptor| other.digest == manifest.digest;
        let inspected = inspected.filter(|one| one.descriptor.as_ref().is_some_and(is_same));
        Ok(inspected.map(|one| one.config.labels))
    }

    /// Inspects an image that has no known manifest. Unless it `is_classic` for certain, the response
    /// must show that.
    async fn of_classic_image(
        &self,
        image: &ContainerImage,
        is_classic: bool,
    ) -> Result<Option<LabelMap>, EngineError> {
        let mut inspected = self.inspect(&image.id, None).await?;
        inspected.take_if(|one| one.descriptor.is_some());
        inspected.take_if(|one| !is_classic && one.graph_driver.data.is_empty());
        Ok(inspected.map(|one| one.config.labels))
    }

    /// Returns `None` if Docker responds without the image's configuration.
    async fn inspect(
        &self,
        id: &str,
        platform: Option<&serde_json::Value>,
    ) -> Result<Option<Image>, EngineError> {
        match self.engine.image(id, platform).await {
            Ok(image) if !image.os.is_empty() => Ok(Some(image)),
            Ok(_) => Ok(None),
            // An image's author can cause any error, and retrying would hold up other containers.
            Err(error @ (EngineError::Refused { .. } | EngineError::Malformed { .. })) => {
                debug!(%error, id, "Docker does not describe an image");
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Forgets the images that no container uses, whether it is running or not.
    async fn collect_garbage(&self) -> Result<(), EngineError> {
        {
            let mut state = self.state.lock();
            if state.known.is_empty() {
                return Ok(());
            }
            state.idle = state.known.keys().cloned().collect();
        }

        // A container that is too new for this list takes its image out of `idle` by its lookup.
        let containers = self.engine.all_containers().await?;

        let mut state = self.state.lock();
        let ids = BTreeSet::from_iter(containers.iter().map(|container| &container.id));
        state.checked.retain(|id| ids.contains(id));
        for container in &containers {
            state.idle.remove(&container.image_id);
        }
        for image in std::mem::take(&mut state.idle) {
            debug!(image, "forgetting the labels of an unused image");
            state.known.remove(&image);
        }
        Ok(())
    }

    fn save(&self) {
        // An image without manifests would read as one without labels in the first layout.
        let mut known = self.state.lock().known.clone();
        known.retain(|_, manifests| !manifests.is_empty());
        self.saved.lock().update(known);
    }
}

/// Returns the second key of [`Known`].
fn digest<'a>(image: &'a ContainerImage, manifest: Option<&'a Descriptor>) -> &'a str {
    manifest.map_or(&image.id, |manifest| &manifest.digest)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use serde_json::{Value, json};
    use weave_docker::testing::{FakeEngine, classic_image};

    use super::*;

    fn start(fake: &FakeEngine, dir: &Path) -> Images {
        let engine = fake.engine().with_timeout(Duration::from_secs(600));
        Images::load(engine, ContainerFiles::of_empty_host(dir), &Store::at(dir))
    }

    fn image(id: &str, manifest: Option<&str>) -> ContainerImage {
        ContainerImage {
            container: "c1".to_owned(),
            id: id.to_owned(),
            manifest: manifest.map(|digest| Descriptor {
                digest: digest.to_owned(),
                platform: None,
            }),
            ..ContainerImage::default()
        }
    }

    fn labels() -> LabelMap {
        LabelMap::from([("a".to_owned(), "1".to_owned())])
    }

    /// Returns the verdict on a container of the `manifest`, if Docker responds like this.
    async fn verdict(manifest: Option<&str>, response: Value) -> Option<LabelMap> {
        let fake = FakeEngine::start(Some("1.51"), [("/images/i1/json", response.to_string())]);
        let dir = tempfile::tempdir().unwrap();
        let images = start(&fake, dir.path());
        images.labels(&image("i1", manifest)).await.unwrap()
    }

    #[tokio::test]
    async fn only_a_description_of_the_containers_manifest_counts() {
        let describing = |digest: &str, os: &str| json!({"Descriptor": {"digest": digest}, "Os": os, "Config": {"Labels": labels()}});
        let own = Some("m1");

        assert_eq!(
            verdict(own, describing("m1", "linux")).await,
            Some(labels())
        );
        assert_eq!(verdict(own, describing("m2", "linux")).await, None);
        assert_eq!(verdict(own, describing("m1", "")).await, None);
        assert_eq!(verdict(own, json!({"Os": "linux"})).await, None);
        assert_eq!(verdict(own, json!([])).await, None);

        assert_eq!(verdict(None, describing("i1", "linux")).await, None);
        assert_eq!(verdict(None, json!({"Os": "linux"})).await, None);
    }

    #[tokio::test]
    async fn the_manifest_that_the_api_omits_is_read_from_the_file() {
        let fake = FakeEngine::start(Some("1.45"), [("/images/i1/json", r#"{"Os":"linux"}"#)]);

        for (manifest, is_known) in [(json!({"digest": "m1"}), false), (Value::Null, true)] {
            let dir = tempfile::tempdir().unwrap();
            let container = dir.path().join("var/lib/docker/containers/c1");
            let config = json!({"Name": "/c1", "Image": "i1", "ImageManifest": manifest});
            fs::create_dir_all(&container).unwrap();
            fs::write(container.join("config.v2.json"), config.to_string()).unwrap();
            fs::write(container.join("hostconfig.json"), "{}").unwrap();

            let labels = start(&fake, dir.path()).labels(&image("i1", None)).await;
            assert_eq!(labels.unwrap().is_some(), is_known);
        }
    }

    #[tokio::test]
    async fn labels_stored_by_image_id_alone_are_not_trusted() {
        let fake = FakeEngine::start(Some("1.51"), [("/info", "{}")]);
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("image-labels.json"), r#"{"i1": {}}"#).unwrap();

        let images = start(&fake, dir.path());
        assert_eq!(images.labels(&image("i1", None)).await.unwrap(), None);
        assert_eq!(images.labels(&image("i1", Some("m1"))).await.unwrap(), None);
    }

    #[tokio::test]
    async fn migrated_labels_count_only_for_an_image_with_one_manifest() {
        let fake = FakeEngine::start(Some("1.51"), [("/info", "{}")]);
        let dir = tempfile::tempdir().unwrap();
        let policy = json!({"i1": {"works.weave.audit": "1"}, "i2": {}});
        fs::write(dir.path().join("image-labels.json"), policy.to_string()).unwrap();
        let all = json!({"i2": {"maintainer": "a"}}).to_string();
        fs::write(dir.path().join("catalog-image-labels.json"), all).unwrap();

        let keys = ["works.weave.audit", "works.weave.publish", "traefik.enable"];
        let container = ContainerLabels::merged(&keys.map(|key| (key, "1")), &[]);
        for _restart in 0..2 {
            let images = start(&fake, dir.path());
            for (id, manifest, expected) in [
                ("i1", Some("i1"), [false, true, false]),
                ("i2", Some("i2"), [true; 3]),
                ("i1", Some("m1"), [false; 3]),
                ("i1", None, [false; 3]),
                ("i3", Some("i3"), [false; 3]),
            ] {
                let image = image(id, manifest);
                let inherited = images.migrated_labels(&image, &container).await;
                let resolved = container.with_image(inherited);
                let own = keys.map(|key| resolved.own(key).is_some());
                assert_eq!(own, expected, "{image:?}");
            }
        }
    }

    #[tokio::test]
    async fn labels_outlive_their_image_until_its_last_container_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let [first, second] = ["i1", "i2"].map(|id| image(id, None));

        let response = classic_image(&[("a", "1")]);
        let responses = [
            ("/images/i1/json", &response),
            ("/images/i2/json", &response),
        ];
        let before = FakeEngine::start(Some("1.41"), responses);
        let images = start(&before, dir.path());
        for image in [&first, &second] {
            assert_eq!(images.labels(image).await.unwrap(), Some(labels()));
        }
        images.save();

        // Both images are gone, and only the first still has a container.
        let containers = r#"[{"ImageID":"i1","State":"exited"}]"#;
        let after = FakeEngine::start(Some("1.41"), [("/containers/json", containers)]);
        let images = start(&after, dir.path());
        images.collect_garbage().await.unwrap();
        images.save();

        let images = start(&after, dir.path());
        assert_eq!(images.labels(&first).await.unwrap(), Some(labels()));
        assert_eq!(images.labels(&second).await.unwrap(), None);
    }
}
