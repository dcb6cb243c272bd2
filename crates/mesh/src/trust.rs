//! Persists the history of a host's credentials, so that a restart does not restore lost trust.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use rustls_pki_types::UnixTime;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use weave_common::types::PeerId;

use super::codec;
use super::dial::KnownPeer;
use super::lapsed::Lapse;
use super::password::pairing::Pairing;
use super::password::{Fingerprint, Keyring, PasswordKey, PasswordKeys, Passwords};

/// Format version of the stored keyring.
const FORMAT: u8 = 1;

/// The keyring, the credentials of the previous instance, and the peers that it had shut out.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Trust {
    keyring: Option<StoredKeyring>,
    /// Every password that this host has been given.
    seen: BTreeSet<Fingerprint>,
    /// The passwords in `seen` that preceded the keyring, which therefore replaces them.
    superseded: BTreeSet<Fingerprint>,
    /// The credentials with which peers could join.
    pub(super) accepted: BTreeSet<Credential>,
    pub(super) lapsed: BTreeMap<PeerId, Lapse>,
    /// `None` until the first start, and in the files of versions that had no pairing.
    pub(super) pairing: Option<Pairing>,
}

/// Something with which a peer can join the mesh.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Credential {
    Password(Fingerprint),
    /// A certificate of the swarm with this ID.
    Swarm(String),
}

/// The passwords that the mesh has used on this host.
#[derive(Debug, Default)]
pub struct PasswordHistory {
    /// All that it was ever given.
    pub used: BTreeSet<Fingerprint>,
    /// The chosen password with which it last admitted other hosts, unless it has had no session.
    pub last: Option<PasswordKey>,
}

/// A keyring in base64.
#[derive(Debug, Clone, PartialEq, Eq)]
struct StoredKeyring(Arc<Keyring>);

impl Trust {
    /// Returns the pairing state, and generates a key if this host has none.
    ///
    /// If the previous instance asked for no credentials, its `known` peers stay members.
    pub(super) fn ensure_pairing(&mut self, known: &[KnownPeer]) -> &Pairing {
        self.pairing.get_or_insert_with(|| {
            // A peer that was upgraded first has refused this host, so not every lapse counts.
            let is_member = |peer: &PeerId| {
                let cause = self.lapsed.get(peer);
                self.accepted.is_empty()
                    && !matches!(cause, Some(Lapse::SwarmLeft | Lapse::RemovedHere))
            };
            let members = known.iter().map(|peer| peer.id).filter(is_member).collect();

            let created = u32::try_from(UnixTime::now().as_secs()).unwrap_or(u32::MAX);
            Pairing::new(PasswordKey::generate(rand::random(), created), members)
        })
    }

    /// Returns the passwords to use, given the one that the host was given last, if any.
    ///
    /// The keyring replaces every password that this host or the mesh has had. A password that is
    /// new is the operator's way to move the host to another mesh, so it takes precedence. The
    /// keyring stays stored meanwhile, in case that password is a mistake.
    pub(super) fn select_passwords(&mut self, keys: Option<PasswordKeys>) -> Passwords {
        let pairing = self.ensure_pairing(&[]).clone();
        let stored = Passwords {
            stored: Some(pairing.key().clone()),
            keyring: self.keyring_of(pairing.key()).cloned(),
            ..Passwords::default()
        };
        let Some(keys) = keys else {
            return stored;
        };
        if keys.normalised.is_generated() && pairing.has_given_up(&keys.normalised) {
            let configured = Some(keys.normalised);
            return Passwords {
                configured,
                ..stored
            };
        }

        // A host stays with the exact bytes if its mesh has been using those.
        let (configured, alias) = match keys.verbatim {
            Some(verbatim) if self.is_in_use(&verbatim) => (verbatim, Some(keys.normalised)),
            verbatim => (keys.normalised, verbatim),
        };
        self.seen.insert(configured.fingerprint());

        Passwords {
            keyring: self.keyring_of(&configured).cloned(),
            configured: Some(configured),
            alias,
            stored: None,
        }
    }

    /// Returns whether `weave password --change` has given a paired mesh a password. No host was
    /// given that.
    pub(super) fn has_chosen_password(&self) -> bool {
        let pairing = self.pairing.as_ref();
        let keyring = pairing.and_then(|pairing| self.keyring_of(pairing.key()));
        keyring.is_some_and(|keyring| keyring.replaced_generated_key().is_some())
    }

    /// Returns whether the previous instance used `key`, or a keyring in its place.
    fn is_in_use(&self, key: &PasswordKey) -> bool {
        self.is_accepted(key) || self.keyring_of(key).is_some()
    }

    /// Returns the keyring if it takes the place of `key`.
    fn keyring_of(&self, key: &PasswordKey) -> Option<&Arc<Keyring>> {
        let StoredKeyring(keyring) = self.keyring.as_ref()?;
        (self.superseded.contains(&key.fingerprint()) || keyring.has_used(key)).then_some(keyring)
    }

    pub(super) fn history(&self) -> PasswordHistory {
        let mut used = self.seen.clone();
        for credential in &self.accepted {
            if let Credential::Password(fingerprint) = credential {
                used.insert(fingerprint.clone());
            }
        }

        let key = self.pairing.as_ref().map(Pairing::key);
        let last = key.filter(|key| !key.is_generated() && self.is_accepted(key));
        let last = last.cloned();
        PasswordHistory { used, last }
    }

    fn is_accepted(&self, key: &PasswordKey) -> bool {
        let credential = Credential::Password(key.fingerprint());
        self.accepted.contains(&credential)
    }

    pub(super) fn keyring(&self) -> Option<&Keyring> {
        let StoredKeyring(keyring) = self.keyring.as_ref()?;
        Some(keyring)
    }

    pub(super) fn set_keyring(&mut self, keyring: Arc<Keyring>) {
        self.superseded = self.seen.clone();
        self.keyring = Some(StoredKeyring(keyring));
    }
}

/// Returns the evidence against all peers if `after` lacks one of the credentials in `before`.
pub(super) fn retirement(
    before: &BTreeSet<Credential>,
    after: &BTreeSet<Credential>,
) -> Option<Lapse> {
    match before.difference(after).next()? {
        Credential::Password(_) => Some(Lapse::PasswordRetired),
        Credential::Swarm(_) => Some(Lapse::SwarmLeft),
    }
}

impl Serialize for StoredKeyring {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&BASE64_STANDARD.encode(codec::encode(FORMAT, &self.0)))
    }
}

impl<'de> Deserialize<'de> for StoredKeyring {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        let bytes = BASE64_STANDARD.decode(text).map_err(de::Error::custom)?;
        let keyring = codec::decode(FORMAT, &bytes).map_err(de::Error::custom)?;
        Ok(Self(keyring))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::signature::Signer;

    #[test]
    fn a_mesh_keeps_the_exact_bytes_of_its_password() {
        let (normalised, verbatim) = (PasswordKey([1; 32]), PasswordKey([2; 32]));
        let keys = PasswordKeys {
            normalised: normalised.clone(),
            verbatim: Some(verbatim.clone()),
        };
        let offered = |mut trust: Trust| {
            let passwords = trust.select_passwords(Some(keys.clone()));
            passwords.for_handshake(PeerId::from_bytes([1; 16]), None)
        };

        let upgraded = Trust {
            accepted: [Credential::Password(verbatim.fingerprint())].into(),
            ..Trust::default()
        };
        let old_first = vec![verbatim.clone(), normalised.clone()];
        assert_eq!(offered(upgraded), Ok(old_first));
        assert_eq!(offered(Trust::default()), Ok(vec![normalised, verbatim]));
    }

    #[test]
    fn only_a_new_password_takes_precedence_over_the_keyring() {
        // The settings had password 1 and then 2, which a rotation has replaced with 3.
        let mut trust = Trust::default();
        trust.select_passwords(Some(PasswordKey([1; 32]).into()));
        trust.select_passwords(Some(PasswordKey([2; 32]).into()));
        let (origin, key) = (PasswordKey([2; 32]), PasswordKey([3; 32]));
        let signer = Signer::from_seed(&[1; 32]);
        let keyring = Keyring::new(origin, key, BTreeSet::new(), Vec::new(), &signer);
        trust.set_keyring(Arc::new(keyring));

        for (configured, expected) in [(2, 3), (1, 3), (3, 3), (4, 4), (4, 4), (2, 3)] {
            trust = serde_json::from_str(&serde_json::to_string(&trust).unwrap()).unwrap();
            let passwords = trust.select_passwords(Some(PasswordKey([configured; 32]).into()));
            assert_eq!(passwords.current(), Some(&PasswordKey([expected; 32])));
        }
    }
}
