//! The identity of this peer: a long-lived key and a start counter.
//!
//! Each peer generates its own key, because hostnames and machine IDs are often duplicated.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use weave_common::store::{Document, Report, Store, StoreError};
use weave_common::types::PeerId;
use weave_common::warnings::{Code, Warning, WarningSource};
use weave_linux::clock;
use x25519_dalek::{PublicKey, StaticSecret};
use zeroize::{Zeroize, ZeroizeOnDrop, Zeroizing};

use crate::signature::{Signer, x25519_key};

/// Minimum time between two regenerations of the identity.
pub(crate) const MIN_IDENTITY_LIFETIME: Duration = Duration::from_secs(3600);

/// The identity. The host's addresses and records belong to its key.
const DOCUMENT: Document<StoredIdentity, Report> = Document::new("identity").holding(
    "its identity",
    "run `weave stop` and `weave launch` to join as a new host",
);

/// A peer's key, and the numbers that distinguish this instance from all others.
#[derive(Clone)]
pub struct Identity {
    /// The seed from which the Ed25519 and X25519 keys are derived.
    seed: SecretKey,
    secret: SecretKey,
    public: [u8; 32],
    signer: Arc<Signer>,
    epoch: u64,
    instance: u64,
    /// The Unix time, in seconds, at which the key was regenerated to resolve a duplicate identity.
    renewed: Option<u64>,
    /// Whether this key stands in for a stored key that was unreadable. A temporary key is never
    /// saved, so that the operator can still repair the stored one.
    is_temporary: bool,
}

#[derive(Clone, Zeroize, ZeroizeOnDrop)]
struct SecretKey([u8; 32]);

#[derive(Serialize, Deserialize, ZeroizeOnDrop)]
struct StoredIdentity {
    secret_key: SecretKey,
    epoch: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[zeroize(skip)]
    renewed: Option<u64>,
}

impl Serialize for SecretKey {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&Zeroizing::new(BASE64_STANDARD.encode(self.0)))
    }
}

impl<'de> Deserialize<'de> for SecretKey {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = Zeroizing::new(String::deserialize(deserializer)?);
        let bytes = Zeroizing::new(BASE64_STANDARD.decode(&*text).map_err(de::Error::custom)?);
        let key = bytes.as_slice().try_into();
        key.map(Self).map_err(de::Error::custom)
    }
}

impl Identity {
    /// Loads the stored identity and increments its start counter, or generates and stores a new
    /// one.
    ///
    /// This never fails. If the store is unusable, the identity lasts only until the process exits,
    /// and a warning explains the cause and the remedy.
    pub(crate) fn load(store: Option<&Store>, source: &WarningSource) -> Self {
        let Some(store) = store else {
            return Self::generate();
        };

        let identity = match Self::read(store) {
            Ok(Some(identity)) => identity,
            Ok(None) => Self::generate(),
            // The store reports the file.
            Err(_) => {
                return Self {
                    is_temporary: true,
                    ..Self::generate()
                };
            }
        };

        // Store the start counter before it is used, so that a crash cannot make it repeat.
        if let Err(error) = identity.save(identity.epoch, store) {
            source.set(unwritable(store, &error));
        }
        identity
    }

    /// Returns the stored identity, if there is one, with its start counter incremented.
    pub(crate) fn read(store: &Store) -> Result<Option<Self>, StoreError> {
        let Some(stored) = DOCUMENT.load_if_present(store)? else {
            return Ok(None);
        };
        let epoch = stored.epoch.saturating_add(1);
        Ok(Some(Self::new(stored.secret_key.0, epoch, stored.renewed)))
    }

    /// Replaces the stored key with a new one. This resolves a duplicate identity, which typically
    /// results from cloning a disk.
    ///
    /// # Errors
    ///
    /// Fails if the store is not writable.
    pub(crate) fn replace(store: &Store) -> Result<(), StoreError> {
        let renewed = Some(unix_time());
        let new = Self {
            renewed,
            ..Self::generate()
        };
        new.save(new.epoch, store)
    }

    /// Stores the key and the highest start counter used with it. Does nothing for a temporary key.
    ///
    /// # Errors
    ///
    /// Fails if the store is not writable.
    pub(crate) fn save(&self, epoch: u64, store: &Store) -> Result<(), StoreError> {
        if self.is_temporary {
            return Ok(());
        }
        let document = StoredIdentity {
            secret_key: self.seed.clone(),
            epoch: epoch.max(self.epoch),
            renewed: self.renewed,
        };
        DOCUMENT.save(store, &document)
    }

    /// Generates a random identity without storing it.
    pub fn generate() -> Self {
        Self::new(rand::random(), 1, None)
    }

    /// Returns the peer ID.
    pub fn id(&self) -> PeerId {
        PeerId::of_public_key(&self.public)
    }

    /// Returns the signing key.
    pub fn signer(&self) -> &Arc<Signer> {
        &self.signer
    }

    /// Returns the private X25519 key.
    pub(crate) fn secret_key(&self) -> &[u8; 32] {
        &self.secret.0
    }

    /// Returns the public X25519 key.
    pub(crate) fn public_key(&self) -> &[u8; 32] {
        &self.public
    }

    /// Returns the start counter, which is higher than that of any earlier start with this key.
    pub(crate) fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Returns the instance number, which distinguishes two hosts with the same key.
    ///
    /// The high half is the Unix time in seconds and the low half is random, so the host that
    /// started later has the higher number as long as their clocks agree.
    pub fn instance(&self) -> u64 {
        self.instance
    }

    /// Returns when this host regenerated its key, if that was recent and after the last boot.
    ///
    /// A clone of the disk has the same timestamp, but the cloned host has booted since then.
    pub(crate) fn renewed(&self) -> Option<Instant> {
        self.renewed_within(clock::uptime().min(MIN_IDENTITY_LIFETIME))
    }

    fn renewed_within(&self, time: Duration) -> Option<Instant> {
        let age = Duration::from_secs(unix_time().checked_sub(self.renewed?)?);
        if age >= time {
            return None;
        }
        Instant::now().checked_sub(age)
    }

    fn new(seed: [u8; 32], epoch: u64, renewed: Option<u64>) -> Self {
        let secret = *x25519_key(&seed);
        Self {
            public: PublicKey::from(&StaticSecret::from(secret)).to_bytes(),
            signer: Arc::new(Signer::from_seed(&seed)),
            secret: SecretKey(secret),
            seed: SecretKey(seed),
            epoch,
            instance: unix_time() << 32 | u64::from(rand::random::<u32>()),
            renewed,
            is_temporary: false,
        }
    }
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Identity")
            .field("id", &self.id())
            .field("epoch", &self.epoch)
            .finish_non_exhaustive()
    }
}

/// Returns the Unix time in seconds, or 0 if the clock is set before 1970.
fn unix_time() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    now.map_or(0, |since| since.as_secs())
}

fn unwritable(store: &Store, error: &StoreError) -> Warning {
    let what =
        format!("failed to store this host's identity ({error}); it may change after a restart");
    let remedy = format!("make {} writable", store.dir().display());
    Warning::new(Code::STATE_UNWRITABLE, what, remedy)
}

#[cfg(test)]
mod tests {
    use weave_common::warnings::Warnings;

    use super::*;

    #[test]
    fn a_restart_keeps_the_key_and_raises_the_epoch() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path()).unwrap();
        let warnings = Warnings::default();
        let source = warnings.source("state");
        let first = Identity::load(Some(&store), &source);
        let second = Identity::load(Some(&store), &source);
        assert_eq!(warnings.all(), []);
        assert_eq!(first.id(), second.id());
        assert!(second.epoch() > first.epoch());
        assert_ne!(first.instance(), second.instance());
    }

    #[test]
    fn an_unwritable_store_only_causes_a_warning() {
        // Not even root can create directories in /proc.
        let store = Store::at("/proc/weave");
        let warnings = Warnings::default();
        let source = warnings.source("state");
        Identity::load(Some(&store), &source);
        assert!(
            warnings.all()[0]
                .message
                .contains("failed to store this host's identity")
        );
    }

    #[test]
    fn a_key_regenerated_before_boot_does_not_count_as_renewed() {
        let renewed = Some(unix_time() - 60);
        let identity = Identity {
            renewed,
            ..Identity::generate()
        };
        assert!(identity.renewed_within(Duration::from_secs(90)).is_some());
        assert!(identity.renewed_within(Duration::from_secs(30)).is_none());
    }

    #[test]
    fn debug_output_omits_the_key() {
        let identity = Identity::generate();
        let shown = format!("{identity:?}");
        assert!(!shown.contains(&BASE64_STANDARD.encode(identity.secret_key())));
        assert!(!shown.contains(&BASE64_STANDARD.encode(identity.seed.0)));
    }
}
