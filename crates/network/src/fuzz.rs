//! Fuzz targets for this crate's decoders; see `tests/fuzz_corpus.rs`.

use super::record::{EndpointRecord, LearnedRecord, Record, SegmentRecord};

/// Decodes `bytes` as each kind of network record and checks that it round-trips.
pub fn record(bytes: &[u8]) {
    if let Ok(record) = SegmentRecord::decode(bytes) {
        assert_eq!(SegmentRecord::decode(&record.encode()), Ok(record));
    }
    if let Ok(record) = LearnedRecord::decode(bytes) {
        assert_eq!(LearnedRecord::decode(&record.encode()), Ok(record));
    }
    if let Some(record) = EndpointRecord::decode(bytes) {
        assert_eq!(EndpointRecord::decode(&record.encode()), Some(record));
    }
}
