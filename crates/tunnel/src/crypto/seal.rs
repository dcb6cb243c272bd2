//! Authenticated encryption (sealing) and decryption (opening) of packets with session keys.
//!
//! The packet counter is the nonce, so a counter must never be used twice with the same key. All
//! workers share a key's counter, and reserve ranges of it atomically.

use std::fmt;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use thiserror::Error;
use weave_common::types::PeerId;

use super::cipher::{Cipher, CipherKey, RawKey};
use super::replay::{Accepted, ReplayWindow};
use crate::packet::wire::{
    BODY_HEADER, BodyHeader, BodyKind, HEADER, Header, OVERHEAD, Outer, Probe, RELAY_HEADER,
    RelayHeader, TAG,
};

/// Maximum number of packets sealed with one key.
///
/// 2^34 packets of 1.4 kB are 2^41 AES blocks, well below the roughly 2^64 blocks needed to
/// distinguish the cipher from random. At ten million packets per second the limit lasts half an
/// hour. Active keys are rotated every two minutes, or at half this limit if that comes first.
pub(crate) const MAX_PACKETS: u64 = 1 << 34;

/// Error returned by [`ReceiveKey::open`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub(crate) enum OpenError {
    /// The packet is a duplicate or is older than the replay window.
    #[error("packet is a duplicate or outside the replay window")]
    Replayed,
    /// The packet was modified or was not sealed with this key.
    #[error("packet authentication failed")]
    Forged,
}

/// Key and packet counter for traffic to a peer.
pub(crate) struct SendKey {
    key: CipherKey,
    receiver: u32,
    counter: AtomicU64,
    /// Number of counters used for probes and probe replies.
    probes: AtomicU64,
    cipher: Cipher,
}

impl SendKey {
    /// Creates a key with its counter at zero. `receiver` is the index that the peer assigned.
    pub(crate) fn new(cipher: Cipher, key: &RawKey, receiver: u32) -> Self {
        Self {
            key: CipherKey::new(cipher, key),
            receiver,
            counter: AtomicU64::new(0),
            probes: AtomicU64::new(0),
            cipher,
        }
    }

    pub(crate) fn cipher(&self) -> Cipher {
        self.cipher
    }

    /// Returns the number of counters reserved so far.
    pub(crate) fn used(&self) -> u64 {
        self.counter.load(Ordering::Relaxed)
    }

    /// Returns `true` if the key has sealed container traffic, as opposed to only probes.
    pub(crate) fn carried_frames(&self) -> bool {
        self.used() > self.probes.load(Ordering::Relaxed)
    }

    /// Reserves a counter for a probe or probe reply. Returns `None` if the key is exhausted.
    pub(crate) fn reserve_probe(&self) -> Option<u64> {
        self.probes.fetch_add(1, Ordering::Relaxed);
        self.reserve(1)
    }

    /// Reserves `packets` consecutive counters and returns the first, or `None` if the key is
    /// exhausted.
    pub(crate) fn reserve(&self, packets: u64) -> Option<u64> {
        // The counter may overshoot the limit, but it cannot get anywhere near `u64::MAX`.
        let first = self.counter.fetch_add(packets, Ordering::Relaxed);
        (first < MAX_PACKETS).then_some(first)
    }

    /// Fills `packet` with a sealed packet, whose body is written by `write_body`.
    ///
    /// Plaintext enters a send buffer only through `write_body`, and is encrypted before this
    /// function returns. There is no error path on which a caller could send it in the clear.
    ///
    /// # Panics
    /// Panics, before any plaintext is written, if `packet` is shorter than [`OVERHEAD`].
    pub(crate) fn seal(
        &self,
        counter: u64,
        body_header: &BodyHeader,
        packet: &mut [u8],
        write_body: impl FnOnce(&mut [u8]),
    ) {
        let (header, rest) = packet
            .split_first_chunk_mut::<HEADER>()
            .expect("packet has room for the header");
        let (plaintext, tag) = rest
            .split_last_chunk_mut::<TAG>()
            .expect("packet has room for the tag");

        let receiver = self.receiver;
        *header = Header { receiver, counter }.encode();
        plaintext[..BODY_HEADER].copy_from_slice(&body_header.encode());
        write_body(&mut plaintext[BODY_HEADER..]);

        self.key.seal(nonce(counter), header, plaintext, tag);
    }

    /// Returns a sealed packet with a copy of `body`.
    #[cfg(test)]
    pub(crate) fn seal_to_vec(&self, counter: u64, header: &BodyHeader, body: &[u8]) -> Vec<u8> {
        let mut packet = vec![0; OVERHEAD + body.len()];
        self.seal(counter, header, &mut packet, |out| {
            out.copy_from_slice(body)
        });
        packet
    }

    /// Builds a sealed probe or probe reply, padded to at least `size` bytes. Returns `None` if the
    /// key is exhausted.
    pub(crate) fn seal_probe(
        &self,
        relay: Option<RelayHeader>,
        kind: BodyKind,
        probe: &Probe,
        size: usize,
    ) -> Option<Vec<u8>> {
        let counter = self.reserve_probe()?;

        let prefix = if relay.is_some() { RELAY_HEADER } else { 0 };
        let mut datagram = vec![0; size.max(prefix + OVERHEAD + Probe::LEN)];
        if let Some(relay) = relay {
            datagram[..prefix].copy_from_slice(&relay.encode());
        }

        let header = BodyHeader::new(kind, 0);
        self.seal(counter, &header, &mut datagram[prefix..], |body| {
            body[..Probe::LEN].copy_from_slice(&probe.encode());
        });
        Some(datagram)
    }
}

impl fmt::Debug for SendKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SendKey({}, {:08x})", self.cipher, self.receiver)
    }
}

/// An authenticated and decrypted packet.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Opened<'a> {
    /// The body header and the body.
    pub(crate) plaintext: &'a [u8],
    /// Whether the packet has the highest counter so far.
    pub(crate) is_latest: bool,
}

/// Key and replay window for traffic from a peer.
pub(crate) struct ReceiveKey {
    key: CipherKey,
    peer: PeerId,
    index: u32,
    used: AtomicBool,
    carried_frames: AtomicBool,
    window: Mutex<ReplayWindow>,
}

impl ReceiveKey {
    pub(crate) fn new(cipher: Cipher, key: &RawKey, peer: PeerId, index: u32) -> Self {
        Self {
            key: CipherKey::new(cipher, key),
            peer,
            index,
            used: AtomicBool::new(false),
            carried_frames: AtomicBool::new(false),
            window: Mutex::new(ReplayWindow::new()),
        }
    }

    /// Returns the peer that sends with this key.
    pub(crate) fn peer(&self) -> PeerId {
        self.peer
    }

    /// Returns the receiver index that identifies this key in packets.
    pub(crate) fn index(&self) -> u32 {
        self.index
    }

    /// Marks the key as used. Returns `true` on the first call only.
    pub(crate) fn mark_used(&self) -> bool {
        !self.used.load(Ordering::Relaxed) && !self.used.swap(true, Ordering::Relaxed)
    }

    /// Notes that the key has opened container traffic, as opposed to only probes.
    pub(crate) fn mark_carried_frames(&self) {
        // The workers share this cache line, so it is written only once.
        if !self.carried_frames() {
            self.carried_frames.store(true, Ordering::Relaxed);
        }
    }

    pub(crate) fn carried_frames(&self) -> bool {
        self.carried_frames.load(Ordering::Relaxed)
    }

    /// Returns the highest accepted counter plus one, or zero if no packet has been accepted.
    pub(crate) fn opened(&self) -> u64 {
        self.window.lock().next()
    }

    /// Decrypts a packet in place.
    ///
    /// # Errors
    /// Fails if the packet is replayed or not authentic. The replay window is then unchanged, but
    /// the contents of `packet` are unspecified.
    pub(crate) fn open<'a>(&self, packet: &'a mut [u8]) -> Result<Opened<'a>, OpenError> {
        // Reject replays before spending time on decryption.
        if !self.window.lock().is_new(counter(packet)?) {
            return Err(OpenError::Replayed);
        }

        // The window is not locked while decrypting, so `accept` has to check it again.
        let (counter, plaintext) = self.decrypt(packet)?;
        let is_latest = accept(&mut self.window.lock(), counter)?;
        Ok(Opened {
            plaintext,
            is_latest,
        })
    }

    /// Like [`open`](Self::open) for several packets, given as ranges of `buffer`. Returns one
    /// result per packet. Workers contend for the replay window only once per call.
    pub(crate) fn open_all(
        &self,
        buffer: &mut [u8],
        packets: impl Iterator<Item = Range<usize>>,
    ) -> Vec<Result<(), OpenError>> {
        let counters: Vec<Result<u64, OpenError>> = packets
            .map(|range| self.decrypt(&mut buffer[range]).map(|(counter, _)| counter))
            .collect();

        let mut window = self.window.lock();
        counters
            .into_iter()
            .map(|counter| {
                accept(&mut window, counter?)?;
                Ok(())
            })
            .collect()
    }

    /// Authenticates and decrypts a packet without checking for replays. Returns its counter and
    /// its plaintext.
    fn decrypt<'a>(&self, packet: &'a mut [u8]) -> Result<(u64, &'a mut [u8]), OpenError> {
        let counter = counter(packet)?;
        let (header, sealed) = packet.split_at_mut(HEADER);
        let body = self.key.open(nonce(counter), header, sealed);
        Ok((counter, body.ok_or(OpenError::Forged)?))
    }
}

impl fmt::Debug for ReceiveKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ReceiveKey({:?}, {:08x})", self.peer, self.index)
    }
}

/// Returns the counter of a sealed packet.
fn counter(packet: &[u8]) -> Result<u64, OpenError> {
    match Outer::decode(packet) {
        Some(Outer::Sealed(header)) => Ok(header.counter),
        _ => Err(OpenError::Forged),
    }
}

/// Records an authenticated counter, and returns whether it is the highest so far.
fn accept(window: &mut ReplayWindow, counter: u64) -> Result<bool, OpenError> {
    match window.accept(counter) {
        Accepted::Latest => Ok(true),
        Accepted::Late => Ok(false),
        Accepted::Replayed => Err(OpenError::Replayed),
    }
}

fn nonce(counter: u64) -> [u8; 12] {
    let mut bytes = [0; 12];
    bytes[4..].copy_from_slice(&counter.to_be_bytes());
    bytes
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use zeroize::Zeroizing;

    use super::*;

    fn keys(cipher: Cipher) -> (SendKey, ReceiveKey) {
        let raw = Zeroizing::new([7; 32]);
        let peer = PeerId::from_bytes([1; 16]);
        (
            SendKey::new(cipher, &raw, 99),
            ReceiveKey::new(cipher, &raw, peer, 99),
        )
    }

    fn seal(key: &SendKey, body: &[u8]) -> Vec<u8> {
        let header = BodyHeader::new(BodyKind::Packed, 1);
        key.seal_to_vec(key.reserve(1).unwrap(), &header, body)
    }

    #[test]
    fn replayed_packet_is_rejected() {
        let (send, receive) = keys(Cipher::Aes256Gcm);
        let packet = seal(&send, b"sixteen bytes...");
        assert_eq!(
            &receive.open(&mut packet.clone()).unwrap().plaintext[BODY_HEADER..],
            b"sixteen bytes..."
        );
        assert_eq!(receive.open(&mut packet.clone()), Err(OpenError::Replayed));
    }

    #[test]
    fn concurrent_workers_never_share_a_counter() {
        let (send, _) = keys(Cipher::Aes256Gcm);
        let reserve = |count| {
            let ranges = (0..1000).map(|_| send.reserve(count).unwrap());
            ranges
                .flat_map(|first| first..first + count)
                .collect::<Vec<_>>()
        };
        let mut counters = std::thread::scope(|scope| {
            let workers = [1, 2, 3, 45].map(|count| scope.spawn(move || reserve(count)));
            workers.map(|worker| worker.join().unwrap()).concat()
        });
        counters.sort_unstable();
        assert!(counters.into_iter().eq(0..51_000));
    }

    #[test]
    fn slow_worker_opens_its_packets_exactly_once() {
        let (send, receive) = keys(Cipher::Aes256Gcm);
        let slow = seal(&send, b"sixteen bytes...");
        // Other workers get half a second ahead, at two million packets per second.
        send.reserve(1_000_000);
        assert!(receive.open(&mut seal(&send, b"sixteen bytes...")).is_ok());
        let mut forged = slow.clone();
        forged[HEADER] ^= 1;
        let mut buffer = [&forged[..], &slow, &slow].concat();
        let packets = (0..3).map(|at| at * slow.len()..(at + 1) * slow.len());
        assert_eq!(
            receive.open_all(&mut buffer, packets),
            [Err(OpenError::Forged), Ok(()), Err(OpenError::Replayed)]
        );
        assert_eq!(receive.open(&mut slow.clone()), Err(OpenError::Replayed));
    }

    #[test]
    #[should_panic(expected = "room for the tag")]
    fn no_plaintext_is_written_to_a_packet_that_cannot_be_sealed() {
        let (send, _) = keys(Cipher::Aes256Gcm);
        let header = BodyHeader::new(BodyKind::Packed, 1);
        send.seal(0, &header, &mut [0; HEADER + TAG - 1], |_| unreachable!());
    }

    #[test]
    fn exhausted_key_reserves_no_counters() {
        let (send, _) = keys(Cipher::Aes256Gcm);
        send.counter.store(MAX_PACKETS, Ordering::Relaxed);
        assert_eq!(send.reserve(1), None);
    }

    proptest! {
        #[test]
        fn body_round_trips_and_is_encrypted(
            body in prop::collection::vec(any::<u8>(), 16..2000), aes: bool,
        ) {
            let cipher = if aes { Cipher::Aes256Gcm } else { Cipher::ChaCha20Poly1305 };
            let (send, receive) = keys(cipher);
            let mut packet = seal(&send, &body);
            let mut parts: Vec<_> = body.windows(16).collect();
            parts.sort_unstable();
            prop_assert!(packet.windows(16).all(|seen| parts.binary_search(&seen).is_err()));
            prop_assert_eq!(&receive.open(&mut packet).unwrap().plaintext[BODY_HEADER..], &body[..]);
        }

        #[test]
        fn tampered_packets_are_rejected_without_advancing_the_window(
            body in prop::collection::vec(any::<u8>(), 16..200), at: prop::sample::Index, bit in 0..8,
        ) {
            let (send, receive) = keys(Cipher::Aes256Gcm);
            let packet = seal(&send, &body);
            let mut flipped = packet.clone();
            let at = at.index(packet.len());
            flipped[at] ^= 1u8 << bit;
            prop_assert!(receive.open(&mut flipped).is_err());
            for len in 0..packet.len() {
                prop_assert!(receive.open(&mut packet[..len].to_vec()).is_err());
            }
            prop_assert!(receive.open(&mut packet.clone()).is_ok());
        }
    }
}
