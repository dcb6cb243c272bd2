//! Ed25519 signatures, which authenticate records and messages that other peers relay.
//!
//! A peer has one key in two forms: Ed25519 for signatures and X25519 for handshakes. Each Ed25519
//! key maps to one X25519 key (RFC 7748, section 4.1; libsodium's
//! `crypto_sign_ed25519_pk_to_curve25519`). A peer ID is the hash of the X25519 public key, so a
//! verifier can derive the ID from the signing key and needs no key distribution.

use std::fmt;

use curve25519_dalek::edwards::CompressedEdwardsY;
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha512};
use weave_common::types::PeerId;
use zeroize::Zeroizing;

/// A peer's private signing key.
pub struct Signer(Ed25519KeyPair);

impl Signer {
    /// Derives the signing key from a seed (RFC 8032, section 5.1.5).
    pub fn from_seed(seed: &[u8; 32]) -> Self {
        // Fails only if the seed has the wrong length.
        Self(Ed25519KeyPair::from_seed_unchecked(seed).expect("a seed of 32 bytes"))
    }

    /// Returns the peer that has this key.
    pub(crate) fn peer(&self) -> PeerId {
        peer_of(self.public_key()).expect("a derived public key is a point on the curve")
    }

    /// Signs a message.
    pub fn sign(&self, message: &[u8]) -> Signature {
        // Serde supports arrays of at most 32 elements, so the signature is stored in two halves.
        let signature = self.0.sign(message);
        let (halves, _) = signature.as_ref().as_chunks::<32>();
        let mut value = [[0; 32]; 2];
        value.copy_from_slice(halves);
        Signature {
            key: self.public_key(),
            value,
        }
    }

    fn public_key(&self) -> [u8; 32] {
        let mut key = [0; 32];
        key.copy_from_slice(self.0.public_key().as_ref());
        key
    }
}

impl fmt::Debug for Signer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Signer").finish_non_exhaustive()
    }
}

/// Derives the private X25519 key that corresponds to the signing key with this seed.
pub fn x25519_key(seed: &[u8; 32]) -> Zeroizing<[u8; 32]> {
    let digest = Zeroizing::new(<[u8; 64]>::from(Sha512::digest(seed)));
    let mut key = Zeroizing::new([0; 32]);
    key.copy_from_slice(&digest[..32]);
    key
}

/// A signature and the public key that verifies it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Signature {
    /// The signer's Ed25519 public key.
    key: [u8; 32],
    /// The 64-byte signature.
    value: [[u8; 32]; 2],
}

impl Signature {
    /// Returns whether `peer` signed `message`. Takes about 0.1 ms.
    ///
    /// If `known` is an already verified signature by `peer` with the same key, the derivation of
    /// the peer ID is skipped.
    pub(crate) fn verify(&self, peer: PeerId, message: &[u8], known: Option<&Self>) -> bool {
        let is_known = known.is_some_and(|known| known.key == self.key);
        let key = UnparsedPublicKey::new(&ED25519, self.key);
        (is_known || peer_of(self.key) == Some(peer))
            && key.verify(message, self.value.as_flattened()).is_ok()
    }
}

/// Returns the ID to which an Ed25519 public key maps, unless the key is invalid.
fn peer_of(key: [u8; 32]) -> Option<PeerId> {
    let point = CompressedEdwardsY(key).decompress()?;
    Some(PeerId::of_public_key(point.to_montgomery().as_bytes()))
}

#[cfg(test)]
mod tests {
    use x25519_dalek::{PublicKey, StaticSecret};

    use super::*;

    fn name(seed: u8) -> PeerId {
        let secret = StaticSecret::from(*x25519_key(&[seed; 32]));
        PeerId::of_public_key(PublicKey::from(&secret).as_bytes())
    }

    #[test]
    fn a_signature_belongs_to_one_peer_and_one_message() {
        for seed in 0..20 {
            let signature = Signer::from_seed(&[seed; 32]).sign(b"message");
            let by = |peer, message| signature.verify(peer, message, None);
            assert!(by(name(seed), b"message"));
            assert!(!by(name(seed), b"another"));
            assert!(!by(name(seed + 1), b"message"));
            let known = Signer::from_seed(&[seed; 32]).sign(b"before");
            assert!(signature.verify(name(seed), b"message", Some(&known)));
            assert!(!signature.verify(name(seed), b"another", Some(&known)));
            let other = Signer::from_seed(&[seed + 1; 32]).sign(b"message");
            assert!(!other.verify(name(seed), b"message", Some(&known)));
            let mut changed = signature;
            changed.value[1][0] ^= 1;
            assert!(!changed.verify(name(seed), b"message", None));
        }
    }
}
