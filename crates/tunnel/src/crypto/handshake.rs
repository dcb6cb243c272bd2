//! The tunnel's key exchange: a Noise XX handshake between the peers' static keys.
//!
//! A `PeerId` is the hash of a static public key, and each side checks it against the key that the
//! other proves to hold. This rules out a man in the middle. The handshake does not authorise
//! peers: the mesh delivers messages only from its current members.
//!
//! Handshake messages travel over the mesh and may be lost.

use serde::{Deserialize, Serialize};
use snow::{Builder, HandshakeState};
use thiserror::Error;
use weave_common::types::PeerId;
use zeroize::Zeroizing;

use super::cipher::{Cipher, RawKey};

const PATTERN: &str = "Noise_XX_25519_ChaChaPoly_SHA256";
const PROLOGUE: &[u8] = b"weave tunnel session 1";
/// Maximum message size in bytes: enough for three X25519 keys, their tags and a short payload.
const MAX_MESSAGE_LEN: usize = 512;

/// The local peer's handshake credentials.
#[derive(Clone)]
pub(crate) struct Identity {
    /// Static X25519 private key. The peer ID is derived from its public key.
    pub(crate) static_key: RawKey,
    pub(crate) peer: PeerId,
    /// Preferred cipher.
    pub(crate) cipher: Cipher,
}

/// Error returned when a handshake fails.
#[derive(Debug, Error)]
pub(crate) enum HandshakeError {
    /// The message could not be parsed. Contains its length in bytes.
    #[error("malformed handshake message ({0} bytes)")]
    Malformed(usize),
    /// Noise rejected the message for the current state or keys.
    #[error("handshake failed: {0}")]
    Noise(#[from] snow::Error),
    /// The remote static key does not match the expected peer ID.
    #[error("host identity mismatch: expected {expected}, got {got}")]
    WrongPeer {
        expected: PeerId,
        /// The peer ID derived from the key that was presented.
        got: PeerId,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Message {
    /// Position of the message in the handshake.
    pub(crate) step: Step,
    /// Handshake ID, chosen by the initiator.
    pub(crate) attempt: u32,
    /// The Noise message. Empty for [`Step::Done`].
    pub(crate) noise: Vec<u8>,
}

/// The four handshake messages, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Step {
    /// First Noise message, from the initiator.
    Init,
    /// Second Noise message, from the responder.
    Response,
    /// Third Noise message, from the initiator.
    Finish,
    /// The responder's acknowledgement of the third message.
    Done,
}

impl Message {
    pub(crate) fn new(step: Step, attempt: u32, noise: Vec<u8>) -> Self {
        Self {
            step,
            attempt,
            noise,
        }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        // Serialising integers and byte strings into a vector cannot fail.
        postcard::to_allocvec(self).unwrap_or_default()
    }

    /// Decodes a message.
    ///
    /// # Errors
    /// Returns [`HandshakeError::Malformed`] if `bytes` is too long or cannot be parsed.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, HandshakeError> {
        if bytes.len() > MAX_MESSAGE_LEN {
            return Err(HandshakeError::Malformed(bytes.len()));
        }
        postcard::from_bytes(bytes).map_err(|_| HandshakeError::Malformed(bytes.len()))
    }
}

/// Session parameters, exchanged as the Noise payload.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct Offer {
    /// Receiver index to use in packets addressed to the sender of this offer.
    receiver: u32,
    /// Whether the sender's CPU has hardware AES support.
    aes: bool,
}

/// Session keys produced by a completed handshake.
pub(crate) struct Keys {
    pub(crate) cipher: Cipher,
    /// The key for packets to the peer.
    pub(crate) send: RawKey,
    /// The key for packets from the peer.
    pub(crate) receive: RawKey,
    /// Receiver index to use in packets to the peer.
    pub(crate) remote_index: u32,
}

/// The side that a peer takes in a handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Initiator,
    Responder,
}

/// One side of a handshake.
pub(crate) struct Handshake {
    noise: HandshakeState,
    offer: Offer,
    remote: PeerId,
}

impl Handshake {
    /// Starts a handshake as the initiator. Returns the state and the first message.
    ///
    /// # Errors
    /// Fails if Noise rejects the static key.
    pub(crate) fn initiate(
        identity: &Identity,
        remote: PeerId,
        local_index: u32,
    ) -> Result<(Self, Vec<u8>), HandshakeError> {
        let prologue = prologue(identity.peer, remote);
        let noise = builder(identity, &prologue)?.build_initiator()?;
        let mut handshake = Self::new(identity, noise, remote, local_index);

        // The first message is not encrypted, so our offer waits for the third.
        let first = handshake.write(&[])?;
        Ok((handshake, first))
    }

    /// Processes the first message as the responder. Returns the state and the second message.
    ///
    /// # Errors
    /// Fails if Noise rejects the message.
    pub(crate) fn respond(
        identity: &Identity,
        remote: PeerId,
        local_index: u32,
        first: &[u8],
    ) -> Result<(Self, Vec<u8>), HandshakeError> {
        let prologue = prologue(remote, identity.peer);
        let noise = builder(identity, &prologue)?.build_responder()?;
        let mut handshake = Self::new(identity, noise, remote, local_index);

        handshake.read(first)?;
        let offer = handshake.encode_offer();
        let second = handshake.write(&offer)?;
        Ok((handshake, second))
    }

    /// Processes the second message as the initiator. Returns the third message and the keys.
    ///
    /// # Errors
    /// Fails if the message does not authenticate the expected peer.
    pub(crate) fn finish(mut self, second: &[u8]) -> Result<(Vec<u8>, Keys), HandshakeError> {
        let their_offer = self.read(second)?;
        // Check before replying, because the third message reveals our static key.
        self.check_remote()?;

        let our_offer = self.encode_offer();
        let third = self.write(&our_offer)?;
        let keys = self.into_keys(&their_offer, Role::Initiator)?;
        Ok((third, keys))
    }

    /// Processes the third message as the responder and returns the keys.
    ///
    /// # Errors
    /// Fails if the message does not authenticate the expected peer.
    pub(crate) fn complete(mut self, third: &[u8]) -> Result<Keys, HandshakeError> {
        let their_offer = self.read(third)?;
        self.check_remote()?;
        self.into_keys(&their_offer, Role::Responder)
    }

    fn new(identity: &Identity, noise: HandshakeState, remote: PeerId, receiver: u32) -> Self {
        Self {
            noise,
            offer: Offer {
                receiver,
                aes: identity.cipher == Cipher::Aes256Gcm,
            },
            remote,
        }
    }

    fn encode_offer(&self) -> Vec<u8> {
        // Serialising two integers into a vector cannot fail.
        postcard::to_allocvec(&self.offer).unwrap_or_default()
    }

    fn write(&mut self, payload: &[u8]) -> Result<Vec<u8>, HandshakeError> {
        let mut message = vec![0; MAX_MESSAGE_LEN];
        let len = self.noise.write_message(payload, &mut message)?;
        message.truncate(len);
        Ok(message)
    }

    fn read(&mut self, message: &[u8]) -> Result<Vec<u8>, HandshakeError> {
        let mut payload = vec![0; MAX_MESSAGE_LEN];
        let len = self.noise.read_message(message, &mut payload)?;
        payload.truncate(len);
        Ok(payload)
    }

    /// Checks that the static key which the other side has proved to hold is that of the expected
    /// peer.
    fn check_remote(&self) -> Result<(), HandshakeError> {
        let key: &[u8; 32] = self
            .noise
            .get_remote_static()
            .and_then(|key| key.try_into().ok())
            .ok_or(HandshakeError::Malformed(0))?;

        let got = PeerId::of_public_key(key);
        if got != self.remote {
            return Err(HandshakeError::WrongPeer {
                expected: self.remote,
                got,
            });
        }
        Ok(())
    }

    /// Derives the session keys of a completed handshake.
    fn into_keys(mut self, their_offer: &[u8], role: Role) -> Result<Keys, HandshakeError> {
        let theirs: Offer = postcard::from_bytes(their_offer)
            .map_err(|_| HandshakeError::Malformed(their_offer.len()))?;

        // Noise's own transport mode is not used, because several workers share each key.
        let (to_responder, to_initiator) = self.noise.dangerously_get_raw_split();
        let to_responder = Zeroizing::new(to_responder);
        let to_initiator = Zeroizing::new(to_initiator);
        let (send, receive) = match role {
            Role::Initiator => (to_responder, to_initiator),
            Role::Responder => (to_initiator, to_responder),
        };

        // Without hardware support, AES is much slower than ChaCha20.
        let cipher = if self.offer.aes && theirs.aes {
            Cipher::Aes256Gcm
        } else {
            Cipher::ChaCha20Poly1305
        };

        Ok(Keys {
            cipher,
            send,
            receive,
            remote_index: theirs.receiver,
        })
    }
}

fn prologue(initiator: PeerId, responder: PeerId) -> Vec<u8> {
    [PROLOGUE, initiator.as_bytes(), responder.as_bytes()].concat()
}

fn builder<'a>(identity: &'a Identity, prologue: &'a [u8]) -> Result<Builder<'a>, snow::Error> {
    Builder::new(PATTERN.parse()?)
        .local_private_key(&identity.static_key[..])?
        .prologue(prologue)
}

#[cfg(test)]
pub(crate) mod tests {
    use proptest::prelude::*;

    use super::*;

    pub(crate) fn identity(seed: u8) -> Identity {
        let secret = x25519_dalek::StaticSecret::from([seed; 32]);
        let public = x25519_dalek::PublicKey::from(&secret);
        Identity {
            static_key: Zeroizing::new([seed; 32]),
            peer: PeerId::of_public_key(public.as_bytes()),
            cipher: Cipher::Aes256Gcm,
        }
    }

    fn run_handshake(
        one: &Identity,
        two: &Identity,
        expected: PeerId,
    ) -> Result<(Keys, Keys), HandshakeError> {
        let (initiator, first) = Handshake::initiate(one, expected, 11)?;
        let (responder, second) = Handshake::respond(two, one.peer, 22, &first)?;
        let (third, keys_one) = initiator.finish(&second)?;
        Ok((keys_one, responder.complete(&third)?))
    }

    #[test]
    fn both_sides_derive_matching_keys() {
        let (one, two) = (identity(1), identity(2));
        let (a, b) = run_handshake(&one, &two, two.peer).unwrap();
        assert_eq!((&a.send, &a.receive), (&b.receive, &b.send));
        assert_ne!(a.send, a.receive);
        assert_eq!((a.remote_index, b.remote_index), (22, 11));
        assert_eq!(a.cipher, Cipher::Aes256Gcm);
    }

    #[test]
    fn falls_back_to_chacha_if_one_side_lacks_aes() {
        let (one, mut two) = (identity(1), identity(2));
        two.cipher = Cipher::ChaCha20Poly1305;
        let (a, b) = run_handshake(&one, &two, two.peer).unwrap();
        assert_eq!((a.cipher, b.cipher), (two.cipher, two.cipher));
    }

    #[test]
    fn impersonation_is_rejected() {
        let (one, two) = (identity(1), identity(2));
        let other = identity(3).peer;
        assert!(run_handshake(&one, &two, other).is_err());
    }

    proptest! {
        #[test]
        fn no_message_makes_it_panic(bytes: Vec<u8>) {
            let _ = Message::decode(&bytes);
            let one = identity(1);
            let (two, _) = Handshake::initiate(&one, one.peer, 1).unwrap();
            let _ = two.finish(&bytes);
            let _ = Handshake::respond(&one, one.peer, 1, &bytes);
        }
    }
}
