//! Tells a container's own labels from those that it has inherited from its image.

pub mod keys;

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::Deserialize;

use super::swarm::SWARM_TASK;

/// The label in which Compose records a container's project.
pub const COMPOSE_PROJECT: &str = "com.docker.compose.project";
/// The label in which Compose records a container's service.
pub const COMPOSE_SERVICE: &str = "com.docker.compose.service";

/// The size in bytes up to which a container's labels are read, as JSON. Docker has no limit. This
/// is the largest manifest that registries are expected to accept (OCI Distribution Specification).
pub const MAX_LABEL_BYTES: usize = 4 << 20;

/// The key that stands in for all labels if they exceed [`MAX_LABEL_BYTES`]. Any of them may be a
/// restriction, so such a container cannot join a network.
pub const OVERSIZED: &str = "(oversized)";

/// Stands in for the value of a label in which the manifests of an image differ.
const ANY_VALUE: &str = "(various)";

/// The length of swarm's identifiers, which are in base 36 (swarmkit, `identity/randomid.go`).
const SWARM_ID_LEN: usize = 25;

/// The label in which swarm repeats the name of a task's container.
const SWARM_TASK_NAME: &str = "com.docker.swarm.task.name";

/// Labels by their keys.
pub type LabelMap = BTreeMap<String, String>;

/// Adds the labels of another manifest to those of an image. If the two differ in a label, any value
/// of it counts as inherited.
pub fn add_image_labels(image: &mut LabelMap, other: LabelMap) {
    for (key, value) in other {
        let known = image.entry(key).or_insert_with(|| value.clone());
        if *known != value {
            ANY_VALUE.clone_into(known);
        }
    }
}

/// A container's labels, into which Docker has merged those of its image.
///
/// The author of an image must not be able to choose an identity, grant access or open a port, so
/// only [`own`](Self::own) labels may do that. Nor must an image cancel a restriction by repeating
/// its label, so whatever restricts uses [`any`](Self::any) or [`has`](Self::has).
///
/// Docker does not record where a label comes from. It therefore counts as inherited if the image
/// has the same value, and all do until [`with_image`](Self::with_image) has supplied the image's.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(from = "LabelMap")]
pub struct ContainerLabels {
    all: Arc<LabelMap>,
    image: Option<LabelMap>,
}

impl ContainerLabels {
    /// Returns these labels, given those of the `image`, or `None` if they are unknown.
    #[must_use]
    pub fn with_image(&self, image: Option<LabelMap>) -> Self {
        Self {
            all: Arc::clone(&self.all),
            image,
        }
    }

    /// Returns these labels as if none were inherited. The result must not decide on access.
    #[must_use]
    pub fn assume_own(&self) -> Self {
        self.with_image(Some(LabelMap::new()))
    }

    /// Returns whether the labels of the image are known.
    pub fn is_image_known(&self) -> bool {
        self.image.is_some()
    }

    /// Returns the keys of all labels, wherever they come from.
    pub fn keys(&self) -> impl Iterator<Item = &String> {
        self.all.keys()
    }

    /// Returns whether a label is present, wherever it comes from.
    pub fn has(&self, key: &str) -> bool {
        self.all.contains_key(key)
    }

    /// Returns the value of a label, wherever it comes from.
    pub fn any(&self, key: &str) -> Option<&str> {
        self.all.get(key).map(String::as_str)
    }

    /// Returns the value of a label, unless it may be inherited.
    pub fn own(&self, key: &str) -> Option<&str> {
        let inherited = self.image.as_ref()?.get(key).map(String::as_str);
        if inherited == self.any(key) || inherited == Some(ANY_VALUE) {
            return None;
        }
        self.any(key)
    }

    /// Returns whether the container `name` is a swarm task. Swarm has then overridden the image's
    /// labels for the task, the service and the node.
    ///
    /// Swarm ends the name with the task's random ID. A copy of a task has its labels, but not its
    /// name. An image can foresee an ordinary name, so the label must not be known to be inherited.
    pub fn is_task(&self, name: &str) -> bool {
        if self.any(SWARM_TASK_NAME).is_some_and(|task| task != name) {
            return false;
        }

        let label = if self.is_image_known() {
            self.own(SWARM_TASK)
        } else {
            self.any(SWARM_TASK)
        };
        name.rsplit_once('.')
            .is_some_and(|(_, id)| is_swarm_id(id) && label == Some(id))
    }

    /// Merges the labels of a container and of its image, as Docker does.
    #[cfg(any(test, feature = "test-utils"))]
    pub fn merged(own: &[(&str, &str)], image: &[(&str, &str)]) -> Self {
        let map = |pairs: &[(&str, &str)]| -> LabelMap {
            let pairs = pairs.iter();
            pairs.map(|&(k, v)| (k.to_owned(), v.to_owned())).collect()
        };
        Self::from(map(&[image, own].concat())).with_image(Some(map(image)))
    }
}

impl From<LabelMap> for ContainerLabels {
    fn from(all: LabelMap) -> Self {
        Self {
            all: Arc::new(all),
            image: None,
        }
    }
}

/// Returns whether `text` has the form of the ID of a task, a service or a node.
pub fn is_swarm_id(text: &str) -> bool {
    text.len() == SWARM_ID_LEN && text.bytes().all(|c| matches!(c, b'0'..=b'9' | b'a'..=b'z'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_label_is_own_only_if_the_image_is_known_to_differ() {
        let own = [("same", "1"), ("changed", "2"), ("added", "3")];
        let known = ContainerLabels::merged(&own, &[("same", "1"), ("changed", "1")]);
        let unknown = known.with_image(None);

        assert_eq!(
            own.map(|(key, _)| known.own(key)),
            [None, Some("2"), Some("3")]
        );
        assert_eq!(own.map(|(key, _)| unknown.own(key)), [None; 3]);
    }

    #[test]
    fn only_the_name_makes_a_container_a_task() {
        let is_task =
            |name: &str, id| ContainerLabels::merged(&[(SWARM_TASK, id)], &[]).is_task(name);
        let id = "qj3u7w0fm2k9x5c1v8b4n6z0a";

        assert!(is_task(&format!("web.1.{id}"), id));
        assert!(!is_task("copy", id));
        assert!(!is_task("www.example.com", "com"));
    }

    #[test]
    fn a_copy_that_is_named_after_its_task_is_no_task() {
        let id = "qj3u7w0fm2k9x5c1v8b4n6z0a";
        let name = format!("web.1.{id}");
        let labels = ContainerLabels::merged(&[(SWARM_TASK, id), (SWARM_TASK_NAME, &name)], &[]);
        let without_image = labels.with_image(None);

        assert!(without_image.is_task(&name));
        assert!(!without_image.is_task(&format!("copy-of-{name}")));
    }

    #[test]
    fn a_label_in_which_the_manifests_differ_is_never_own() {
        let label = |value: &str| LabelMap::from([("a".to_owned(), value.to_owned())]);
        let mut image = label("1");
        add_image_labels(&mut image, label("2"));

        for value in ["1", "2"] {
            let labels = ContainerLabels::from(label(value)).with_image(Some(image.clone()));
            assert_eq!(labels.own("a"), None);
        }
    }

    #[test]
    fn an_image_that_foresees_the_name_makes_no_task() {
        let inherited = |id| ContainerLabels::merged(&[], &[(SWARM_TASK, id)]);
        let id = "qj3u7w0fm2k9x5c1v8b4n6z0a";
        assert!(!inherited(id).is_task(&format!("web.1.{id}")));

        for end in ["metrics-exporter-staging1", "metricsexporterforproduction"] {
            let without_image = inherited(end).with_image(None);
            assert!(!without_image.is_task(&format!("vendor.{end}")), "{end}");
        }
    }
}
