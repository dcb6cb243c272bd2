//! Builds the messages with which the daemon looks up external names for a container with outbound
//! policy.
//!
//! Nothing of the container's query goes upstream but the name, in lower case, and the type.

use std::net::IpAddr;

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::{Name, RecordType};
use weave_common::types::DnsName;
use weave_resolver::client::Transport;
use weave_resolver::message::{
    ADDITIONAL_COUNT, HEADER, RESPONSE_CODE, Record, TRACED, TYPE_AND_CLASS_LEN, question_of,
    records, response_code,
};

use super::intercepted::text_of;
use super::reply::{Reply, error_reply};
use super::request::{Parsed, QueryError, Request};
use super::{MAX_UDP_SIZE, size_limit};

/// The header of a query that desires recursion, with one question and one additional record.
const QUERY_HEADER: [u8; HEADER] = [0, 0, 1, 0, 0, 1, 0, 0, 0, 0, 0, 1];

/// An OPT record that accepts 1,232 bytes, which fit into any IPv6 packet (RFC 9715, section 3.2).
const OPT_RECORD: [u8; 11] = [0, 0, 41, 0x04, 0xd0, 0, 0, 0, 0, 0, 0];

/// A query that weaveDNS has no answer for.
#[derive(Debug)]
pub(crate) struct ExternalQuery<'a> {
    request: &'a Request<'a>,
    transport: Transport,
}

/// An upstream server's response, prepared for the client.
#[derive(Debug)]
pub(crate) struct Relayed {
    /// The response for the client.
    pub response: Vec<u8>,
    pub has_answers: bool,
    /// All addresses in the answers, including those that did not fit into `response`.
    pub addresses: Vec<IpAddr>,
}

impl<'a> ExternalQuery<'a> {
    /// # Errors
    /// Returns the response code for a message that is not a valid query.
    pub(crate) fn new(query: &'a Parsed<'a>, transport: Transport) -> Result<Self, ResponseCode> {
        match &query.request {
            Ok(request) => Ok(Self { request, transport }),
            Err(QueryError::Refused(code)) => Err(*code),
            Err(QueryError::NotAQuery) => Err(ResponseCode::FormErr),
        }
    }

    /// Returns the name, unless no label could list it.
    pub(crate) fn name(&self) -> Option<DnsName> {
        text_of(&self.request.question.name)?.parse().ok()
    }

    /// Returns the address whose name the query asks for, if it is a reverse lookup.
    pub(crate) fn reversed_address(&self) -> Option<IpAddr> {
        let question = &self.request.question;
        if question.query_type != RecordType::PTR {
            return None;
        }

        // The parser accepts other spellings too, which could carry data to an upstream server.
        let address = question.name.parse_arpa_name().ok()?.addr();
        (Name::from(address) == question.name).then_some(address)
    }

    /// Describes the lookup for the list of flows. Special characters are escaped.
    pub(crate) fn describe(&self) -> String {
        if let Some(address) = self.reversed_address() {
            return format!("{address} (reverse lookup)");
        }

        let mut name = self.request.question.name.to_lowercase();
        name.set_fqdn(name.is_root());
        format!("{} (lookup)", name.to_ascii())
    }

    /// Returns whether the query claims to come from `weave trace`. Any client can claim that.
    pub(crate) fn claims_trace(&self) -> bool {
        self.request.bytes[RESPONSE_CODE] & TRACED != 0
    }

    /// Returns the query for an upstream server.
    pub(crate) fn upstream_query(&self) -> Vec<u8> {
        let question = self.request.raw_question;
        let (name, rest) = question.split_at(question.len() - TYPE_AND_CLASS_LEN);
        // Length bytes are at most 63, so lowercasing leaves them unchanged.
        [
            &QUERY_HEADER[..],
            &name.to_ascii_lowercase(),
            rest,
            &OPT_RECORD,
        ]
        .concat()
    }

    /// Returns the query for an upstream server that does not implement EDNS.
    pub(crate) fn upstream_query_without_edns(&self) -> Vec<u8> {
        let mut query = self.upstream_query();
        query.truncate(query.len() - OPT_RECORD.len());
        query[ADDITIONAL_COUNT..HEADER].fill(0);
        query
    }

    /// Turns the response to [`upstream_query`](Self::upstream_query) into one for the client.
    /// Returns `None` if it is malformed or reports a failure.
    pub(crate) fn relay(&self, upstream: &[u8]) -> Option<Relayed> {
        // Compression pointers in the records use absolute offsets, so the question must keep its
        // length.
        if question_of(upstream)?.len() != self.request.raw_question.len() {
            return None;
        }
        let code = response_code(upstream);
        if ![ResponseCode::NoError, ResponseCode::NXDomain].contains(&code) {
            return None;
        }
        let (answers, authorities) = records(upstream)?;

        let mut response = Vec::new();
        let limit = size_limit(self.transport, self.request.edns.ok().flatten());
        let mut reply = Reply::begin(&mut response, self.request, limit, None);
        reply.clear_authoritative();

        // A truncated response keeps its first answers, because musl before 1.2.4 has no TCP.
        if reply.copy_answers(&answers) {
            reply.copy_authorities(&authorities);
        } else if self.transport == Transport::Udp {
            reply.set_truncated();
        }
        reply.finish(code, MAX_UDP_SIZE);

        Some(Relayed {
            response,
            has_answers: code == ResponseCode::NoError && !answers.is_empty(),
            addresses: answers.iter().filter_map(Record::address).collect(),
        })
    }

    /// Returns a response without records.
    pub(crate) fn error(&self, code: ResponseCode) -> Vec<u8> {
        error_reply(self.request.bytes, code)
    }
}

#[cfg(test)]
mod tests {
    use hickory_proto::op::{Edns, Message, MessageType, Query};
    use hickory_proto::rr::rdata::{CNAME, SOA};
    use hickory_proto::rr::{self, RData};

    use super::*;

    fn name(text: &str) -> Name {
        Name::from_ascii(text).unwrap()
    }

    fn query(text: &str) -> Message {
        let mut query = Message::query();
        query.add_query(Query::query(name(text), RecordType::A));
        query
    }

    /// Returns the response that the client gets if the server adds these records to its response.
    fn relay(transport: Transport, add: impl FnOnce(&mut Message)) -> (Message, Relayed) {
        let query = query("Api.Example.");
        let bytes = query.to_vec().unwrap();
        let parsed = Parsed::new(&bytes);
        let external = ExternalQuery::new(&parsed, transport).unwrap();

        let mut upstream = Message::from_vec(&external.upstream_query()).unwrap();
        upstream.metadata.message_type = MessageType::Response;
        add(&mut upstream);

        let relayed = external.relay(&upstream.to_vec().unwrap()).unwrap();
        let response = Message::from_vec(&relayed.response).unwrap();
        assert_eq!(response.metadata.id, query.metadata.id);
        assert_eq!(response.queries[0].name.to_ascii(), "Api.Example.");
        (response, relayed)
    }

    #[test]
    fn only_the_name_and_the_type_go_upstream() {
        let mut decorated = query("API.example.");
        decorated.metadata.checking_disabled = true;
        decorated.set_edns(Edns::new());

        let [plain, decorated] = [query("api.example."), decorated].map(|query| {
            let bytes = query.to_vec().unwrap();
            let parsed = Parsed::new(&bytes);
            ExternalQuery::new(&parsed, Transport::Udp)
                .unwrap()
                .upstream_query()
        });
        assert_eq!(plain, decorated);
    }

    #[test]
    fn a_large_answer_is_truncated_but_opens_all_addresses() {
        let chain = |response: &mut Message| {
            let alias = RData::CNAME(CNAME(name("cdn.example.")));
            response.add_answer(rr::Record::from_rdata(name("api.example."), 1, alias));
            for number in 0..300 {
                let address = RData::A(std::net::Ipv4Addr::from_bits(number).into());
                response.add_answer(rr::Record::from_rdata(name("cdn.example."), 1, address));
            }
        };

        let (response, relayed) = relay(Transport::Udp, chain);
        assert!(response.metadata.truncation && response.answers.len() > 1);
        assert!(relayed.response.len() <= 512);
        assert_eq!(relayed.addresses.len(), 300);

        let (response, _) = relay(Transport::Tcp, chain);
        assert_eq!(response.answers.len(), 301);
    }

    #[test]
    fn a_negative_answer_keeps_its_ttl_and_opens_nothing() {
        let (response, relayed) = relay(Transport::Udp, |response| {
            let zone = name("example.");
            let soa = SOA::new(zone.clone(), zone.clone(), 1, 1, 1, 1, 60);
            response.metadata.response_code = ResponseCode::NXDomain;
            response.add_authority(rr::Record::from_rdata(zone.clone(), 60, RData::SOA(soa)));
            let glue = RData::A(std::net::Ipv4Addr::LOCALHOST.into());
            response.add_additional(rr::Record::from_rdata(zone, 60, glue));
        });

        assert_eq!(response.metadata.response_code, ResponseCode::NXDomain);
        assert_eq!(response.authorities.len(), 1);
        assert!(!relayed.has_answers && relayed.addresses.is_empty());
    }

    #[test]
    fn only_the_canonical_name_of_an_address_is_a_reverse_lookup() {
        let ipv6 = format!("1.{}D.F.ip6.arpa", "0.".repeat(29));
        for (text, expected) in [
            ("1.2.0.192.IN-ADDR.arpa", "192.0.2.1 (reverse lookup)"),
            (&ipv6, "fd00::1 (reverse lookup)"),
            (
                "01.2.0.192.in-addr.arpa",
                "01.2.0.192.in-addr.arpa (lookup)",
            ),
            (
                "x.1.2.0.192.in-addr.arpa",
                "x.1.2.0.192.in-addr.arpa (lookup)",
            ),
            ("2.0.192.in-addr.arpa", "2.0.192.in-addr.arpa (lookup)"),
            ("A\nb.example", r"a\012b.example (lookup)"),
        ] {
            let name = Name::from_labels(text.split('.').map(str::as_bytes)).unwrap();
            let mut query = Message::query();
            query.add_query(Query::query(name, RecordType::PTR));

            let bytes = query.to_vec().unwrap();
            let parsed = Parsed::new(&bytes);
            let external = ExternalQuery::new(&parsed, Transport::Udp).unwrap();
            assert_eq!(external.describe(), expected);
        }
    }
}
