//! The key behind a password.

use std::fmt;
use std::ops::Range;

use argon2::{Algorithm, Argon2, Params, Version};
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use weave_common::types::Secret;
use zeroize::{Zeroize, ZeroizeOnDrop, Zeroizing};

/// A fixed salt, because peers share nothing but the password before they connect. It still defeats
/// tables precomputed for other applications.
const SALT: &[u8] = b"weave mesh password v1";

/// The prefix of a password that spells out its key, in the style of swarm's `SWMKEY-1-`.
const TOKEN_PREFIX: &str = "WEAVEKEY-1-";

/// The first bytes of a generated key. They let a host that is given only the token tell it from a
/// chosen password, which pairing must not hand out.
const GENERATED: [u8; 4] = *b"\xa5\xa8\xab\x79";

/// The position of the byte that says whether a generated key comes from a rotation.
const ROTATED: usize = 4;

/// The position of a generated key's creation time, by which older keys sort first. The remaining
/// 184 bits are random.
const CREATED: Range<usize> = 5..9;

/// The key with which hosts prove that they know a password.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Zeroize, ZeroizeOnDrop)]
pub struct PasswordKey(pub [u8; 32]);

/// A hash by which a key can be recognised later, but not used.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Fingerprint(String);

/// The keys that a password can stand for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PasswordKeys {
    /// The key of the [normalised](Secret::normalised) password.
    pub normalised: PasswordKey,
    /// The key of its exact bytes, if those differ. An existing mesh may use that one.
    pub verbatim: Option<PasswordKey>,
}

impl PasswordKeys {
    /// Derives the keys of `password`. Blocks the thread.
    ///
    /// # Errors
    ///
    /// See [`PasswordKey::derive`].
    pub fn derive(password: &Secret) -> Result<Self, argon2::Error> {
        let verbatim = PasswordKey::derive(password)?;
        let normalised = password.normalised();
        if normalised == *password || normalised.reveal().is_empty() {
            return Ok(verbatim.into());
        }

        Ok(Self {
            normalised: PasswordKey::derive(&normalised)?,
            verbatim: Some(verbatim),
        })
    }

    /// Returns whether the two passwords have a key in common.
    pub fn matches(&self, other: &Self) -> bool {
        self.all()
            .any(|key| other.all().any(|theirs| theirs == key))
    }

    /// Returns the one or two keys.
    pub fn all(&self) -> impl Iterator<Item = &PasswordKey> {
        self.verbatim.iter().chain([&self.normalised])
    }
}

impl From<PasswordKey> for PasswordKeys {
    fn from(normalised: PasswordKey) -> Self {
        Self {
            normalised,
            verbatim: None,
        }
    }
}

impl PasswordKey {
    /// Returns the key of a password.
    ///
    /// Unless the password is a token, it is stretched with Argon2id. That takes
    /// about 20 ms and temporarily allocates 19 MiB, so it must not run on an async worker thread.
    ///
    /// # Errors
    ///
    /// Fails if the password is longer than 4 GiB or memory cannot be allocated.
    pub fn derive(password: &Secret) -> Result<Self, argon2::Error> {
        if let Some(key) = Self::from_token(password.reveal()) {
            return Ok(key);
        }

        // OWASP Password Storage Cheat Sheet: 19 MiB, two passes, one lane.
        let params = Params::new(19 * 1024, 2, 1, Some(32))?;
        let mut key = [0; 32];
        Argon2::new(Algorithm::Argon2id, Version::V0x13, params).hash_password_into(
            password.reveal().as_bytes(),
            SALT,
            &mut key,
        )?;
        Ok(Self(key))
    }

    /// Generates a key that no other host has.
    pub fn random() -> Self {
        Self(rand::random())
    }

    /// Makes `random` the key of a mesh that has no password. `created` is in Unix seconds.
    pub fn generate(mut random: [u8; 32], created: u32) -> Self {
        random[..ROTATED].copy_from_slice(&GENERATED);
        random[ROTATED] = 0;
        random[CREATED].copy_from_slice(&created.to_be_bytes());
        Self(random)
    }

    /// Makes `random` the key that replaces this one in a rotation.
    #[must_use]
    pub fn successor(&self, mut random: [u8; 32]) -> Self {
        if self.is_generated() {
            random[..ROTATED].copy_from_slice(&GENERATED);
            random[ROTATED] = 1;
        }
        Self(random)
    }

    /// Returns whether this is the key of a mesh for which nobody has chosen a password.
    pub fn is_generated(&self) -> bool {
        self.0.starts_with(&GENERATED)
    }

    /// Returns whether this is the [successor](Self::successor) of a generated key.
    pub(crate) fn is_rotated(&self) -> bool {
        self.is_generated() && self.0[ROTATED] != 0
    }

    /// Returns a password that [derives](Self::derive) this key.
    pub fn token(&self) -> Secret {
        let encoded = Zeroizing::new(BASE64_URL_SAFE_NO_PAD.encode(self.0));
        Secret::new([TOKEN_PREFIX, &encoded].concat())
    }

    /// Returns the hash by which this key can be recognised.
    pub fn fingerprint(&self) -> Fingerprint {
        let hash = Sha256::new_with_prefix(b"weave password fingerprint 1").chain_update(self.0);
        Fingerprint(BASE64_URL_SAFE_NO_PAD.encode(hash.finalize()))
    }

    /// Returns the key that `text` spells out, if it is a [token](Self::token).
    pub fn from_token(text: &str) -> Option<Self> {
        let encoded = text.strip_prefix(TOKEN_PREFIX)?;
        let key = Zeroizing::new(BASE64_URL_SAFE_NO_PAD.decode(encoded).ok()?);
        Some(Self(key.as_slice().try_into().ok()?))
    }
}

impl fmt::Debug for PasswordKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_key_depends_on_the_password_alone() {
        let derive = |text| PasswordKey::derive(&Secret::new(text)).unwrap();
        assert_eq!(derive("one"), derive("one"));
        assert_ne!(derive("one"), derive("two"));
    }

    #[test]
    fn a_password_means_the_same_however_it_was_saved() {
        let derive = |text: &str| PasswordKeys::derive(&text.into()).unwrap();
        let clean = derive("cr\u{e8}me horse");
        let token = format!("{} ", clean.normalised.token().reveal());

        for text in ["\u{feff} cre\u{300}me horse\t\r\n", &token] {
            assert_eq!(derive(text).normalised, clean.normalised, "{text:?}");
        }
        assert!(!derive("creme horse").matches(&clean));
        assert!(!derive(" ").matches(&derive("\t")));
    }

    #[test]
    fn a_token_is_interchangeable_with_its_password() {
        let key = PasswordKey::derive(&Secret::new("correct horse")).unwrap();
        assert_eq!(PasswordKey::derive(&key.token()).unwrap(), key);
    }
}
