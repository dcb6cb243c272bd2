//! Framing and encryption of session messages over TCP.
//!
//! Each message is prefixed with its length as a big-endian `u32`. The resulting byte stream is
//! split into Noise transport messages (frames), each prefixed with its length as a `u16`. Small
//! messages can therefore share a frame, and a large message can span several. Noise's counter
//! nonces detect reordering, loss and replay.

use std::fmt;
use std::sync::Arc;

use bytes::{Buf, Bytes, BytesMut};
use parking_lot::Mutex;
use snow::TransportState;
use thiserror::Error;

use crate::gossip::message::MAX_MESSAGE;

/// Maximum size of a Noise message, including its tag (Noise specification, section 3).
const MAX_NOISE: usize = 65535;

/// Length of the authentication tag of a Noise message.
const TAG_LEN: usize = 16;

/// Lengths of the prefixes that hold the length of a message and of a frame.
const MESSAGE_PREFIX_LEN: usize = size_of::<u32>();
const FRAME_PREFIX_LEN: usize = size_of::<u16>();

/// Number of frames after which each direction is rekeyed. This is far below the cipher's limit; it
/// bounds how much traffic a compromised key exposes.
const REKEY_INTERVAL: u64 = 1 << 14;

/// An error encoding or decoding a frame.
#[derive(Debug, Error, PartialEq)]
#[non_exhaustive]
pub enum FrameError {
    /// A message exceeds [`MAX_MESSAGE`].
    #[error("message of {0} bytes exceeds the limit of {MAX_MESSAGE} bytes")]
    TooLarge(usize),
    /// A frame is too short to hold an authentication tag.
    #[error("frame of {0} bytes is shorter than the {TAG_LEN}-byte authentication tag")]
    TooShort(usize),
    /// A frame was forged, corrupted or out of sequence, or the nonces are exhausted.
    #[error("failed to encrypt or decrypt a frame: {0}")]
    Noise(#[from] snow::Error),
}

/// Splits a session into its sending and receiving halves. `trailing` holds any bytes that were
/// received after the handshake.
pub fn split(transport: TransportState, trailing: &[u8]) -> (Sealer, Opener) {
    let transport = Arc::new(Mutex::new(transport));
    let sealer = Sealer {
        transport: Arc::clone(&transport),
        plain: BytesMut::new(),
        sealed: 0,
    };
    let opener = Opener {
        transport,
        cipher: BytesMut::from(trailing),
        plain: BytesMut::new(),
        opened: 0,
    };
    (sealer, opener)
}

/// The outbound direction of a session.
pub struct Sealer {
    transport: Arc<Mutex<TransportState>>,
    plain: BytesMut,
    sealed: u64,
}

impl Sealer {
    /// Buffers a message for the next call to [`seal`](Self::seal).
    ///
    /// # Errors
    ///
    /// Fails if the message exceeds [`MAX_MESSAGE`].
    pub fn push(&mut self, message: &[u8]) -> Result<(), FrameError> {
        if message.len() > MAX_MESSAGE {
            return Err(FrameError::TooLarge(message.len()));
        }

        let len = message.len() as u32;
        self.plain.extend_from_slice(&len.to_be_bytes());
        self.plain.extend_from_slice(message);
        Ok(())
    }

    /// Returns the number of buffered plaintext bytes.
    pub(crate) fn pending(&self) -> usize {
        self.plain.len()
    }

    /// Encrypts all buffered messages and appends the frames to `out`.
    ///
    /// # Errors
    ///
    /// Fails if the session has exhausted its nonces.
    pub fn seal(&mut self, out: &mut Vec<u8>) -> Result<(), FrameError> {
        let mut transport = self.transport.lock();
        for chunk in self.plain.chunks(MAX_NOISE - TAG_LEN) {
            // Cannot truncate: `len` is at most `MAX_NOISE`.
            let len = chunk.len() + TAG_LEN;
            out.extend_from_slice(&(len as u16).to_be_bytes());

            let start = out.len();
            out.resize(start + len, 0);
            let written = transport.write_message(chunk, &mut out[start..])?;
            debug_assert_eq!(written, len);

            // The receiver counts frames too, so rekeying needs no message.
            self.sealed += 1;
            if self.sealed.is_multiple_of(REKEY_INTERVAL) {
                transport.rekey_outgoing();
            }
        }

        self.plain.clear();
        Ok(())
    }
}

/// The inbound direction of a session.
pub struct Opener {
    transport: Arc<Mutex<TransportState>>,
    cipher: BytesMut,
    plain: BytesMut,
    opened: u64,
}

impl Opener {
    /// Returns the buffer to which received bytes must be appended.
    pub fn buffer(&mut self) -> &mut BytesMut {
        &mut self.cipher
    }

    /// Frees empty buffers, because a session may be idle for a long time.
    pub(crate) fn release(&mut self) {
        for buffer in [&mut self.cipher, &mut self.plain] {
            if buffer.is_empty() {
                *buffer = BytesMut::new();
            }
        }
    }

    /// Returns the next message, or `None` if more input is needed.
    ///
    /// # Errors
    ///
    /// Fails if a frame is invalid or does not authenticate. The session must then be closed.
    pub fn next_message(&mut self) -> Result<Option<Bytes>, FrameError> {
        loop {
            if let Some(message) = self.take_message()? {
                return Ok(Some(message));
            }
            if !self.open_frame()? {
                return Ok(None);
            }
        }
    }

    /// Takes the next message from the decrypted bytes, if it is complete.
    fn take_message(&mut self) -> Result<Option<Bytes>, FrameError> {
        let Some(&prefix) = self.plain.first_chunk::<MESSAGE_PREFIX_LEN>() else {
            return Ok(None);
        };
        let len = u32::from_be_bytes(prefix) as usize;
        if len > MAX_MESSAGE {
            return Err(FrameError::TooLarge(len));
        }

        let end = MESSAGE_PREFIX_LEN + len;
        let Some(body) = self.plain.get(MESSAGE_PREFIX_LEN..end) else {
            return Ok(None);
        };

        // Copy, so that a retained slice of the message does not pin the whole buffer.
        let message = Bytes::copy_from_slice(body);
        self.plain.advance(end);
        Ok(Some(message))
    }

    /// Decrypts the next frame. Returns false if it is incomplete.
    fn open_frame(&mut self) -> Result<bool, FrameError> {
        let Some(&prefix) = self.cipher.first_chunk::<FRAME_PREFIX_LEN>() else {
            return Ok(false);
        };
        let len = usize::from(u16::from_be_bytes(prefix));
        if len < TAG_LEN {
            return Err(FrameError::TooShort(len));
        }
        let end = FRAME_PREFIX_LEN + len;
        let Some(frame) = self.cipher.get(FRAME_PREFIX_LEN..end) else {
            return Ok(false);
        };

        // Decrypt onto the end of the plaintext, which may hold the start of a message.
        let start = self.plain.len();
        self.plain.resize(start + len, 0);
        let mut transport = self.transport.lock();
        let plain_len = transport.read_message(frame, &mut self.plain[start..])?;
        self.plain.truncate(start + plain_len);
        self.cipher.advance(end);

        // The sender has rekeyed after the same number of frames.
        self.opened += 1;
        if self.opened.is_multiple_of(REKEY_INTERVAL) {
            transport.rekey_incoming();
        }
        Ok(true)
    }
}

impl fmt::Debug for Sealer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sealer").finish_non_exhaustive()
    }
}

impl fmt::Debug for Opener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Opener").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn session() -> (TransportState, TransportState) {
        let builder = || snow::Builder::new("Noise_NN_25519_ChaChaPoly_SHA256".parse().unwrap());
        let mut one = builder().build_initiator().unwrap();
        let mut two = builder().build_responder().unwrap();
        let (mut wire, mut payload) = ([0; 256], [0; 256]);
        let len = one.write_message(&[], &mut wire).unwrap();
        two.read_message(&wire[..len], &mut payload).unwrap();
        let len = two.write_message(&[], &mut wire).unwrap();
        one.read_message(&wire[..len], &mut payload).unwrap();
        let transport = |state: snow::HandshakeState| state.into_transport_mode().unwrap();
        (transport(one), transport(two))
    }

    fn ends() -> (Sealer, Opener) {
        let (one, two) = session();
        (split(one, &[]).0, split(two, &[]).1)
    }

    #[test]
    fn small_messages_share_one_frame() {
        let (mut sealer, _) = ends();
        let mut wire = Vec::new();
        (0..100).for_each(|_| sealer.push(b"hello").unwrap());
        sealer.seal(&mut wire).unwrap();
        assert_eq!(wire.len(), 2 + 100 * (4 + 5) + TAG_LEN);
    }

    #[test]
    fn both_sides_rekey_at_the_same_frame() {
        let (mut sealer, mut opener) = ends();
        let mut wire = Vec::new();
        for _ in 0..2 * REKEY_INTERVAL + 10 {
            wire.clear();
            sealer.push(b"x").unwrap();
            sealer.seal(&mut wire).unwrap();
            opener.buffer().extend_from_slice(&wire);
            assert_eq!(opener.next_message().unwrap().as_deref(), Some(&b"x"[..]));
        }
    }

    #[test]
    fn a_replayed_frame_is_noticed() {
        let (mut sealer, mut opener) = ends();
        let mut wire = Vec::new();
        sealer.push(b"once").unwrap();
        sealer.seal(&mut wire).unwrap();
        opener.buffer().extend_from_slice(&wire);
        assert!(opener.next_message().unwrap().is_some());
        opener.buffer().extend_from_slice(&wire);
        assert!(matches!(opener.next_message(), Err(FrameError::Noise(_))));
    }

    #[test]
    fn the_sender_rejects_an_oversized_message() {
        let (mut sealer, _) = ends();
        let message = vec![0; MAX_MESSAGE + 1];
        let error = FrameError::TooLarge(message.len());
        assert_eq!(sealer.push(&message), Err(error));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn messages_arrive_whole_and_in_order_however_the_stream_is_cut(
            sizes in prop::collection::vec(0_usize..=MAX_MESSAGE, 1..6),
            cut in 1_usize..5000,
        ) {
            let (mut sealer, mut opener) = ends();
            let mut wire = Vec::new();
            for (number, size) in sizes.iter().enumerate() {
                sealer.push(&vec![number as u8; *size]).unwrap();
                if number % 2 == 0 {
                    sealer.seal(&mut wire).unwrap();
                }
            }
            sealer.seal(&mut wire).unwrap();
            let mut arrived = Vec::new();
            for piece in wire.chunks(cut) {
                opener.buffer().extend_from_slice(piece);
                while let Some(message) = opener.next_message().unwrap() {
                    prop_assert!(message.iter().all(|byte| *byte == arrived.len() as u8));
                    arrived.push(message.len());
                }
            }
            prop_assert_eq!(arrived, sizes);
        }

        #[test]
        fn a_changed_bit_is_noticed(size in 0_usize..2000, bit: prop::sample::Index) {
            let (mut sealer, mut opener) = ends();
            let mut wire = Vec::new();
            sealer.push(&vec![7; size]).unwrap();
            sealer.seal(&mut wire).unwrap();
            let bit = bit.index(wire.len() * 8);
            wire[bit / 8] ^= 1 << (bit % 8);
            opener.buffer().extend_from_slice(&wire);
            prop_assert!(!matches!(opener.next_message(), Ok(Some(_))));
        }

        #[test]
        fn garbage_never_panics(bytes: Vec<u8>) {
            let (_, mut opener) = ends();
            opener.buffer().extend_from_slice(&bytes);
            let _ = opener.next_message();
        }
    }
}
