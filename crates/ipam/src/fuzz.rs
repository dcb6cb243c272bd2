//! Fuzz targets for IPAM's decoders; see `tests/fuzz_corpus.rs`.

use super::paxos::PaxosRecord;
use super::wire;

/// Decodes IPAM messages and records.
pub fn message(bytes: &[u8]) {
    if let Some(message) = wire::decode::<wire::Envelope>(bytes) {
        let again = wire::decode::<wire::Envelope>(&wire::encode(&message));
        assert_eq!(again, Some(message));
    }
    let _ = wire::decode::<PaxosRecord>(bytes);
    let _ = wire::decode_ring_state(bytes).map(|state| state.is_valid());
}
