//! Sans-IO query handling.
//!
//! [`Zone::answer`] takes a query and its source address, and either writes a response or decides
//! that the query must be forwarded, held or dropped.

mod reply;
mod request;

use std::net::IpAddr;
use std::sync::Arc;

use hickory_proto::op::{Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use rand::SeedableRng;
use rand::seq::SliceRandom;
use rand_chacha::ChaCha8Rng;

pub(super) use self::reply::error_reply;
use self::reply::{Data, Reply};
use self::request::{QueryError, Request};
use super::acl::{Acl, Client, Origin};
use super::local::{AddedName, Local, LocalContainer};
use super::table::{Table, tree_key};
use crate::common::types::DnsName;
use crate::resolver::client::{HEADER, Transport};

/// Maximum UDP response size in bytes for clients without EDNS (RFC 1035, section 4.2.1).
const MAX_PLAIN_UDP_SIZE: u16 = 512;

/// Maximum UDP response size in bytes with EDNS. At worst, a bridge carries it in fragments.
const MAX_UDP_SIZE: u16 = 4096;

/// Maximum TCP response size in bytes.
const MAX_TCP_SIZE: u16 = u16::MAX;

/// How to handle a query.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    /// Send the response that was written to the output buffer.
    Reply(QueryKind, Outcome),
    /// Forward the query to the upstream servers.
    Forward(QueryKind),
    /// Hold the query until the client is identified.
    Wait,
    /// Drop the query.
    Ignore,
}

/// The query types that the counters distinguish.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum QueryKind {
    A,
    Aaaa,
    Ptr,
    Other,
}

/// The result of a query.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    /// Answered with addresses or names.
    Found,
    /// The name exists but has no records of this type (NODATA).
    Empty,
    /// The name does not exist (NXDOMAIN).
    Unknown,
    /// The query was malformed, unsupported or not allowed.
    Refused,
    /// Dropped, because the client is unknown or the message is not a query.
    Ignored,
    /// Answered by an upstream server.
    Forwarded,
    /// No upstream server responded.
    Failed,
}

impl QueryKind {
    const fn of(kind: RecordType) -> Self {
        match kind {
            RecordType::A => Self::A,
            RecordType::AAAA => Self::Aaaa,
            RecordType::PTR => Self::Ptr,
            _ => Self::Other,
        }
    }
}

/// Reusable buffers that avoid allocating for each query.
#[derive(Debug)]
pub(super) struct Scratch {
    /// The concatenated responses. The caller clears this after sending them.
    pub(super) out: Vec<u8>,
    random: ChaCha8Rng,
    key: String,
    addresses: Vec<(IpAddr, bool)>,
}

impl Scratch {
    /// Creates empty buffers. `seed` determines how addresses are shuffled.
    pub(super) fn new(seed: [u8; 32]) -> Self {
        Self {
            out: Vec::new(),
            random: ChaCha8Rng::from_seed(seed),
            key: String::new(),
            addresses: Vec::new(),
        }
    }
}

/// All the state needed to answer queries.
#[derive(Debug)]
pub(super) struct Zone {
    pub(super) domain: DnsName,
    pub(super) domain_key: String,
    pub(super) ttl: u32,
    pub(super) table: Table,
    pub(super) acl: Acl,
    pub(super) local: Local,
}

impl Zone {
    pub(super) fn new(domain: DnsName, ttl: u32, table: Table) -> Self {
        Self {
            domain_key: tree_key(&domain),
            domain,
            ttl,
            table,
            acl: Acl::default(),
            local: Local::default(),
        }
    }

    /// Adds or updates a local container, or removes it if `container` is `None`.
    pub(super) fn handle_container(&mut self, id: String, container: Option<LocalContainer>) {
        let container = container.map(Arc::new);
        if let Some(former) = self.local.container(&id) {
            self.acl.remove(former);
        }
        if let Some(container) = &container {
            self.acl.insert(container);
        }
        let registrations = self.local.handle_container(id, container);
        self.table.handle_registrations(registrations);
    }

    /// Replaces the set of names added on this host.
    pub(super) fn handle_added(&mut self, added: Vec<AddedName>) {
        let registrations = self.local.handle_added(added);
        self.table.handle_registrations(registrations);
    }

    /// Handles a query from `source`. Any response is appended to `scratch.out`.
    pub(super) fn answer(
        &self,
        query: &[u8],
        source: IpAddr,
        transport: Transport,
        scratch: &mut Scratch,
    ) -> Verdict {
        let origin = self.acl.origin(source);
        if query.len() < HEADER {
            return Verdict::Ignore;
        }
        if origin == Origin::Foreign {
            return Verdict::Wait;
        }
        let request = match Request::read(query) {
            Ok(request) => request,
            Err(error) => return refuse(query, error, scratch),
        };
        let question = &request.question;
        let kind = QueryKind::of(question.query_type);
        key_of(&question.name, &mut scratch.key);
        let Some(matched) = self.matched(question, &mut scratch.key) else {
            return Verdict::Forward(kind);
        };
        let client = match origin {
            Origin::Known(client) => client,
            Origin::Unknown | Origin::Foreign => return Verdict::Wait,
        };
        let Some(content) = self.content(matched, question, client, scratch) else {
            return Verdict::Forward(kind);
        };
        // The response is authoritative from here on, so validate the rest of the query.
        let (question, edns) = match request.rest() {
            Ok(rest) => rest,
            Err(error) => return refuse(query, error, scratch),
        };
        let limit = match (transport, edns) {
            (Transport::Tcp, _) => MAX_TCP_SIZE,
            (Transport::Udp, None) => MAX_PLAIN_UDP_SIZE,
            (Transport::Udp, Some(edns)) => {
                edns.max_payload.clamp(MAX_PLAIN_UDP_SIZE, MAX_UDP_SIZE)
            }
        };
        let mut reply = Reply::begin(&mut scratch.out, query, question, limit, edns);
        if edns.is_some_and(|edns| edns.version > 0) {
            reply.finish(ResponseCode::BADVERS, edns, MAX_UDP_SIZE);
            return Verdict::Reply(kind, Outcome::Refused);
        }
        let order = &mut scratch.random;
        let (whole, code, outcome) = match content {
            LookupResult::NxDomain => (true, ResponseCode::NXDomain, Outcome::Unknown),
            LookupResult::Addresses if scratch.addresses.is_empty() => {
                (true, ResponseCode::NoError, Outcome::Empty)
            }
            LookupResult::Addresses => {
                scratch.addresses.shuffle(order);
                scratch.addresses.sort_by_key(|(_, local)| !local);
                let mut addresses = scratch.addresses.iter();
                let whole = addresses.all(|(a, _)| reply.push(self.ttl, Data::Address(*a)));
                (whole, ResponseCode::NoError, Outcome::Found)
            }
            LookupResult::Names(mut names) => {
                names.shuffle(order);
                let whole = names.iter().all(|n| reply.push(self.ttl, Data::Name(n)));
                (whole, ResponseCode::NoError, Outcome::Found)
            }
        };
        // The TC bit is pointless over TCP, since the client has no larger transport to retry with.
        if !whole && transport == Transport::Udp {
            reply.truncated();
        }
        reply.finish(code, edns, MAX_UDP_SIZE);
        Verdict::Reply(kind, outcome)
    }

    /// Classifies a question, or returns `None` if it must be forwarded. Appends the domain to
    /// `key` for single-label names.
    fn matched(&self, question: &Query, key: &mut String) -> Option<Lookup> {
        if let Some(below) = key.strip_prefix(self.domain_key.as_str())
            && (below.is_empty() || below.starts_with('.'))
        {
            return Some(Lookup::Name);
        }
        if question.query_type == RecordType::PTR && key.starts_with("arpa.") {
            let net = question.name.parse_arpa_name().ok()?;
            let whole = net.prefix_len() == net.max_prefix_len();
            return whole.then(|| Lookup::Address(net.addr()));
        }
        // Resolve single-label names too, for clients that have no search domain.
        if key.is_empty() || key.contains('.') {
            return None;
        }
        key.insert(0, '.');
        key.insert_str(0, &self.domain_key);
        Some(Lookup::Short)
    }

    /// Looks up a name or address, or returns `None` if this server is not authoritative for it.
    fn content(
        &self,
        matched: Lookup,
        question: &Query,
        client: Client<'_>,
        scratch: &mut Scratch,
    ) -> Option<LookupResult<'_>> {
        if let Lookup::Address(address) = matched {
            let names = self.table.names_of(address, client)?;
            return Some(if names.is_empty() {
                LookupResult::NxDomain
            } else {
                LookupResult::Names(names)
            });
        }
        scratch.addresses.clear();
        let found = self
            .table
            .find(&scratch.key, client, &mut scratch.addresses);
        if !found && matched == Lookup::Short {
            return None;
        }
        // The zone apex exists even if the zone is empty.
        if !found && scratch.key != self.domain_key {
            return Some(LookupResult::NxDomain);
        }
        scratch
            .addresses
            .retain(|(address, _)| match question.query_type {
                RecordType::A => address.is_ipv4(),
                RecordType::AAAA => address.is_ipv6(),
                RecordType::ANY => true,
                _ => false,
            });
        Some(LookupResult::Addresses)
    }
}

/// The kind of lookup that a question needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Lookup {
    /// A name in the domain.
    Name,
    /// A single-label name, looked up in the domain.
    Short,
    /// A reverse lookup.
    Address(IpAddr),
}

enum LookupResult<'a> {
    /// There is no such name.
    NxDomain,
    /// The name exists, and its addresses are in the scratch buffer.
    Addresses,
    /// The result of a reverse lookup.
    Names(Vec<&'a DnsName>),
}

/// Converts a query name to a [`tree_key`]. Labels that no registered name can contain become a
/// placeholder that matches nothing.
fn key_of(name: &Name, key: &mut String) {
    key.clear();
    for label in name.iter().rev() {
        if !key.is_empty() {
            key.push('.');
        }
        match str::from_utf8(label) {
            Ok(label) if label.is_ascii() && !label.contains('.') => key.push_str(label),
            _ => key.push(char::REPLACEMENT_CHARACTER),
        }
    }
    key.make_ascii_lowercase();
}

fn refuse(query: &[u8], error: QueryError, scratch: &mut Scratch) -> Verdict {
    match error {
        QueryError::NotAQuery => Verdict::Ignore,
        QueryError::Refused(code) => {
            scratch.out.extend_from_slice(&error_reply(query, code));
            Verdict::Reply(QueryKind::Other, Outcome::Refused)
        }
    }
}

#[cfg(test)]
mod tests;
