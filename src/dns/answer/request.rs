//! Query parsing.
//!
//! The header and question are parsed first. The rest is only validated if this server answers the
//! query itself.

use hickory_proto::op::{Header, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::DNSClass;
use hickory_proto::serialize::binary::{BinDecodable, BinDecoder};

use crate::resolver::client::{HEADER, is_uncompressed};

/// A query with one question.
#[derive(Debug)]
pub(super) struct Request<'a> {
    /// The whole message.
    pub(super) bytes: &'a [u8],
    header: Header,
    pub(super) question: Query,
    /// The raw bytes of the question.
    pub(super) raw_question: &'a [u8],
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

impl<'a> Request<'a> {
    /// Parses a query up to the end of its question.
    pub(super) fn read(bytes: &'a [u8]) -> Result<Self, QueryError> {
        let mut decoder = BinDecoder::new(bytes);

        let Ok(header) = Header::read(&mut decoder) else {
            return Err(QueryError::NotAQuery);
        };
        // Responding to a response could start an endless exchange with another server.
        if header.metadata.message_type == MessageType::Response {
            return Err(QueryError::NotAQuery);
        }
        if header.metadata.op_code != OpCode::Query {
            return Err(QueryError::Refused(ResponseCode::NotImp));
        }
        if header.counts.queries != 1 {
            return Err(QueryError::Refused(ResponseCode::FormErr));
        }

        let Ok(question) = Query::read(&mut decoder) else {
            return Err(QueryError::Refused(ResponseCode::FormErr));
        };
        if question.query_class != DNSClass::IN {
            return Err(QueryError::Refused(ResponseCode::Refused));
        }

        Ok(Self {
            bytes,
            header,
            question,
            raw_question: &bytes[HEADER..decoder.index()],
        })
    }

    /// Validates the rest of the query, and returns its EDNS parameters.
    ///
    /// Compressed questions are rejected, because they cannot be copied into the response.
    pub(super) fn read_rest(&self) -> Result<Option<ClientEdns>, QueryError> {
        let malformed = QueryError::Refused(ResponseCode::FormErr);
        if !is_uncompressed(self.raw_question, &self.question.name) {
            return Err(malformed);
        }

        // A query that ends with its question needs no second parse.
        let counts = &self.header.counts;
        if counts.answers == 0 && counts.authorities == 0 && counts.additionals == 0 {
            return Ok(None);
        }

        let message = Message::from_vec(self.bytes).map_err(|_| malformed)?;
        Ok(message.edns.map(|edns| ClientEdns {
            max_payload: edns.max_payload(),
            version: edns.version(),
            dnssec_ok: edns.flags().dnssec_ok,
        }))
    }
}
