//! Response encoding (RFC 1035, section 4).
//!
//! Responses are appended to a shared buffer, so encoding does not allocate.

use std::net::IpAddr;

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use weave_common::types::DnsName;
use weave_resolver::message::{
    ADDITIONAL_COUNT, ANSWER_COUNT, AUTHORITY_COUNT, FLAGS, HEADER, QUESTION_COUNT, RESPONSE,
    RESPONSE_CODE, Record, TRUNCATED, question_of,
};

use super::request::{ClientEdns, DNSSEC_OK, Request};

/// The Internet class.
const CLASS_IN: u16 = 1;

/// A compression pointer to the question's name, which directly follows the header.
const QUESTION_POINTER: [u8; 2] = [0xc0, HEADER as u8];

/// Flags in the third byte of the header.
const OPCODE_MASK: u8 = 0x78;
const AUTHORITATIVE: u8 = 0x04;
const RECURSION_DESIRED: u8 = 0x01;

/// A flag in the fourth byte of the header.
const RECURSION_AVAILABLE: u8 = 0x80;

/// Size in bytes of an OPT record without options (RFC 6891, section 6.1.2).
const EDNS_SIZE: usize = 11;

/// The RDATA of an answer record.
#[derive(Debug, Clone, Copy)]
pub(super) enum Data<'a> {
    Address(IpAddr),
    Name(&'a DnsName),
}

/// A response under construction.
pub(super) struct Reply<'a> {
    out: &'a mut Vec<u8>,
    /// The offset of the header in `out`.
    start: usize,
    /// The offset that answers must not extend beyond.
    end: usize,
    answers: u16,
    edns: Option<ClientEdns>,
}

impl<'a> Reply<'a> {
    /// Starts a response at the end of `out`, copying the request's question verbatim.
    ///
    /// The response will not exceed `limit` bytes, including the OPT record if `edns` is set.
    pub(super) fn begin(
        out: &'a mut Vec<u8>,
        request: &Request<'_>,
        limit: u16,
        edns: Option<ClientEdns>,
    ) -> Self {
        let start = out.len();
        let query = request.bytes;

        let flags = RESPONSE | AUTHORITATIVE | (query[FLAGS] & RECURSION_DESIRED);
        out.extend_from_slice(&query[..FLAGS]);
        out.extend_from_slice(&[flags, RECURSION_AVAILABLE]);
        // There is one question. `finish` fills in the other counts.
        out.extend_from_slice(&[0, 1, 0, 0, 0, 0, 0, 0]);
        out.extend_from_slice(request.raw_question);

        let reserved = if edns.is_some() { EDNS_SIZE } else { 0 };
        Self {
            out,
            start,
            end: start + usize::from(limit) - reserved,
            answers: 0,
            edns,
        }
    }

    /// Appends answer records for the question's name. Stops and returns `false` at the first one
    /// that does not fit.
    pub(super) fn push_all<'d>(
        &mut self,
        ttl: u32,
        records: impl Iterator<Item = Data<'d>>,
    ) -> bool {
        for data in records {
            let length_before = self.out.len();
            self.put_answer(ttl, data);
            if self.out.len() > self.end {
                self.out.truncate(length_before);
                return false;
            }
            self.answers += 1;
        }
        true
    }

    /// Like [`push_all`](Self::push_all), with the answers of another response to the question.
    pub(super) fn copy_answers(&mut self, records: &[Record<'_>]) -> bool {
        self.answers = self.copy(records);
        usize::from(self.answers) == records.len()
    }

    /// Appends as many of that response's authority records as fit. All answers must precede them.
    pub(super) fn copy_authorities(&mut self, records: &[Record<'_>]) {
        let count = self.copy(records);
        set_count(&mut self.out[self.start..], AUTHORITY_COUNT, count);
    }

    /// Clears the AA bit.
    pub(super) fn clear_authoritative(&mut self) {
        self.out[self.start + FLAGS] &= !AUTHORITATIVE;
    }

    /// Sets the TC bit, which makes the client retry over TCP.
    pub(super) fn set_truncated(&mut self) {
        self.out[self.start + FLAGS] |= TRUNCATED;
    }

    /// Sets the response code. If the client uses EDNS, appends an OPT record that advertises
    /// `our_payload`.
    pub(super) fn finish(mut self, code: ResponseCode, our_payload: u16) {
        let header = &mut self.out[self.start..];
        header[RESPONSE_CODE] |= code.low();
        set_count(header, ANSWER_COUNT, self.answers);

        let Some(edns) = self.edns else {
            return;
        };
        set_count(header, ADDITIONAL_COUNT, 1);

        // An OPT record belongs to the root name, and reuses the class and TTL fields.
        self.out.push(0);
        self.put_u16(u16::from(RecordType::OPT));
        self.put_u16(our_payload);
        self.out.push(code.high());
        self.out.push(0); // version
        self.put_u16(if edns.dnssec_ok { DNSSEC_OK } else { 0 });
        self.put_u16(0); // length of the options
    }

    /// Appends records until one does not fit, and returns their number.
    fn copy(&mut self, records: &[Record<'_>]) -> u16 {
        let mut count = 0;
        for record in records {
            if self.out.len() + record.encoded.len() > self.end {
                break;
            }
            self.out.extend_from_slice(record.encoded);
            count += 1;
        }
        count
    }

    fn put_answer(&mut self, ttl: u32, data: Data<'_>) {
        let (record_type, length) = match data {
            Data::Address(IpAddr::V4(_)) => (RecordType::A, 4),
            Data::Address(IpAddr::V6(_)) => (RecordType::AAAA, 16),
            // Each dot becomes a length byte. The first label and the root label add one each.
            Data::Name(name) => (RecordType::PTR, name.as_str().len() + 2),
        };

        self.out.extend_from_slice(&QUESTION_POINTER);
        self.put_u16(u16::from(record_type));
        self.put_u16(CLASS_IN);
        self.out.extend_from_slice(&ttl.to_be_bytes());
        // Names have at most 253 characters.
        self.put_u16(length as u16);

        match data {
            Data::Address(IpAddr::V4(address)) => self.out.extend_from_slice(&address.octets()),
            Data::Address(IpAddr::V6(address)) => self.out.extend_from_slice(&address.octets()),
            Data::Name(name) => self.put_name(name),
        }
    }

    fn put_name(&mut self, name: &DnsName) {
        for label in name.labels() {
            // Labels have at most 63 characters.
            self.out.push(label.len() as u8);
            self.out.extend_from_slice(label.as_bytes());
        }
        self.out.push(0);
    }

    fn put_u16(&mut self, number: u16) {
        self.out.extend_from_slice(&number.to_be_bytes());
    }
}

/// Builds an error response. Only the query's header needs to be valid.
pub(crate) fn error_reply(query: &[u8], code: ResponseCode) -> Vec<u8> {
    let mut reply = vec![0; HEADER];
    reply[..FLAGS].copy_from_slice(&query[..FLAGS]);
    reply[FLAGS] = RESPONSE | (query[FLAGS] & (OPCODE_MASK | RECURSION_DESIRED));
    reply[RESPONSE_CODE] = RECURSION_AVAILABLE | code.low();

    if let Some(question) = question_of(query) {
        set_count(&mut reply, QUESTION_COUNT, 1);
        reply.extend_from_slice(question);
    }
    reply
}

fn set_count(header: &mut [u8], offset: usize, count: u16) {
    header[offset..offset + 2].copy_from_slice(&count.to_be_bytes());
}
