//! Fuzz targets for all code that parses network input.
//!
//! `fuzz/` runs the targets under libFuzzer. The tests below replay the corpus, which holds valid
//! inputs and inputs that libFuzzer found.
//!
//! Any peer, or any host that can reach one of our ports, can exercise this code. It must not
//! panic, hang or allocate much more memory than the size of the input, and `make fuzz` fails
//! if an input takes a second. Decoded values must survive an encoding round trip.

use std::io::IoSlice;
use std::time::Instant;

use rand::SeedableRng;
use rand_chacha::ChaCha20Rng;
use zeroize::Zeroizing;

use crate::common::types::PeerId;
use crate::datapath::probe_io;
use crate::dns::fuzz as dns;
use crate::ipam::paxos::PaxosRecord;
use crate::ipam::ring::PeerRingState;
use crate::ipam::wire as ipam;
use crate::linux::tap::{VNET_HEADER, VnetHeader};
use crate::mesh::fuzz as mesh;
use crate::network::fuzz as network;
use crate::tunnel::crypto::cipher::Cipher;
use crate::tunnel::crypto::handshake::{Identity, Message as TunnelMessage};
use crate::tunnel::crypto::key_rotation::PeerKeys;
use crate::tunnel::crypto::seal::ReceiveKey;
use crate::tunnel::packet::fragment::Reassembler;
use crate::tunnel::packet::frame::{Layout, complete_checksum, verify_checksum};
use crate::tunnel::packet::gro::{Coalescer, FrameSink};
use crate::tunnel::packet::gso::{MAX_HEADERS, Plan};
use crate::tunnel::packet::icmp;
use crate::tunnel::packet::wire::{BODY_HEADER, BodyHeader, BodyKind, Outer, Probe, Record};

/// A fuzz target. Accepts arbitrary bytes and panics if an invariant is violated.
pub type Target = fn(&[u8]);

/// All fuzz targets, each with the name of its corpus.
pub const TARGETS: [(&str, Target); 12] = [
    ("tunnel_datagram", tunnel_datagram),
    ("tunnel_bodies", tunnel_bodies),
    ("tunnel_frame", tunnel_frame),
    ("tunnel_fragments", tunnel_fragments),
    ("tunnel_handshake", tunnel_handshake),
    ("vxlan_probe", vxlan_probe),
    ("mesh_handshake", mesh::handshake),
    ("mesh_message", mesh::message),
    ("ipam_message", ipam_message),
    ("network_record", network::record),
    ("dns_message", dns::message),
    ("dns_record", dns::record),
];

/// Processes an untrusted tunnel datagram, up to the point where authentication fails.
pub fn tunnel_datagram(datagram: &[u8]) {
    match Outer::decode(datagram) {
        Some(Outer::Sealed(header)) => {
            assert!(datagram.starts_with(&header.encode()[..4]));
            let key = Zeroizing::new([7; 32]);
            let key = ReceiveKey::new(Cipher::Aes256Gcm, &key, PeerId::from_bytes([1; 16]), 1);
            assert!(key.open(&mut datagram.to_vec()).is_err());
        }
        Some(Outer::Relayed(header)) => assert!(datagram.starts_with(&header.encode())),
        None => {}
    }
}

/// Processes decrypted tunnel bodies. Each body in the input has a two-byte length prefix.
pub fn tunnel_bodies(bytes: &[u8]) {
    let mut sink = Sink::default();
    let mut coalescer = Coalescer::new();
    let mut rest = bytes;
    let mut counter = 0;

    while let Some(body) = take_prefixed(&mut rest) {
        counter += 1;
        let Some(header) = BodyHeader::decode(body) else {
            continue;
        };
        assert_eq!(header.encode(), body[..BODY_HEADER]);

        let payload = &body[BODY_HEADER..];
        match header.kind {
            BodyKind::Probe | BodyKind::ProbeReply => {
                if let Some(probe) = Probe::decode(payload) {
                    assert_eq!(Probe::decode(&probe.encode()), Some(probe));
                }
            }
            // Fragments have a target of their own.
            BodyKind::Fragment => {}
            _ => coalescer.push(1, counter, &header, payload, &mut sink),
        }

        if let Some((record, frame, _)) = Record::split(payload) {
            assert_eq!(usize::from(record.len), frame.len());
        }
    }

    // The output is no larger than the input plus one set of headers per frame.
    coalescer.flush(&mut sink);
    assert!(sink.bytes <= bytes.len() + sink.frames * (MAX_HEADERS + VNET_HEADER));
}

/// Parses and splits a frame with a virtio-net header, as received from a container or a peer.
///
/// The input is the header, the capacity of a datagram in two bytes, and the frame.
pub fn tunnel_frame(bytes: &[u8]) {
    let Some((vnet, rest)) = bytes.split_first_chunk() else {
        return;
    };
    let Some((&[high, low], frame)) = rest.split_first_chunk() else {
        return;
    };
    let Some(vnet) = VnetHeader::decode(vnet) else {
        return;
    };
    let capacity = usize::from(u16::from_be_bytes([high, low]));

    // Where a result is discarded, the call only has to return without a panic.
    if let Some(layout) = Layout::parse(frame) {
        assert!(layout.l3 <= layout.l4 && layout.l4 <= frame.len());
        let _ = (layout.payload(frame), layout.end(frame));
        let _ = verify_checksum(frame, &layout);
    }

    let start = usize::from(vnet.csum_start);
    complete_checksum(&mut frame.to_vec(), start, vnet.csum_offset.into());
    let _ = icmp::packet_too_big(frame, icmp::inner_mtu(capacity, frame));

    split_frame(frame, &vnet, capacity);
}

/// Splits a super-frame, and checks that its chunks fit in `capacity`.
fn split_frame(frame: &[u8], vnet: &VnetHeader, capacity: usize) {
    let plan = Plan::new(frame, vnet, capacity);
    let (Plan::Chunks(chunks) | Plan::DatagramsTooLarge(chunks)) = plan else {
        return;
    };

    // Limit the count: splitting 64 KiB into one-byte chunks would take a second per input.
    let count = chunks.count().min(200);
    let mut out = vec![0; frame.len()];
    let mut total_len = 0;
    for index in 0..count {
        let len = chunks.len(index);
        assert!(len <= capacity || matches!(plan, Plan::DatagramsTooLarge(_)));

        let _ = chunks.header(index, 1);
        chunks.write_frame(frame, index, &mut out[..len]);
        total_len += len;
    }
    assert!(total_len >= count);
}

/// Reassembles fragments. Each is encoded as index, count, two-byte length and payload.
pub fn tunnel_fragments(bytes: &[u8]) {
    let mut reassembler = Reassembler::default();
    let mut rest = bytes;
    let mut counter = 0u64;

    while let Some((&[index, count], after)) = rest.split_first_chunk() {
        rest = after;
        let Some(piece) = take_prefixed(&mut rest) else {
            break;
        };

        // The input also decides whether the packet counter advances, so that counters can repeat.
        counter += u64::from(count & 1);
        let name = (1, counter.wrapping_sub(index.into()));
        if let Some(frame) = reassembler.push(name, index, count, piece) {
            assert!(frame.len() <= bytes.len());
        }
    }
}

/// Processes a tunnel handshake message.
pub fn tunnel_handshake(bytes: &[u8]) {
    // The key exchange below is slow, and would begin by rejecting such an input too.
    let Ok(message) = TunnelMessage::decode(bytes) else {
        return;
    };
    let again = TunnelMessage::decode(&message.encode());
    assert_eq!(again.ok(), Some(message));

    let identity = Identity {
        static_key: Zeroizing::new([5; 32]),
        peer: PeerId::from_bytes([2; 16]),
        cipher: Cipher::Aes256Gcm,
    };
    let mut sessions = PeerKeys::new(identity, ChaCha20Rng::seed_from_u64(1));
    let now = Instant::now();
    let peer = PeerId::from_bytes([3; 16]);
    sessions.want(peer, now);

    // The handshake must fail, because no key in the input matches the peer ID.
    let _ = sessions.handle_message(peer, bytes, now);
    assert!(sessions.established_at(peer).is_none());
}

/// Decodes a VXLAN probe.
pub fn vxlan_probe(bytes: &[u8]) {
    if let Some(message) = probe_io::Message::decode(bytes) {
        let again = probe_io::Message::decode(&message.encode());
        assert_eq!(again, Some(message));
    }
}

/// Decodes IPAM messages and records.
pub fn ipam_message(bytes: &[u8]) {
    if let Some(message) = ipam::decode::<ipam::Envelope>(bytes) {
        let again = ipam::decode::<ipam::Envelope>(&ipam::encode(&message));
        assert_eq!(again, Some(message));
    }
    let _ = ipam::decode::<PaxosRecord>(bytes);
    let _ = ipam::decode::<PeerRingState>(bytes).map(|state| state.is_valid());
}

/// Takes a two-byte length and that many bytes from `input`, or as many as are left.
fn take_prefixed<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let whole: &'a [u8] = input;
    let (len, rest) = whole.split_first_chunk::<2>()?;
    let len = usize::from(u16::from_be_bytes(*len)).min(rest.len());

    let (taken, rest) = rest.split_at(len);
    *input = rest;
    Some(taken)
}

#[derive(Default)]
struct Sink {
    frames: usize,
    bytes: usize,
}

impl FrameSink for Sink {
    fn supports_udp_gso(&self) -> bool {
        true
    }

    fn deliver(&mut self, _vni: u32, pieces: &[IoSlice<'_>]) {
        self.frames += 1;
        self.bytes += pieces.iter().map(|piece| piece.len()).sum::<usize>();
    }

    fn malformed(&mut self) {}
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;
    use std::time::Duration;

    use nix::time::ClockId;
    use rand::RngExt;

    use super::*;

    /// The CPU time that one mutated input may take in an optimised build.
    const MAX_CPU_TIME: Duration = Duration::from_millis(100);

    fn cpu_time() -> Duration {
        ClockId::CLOCK_THREAD_CPUTIME_ID.now().unwrap().into()
    }

    fn corpus(name: &str) -> Vec<Vec<u8>> {
        let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/corpus");
        let entries = fs::read_dir(directory.join(name)).unwrap();
        let mut paths: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
        paths.sort();
        paths.iter().map(|path| fs::read(path).unwrap()).collect()
    }

    #[test]
    fn corpus_inputs_pass() {
        for (name, target) in TARGETS {
            let inputs = corpus(name);
            assert!(!inputs.is_empty(), "{name} has no corpus");
            for input in inputs {
                target(&input);
            }
        }
    }

    /// Runs each target on mutated inputs for `FUZZ_SECONDS` (default 10).
    ///
    /// Run with `cargo test --release --lib fuzz -- --ignored --nocapture`. The seed is printed,
    /// and can be set with `FUZZ_SEED`.
    #[test]
    #[ignore = "runs for FUZZ_SECONDS per target"]
    fn manual_mutated_inputs_pass() {
        let setting = |name: &str, default: u64| {
            std::env::var(name).map_or(default, |text| text.parse().unwrap())
        };
        let seconds = setting("FUZZ_SECONDS", 10);
        let seed = setting("FUZZ_SEED", rand::random());
        println!("FUZZ_SEED={seed}");
        for (name, target) in TARGETS {
            let mut rng = ChaCha20Rng::seed_from_u64(seed);
            let mut inputs = corpus(name);
            let begun = Instant::now();
            let mut runs = 0u64;
            while begun.elapsed() < Duration::from_secs(seconds) {
                for _ in 0..256 {
                    let at = rng.random_range(0..inputs.len());
                    let other = rng.random_range(0..inputs.len());
                    let input = mutated(&inputs[at], &inputs[other], &mut rng);
                    let before = cpu_time();
                    target(&input);
                    assert!(cpu_time() - before < MAX_CPU_TIME, "{name}: {input:?}");
                    runs += 1;
                    // Keep a few mutated inputs, so that mutations accumulate.
                    if rng.random_range(0..64) == 0 && input.len() < 4096 {
                        if inputs.len() < 256 {
                            inputs.push(input);
                        } else {
                            inputs[at] = input;
                        }
                    }
                }
            }
            println!("{name}: {runs} executions");
        }
    }

    fn mutated(input: &[u8], other: &[u8], rng: &mut ChaCha20Rng) -> Vec<u8> {
        let mut mutated = input.to_vec();
        for _ in 0..rng.random_range(1..6) {
            let len = mutated.len();
            let at = rng.random_range(0..=len);
            match rng.random_range(0..7) {
                0 if at < len => mutated[at] ^= 1 << rng.random_range(0..8),
                1 if at < len => mutated[at] = rng.random(),
                2 if at < len => mutated[at] = [0, 1, 0x7f, 0x80, 0xff][rng.random_range(0..5)],
                3 => mutated.truncate(at),
                4 => mutated.insert(at, rng.random()),
                5 => {
                    let from = rng.random_range(0..=other.len());
                    let to = rng.random_range(from..=other.len());
                    mutated.splice(at..at, other[from..to].iter().copied());
                }
                _ if at < len => {
                    mutated.remove(at);
                }
                _ => {}
            }
        }
        mutated
    }
}
