//! The keys that two hosts exchange when they [pair](super::pairing), and which of them wins.

use serde::{Deserialize, Serialize};

use super::key::PasswordKey;

/// A host's key, which it sends only if the invitation is mutual.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    pub(crate) key: PasswordKey,
    /// Whether other hosts have the key too.
    pub(crate) is_shared: bool,
}

impl Offer {
    /// Returns whether a host with this offer must take the key of `other`.
    pub(crate) fn yields_to(&self, other: &Self) -> bool {
        other.key.is_generated() && !self.key.is_rotated() && other.rank() < self.rank()
    }

    /// Orders offers by seniority, so that a newcomer does not change the key of a whole mesh.
    fn rank(&self) -> (bool, bool, &[u8; 32]) {
        (!self.key.is_rotated(), !self.is_shared, &self.key.0)
    }
}
