//! Reads the wire format of Protocol Buffers, as far as swarm's tasks use it.

const VARINT: u64 = 0;
const LENGTH_DELIMITED: u64 = 2;

/// A field of a message.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Field<'a> {
    /// The field's number.
    pub number: u64,
    /// The value of an integer, and otherwise the length of `bytes`.
    pub integer: u64,
    /// The value of a string or a message. Empty for an integer.
    pub bytes: &'a [u8],
}

impl<'a> Field<'a> {
    /// Takes a field from the start of `bytes`. Returns `None` if there is no valid one.
    pub(crate) fn take(bytes: &mut &'a [u8]) -> Option<Self> {
        let tag = take_varint(bytes)?;
        let integer = take_varint(bytes)?;
        let length = match tag & 7 {
            VARINT => 0,
            LENGTH_DELIMITED => usize::try_from(integer).ok()?,
            _ => return None,
        };
        Some(Self {
            number: tag >> 3,
            integer,
            bytes: bytes.split_off(..length)?,
        })
    }

    /// Returns the value of a string.
    pub(crate) fn text(self) -> String {
        String::from_utf8_lossy(self.bytes).into_owned()
    }
}

/// Returns the fields of a message that have this number.
pub(crate) fn fields(mut message: &[u8], number: u64) -> impl Iterator<Item = Field<'_>> {
    std::iter::from_fn(move || Field::take(&mut message)).filter(move |f| f.number == number)
}

/// Returns a field that is not repeated. An absent one is empty, or zero.
pub(crate) fn field(message: &[u8], number: u64) -> Field<'_> {
    fields(message, number).next().unwrap_or_default()
}

fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut value = 0;
    for shift in (0..u64::BITS).step_by(7) {
        let byte = *bytes.split_off_first()?;
        value |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}
