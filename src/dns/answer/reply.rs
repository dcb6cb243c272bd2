//! Response encoding (RFC 1035, section 4).
//!
//! Responses are appended to a shared buffer, so encoding does not allocate.

use std::net::IpAddr;

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;

use super::request::ClientEdns;
use crate::common::types::DnsName;
use crate::resolver::client::{HEADER, question_of};

/// The Internet class.
const CLASS_IN: u16 = 1;

/// A compression pointer to the question's name, which directly follows the header.
const QUESTION_POINTER: [u8; 2] = [0xc0, HEADER as u8];

/// Flags in the third byte of the header.
const RESPONSE: u8 = 0x80;
const AUTHORITATIVE: u8 = 0x04;
const TRUNCATED: u8 = 0x02;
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
    start: usize,
    end: usize,
    answers: u16,
}

impl<'a> Reply<'a> {
    /// Starts a response at the end of `out`, copying `question` verbatim.
    ///
    /// The response will not exceed `limit` bytes, including the OPT record if `edns` is set.
    pub(super) fn begin(
        out: &'a mut Vec<u8>,
        query: &[u8],
        question: &[u8],
        limit: u16,
        edns: Option<ClientEdns>,
    ) -> Self {
        let start = out.len();
        let desired = query[2] & RECURSION_DESIRED;
        out.extend_from_slice(&query[..2]);
        out.extend_from_slice(&[RESPONSE | AUTHORITATIVE | desired, RECURSION_AVAILABLE]);
        out.extend_from_slice(&[0, 1, 0, 0, 0, 0, 0, 0]);
        out.extend_from_slice(question);
        let room = usize::from(limit) - edns.map_or(0, |_| EDNS_SIZE);
        Self {
            out,
            start,
            end: start + room,
            answers: 0,
        }
    }

    /// Appends an answer record for the question's name. Returns `false` if it does not fit.
    pub(super) fn push(&mut self, ttl: u32, data: Data<'_>) -> bool {
        let before = self.out.len();
        let (kind, length) = match data {
            Data::Address(IpAddr::V4(_)) => (RecordType::A, 4),
            Data::Address(IpAddr::V6(_)) => (RecordType::AAAA, 16),
            // One length byte per label, plus the root label.
            Data::Name(name) => (RecordType::PTR, name.as_str().len() + 2),
        };
        self.out.extend_from_slice(&QUESTION_POINTER);
        self.number(u16::from(kind));
        self.number(CLASS_IN);
        self.out.extend_from_slice(&ttl.to_be_bytes());
        // Names have at most 253 characters.
        self.number(length as u16);
        match data {
            Data::Address(IpAddr::V4(address)) => self.out.extend_from_slice(&address.octets()),
            Data::Address(IpAddr::V6(address)) => self.out.extend_from_slice(&address.octets()),
            Data::Name(name) => {
                for label in name.labels() {
                    // Labels have at most 63 characters.
                    self.out.push(label.len() as u8);
                    self.out.extend_from_slice(label.as_bytes());
                }
                self.out.push(0);
            }
        }
        let fits = self.out.len() <= self.end;
        if fits {
            self.answers += 1;
        } else {
            self.out.truncate(before);
        }
        fits
    }

    /// Sets the TC (truncated) bit.
    pub(super) fn truncated(&mut self) {
        self.out[self.start + 2] |= TRUNCATED;
    }

    /// Sets the response code. If the client uses EDNS, appends an OPT record that advertises
    /// `our_payload`.
    pub(super) fn finish(self, code: ResponseCode, edns: Option<ClientEdns>, our_payload: u16) {
        let [high, low] = self.answers.to_be_bytes();
        self.out[self.start + 3] |= code.low();
        self.out[self.start + 6] = high;
        self.out[self.start + 7] = low;
        let Some(edns) = edns else {
            return;
        };
        self.out[self.start + 11] = 1;
        self.out.push(0);
        self.out
            .extend_from_slice(&u16::from(RecordType::OPT).to_be_bytes());
        self.out.extend_from_slice(&our_payload.to_be_bytes());
        let dnssec_ok = if edns.dnssec_ok { 0x80 } else { 0 };
        self.out
            .extend_from_slice(&[code.high(), 0, dnssec_ok, 0, 0, 0]);
    }

    fn number(&mut self, number: u16) {
        self.out.extend_from_slice(&number.to_be_bytes());
    }
}

/// Builds an error response. Only the query's header needs to be valid.
pub(in crate::dns) fn error_reply(query: &[u8], code: ResponseCode) -> Vec<u8> {
    let mut reply = vec![0; HEADER];
    reply[..2].copy_from_slice(&query[..2]);
    // Copy the opcode and the RD bit from the query.
    reply[2] = 0x80 | (query[2] & 0x79);
    reply[3] = 0x80 | code.low();
    let Some(question) = question_of(query) else {
        return reply;
    };
    reply[5] = 1;
    reply.extend_from_slice(question);
    reply
}
