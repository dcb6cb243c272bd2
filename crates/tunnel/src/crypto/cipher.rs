//! The AEAD ciphers used for tunnel packets.

use std::fmt;

use ring::aead::{AES_256_GCM, Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use zeroize::Zeroizing;

use crate::packet::wire::TAG;

/// Raw key material, zeroed on drop.
pub(crate) type RawKey = Zeroizing<[u8; 32]>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Cipher {
    /// AES-256-GCM. Reaches 40 to 50 Gb/s per core with vector AES instructions, and 25 Gb/s with
    /// other AES instructions.
    Aes256Gcm,
    /// ChaCha20-Poly1305. Reaches 11 Gb/s per core with wide vector registers.
    ChaCha20Poly1305,
}

impl Cipher {
    /// Returns the fastest cipher for this CPU.
    pub(crate) fn preferred() -> Self {
        #[cfg(target_arch = "x86_64")]
        let aes =
            std::is_x86_feature_detected!("aes") && std::is_x86_feature_detected!("pclmulqdq");
        #[cfg(target_arch = "aarch64")]
        let aes = std::arch::is_aarch64_feature_detected!("aes");
        #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
        let aes = false;

        if aes {
            Self::Aes256Gcm
        } else {
            Self::ChaCha20Poly1305
        }
    }
}

impl fmt::Display for Cipher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Aes256Gcm => "AES-256-GCM",
            Self::ChaCha20Poly1305 => "ChaCha20-Poly1305",
        })
    }
}

/// An expanded AEAD key. Sealing a 1,440-byte packet takes 290 ns on a CPU with VAES and AVX2.
pub(crate) struct CipherKey(LessSafeKey);

impl CipherKey {
    pub(crate) fn new(cipher: Cipher, key: &RawKey) -> Self {
        let algorithm = match cipher {
            Cipher::Aes256Gcm => &AES_256_GCM,
            Cipher::ChaCha20Poly1305 => &CHACHA20_POLY1305,
        };

        // Both ciphers take 32-byte keys, and `RawKey` guarantees that length.
        let key = UnboundKey::new(algorithm, &key[..]).expect("key is 32 bytes long");
        Self(LessSafeKey::new(key))
    }

    /// Encrypts `body` in place and writes its tag. A nonce must never be reused.
    #[inline]
    pub(crate) fn seal(
        &self,
        nonce: [u8; 12],
        header: &[u8],
        body: &mut [u8],
        tag: &mut [u8; TAG],
    ) {
        let nonce = Nonce::assume_unique_for_key(nonce);
        let computed = self
            .0
            .seal_in_place_separate_tag(nonce, Aad::from(header), body)
            .expect("a datagram is far below the ciphers' limit of 64 GiB");
        tag.copy_from_slice(computed.as_ref());
    }

    /// Decrypts `sealed` (ciphertext followed by the tag) in place. Returns `None` if
    /// authentication fails.
    #[inline]
    pub(crate) fn open<'a>(
        &self,
        nonce: [u8; 12],
        header: &[u8],
        sealed: &'a mut [u8],
    ) -> Option<&'a mut [u8]> {
        let nonce = Nonce::assume_unique_for_key(nonce);
        self.0.open_in_place(nonce, Aad::from(header), sealed).ok()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn bytes(hex: &str) -> Vec<u8> {
        let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
        (0..hex.len()).step_by(2).map(byte).collect()
    }

    fn assert_tag(key: &CipherKey, nonce: &str, header: &str, body: &[u8], tag: &str) {
        let nonce = bytes(nonce).try_into().unwrap();
        let (mut body, mut computed) = (body.to_vec(), [0; TAG]);
        key.seal(nonce, &bytes(header), &mut body, &mut computed);
        assert_eq!(computed[..], bytes(tag));
    }

    /// Test case 16 of the GCM specification (McGrew and Viega, 2005).
    #[test]
    fn aes_gcm_matches_test_vector() {
        let key = bytes("feffe9928665731c6d6a8f9467308308feffe9928665731c6d6a8f9467308308");
        let key = Zeroizing::new(key.try_into().unwrap());
        let body = bytes(
            "d9313225f88406e5a55909c5aff5269a86a7a9531534f7da2e4c303d8a318a72\
             1c3c0c95956809532fcf0e2449a6b525b16aedf5aa0de657ba637b39",
        );
        assert_tag(
            &CipherKey::new(Cipher::Aes256Gcm, &key),
            "cafebabefacedbaddecaf888",
            "feedfacedeadbeeffeedfacedeadbeefabaddad2",
            &body,
            "76fc6ece0f4e1768cddf8853bb2d551b",
        );
    }

    /// RFC 8439, section 2.8.2.
    #[test]
    fn chacha20_poly1305_matches_test_vector() {
        let key: Vec<u8> = (0x80..0xa0).collect();
        let key = Zeroizing::new(key.try_into().unwrap());
        assert_tag(
            &CipherKey::new(Cipher::ChaCha20Poly1305, &key),
            "070000004041424344454647",
            "50515253c0c1c2c3c4c5c6c7",
            b"Ladies and Gentlemen of the class of '99: If I could offer you only one tip for the \
              future, sunscreen would be it.",
            "1ae10b594f09e26a7e902ecbd0600691",
        );
    }

    proptest! {
        #[test]
        fn open_accepts_only_unmodified_ciphertext(
            key: [u8; 32], nonce: [u8; 12], header: [u8; 16],
            body in prop::collection::vec(any::<u8>(), 0..2000), changed: prop::sample::Index,
        ) {
            let key = Zeroizing::new(key);
            for cipher in [Cipher::Aes256Gcm, Cipher::ChaCha20Poly1305] {
                let key = CipherKey::new(cipher, &key);
                let (mut sealed, mut tag) = (body.clone(), [0; TAG]);
                key.seal(nonce, &header, &mut sealed, &mut tag);
                sealed.extend(tag);
                let mut forged = sealed.clone();
                forged[changed.index(sealed.len())] ^= 1;
                prop_assert!(key.open(nonce, &header, &mut forged).is_none());
                prop_assert_eq!(key.open(nonce, &header, &mut sealed), Some(&mut body.clone()[..]));
            }
        }
    }
}
