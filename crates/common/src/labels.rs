//! Tells a container's own labels from those that it has inherited from its image.

use std::collections::BTreeMap;

/// The labels of a container or an image.
pub type LabelMap = BTreeMap<String, String>;

/// A container's labels, into which Docker has merged those of its image.
///
/// The author of an image must not be able to choose an identity, grant access or open a port, so
/// only [`own`](Self::own) labels may do that. Docker does not record where a label comes from. It
/// therefore counts as inherited if the image has the same value.
#[derive(Debug, Clone, Copy)]
pub struct ContainerLabels<'a> {
    all: &'a LabelMap,
    image: &'a LabelMap,
}

impl<'a> ContainerLabels<'a> {
    /// Combines the labels of a container with those of its `image`. If those are unknown, because
    /// the image has been removed, any label may be inherited.
    pub fn new(all: &'a LabelMap, image: Option<&'a LabelMap>) -> Self {
        Self {
            all,
            image: image.unwrap_or(all),
        }
    }

    /// Treats all labels as the container's own.
    pub fn all_own(all: &'a LabelMap) -> Self {
        static NONE: LabelMap = LabelMap::new();
        Self { all, image: &NONE }
    }

    /// Returns the value of a label, wherever it comes from.
    pub fn any(self, key: &str) -> Option<&'a str> {
        self.all.get(key).map(String::as_str)
    }

    /// Returns the value of a label, unless it may be inherited.
    pub fn own(self, key: &str) -> Option<&'a str> {
        if self.image.get(key) == self.all.get(key) {
            return None;
        }
        self.any(key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(pairs: &[(&str, &str)]) -> LabelMap {
        let pairs = pairs.iter();
        pairs.map(|(k, v)| (k.to_string(), v.to_string())).collect()
    }

    #[test]
    fn a_label_is_own_only_if_the_image_is_known_to_differ() {
        let all = map(&[("same", "1"), ("changed", "2"), ("added", "3")]);
        let image = map(&[("same", "1"), ("changed", "1")]);
        let own = |image| {
            ["same", "changed", "added"].map(|key| ContainerLabels::new(&all, image).own(key))
        };

        assert_eq!(own(Some(&image)), [None, Some("2"), Some("3")]);
        assert_eq!(own(None), [None; 3]);
    }
}
