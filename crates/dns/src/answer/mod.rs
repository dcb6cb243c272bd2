//! Sans-IO query handling.
//!
//! [`Zone::answer`] takes a parsed query and its source, and either writes a response or decides
//! that the query must be forwarded, held or dropped.

mod disputed;
pub(super) mod external;
pub(super) mod intercepted;
mod reply;
mod request;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use hickory_proto::op::{Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use ipnet::IpNet;
use rand::SeedableRng;
use rand::seq::SliceRandom;
use rand_chacha::ChaCha8Rng;
use weave_common::types::{DnsName, SegmentId};
use weave_resolver::client::Transport;

pub(super) use self::reply::error_reply;
use self::reply::{Data, Reply};
use self::request::{ClientEdns, QueryError, Request};
pub(super) use self::request::{MAX_QUERY_SIZE, Parsed};
use super::acl::{Acl, Client, Origin, Source};
use super::local::{AddedName, Local, LocalChanges, LocalContainer};
use super::owners::Owners;
use super::owners::claim::project_of;
use super::swarm::{LocalTask, SwarmNames};
use super::table::{Table, tree_key};

/// Maximum UDP response size in bytes for clients without EDNS (RFC 1035, section 4.2.1).
const MAX_PLAIN_UDP_SIZE: u16 = 512;

/// Maximum UDP response size in bytes with EDNS. At worst, a bridge carries it in fragments.
const MAX_UDP_SIZE: u16 = 4096;

/// Maximum TCP response size in bytes.
const MAX_TCP_SIZE: u16 = u16::MAX;

/// The subnets of the segments that this host is on.
pub type Subnets = BTreeMap<SegmentId, BTreeSet<IpNet>>;

/// How to handle a query.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Decision {
    /// Send the response that was written to the output buffer.
    Reply(QueryKind, QueryOutcome),
    /// Forward the query to the upstream servers.
    Forward(QueryKind),
    /// Hold the query until the client is identified.
    Wait,
    /// [Hold](crate::hold) the reverse lookup of this address, and forward it if it has no name.
    Hold(IpAddr),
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
pub(super) enum QueryOutcome {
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
    /// Passed to Docker, or answered by an upstream server.
    Forwarded,
    /// No upstream server responded, or a starting container has no name yet.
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
    /// The [`tree_key`] of the name being looked up.
    key: String,
    /// The addresses found, each with whether it is local.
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
    /// The [`tree_key`] of `domain`.
    domain_key: String,
    pub(super) ttl: u32,
    pub(super) table: Table,
    pub(super) acl: Acl,
    pub(super) local: Local,
    pub(super) swarm: SwarmNames,
    pub(super) subnets: Subnets,
    pub(super) owners: Owners,
    /// Whether this host's names have changed in a way that [`Local`] does not notice.
    pub(super) must_publish: bool,
}

impl Zone {
    pub(super) fn new(domain: DnsName, ttl: u32, table: Table, now: Instant) -> Self {
        Self {
            owners: Owners::new(table.own(), now),
            must_publish: false,
            domain_key: tree_key(domain.as_str()),
            domain,
            ttl,
            table,
            acl: Acl::default(),
            local: Local::default(),
            swarm: SwarmNames::default(),
            subnets: Subnets::new(),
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

        self.owners.handle_container(&id);
        self.local.handle_container(id, container);
    }

    /// Applies changes to the local containers. The first call must list all running containers.
    pub(super) fn handle_containers(&mut self, changes: LocalChanges) {
        for (id, container) in changes {
            self.handle_container(id, container);
        }
        self.must_publish |= !self.table.is_complete();
        self.table.handle_complete();
    }

    /// Replaces the local tasks of swarm services.
    pub(super) fn handle_tasks(&mut self, tasks: Option<Vec<LocalTask>>) {
        self.swarm.handle_tasks(tasks, &self.domain);
        self.must_publish = true;
    }

    /// Replaces the names of `weave dns-add`.
    pub(super) fn handle_added(&mut self, added: Vec<AddedName>) {
        self.local.handle_added(added);
        self.judge_all();
    }

    /// Returns the Compose project or stack of a client.
    fn project_of<'a>(&'a self, client: Client<'a>) -> Option<&'a str> {
        let container = match client {
            Client::Container([container]) => container,
            Client::Sandbox(sandbox) => self.local.container(sandbox.container.as_deref()?)?,
            Client::Container(_) | Client::Host => return None,
        };
        project_of(container.service())
    }

    /// Handles a query from `source`. Any response is appended to `scratch.out`.
    pub(super) fn answer(
        &self,
        query: &Parsed<'_>,
        source: Source,
        transport: Transport,
        scratch: &mut Scratch,
    ) -> Decision {
        let origin = self.acl.origin(source);
        if origin == Origin::Internal || matches!(query.request, Err(QueryError::NotAQuery)) {
            return Decision::Ignore;
        }

        // An external address gets no response, not even an error. The query waits, because the
        // address may belong to a container that Docker has not reported.
        if origin == Origin::Foreign {
            return Decision::Wait;
        }

        let request = match &query.request {
            Ok(request) => request,
            Err(error) => return refuse(query.bytes, *error, scratch),
        };
        let question = &request.question;
        let kind = QueryKind::of(question.query_type);
        let Some(lookup) = self.classify(question, &mut scratch.key) else {
            return Decision::Forward(kind);
        };

        // External names are the same for all containers, but weaveDNS names depend on the client.
        let Origin::Known(client) = origin else {
            return Decision::Wait;
        };
        let result = match lookup {
            Lookup::Address(address) => self.look_up_address(address, client),
            Lookup::Name | Lookup::Short => self.look_up_name(lookup, question, client, scratch),
        };
        if let Lookup::Address(address) = lookup
            && !matches!(result, Some(LookupResult::Names(_)))
            && !self.segments_with(address, client).is_empty()
        {
            return Decision::Hold(address);
        }
        let Some(result) = result else {
            return Decision::Forward(kind);
        };

        // The response is authoritative from here on, so the rest of the query must be valid.
        let edns = match request.edns {
            Ok(edns) => edns,
            Err(error) => return refuse(query.bytes, error, scratch),
        };
        let outcome = self.write_reply(request, edns, transport, result, scratch);
        Decision::Reply(kind, outcome)
    }

    /// Returns the client's segments that have `address` in one of their subnets.
    pub(super) fn segments_with(&self, address: IpAddr, client: Client<'_>) -> Vec<SegmentId> {
        let mut segments = Vec::new();
        for (segment, subnets) in &self.subnets {
            if client.is_on(segment.as_str()) && subnets.iter().any(|net| net.contains(&address)) {
                segments.push(segment.clone());
            }
        }
        segments
    }

    /// Returns the lookup that a question needs, or `None` if it must be forwarded. Leaves the
    /// [`tree_key`] to look up in `key`.
    fn classify(&self, question: &Query, key: &mut String) -> Option<Lookup> {
        write_key(&question.name, key);

        if let Some(below) = key.strip_prefix(self.domain_key.as_str())
            && (below.is_empty() || below.starts_with('.'))
        {
            return Some(Lookup::Name);
        }

        if question.query_type == RecordType::PTR && key.starts_with("arpa.") {
            let net = question.name.parse_arpa_name().ok()?;
            // A reverse name with fewer labels denotes a subnet, not an address.
            if net.prefix_len() != net.max_prefix_len() {
                return None;
            }
            return Some(Lookup::Address(net.addr()));
        }

        // Resolve single-label names too, for clients that have no search domain.
        if key.is_empty() || key.contains('.') {
            return None;
        }
        key.insert(0, '.');
        key.insert_str(0, &self.domain_key);
        Some(Lookup::Short)
    }

    /// Looks up the names of an address. Returns `None` if it resolves for no client.
    fn look_up_address(&self, address: IpAddr, client: Client<'_>) -> Option<LookupResult> {
        let names = self.table.names_of(address, client)?;
        if names.is_empty() {
            return Some(LookupResult::NxDomain);
        }
        Some(LookupResult::Names(names))
    }

    /// Looks up `scratch.key`. Returns `None` if this server is not authoritative for the name.
    fn look_up_name(
        &self,
        lookup: Lookup,
        question: &Query,
        client: Client<'_>,
        scratch: &mut Scratch,
    ) -> Option<LookupResult> {
        let Scratch { key, addresses, .. } = scratch;
        let asker = (client, self.project_of(client));
        if !self.table.find(key, asker, addresses) {
            // An upstream server may know a single-label name.
            if lookup == Lookup::Short {
                return None;
            }
            // The zone apex exists even if the zone is empty.
            if *key != self.domain_key {
                return Some(LookupResult::NxDomain);
            }
        }

        keep_family(addresses, question.query_type);
        Some(LookupResult::Addresses)
    }

    /// Appends an authoritative response to `scratch.out`, with as many records as fit.
    fn write_reply(
        &self,
        request: &Request<'_>,
        edns: Option<ClientEdns>,
        transport: Transport,
        result: LookupResult,
        scratch: &mut Scratch,
    ) -> QueryOutcome {
        let limit = size_limit(transport, edns);
        let mut reply = Reply::begin(&mut scratch.out, request, limit, edns);

        // Only version 0 of EDNS exists (RFC 6891, section 6.1.3).
        if edns.is_some_and(|edns| edns.version > 0) {
            reply.finish(ResponseCode::BADVERS, MAX_UDP_SIZE);
            return QueryOutcome::Refused;
        }

        let mut all_fit = true;
        let (code, outcome) = match result {
            LookupResult::NxDomain => (ResponseCode::NXDomain, QueryOutcome::Unknown),
            LookupResult::Addresses if scratch.addresses.is_empty() => {
                (ResponseCode::NoError, QueryOutcome::Empty)
            }
            LookupResult::Addresses => {
                // Clients tend to use the first address, so spread the load but prefer this host.
                scratch.addresses.shuffle(&mut scratch.random);
                scratch.addresses.sort_by_key(|(_, is_local)| !is_local);
                let records = scratch.addresses.iter().map(|(ip, _)| Data::Address(*ip));
                all_fit = reply.push_all(self.ttl, records);
                (ResponseCode::NoError, QueryOutcome::Found)
            }
            LookupResult::Names(mut names) => {
                names.shuffle(&mut scratch.random);
                all_fit = reply.push_all(self.ttl, names.iter().map(Data::Name));
                (ResponseCode::NoError, QueryOutcome::Found)
            }
        };

        // The TC bit is pointless over TCP, since the client has no larger transport to retry with.
        if !all_fit && transport == Transport::Udp {
            reply.set_truncated();
        }
        reply.finish(code, MAX_UDP_SIZE);
        outcome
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

enum LookupResult {
    /// There is no such name.
    NxDomain,
    /// The name exists, and its addresses are in the scratch buffer.
    Addresses,
    /// The result of a reverse lookup.
    Names(Vec<DnsName>),
}

/// Removes the addresses that a query of this type does not ask for.
fn keep_family(addresses: &mut Vec<(IpAddr, bool)>, query_type: RecordType) {
    addresses.retain(|(address, _)| match query_type {
        RecordType::A => address.is_ipv4(),
        RecordType::AAAA => address.is_ipv6(),
        RecordType::ANY => true,
        _ => false,
    });
}

/// Returns the size in bytes of the largest response that the client accepts.
fn size_limit(transport: Transport, edns: Option<ClientEdns>) -> u16 {
    match (transport, edns) {
        (Transport::Tcp, _) => MAX_TCP_SIZE,
        (Transport::Udp, None) => MAX_PLAIN_UDP_SIZE,
        (Transport::Udp, Some(edns)) => edns.max_payload.clamp(MAX_PLAIN_UDP_SIZE, MAX_UDP_SIZE),
    }
}

/// Converts a query name to a [`tree_key`]. Labels that no registered name can contain become a
/// placeholder that matches nothing.
fn write_key(name: &Name, key: &mut String) {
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

fn refuse(query: &[u8], error: QueryError, scratch: &mut Scratch) -> Decision {
    match error {
        QueryError::NotAQuery => Decision::Ignore,
        QueryError::Refused(code) => {
            scratch.out.extend_from_slice(&error_reply(query, code));
            Decision::Reply(QueryKind::Other, QueryOutcome::Refused)
        }
    }
}

#[cfg(test)]
mod tests;
