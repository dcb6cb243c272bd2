//! Query parsing, which needs no lock.
//!
//! Only the header, the question and one OPT record are read, so the work for a query is small
//! whatever it contains. The library sees just the header and a question that has been validated.

use hickory_proto::op::{Header, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{DNSClass, RecordType};
use hickory_proto::serialize::binary::BinDecodable;
use weave_resolver::message::{HEADER, Record, question_of};

/// Maximum size of a query in bytes, over UDP and TCP. The longest question with an OPT record and
/// padding takes 384 (RFC 8467, section 4.1), and Docker reads only 512 over UDP.
pub(crate) const MAX_QUERY_SIZE: usize = 1024;

/// The DO bit in the flags of an OPT record (RFC 3225, section 3).
pub(super) const DNSSEC_OK: u16 = 0x8000;

const MALFORMED: QueryError = QueryError::Refused(ResponseCode::FormErr);

/// A message from a client, and the query in it.
#[derive(Debug)]
pub(crate) struct Parsed<'a> {
    pub(crate) bytes: &'a [u8],
    pub(super) request: Result<Request<'a>, QueryError>,
}

/// A query with one question.
#[derive(Debug)]
pub(super) struct Request<'a> {
    /// The whole message.
    pub(super) bytes: &'a [u8],
    pub(super) question: Query,
    /// The raw bytes of the question.
    pub(super) raw_question: &'a [u8],
    /// The client's EDNS parameters, or an error if the query has any other record. Such a query
    /// can still be passed on.
    pub(super) edns: Result<Option<ClientEdns>, QueryError>,
}

/// Why a query was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum QueryError {
    /// The message is not a query and gets no response.
    NotAQuery,
    /// The query is answered with this error code.
    Refused(ResponseCode),
}

/// The client's EDNS parameters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ClientEdns {
    pub(super) max_payload: u16,
    pub(super) version: u8,
    pub(super) dnssec_ok: bool,
}

impl<'a> Parsed<'a> {
    /// Parses a message.
    pub(crate) fn new(bytes: &'a [u8]) -> Self {
        Self {
            bytes,
            request: Request::read(bytes),
        }
    }
}

impl<'a> Request<'a> {
    fn read(bytes: &'a [u8]) -> Result<Self, QueryError> {
        let Some(Ok(header)) = bytes.get(..HEADER).map(Header::from_bytes) else {
            return Err(QueryError::NotAQuery);
        };
        // Responding to a response could start an endless exchange with another server.
        if header.metadata.message_type == MessageType::Response {
            return Err(QueryError::NotAQuery);
        }
        if header.metadata.op_code != OpCode::Query {
            return Err(QueryError::Refused(ResponseCode::NotImp));
        }
        if bytes.len() > MAX_QUERY_SIZE {
            return Err(MALFORMED);
        }

        let raw_question = question_of(bytes).ok_or(MALFORMED)?;
        let question = Query::from_bytes(raw_question).map_err(|_| MALFORMED)?;
        if question.query_class != DNSClass::IN {
            return Err(QueryError::Refused(ResponseCode::Refused));
        }

        let counts = &header.counts;
        let edns = match (counts.answers, counts.authorities, counts.additionals) {
            (0, 0, 0) => Ok(None),
            (0, 0, 1) => ClientEdns::read(&bytes[HEADER + raw_question.len()..]).map(Some),
            _ => Err(MALFORMED),
        };
        Ok(Self {
            bytes,
            question,
            raw_question,
            edns,
        })
    }
}

impl ClientEdns {
    /// Reads an OPT record without its options (RFC 6891, section 6.1.2).
    fn read(mut bytes: &[u8]) -> Result<Self, QueryError> {
        let record = Record::take(&mut bytes).ok_or(MALFORMED)?;
        if record.kind != RecordType::OPT {
            return Err(MALFORMED);
        }

        let [_extended_code, version, flags @ ..] = record.ttl.to_be_bytes();
        Ok(Self {
            max_payload: record.class,
            version,
            dnssec_ok: u16::from_be_bytes(flags) & DNSSEC_OK != 0,
        })
    }
}
