//! Fuzz targets for the datapath's decoders; see `tests/fuzz_corpus.rs`.

use super::probe_io;

/// Decodes a VXLAN probe.
pub fn vxlan_probe(bytes: &[u8]) {
    if let Some(message) = probe_io::Message::decode(bytes) {
        let again = probe_io::Message::decode(&message.encode());
        assert_eq!(again, Some(message));
    }
}
