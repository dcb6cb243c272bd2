//! Reads DNS messages (RFC 1035, section 4.1) in a single pass.
//!
//! Containers and remote servers choose these bytes. Decoding a whole message expands all of its
//! compressed names, which takes time out of proportion to its size. The daemon needs no name
//! except that of the question, so it skips the others and never follows a compression pointer.

use std::net::IpAddr;

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;

/// Length of a message's header in bytes (RFC 1035, section 4.1.1).
pub const HEADER: usize = 12;

/// Offset of the first byte of flags in the header.
pub const FLAGS: usize = 2;
/// Offset of the byte whose low four bits are RCODE.
pub const RESPONSE_CODE: usize = 3;
/// Offset of QDCOUNT.
pub const QUESTION_COUNT: usize = 4;
/// Offset of ANCOUNT.
pub const ANSWER_COUNT: usize = 6;
/// Offset of NSCOUNT.
pub const AUTHORITY_COUNT: usize = 8;
/// Offset of ARCOUNT.
pub const ADDITIONAL_COUNT: usize = 10;

/// The QR bit of the byte at [`FLAGS`].
pub const RESPONSE: u8 = 0x80;
/// The TC bit of the byte at [`FLAGS`].
pub const TRUNCATED: u8 = 0x02;

/// The reserved Z bit of the byte at [`RESPONSE_CODE`], which marks the queries of `weave trace`.
pub const TRACED: u8 = 0x40;

/// Maximum lengths in bytes of a label, and of a name with its length bytes (section 2.3.4).
const MAX_LABEL_LEN: u8 = 63;
const MAX_NAME_LEN: usize = 255;

/// The lowest first byte of a compression pointer (section 4.1.4).
const POINTER: u8 = 0xc0;

/// Length in bytes of the type and the class that end a question.
pub const TYPE_AND_CLASS_LEN: usize = 4;

/// A resource record without its name (section 4.1.3).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Record<'a> {
    /// The TYPE field.
    pub kind: RecordType,
    /// The CLASS field, which is 1 for the Internet.
    pub class: u16,
    /// The TTL in seconds.
    pub ttl: u32,
    data: &'a [u8],
    /// The whole record. Its names may point to earlier parts of its message.
    pub encoded: &'a [u8],
}

impl<'a> Record<'a> {
    /// Takes a record from the start of `bytes`. Returns `None` if it is malformed.
    pub fn take(bytes: &mut &'a [u8]) -> Option<Self> {
        let start = *bytes;
        take_name(bytes)?;
        let kind = u16::from_be_bytes(take(bytes)?).into();
        let class = u16::from_be_bytes(take(bytes)?);
        let ttl = u32::from_be_bytes(take(bytes)?);
        let length = u16::from_be_bytes(take(bytes)?);
        let data = bytes.split_off(..usize::from(length))?;

        Some(Self {
            kind,
            class,
            ttl,
            data,
            encoded: &start[..start.len() - bytes.len()],
        })
    }

    /// Returns the address in an A or AAAA record.
    pub fn address(&self) -> Option<IpAddr> {
        match self.kind {
            RecordType::A => <[u8; 4]>::try_from(self.data).ok().map(IpAddr::from),
            RecordType::AAAA => <[u8; 16]>::try_from(self.data).ok().map(IpAddr::from),
            _ => None,
        }
    }
}

/// Returns the raw question section, if it holds exactly one valid, uncompressed question. A
/// compression pointer would change its meaning when the question is copied into another message.
pub fn question_of(message: &[u8]) -> Option<&[u8]> {
    let body = message.get(HEADER..)?;
    if count(message, QUESTION_COUNT) != 1 {
        return None;
    }

    let mut rest = body;
    if take_name(&mut rest)? == NameEnd::Pointer {
        return None;
    }
    body.get(..body.len() - rest.len() + TYPE_AND_CLASS_LEN)
}

/// Returns the records in the answer section of a response, or `None` if it is malformed.
pub fn answers(response: &[u8]) -> Option<Vec<Record<'_>>> {
    take_records(
        &mut after_question(response)?,
        count(response, ANSWER_COUNT),
    )
}

/// Like [`answers`], with the records in the authority section too.
pub fn records(response: &[u8]) -> Option<(Vec<Record<'_>>, Vec<Record<'_>>)> {
    let mut rest = after_question(response)?;
    let answers = take_records(&mut rest, count(response, ANSWER_COUNT))?;
    let authorities = take_records(&mut rest, count(response, AUTHORITY_COUNT))?;
    Some((answers, authorities))
}

/// Returns the response code in a complete header.
pub fn response_code(header: &[u8]) -> ResponseCode {
    ResponseCode::from_low(header[RESPONSE_CODE] & 0x0f)
}

/// Returns whether the TC (truncated) bit of a complete header is set.
pub(crate) fn is_truncated(header: &[u8]) -> bool {
    header[FLAGS] & TRUNCATED != 0
}

fn after_question(response: &[u8]) -> Option<&[u8]> {
    let rest = response.get(HEADER..)?;

    // A server that cannot parse a query omits the question from its response.
    if count(response, QUESTION_COUNT) == 0 {
        return Some(rest);
    }
    Some(&rest[question_of(response)?.len()..])
}

fn take_records<'a>(bytes: &mut &'a [u8], count: u16) -> Option<Vec<Record<'a>>> {
    (0..count).map(|_| Record::take(bytes)).collect()
}

/// The terminator of an encoded name: the root label or a compression pointer.
#[derive(Debug, PartialEq, Eq)]
enum NameEnd {
    Root,
    Pointer,
}

/// Skips the name at the start of `bytes`. Returns `None` if it is malformed.
fn take_name(bytes: &mut &[u8]) -> Option<NameEnd> {
    let available = bytes.len();
    while available - bytes.len() < MAX_NAME_LEN {
        match take(bytes)? {
            [0] => return Some(NameEnd::Root),
            [length @ 1..=MAX_LABEL_LEN] => bytes.split_off(..usize::from(length))?,
            [POINTER..=u8::MAX] => return take::<1>(bytes).map(|_| NameEnd::Pointer),
            _ => return None,
        };
    }
    None
}

fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    bytes.split_off(..N)?.try_into().ok()
}

fn count(header: &[u8], offset: usize) -> u16 {
    u16::from_be_bytes([header[offset], header[offset + 1]])
}

#[cfg(test)]
mod tests {
    use hickory_proto::op::{Message, Query};
    use hickory_proto::rr::rdata::CNAME;
    use hickory_proto::rr::{self, Name, RData};

    use super::*;

    /// Returns a response with an alias and two addresses. The library compresses its names.
    fn response() -> Vec<u8> {
        let name = |text| Name::from_ascii(text).unwrap();
        let (alias, target) = (name("www.example.org."), name("web.example.org."));

        let mut message = Message::query();
        message.add_query(Query::query(alias.clone(), RecordType::A));
        for (name, data) in [
            (alias, RData::CNAME(CNAME(target.clone()))),
            (target.clone(), RData::A("192.0.2.1".parse().unwrap())),
            (target, RData::AAAA("2001:db8::1".parse().unwrap())),
        ] {
            message.add_answer(rr::Record::from_rdata(name, 60, data));
        }
        message.to_vec().unwrap()
    }

    #[test]
    fn answers_are_read_unless_they_are_incomplete() {
        let response = response();
        let records = answers(&response).unwrap();
        let addresses: Vec<_> = records.iter().map(Record::address).collect();
        let expected = [None, "192.0.2.1".parse().ok(), "2001:db8::1".parse().ok()];
        assert_eq!(addresses, expected);
        assert!(records.iter().all(|record| record.ttl == 60));

        for length in 0..response.len() {
            assert_eq!(answers(&response[..length]), None, "{length}");
        }
    }

    #[test]
    fn pointers_are_not_followed() {
        let mut response = response();
        let first_answer = HEADER + question_of(&response).unwrap().len();

        // The name now points beyond the end of the message.
        response[first_answer..][..2].fill(0xff);
        assert_eq!(answers(&response).unwrap().len(), 3);
    }

    #[test]
    fn a_question_has_a_name_of_limited_length() {
        let has_question = |labels: &[u8]| {
            let mut message = vec![0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
            for &length in labels {
                message.push(length);
                message.extend(vec![b'a'; length.into()]);
            }
            message.extend([0, 0, 1, 0, 1]);
            question_of(&message) == Some(&message[HEADER..])
        };

        assert!(has_question(&[]));
        assert!(has_question(&[63, 63, 63, 61]));
        assert!(!has_question(&[63, 63, 63, 62]));
        assert!(!has_question(&[64]));
    }
}
