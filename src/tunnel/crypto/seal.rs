//! Authenticated encryption (sealing) and decryption (opening) of packets with session keys.
//!
//! The packet counter is the nonce, so a counter must never be used twice with the same key. All
//! workers share a key's counter, and reserve ranges of it atomically.

use std::fmt;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};
use thiserror::Error;

use super::cipher::{Cipher, CipherKey, RawKey};
use super::replay::{Accepted, ReplayWindow};
use crate::common::types::PeerId;
use crate::tunnel::packet::wire::{
    BODY_HEADER, BodyHeader, BodyKind, HEADER, Header, OVERHEAD, Outer, Probe, RELAY_HEADER,
    RelayHeader, TAG,
};

/// Maximum number of packets sealed with one key.
///
/// 2^34 packets of 1.4 kB are 2^41 AES blocks, well below the roughly 2^64 blocks needed to
/// distinguish the cipher from random. At ten million packets per second the limit lasts half an
/// hour. Active keys are rotated every two minutes, or at half this limit if that comes first.
pub const MAX_PACKETS: u64 = 1 << 34;

/// Error returned by [`ReceiveKey::open`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum OpenError {
    /// The packet is a duplicate or is older than the replay window.
    #[error("packet is a duplicate or outside the replay window")]
    Replayed,
    /// The packet was modified or was not sealed with this key.
    #[error("packet authentication failed")]
    Forged,
}

/// Key and packet counter for traffic to a peer.
pub struct SendKey {
    key: CipherKey,
    receiver: u32,
    counter: AtomicU64,
    /// Number of counters used for probes and probe replies.
    probes: AtomicU64,
    cipher: Cipher,
}

impl SendKey {
    /// Creates a key with its counter at zero. `receiver` is the index that the peer assigned.
    pub fn new(cipher: Cipher, key: &RawKey, receiver: u32) -> Self {
        Self {
            key: CipherKey::new(cipher, key),
            receiver,
            counter: AtomicU64::new(0),
            probes: AtomicU64::new(0),
            cipher,
        }
    }

    /// Returns the key's cipher.
    pub fn cipher(&self) -> Cipher {
        self.cipher
    }

    /// Returns the number of counters reserved so far.
    pub fn used(&self) -> u64 {
        self.counter.load(Ordering::Relaxed)
    }

    /// Returns `true` if the key has sealed container traffic, as opposed to only probes.
    pub fn carried_frames(&self) -> bool {
        self.used() > self.probes.load(Ordering::Relaxed)
    }

    /// Reserves a counter for a probe or probe reply. Returns `None` if the key is exhausted.
    pub fn reserve_probe(&self) -> Option<u64> {
        self.probes.fetch_add(1, Ordering::Relaxed);
        self.reserve(1)
    }

    /// Reserves `packets` consecutive counters and returns the first, or `None` if the key is
    /// exhausted.
    pub fn reserve(&self, packets: u64) -> Option<u64> {
        // The counter may overshoot the limit, but it cannot get anywhere near `u64::MAX`.
        let first = self.counter.fetch_add(packets, Ordering::Relaxed);
        (first < MAX_PACKETS).then_some(first)
    }

    /// Encrypts a packet in place. `packet` must have room for the header before the plaintext and
    /// for the tag after it.
    pub fn seal(&self, counter: u64, packet: &mut [u8]) {
        let header = Header {
            receiver: self.receiver,
            counter,
        }
        .encode();
        let Some((head, rest)) = packet.split_first_chunk_mut::<HEADER>() else {
            return;
        };
        let Some((body, tail)) = rest.split_last_chunk_mut::<TAG>() else {
            return;
        };
        *head = header;
        self.key.seal(nonce(counter), &header, body, tail);
    }

    /// Builds a sealed probe or probe reply, padded to at least `size` bytes. Returns `None` if the
    /// key is exhausted.
    pub fn seal_probe(
        &self,
        relay: Option<RelayHeader>,
        kind: BodyKind,
        probe: &Probe,
        size: usize,
    ) -> Option<Vec<u8>> {
        let prefix = relay.map_or(0, |_| RELAY_HEADER);
        let len = size.max(prefix + OVERHEAD + Probe::LEN);
        let mut packet = vec![0; len];
        if let Some(relay) = relay {
            packet[..prefix].copy_from_slice(&relay.encode());
        }
        let inside = &mut packet[prefix + HEADER..];
        inside[..BODY_HEADER].copy_from_slice(&BodyHeader::new(kind, 0).encode());
        inside[BODY_HEADER..BODY_HEADER + Probe::LEN].copy_from_slice(&probe.encode());
        self.seal(self.reserve_probe()?, &mut packet[prefix..]);
        Some(packet)
    }
}

impl fmt::Debug for SendKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SendKey({}, {:08x})", self.cipher, self.receiver)
    }
}

/// Key and replay window for traffic from a peer.
pub struct ReceiveKey {
    key: CipherKey,
    peer: PeerId,
    index: u32,
    used: AtomicBool,
    window: Mutex<ReplayWindow>,
}

impl ReceiveKey {
    /// Creates a key with an empty replay window.
    pub fn new(cipher: Cipher, key: &RawKey, peer: PeerId, index: u32) -> Self {
        Self {
            key: CipherKey::new(cipher, key),
            peer,
            index,
            used: AtomicBool::new(false),
            window: Mutex::new(ReplayWindow::new()),
        }
    }

    /// Returns the peer that sends with this key.
    pub fn peer(&self) -> PeerId {
        self.peer
    }

    /// Returns the receiver index that identifies this key in packets.
    pub fn index(&self) -> u32 {
        self.index
    }

    /// Marks the key as used. Returns `true` on the first call only.
    pub fn first_use(&self) -> bool {
        !self.used.load(Ordering::Relaxed) && !self.used.swap(true, Ordering::Relaxed)
    }

    /// Returns the highest accepted counter plus one, or zero if no packet has been accepted.
    pub fn opened(&self) -> u64 {
        self.lock().next()
    }

    /// Decrypts a packet in place. Returns the plaintext and whether the packet has the highest
    /// counter so far.
    ///
    /// # Errors
    /// Fails if the packet is replayed or not authentic. The replay window is then unchanged, but
    /// the contents of `packet` are unspecified.
    pub fn open<'a>(&self, packet: &'a mut [u8]) -> Result<(&'a mut [u8], bool), OpenError> {
        if !self.lock().is_new(counter(packet)?) {
            return Err(OpenError::Replayed);
        }
        let (counter, body) = self.decrypt(packet)?;
        Ok((body, accept(&mut self.lock(), counter)?))
    }

    /// Like [`open`](Self::open) for several packets, given as ranges of `buffer`. Returns one
    /// result per packet. Workers contend for the replay window only once per call.
    pub fn open_all(
        &self,
        buffer: &mut [u8],
        packets: impl Iterator<Item = Range<usize>>,
    ) -> Vec<Result<(), OpenError>> {
        let decrypt = |range: Range<usize>| Ok(self.decrypt(&mut buffer[range])?.0);
        let counters: Vec<Result<u64, OpenError>> = packets.map(decrypt).collect();
        let mut window = self.lock();
        let check = |counter: Result<u64, OpenError>| accept(&mut window, counter?).map(drop);
        counters.into_iter().map(check).collect()
    }

    /// Authenticates and decrypts a packet without checking for replays.
    fn decrypt<'a>(&self, packet: &'a mut [u8]) -> Result<(u64, &'a mut [u8]), OpenError> {
        let counter = counter(packet)?;
        let (header, sealed) = packet.split_at_mut(HEADER);
        let body = self.key.open(nonce(counter), header, sealed);
        Ok((counter, body.ok_or(OpenError::Forged)?))
    }

    fn lock(&self) -> MutexGuard<'_, ReplayWindow> {
        self.window.lock()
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
        let mut packet = vec![0; HEADER];
        packet.extend(body);
        packet.resize(packet.len() + TAG, 0);
        key.seal(key.reserve(1).unwrap(), &mut packet);
        packet
    }

    #[test]
    fn replayed_packet_is_rejected() {
        let (send, receive) = keys(Cipher::Aes256Gcm);
        let packet = seal(&send, b"sixteen bytes...");
        assert_eq!(
            receive.open(&mut packet.clone()).unwrap().0,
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
            prop_assert!(!packet.windows(16).any(|seen| body.windows(16).any(|part| part == seen)));
            prop_assert_eq!(&receive.open(&mut packet).unwrap().0[..], &body[..]);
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
