//! Text as people write it.

use std::borrow::Cow;

/// Decodes a text file as UTF-8, or as UTF-16 if its byte order mark says so. The mark is removed,
/// and invalid bytes, such as those of a comment in Latin-1, become U+FFFD.
pub fn decode(bytes: &[u8]) -> Cow<'_, str> {
    encoding_rs::UTF_8.decode(bytes).0
}
