//! Remembers the labels of the containers' images, for network policy and the catalog.
//!
//! Only the image tells a container's own labels from inherited ones, and Docker can remove it
//! while the container exists: with the containerd image store, rebuilding a tag is enough
//! (docker/compose#14028). The labels of an image never change, so they are read once and stored
//! until its last container is removed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, MissedTickBehavior, interval_at};
use tracing::debug;
use weave_common::labels::LabelMap;
use weave_common::store::{Discard, Document, Saved, Store};
use weave_docker::engine::{Engine, EngineError, found};
use weave_policy::Workload;

/// The labels by image ID. Docker reports them again for the images that still exist.
type ImageLabels = Document<BTreeMap<String, LabelMap>, Discard>;

/// The labels that policy may read.
const POLICY_LABELS: ImageLabels = Document::new("image-labels");

/// All labels, because a network that is created later can ask for any of them.
const CATALOG_LABELS: ImageLabels = Document::new("catalog-image-labels");

/// Interval for forgetting unused images, and for retrying a failed save.
const GC_INTERVAL: Duration = Duration::from_secs(300);

/// The labels of the images that containers on this host were created from.
#[derive(Debug)]
pub(crate) struct Images {
    engine: Engine,
    /// Selects the keys of the labels to remember.
    is_wanted: fn(&str) -> bool,
    saved: Mutex<Saved<BTreeMap<String, LabelMap>>>,
    state: Mutex<State>,
    added: Notify,
}

#[derive(Debug)]
struct State {
    labels: BTreeMap<String, LabelMap>,
    /// The images that have not been looked up since the last garbage collection began.
    idle: BTreeSet<String>,
}

impl Images {
    /// Loads the labels that policy may read.
    pub(super) fn load(engine: Engine, store: Store) -> Self {
        let saved = Saved::load(&POLICY_LABELS, &store);
        Self::new(engine, saved, Workload::may_read)
    }

    /// Loads all labels of the images of the containers in a catalog.
    pub(crate) fn load_for_catalog(engine: Engine, store: Store) -> Self {
        Self::new(engine, Saved::load(&CATALOG_LABELS, &store), |_| true)
    }

    fn new(
        engine: Engine,
        saved: Saved<BTreeMap<String, LabelMap>>,
        is_wanted: fn(&str) -> bool,
    ) -> Self {
        let state = State {
            labels: saved.content().clone(),
            idle: BTreeSet::new(),
        };
        Self {
            engine,
            is_wanted,
            saved: Mutex::new(saved),
            state: Mutex::new(state),
            added: Notify::new(),
        }
    }

    /// Returns the wanted labels of an image, or `None` if the image was removed
    /// before it was first looked up.
    pub(crate) async fn labels(&self, id: &str) -> Result<Option<LabelMap>, EngineError> {
        {
            let mut state = self.state.lock();
            state.idle.remove(id);
            if let Some(labels) = state.labels.get(id) {
                return Ok(Some(labels.clone()));
            }
        }

        let Some(image) = found(self.engine.image(id).await)? else {
            return Ok(None);
        };
        let mut labels = image.config.labels;
        labels.retain(|key, _| (self.is_wanted)(key));

        let mut state = self.state.lock();
        state.labels.insert(id.to_owned(), labels.clone());
        self.added.notify_one();
        Ok(Some(labels))
    }

    /// Keeps the stored document up to date. This is a task of its own, so that a slow disk does
    /// not delay the start of a container.
    pub(crate) async fn maintain(&self) {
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

    /// Forgets the images that no container uses, whether it is running or not.
    async fn collect_garbage(&self) -> Result<(), EngineError> {
        {
            let mut state = self.state.lock();
            if state.labels.is_empty() {
                return Ok(());
            }
            state.idle = state.labels.keys().cloned().collect();
        }

        // A container that is too new for this list takes its image out of `idle` when it starts.
        let containers = self.engine.all_containers().await?;

        let mut state = self.state.lock();
        for container in containers {
            state.idle.remove(&container.image_id);
        }
        for image in std::mem::take(&mut state.idle) {
            debug!(image, "forgetting the labels of an unused image");
            state.labels.remove(&image);
        }
        Ok(())
    }

    fn save(&self) {
        let labels = self.state.lock().labels.clone();
        self.saved.lock().update(labels);
    }
}

#[cfg(test)]
mod tests {
    use weave_docker::testing::FakeEngine;
    use weave_policy::AUDIT;

    use super::*;

    #[tokio::test]
    async fn labels_outlive_their_image_until_its_last_container_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let start = |fake: &FakeEngine| {
            let engine = fake.engine().with_timeout(Duration::from_secs(600));
            Images::load(engine, Store::at(dir.path()))
        };
        let expected = LabelMap::from([(AUDIT.to_owned(), "true".to_owned())]);

        let image = r#"{"Config":{"Labels":{"works.weave.audit":"true","maintainer":"x"}}}"#;
        let responses = [("/images/i1/json", image), ("/images/i2/json", image)];
        let before = FakeEngine::start(Some("1.41"), responses);
        let images = start(&before);
        for id in ["i1", "i2"] {
            assert_eq!(images.labels(id).await.unwrap(), Some(expected.clone()));
        }
        images.save();

        // Both images are gone, and only the first still has a container.
        let containers = r#"[{"ImageID":"i1","State":"exited"}]"#;
        let after = FakeEngine::start(Some("1.41"), [("/containers/json", containers)]);
        let images = start(&after);
        images.collect_garbage().await.unwrap();
        images.save();

        let images = start(&after);
        assert_eq!(images.labels("i1").await.unwrap(), Some(expected));
        assert_eq!(images.labels("i2").await.unwrap(), None);
    }
}
