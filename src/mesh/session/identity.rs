//! Who this peer is: a key made once, and a counter of its starts.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde::{Deserialize, Serialize};
use x25519_dalek::{PublicKey, StaticSecret};
use zeroize::{Zeroize, ZeroizeOnDrop};

use crate::linux::clock;
use crate::mesh::core::IDENTITY_STAYS;
use crate::mesh::signature::{Signer, x25519_key};
use crate::store::{Store, StoreError};
use crate::types::{ParseError, PeerId};
use crate::warnings::{Warning, Warnings};

/// The document in which the identity is kept.
const DOCUMENT: &str = "identity";

/// A peer's key and what tells this start of it from all others.
#[derive(Clone)]
pub struct Identity {
    /// What both forms of the key are made from.
    seed: SecretKey,
    secret: SecretKey,
    public: [u8; 32],
    signer: Arc<Signer>,
    epoch: u64,
    instance: u64,
    /// When the key was made, in seconds since 1970, if that was because another machine had the one before.
    renewed: Option<u64>,
    /// Whether the stored key could not be read. It is left for the operator to repair, and this one ends with the process.
    is_temporary: bool,
}

#[derive(Clone, Zeroize, ZeroizeOnDrop)]
struct SecretKey([u8; 32]);

#[derive(Serialize, Deserialize, ZeroizeOnDrop)]
struct Document {
    secret_key: String,
    epoch: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[zeroize(skip)]
    renewed: Option<u64>,
}

impl Identity {
    /// The stored identity, or a new one that is stored now, with the next epoch.
    ///
    /// Never fails: when nothing can be stored, the identity lasts as long as the process, and a warning says why and
    /// what to do.
    pub(crate) fn load(store: Option<&Store>, warnings: &Warnings) -> Self {
        let Some(store) = store else {
            return Self::generate();
        };
        let stored = match store.load::<Document>(DOCUMENT) {
            Ok(None) => Ok(Self::generate()),
            Ok(Some(document)) => Self::of_document(&document).map_err(|error| error.to_string()),
            Err(error) => Err(error.to_string()),
        };
        let identity = match stored {
            Ok(identity) => identity,
            Err(error) => {
                warnings.set("identity", unreadable(store, &error));
                return Self {
                    is_temporary: true,
                    ..Self::generate()
                };
            }
        };
        if identity.renewed().is_some() {
            let what =
                "another machine had the same identity, as clones do: this one has made a new one";
            warnings.set("clone", Warning::new(what, ""));
        }
        if let Err(error) = identity.save(identity.epoch, store) {
            warnings.set("disk", unwritable(store, &error));
        }
        identity
    }

    /// Stores a new key in place of the one that is used: another machine has the same, as happens when disks are cloned.
    ///
    /// # Errors
    ///
    /// When the store is not writable.
    pub(crate) fn replace(store: &Store) -> Result<(), StoreError> {
        let renewed = Some(seconds_since_1970());
        let new = Self {
            renewed,
            ..Self::generate()
        };
        new.save(new.epoch, store)
    }

    /// Stores the key, and the greatest epoch that was used with it, unless the key ends with the process.
    ///
    /// # Errors
    ///
    /// When the store is not writable.
    pub(crate) fn save(&self, epoch: u64, store: &Store) -> Result<(), StoreError> {
        if self.is_temporary {
            return Ok(());
        }
        let document = Document {
            secret_key: BASE64_STANDARD.encode(self.seed.0),
            epoch: epoch.max(self.epoch),
            renewed: self.renewed,
        };
        store.save(DOCUMENT, &document)
    }

    /// An identity that is stored nowhere.
    pub fn generate() -> Self {
        Self::new(rand::random(), 1, None)
    }

    /// The peer's name in the mesh.
    pub fn id(&self) -> PeerId {
        PeerId::of_public_key(&self.public)
    }

    /// What signs in the name of this peer.
    pub fn signer(&self) -> &Arc<Signer> {
        &self.signer
    }

    /// The private half of the X25519 key.
    pub(crate) fn secret_key(&self) -> &[u8; 32] {
        &self.secret.0
    }

    /// The public half of the X25519 key.
    pub(crate) fn public_key(&self) -> &[u8; 32] {
        &self.public
    }

    /// A number greater than that of every earlier start with this key.
    pub(crate) fn epoch(&self) -> u64 {
        self.epoch
    }

    /// A number of this start: what differs between two machines that have the same key. The later
    /// one has the greater number, as far as their clocks agree: the upper half is the time in
    /// seconds since 1970, the lower half is random.
    pub(crate) fn instance(&self) -> u64 {
        self.instance
    }

    /// When this host made the key, if that was because another machine had the one before, and a short time ago. A copy
    /// of its disk says the same, but the machine with the copy has started since then.
    pub(crate) fn renewed(&self) -> Option<Instant> {
        self.renewed_within(clock::uptime().min(IDENTITY_STAYS))
    }

    fn renewed_within(&self, time: Duration) -> Option<Instant> {
        let age = seconds_since_1970().checked_sub(self.renewed?)?;
        let age = Duration::from_secs(age);
        Instant::now().checked_sub(age).filter(|_| age < time)
    }

    fn new(seed: [u8; 32], epoch: u64, renewed: Option<u64>) -> Self {
        let secret = *x25519_key(&seed);
        Self {
            public: PublicKey::from(&StaticSecret::from(secret)).to_bytes(),
            signer: Arc::new(Signer::from_seed(&seed)),
            secret: SecretKey(secret),
            seed: SecretKey(seed),
            epoch,
            instance: seconds_since_1970() << 32 | u64::from(rand::random::<u32>()),
            renewed,
            is_temporary: false,
        }
    }

    fn of_document(document: &Document) -> Result<Self, ParseError> {
        let mut seed = BASE64_STANDARD
            .decode(&document.secret_key)
            .unwrap_or_default();
        let key = seed.as_slice().try_into();
        seed.zeroize();
        let key = key.map_err(|_| ParseError::new("a key of 32 bytes in base64", "another"))?;
        let epoch = document.epoch.saturating_add(1);
        Ok(Self::new(key, epoch, document.renewed))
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

/// A clock before 1970 makes this start an early one.
fn seconds_since_1970() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    now.map_or(0, |since| since.as_secs())
}

fn unreadable(store: &Store, error: &str) -> Warning {
    let what = format!(
        "the stored identity could not be read ({error}): this peer has another until it is restarted"
    );
    let dir = store.dir().display();
    Warning::new(what, format!("repair or remove identity.json in {dir}"))
}

fn unwritable(store: &Store, error: &StoreError) -> Warning {
    let what = format!(
        "the identity could not be stored ({error}): this peer may have another after a restart"
    );
    Warning::new(what, format!("make {} writable", store.dir().display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restart_keeps_the_key_and_raises_the_epoch() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path()).unwrap();
        let warnings = Warnings::default();
        let first = Identity::load(Some(&store), &warnings);
        let second = Identity::load(Some(&store), &warnings);
        assert_eq!(warnings.all(), []);
        assert_eq!(first.id(), second.id());
        assert!(second.epoch() > first.epoch());
        assert_ne!(first.instance(), second.instance());
    }

    #[test]
    fn a_store_that_cannot_be_written_costs_a_warning_only() {
        // Nobody, not even root, makes directories there.
        let store = Store::at("/proc/weave");
        let warnings = Warnings::default();
        Identity::load(Some(&store), &warnings);
        assert!(warnings.all()[0].what.contains("could not be stored"));
    }

    #[test]
    fn a_machine_that_started_later_did_not_make_the_key() {
        let renewed = Some(seconds_since_1970() - 60);
        let identity = Identity {
            renewed,
            ..Identity::generate()
        };
        assert!(identity.renewed_within(Duration::from_secs(90)).is_some());
        assert!(identity.renewed_within(Duration::from_secs(30)).is_none());
    }

    #[test]
    fn the_key_does_not_show() {
        let identity = Identity::generate();
        let shown = format!("{identity:?}");
        assert!(!shown.contains(&BASE64_STANDARD.encode(identity.secret_key())));
        assert!(!shown.contains(&BASE64_STANDARD.encode(identity.seed.0)));
    }
}
