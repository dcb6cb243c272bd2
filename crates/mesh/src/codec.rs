//! The encoding of record values: one byte with the format version, followed by postcard.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use thiserror::Error;

/// An error decoding a record value. Callers skip the record and continue.
#[derive(Debug, Error, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum FormatError {
    /// The format version is unknown, presumably because a newer daemon wrote the value.
    #[error("unsupported record format {got:?}, expected {expected}")]
    Unknown {
        /// The supported format version.
        expected: u8,
        /// The received format version, or `None` if the value was empty.
        got: Option<u8>,
    },
    /// The value is not valid for its format version.
    #[error("malformed value: {0}")]
    Malformed(postcard::Error),
}

/// Encodes a value with the given format version.
pub fn encode<T: Serialize + ?Sized>(format: u8, value: &T) -> Bytes {
    let encoded = postcard::to_extend(value, vec![format]);
    // Postcard fails only on sequences of unknown length, which no record contains, and on full
    // buffers, which cannot happen with a `Vec`.
    encoded.expect("records are always encodable").into()
}

/// Decodes a value with the given format version.
///
/// # Errors
///
/// Fails if the value has a different format version or is malformed.
pub fn decode<'a, T: Deserialize<'a>>(format: u8, value: &'a [u8]) -> Result<T, FormatError> {
    postcard::from_bytes(payload(format, value)?).map_err(FormatError::Malformed)
}

/// Like [`decode`], for a value to which a later version has appended the fields of `U`. Those are
/// `None` in the value of an earlier version.
///
/// # Errors
///
/// Fails if the value has a different format version or its first part is malformed.
pub fn decode_extended<'a, T: Deserialize<'a>, U: Deserialize<'a>>(
    format: u8,
    value: &'a [u8],
) -> Result<(T, Option<U>), FormatError> {
    let taken = postcard::take_from_bytes(payload(format, value)?);
    let (first, rest) = taken.map_err(FormatError::Malformed)?;
    Ok((first, postcard::from_bytes(rest).ok()))
}

fn payload(format: u8, value: &[u8]) -> Result<&[u8], FormatError> {
    match value.split_first() {
        Some((got, rest)) if *got == format => Ok(rest),
        other => Err(FormatError::Unknown {
            expected: format,
            got: other.map(|(got, _)| *got),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_formats_are_distinguished_from_malformed_values() {
        let value = encode(1, "text");
        assert_eq!(decode::<String>(1, &value).as_deref(), Ok("text"));
        let unknown = |expected, got| Err(FormatError::Unknown { expected, got });
        assert_eq!(decode::<String>(2, &value), unknown(2, Some(1)));
        assert_eq!(decode::<String>(2, &[]), unknown(2, None));
        let cut = decode::<String>(1, &value[..3]);
        assert!(matches!(cut, Err(FormatError::Malformed(_))), "{cut:?}");
    }
}
