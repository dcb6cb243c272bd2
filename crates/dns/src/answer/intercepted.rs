//! Answers the queries that a container sends to Docker's embedded DNS server.
//!
//! The responses are those that Docker would give if all containers were on one host (moby,
//! `daemon/libnetwork/resolver.go` and `sandbox.go`), but they have the zone's short TTL, and
//! `NAME.NETWORK` wins over an alias, and a container's own project over others. Only names that exist are answered. Every other query is left
//! to Docker, including malformed ones.
//!
//! Whatever resolves without weaveDNS must resolve in the same way with it. Docker is therefore
//! queried first if another of the container's networks may have the name, or if some host does not
//! register the names of its [swarm tasks](crate::swarm).

use std::iter;
use std::net::IpAddr;

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::{Name, RecordType};
use rand::seq::SliceRandom;
use weave_common::lookup::is_short_id;
use weave_common::types::{DnsName, SegmentId};
use weave_resolver::client::Transport;
use weave_resolver::message::{Record, TYPE_AND_CLASS_LEN, answers, question_of};

use super::reply::{Data, Reply};
use super::request::{ClientEdns, Parsed, QueryError, Request};
use super::{
    Lookup, MAX_UDP_SIZE, QueryKind, QueryOutcome, Scratch, Zone, keep_family, size_limit,
};
use crate::acl::Client;
use crate::name::registered_name;
use crate::record::Role;
use crate::sandbox::{Sandbox, SandboxNetwork};
use crate::table::{Entry, tree_key};

/// The TTL in seconds of Docker's own answers, which tells them from forwarded ones (`respTTL`).
const DOCKER_TTL: u32 = 600;

/// How to handle an intercepted query.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Interception {
    /// Send the response that was written to the output buffer.
    Reply(QueryKind, QueryOutcome),
    /// Pass the query to Docker.
    Pass(QueryKind),
    /// Docker may resolve the name differently. Send [`probe`] to Docker, and
    /// handle the query again with the [`addresses_from_docker`].
    Probe,
    /// [Hold](crate::hold) the reverse lookup of this address, and pass it if it has no name.
    Hold(IpAddr),
    /// Drop the message, which is not a query.
    Ignore,
}

/// The result of a search for a name.
#[derive(Debug, Default)]
pub(super) struct Found {
    pub(super) addresses: Vec<IpAddr>,
    /// Whether the name belongs to the client's own project. It then leads to no other, even while it
    /// has no address.
    is_own: bool,
    /// Whether the network is that project's too, and so precedes those of other drivers.
    is_home: bool,
}

impl Found {
    fn is_final(&self) -> bool {
        self.is_own || !self.addresses.is_empty()
    }
}

/// An intercepted query.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Intercepted<'a> {
    pub(crate) query: &'a Parsed<'a>,
    pub(crate) transport: Transport,
    /// Docker's own addresses for the name, after an [`Interception::Probe`].
    pub(crate) from_docker: Option<&'a [IpAddr]>,
}

impl Intercepted<'_> {
    /// Handles the query for a sandbox in which weaveDNS resolves no names.
    pub(crate) fn without_zone(self) -> Interception {
        match &self.query.request {
            Ok(request) => Interception::Pass(QueryKind::of(request.question.query_type)),
            Err(QueryError::NotAQuery) => Interception::Ignore,
            Err(QueryError::Refused(_)) => Interception::Pass(QueryKind::Other),
        }
    }
}

/// Returns an A query for the name in `query`.
pub(crate) fn probe(query: &[u8]) -> Option<Vec<u8>> {
    let question = question_of(query)?;
    let name = &question[..question.len() - TYPE_AND_CLASS_LEN];

    // The ID and the flags are followed by the four counts, of which only the first is not zero.
    let mut probe = query[..4].to_vec();
    probe.extend([0, 1, 0, 0, 0, 0, 0, 0]);
    probe.extend_from_slice(name);
    probe.extend([0, 1, 0, 1]);
    Some(probe)
}

/// Returns the addresses in Docker's response to a [`probe`], unless Docker has forwarded it.
pub(crate) fn addresses_from_docker(response: &[u8]) -> Vec<IpAddr> {
    let answers = answers(response).unwrap_or_default();
    let own = answers.iter().filter(|answer| answer.ttl == DOCKER_TTL);
    own.filter_map(Record::address).collect()
}

/// Returns whether Docker has answered a query itself.
pub(crate) fn is_answered_by_docker(response: &[u8]) -> bool {
    let answers = answers(response).unwrap_or_default();
    answers.iter().any(|answer| answer.ttl == DOCKER_TTL)
}

impl Zone {
    /// Handles a query from inside `sandbox`. Any response is appended to `scratch.out`.
    pub(crate) fn intercept(
        &self,
        intercepted: Intercepted<'_>,
        sandbox: &Sandbox,
        scratch: &mut Scratch,
    ) -> Interception {
        let Intercepted {
            query, transport, ..
        } = intercepted;
        let Ok(request) = &query.request else {
            return intercepted.without_zone();
        };
        let question = &request.question;
        let kind = QueryKind::of(question.query_type);
        let Ok(edns) = request.edns else {
            return Interception::Pass(kind);
        };

        let client = Client::Sandbox(sandbox);
        let lookup = self.classify(question, &mut scratch.key);
        if let Some(Lookup::Address(address)) = lookup {
            let Some(name) = self.reverse_name(address, sandbox) else {
                if self.segments_with(address, client).is_empty() {
                    return Interception::Pass(kind);
                }
                return Interception::Hold(address);
            };
            self.write_like_docker(request, edns, transport, Some(&name), scratch);
            return Interception::Reply(kind, QueryOutcome::Found);
        }

        // A name in the weaveDNS domain gets the same response as from the host's weaveDNS server.
        if lookup == Some(Lookup::Name)
            && !sandbox.networks.is_empty()
            && self.table.find(
                &scratch.key,
                (client, self.project_of(client)),
                &mut scratch.addresses,
            )
        {
            keep_family(&mut scratch.addresses, question.query_type);
            let result = super::LookupResult::Addresses;
            let outcome = self.write_reply(request, edns, transport, result, scratch);
            return Interception::Reply(kind, outcome);
        }

        self.intercept_name(intercepted, request, edns, sandbox, scratch)
    }

    /// Returns whether the sandbox's own container has been registered. Until then, an answer could
    /// lack it, or have a namesake on another host in its place.
    pub(crate) fn knows_container_of(&self, sandbox: &Sandbox) -> bool {
        let id = sandbox.container.as_deref();
        self.table.is_complete() && id.is_some_and(|id| self.local.container(id).is_some())
    }

    /// Returns whether a restarted daemon knows all the names that the sandbox could resolve before.
    pub(crate) fn is_restored_for(&self, sandbox: &Sandbox) -> bool {
        self.table.is_current() && sandbox.is_inspected && self.knows_container_of(sandbox)
    }

    /// Handles a query for a name that is not in the domain.
    fn intercept_name(
        &self,
        intercepted: Intercepted<'_>,
        request: &Request<'_>,
        edns: Option<ClientEdns>,
        sandbox: &Sandbox,
        scratch: &mut Scratch,
    ) -> Interception {
        let question = &request.question;
        let kind = QueryKind::of(question.query_type);

        // Docker forwards all other types. It answers MX without records, which directs mail to
        // the container's address (RFC 5321, section 5.1).
        let types = [RecordType::A, RecordType::AAAA, RecordType::MX];
        if !types.contains(&question.query_type) {
            return Interception::Pass(kind);
        }
        let Some(name) = text_of(&question.name) else {
            return Interception::Pass(kind);
        };

        // Try `NAME.NETWORK` first. Any container can choose an alias with dots, and must not be
        // able to shadow a name on another network.
        let mut is_contested = sandbox.other_names.may_contain(&name);
        let project = self.project_of(Client::Sandbox(sandbox));
        let mut found = self.search_qualified(&name, sandbox, project);
        if !found.is_final() && !sandbox.networks.is_empty() {
            found = self.search_unqualified(&name, sandbox, project);
            is_contested |= splits(&name).any(|(name, _)| sandbox.other_names.may_contain(name));
        }

        let dispute = self.dispute(&name, sandbox, project);
        is_contested = (is_contested && !found.is_home) || found.addresses.is_empty();
        if !found.is_final() {
            if !dispute.exists() {
                return Interception::Pass(kind);
            }
            found.addresses.clone_from(&dispute.owners);
        }
        let Found {
            addresses, is_own, ..
        } = found;

        // If Docker has an address that we lack, it prefers another network, or knows of a container
        // or a task that we have not seen.
        let may_lack_some = !self.knows_container_of(sandbox)
            || (sandbox.is_in_swarm() && !self.swarm.is_complete());
        if may_lack_some || is_contested {
            let Some(from_docker) = intercepted.from_docker else {
                return Interception::Probe;
            };

            // Docker is slower to give up the tasks of a silent node.
            let is_outdated = |address: IpAddr| {
                let segments = self.segments_with(address, Client::Sandbox(sandbox));
                !may_lack_some && segments.iter().any(SegmentId::is_swarm)
            };
            let is_foreign = |address: IpAddr| {
                let mut networks = sandbox.networks.iter();
                let entry = networks.find_map(|on| self.table.with_address(address, &on.segment));
                is_own && entry.is_some_and(|entry| entry.project() != project)
            };
            let is_known = |ip: &IpAddr| {
                addresses.contains(ip)
                    || dispute.overrules(self, *ip, sandbox)
                    || is_outdated(*ip)
                    || is_foreign(*ip)
            };
            if !from_docker.iter().all(is_known) {
                return Interception::Pass(kind);
            }
        }

        // Docker shuffles all addresses, so local addresses get no preference.
        scratch.addresses.clear();
        let addresses = addresses.into_iter().map(|address| (address, false));
        scratch.addresses.extend(addresses);
        keep_family(&mut scratch.addresses, question.query_type);
        scratch.addresses.shuffle(&mut scratch.random);

        self.write_like_docker(request, edns, intercepted.transport, None, scratch);
        if scratch.addresses.is_empty() {
            return Interception::Reply(kind, QueryOutcome::Empty);
        }
        Interception::Reply(kind, QueryOutcome::Found)
    }

    /// Returns the addresses of `name` if it has the form `NAME.NETWORK`.
    fn search_qualified(&self, name: &str, sandbox: &Sandbox, project: Option<&str>) -> Found {
        for (name, network_name) in splits(name) {
            let networks = sandbox.networks.iter();
            let named = networks.filter(|network| network.is_called(network_name));

            let mut found = self.search(name, named.clone(), project);
            for network in named.filter(|network| network.segment.is_swarm()) {
                let confirming = self.confirming_addresses(name, &network.segment);
                found.addresses.extend(confirming);
            }
            if found.is_final() {
                found.addresses.sort_unstable();
                found.addresses.dedup();
                return found;
            }
        }
        Found::default()
    }

    /// Returns all addresses of the containers called `name`, which confirm their reverse names. On a
    /// swarm network, other lookups omit IPv6, and the tasks that are not healthy yet.
    fn confirming_addresses(&self, name: &str, segment: &SegmentId) -> Vec<IpAddr> {
        let Some(qualified) = registered_name(name, &self.domain) else {
            return Vec::new();
        };
        let entries = self.table.select(&tree_key(qualified.as_str()), |entry| {
            entry.segment == Some(segment.as_str()) && is_of_container(entry, name)
        });
        entries.iter().map(|entry| entry.address).collect()
    }

    /// Returns the addresses of `name` as a whole.
    fn search_unqualified(&self, name: &str, sandbox: &Sandbox, project: Option<&str>) -> Found {
        let found = self.search(name, sandbox.networks.iter(), project);

        // The names of `weave dns-add` belong to no segment. Match them only for a single label, so
        // that they cannot shadow external names.
        if found.is_final() || name.contains('.') {
            return found;
        }
        self.addresses_on(name, None, project)
    }

    /// Returns the addresses of `name` on the first of `networks` on which `project` has it, or else
    /// on the first that has it at all.
    fn search<'a>(
        &self,
        name: &'a str,
        networks: impl Iterator<Item = &'a SandboxNetwork> + Clone,
        project: Option<&str>,
    ) -> Found {
        // The links of all networks come first, and a link hides a container of its name.
        for network in networks.clone() {
            if let Some(target) = network.links.get(name) {
                let found = self.addresses_on(target, Some(&network.segment), project);
                if !found.addresses.is_empty() {
                    return found;
                }
            }
        }

        let mut best = Found::default();
        for network in networks.filter(|network| !network.links.contains_key(name)) {
            let found = self.addresses_on(name, Some(&network.segment), project);
            if !found.addresses.is_empty() && (found.is_own || project.is_none()) {
                let is_home = project.is_some_and(|project| network.belongs_to(project));
                return Found { is_home, ..found };
            }
            if found.is_own || !best.is_final() {
                best = found;
            }
        }
        best
    }

    /// Returns the addresses that have `name` as a container name, an alias, a hostname or an ID.
    pub(super) fn addresses_on(
        &self,
        name: &str,
        segment: Option<&SegmentId>,
        project: Option<&str>,
    ) -> Found {
        let Some(qualified) = registered_name(name, &self.domain) else {
            return Found::default();
        };
        let key = tree_key(qualified.as_str());
        let (entries, is_own) = self.table.on_segment(&key, segment, project);

        let mut addresses = Vec::new();
        if let Some(segment) = segment.filter(|segment| segment.is_swarm()) {
            addresses = self.table.swarm_addresses(name, entries, segment);
        } else {
            let is_named = |entry: &Entry<'_>| is_of_container(entry, name);
            let entries = self.table.named(&key, entries, is_named);
            addresses.extend(entries.iter().map(|entry| entry.address));

            if let Some(segment) = segment
                && is_short_id(name)
            {
                let id = name.to_ascii_lowercase();
                addresses.extend(self.table.addresses_of_container(&id, segment));
            }
        }

        addresses.sort_unstable();
        addresses.dedup();
        Found {
            addresses,
            is_own,
            is_home: false,
        }
    }

    /// Returns `CONTAINER.NETWORK` for an address, or else one of its names in the domain.
    ///
    /// Servers confirm a client's name by resolving it. If a namesake or a link hides the
    /// container, its short ID therefore replaces its name.
    pub(crate) fn reverse_name(&self, address: IpAddr, sandbox: &Sandbox) -> Option<DnsName> {
        let project = self.project_of(Client::Sandbox(sandbox));
        for network in &sandbox.networks {
            let Some(entry) = self.table.with_address(address, &network.segment) else {
                continue;
            };

            let Some(mut container) = entry.container else {
                continue;
            };

            // Docker reports no networks while it starts, and a server would cache the wrong name.
            if network.name.is_none() && !sandbox.is_inspected {
                return None;
            }

            if network.name.is_some()
                && (!network.segment.is_swarm() || entry.role == Some(Role::Standby))
                && !self
                    .search(container, iter::once(network), project)
                    .addresses
                    .contains(&address)
                && let Ok(id) = str::from_utf8(entry.id)
                && is_short_id(id)
            {
                container = id;
            }

            let suffix = network.name.as_deref().unwrap_or(self.domain.as_str());
            if let Ok(name) = format!("{container}.{suffix}").parse() {
                return Some(name);
            }
        }

        // A name in the domain could not be confirmed.
        if sandbox.networks.is_empty() {
            return None;
        }
        let names = self.table.names_of(address, Client::Sandbox(sandbox))?;
        names.into_iter().next()
    }

    /// Appends a response with `pointer`, or else with the addresses in `scratch`. Like Docker's
    /// responses, it is not authoritative and has no OPT record.
    fn write_like_docker(
        &self,
        request: &Request<'_>,
        edns: Option<ClientEdns>,
        transport: Transport,
        pointer: Option<&DnsName>,
        scratch: &mut Scratch,
    ) {
        let limit = size_limit(transport, edns);
        let mut reply = Reply::begin(&mut scratch.out, request, limit, None);
        reply.clear_authoritative();

        let all_fit = if let Some(name) = pointer {
            reply.push_all(self.ttl, iter::once(Data::Name(name)))
        } else {
            let records = scratch.addresses.iter().map(|(ip, _)| Data::Address(*ip));
            reply.push_all(self.ttl, records)
        };
        if !all_fit && transport == Transport::Udp {
            reply.set_truncated();
        }
        reply.finish(ResponseCode::NoError, MAX_UDP_SIZE);
    }
}

/// Returns whether `entry` belongs to a container that is called `name`.
fn is_of_container(entry: &Entry<'_>, name: &str) -> bool {
    let container = entry.container;
    container.is_some_and(|container| container.eq_ignore_ascii_case(name))
}

/// Returns the ways to read `name` as `NAME.NETWORK`, with the shortest `NAME` first. Both parts
/// can contain dots.
fn splits(name: &str) -> impl Iterator<Item = (&str, &str)> {
    let dots = name.match_indices('.');
    dots.map(|(dot, _)| (&name[..dot], &name[dot + 1..]))
}

/// Returns a name as text in its original case, unless no container could have it.
pub(super) fn text_of(name: &Name) -> Option<String> {
    let mut labels = Vec::new();
    for label in name {
        if label.contains(&b'.') {
            return None;
        }
        labels.push(str::from_utf8(label).ok()?);
    }
    Some(labels.join("."))
}

#[cfg(test)]
#[path = "swarm_tests.rs"]
mod swarm_tests;

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};
    use std::sync::Arc;

    use hickory_proto::op::{Message, MessageType, OpCode, Query};
    use proptest::prelude::*;
    use weave_common::types::PeerId;
    use weave_mesh::{Kind, MeshEvent, Presence};

    use super::*;
    use crate::record::{Binding, Registration};
    use crate::sandbox::OtherNames;
    use crate::table::Table;

    const LOCAL: u8 = 1;
    const REMOTE: u8 = 2;

    /// The containers as host, ID, segment, names and addresses. The first name is the container's.
    const CONTAINERS: [(u8, &str, &str, &str, &str); 8] = [
        (LOCAL, "0000000000a1", "web", "shop-1 shop", "10.1.0.1"),
        (REMOTE, "0000000000b1", "web", "shop-1 shop", "10.1.0.2"),
        (REMOTE, "0000000000b2", "web", "db a.b", "10.1.0.3 fd00::3"),
        (REMOTE, "0000000000b3", "my.data", "store db", "10.2.0.1"),
        (REMOTE, "0000000000b4", "secret", "vault", "10.3.0.1"),
        (
            REMOTE,
            "0000000000b5",
            "web",
            "rival store.my.data",
            "10.1.0.9",
        ),
        (REMOTE, "+printer", "", "printer", "192.0.2.1"),
        (REMOTE, "+example.org", "", "example.org", "192.0.2.2"),
    ];

    fn zone() -> Zone {
        let domain: DnsName = "weave.local".parse().unwrap();
        let mut table = Table::new(PeerId::from_bytes([LOCAL; 16]), &domain);
        let peer = PeerId::from_bytes([REMOTE; 16]);
        let (mut local, mut remote) = (Vec::new(), Vec::new());
        for (host, id, segment, names, addresses) in CONTAINERS {
            let qualify = |name: &str| format!("{name}.weave.local").parse().unwrap();
            let mut registration = Registration {
                origin: None,
                is_unready: false,
                container: None,
                bindings: vec![Binding {
                    segment: None,
                    addresses: addresses.split(' ').map(|a| a.parse().unwrap()).collect(),
                    names: names.split(' ').map(qualify).collect(),
                }],
            };
            if !segment.is_empty() {
                registration.container = names.split(' ').next().map(str::to_owned);
                registration.bindings[0].segment = Some(SegmentId::of_name(segment));
            }

            let records = if host == LOCAL {
                &mut local
            } else {
                &mut remote
            };
            records.push((id, registration.encode()));
        }

        table.set_local(local.into_iter().collect());
        let remote = remote.into_iter().collect();
        table.handle_mesh_event(MeshEvent::records(
            peer,
            Kind::NAME,
            &remote,
            Presence::Reachable,
        ));
        Zone::new(domain, 1, table, std::time::Instant::now())
    }

    fn complete_zone() -> Zone {
        let mut zone = zone();
        zone.handle_container("client".to_owned(), Some(Default::default()));
        zone.table.handle_complete();
        zone
    }

    pub(super) fn sandbox(networks: &[&str]) -> Sandbox {
        let network = |name: &&str| SandboxNetwork {
            endpoint: "e1".parse().unwrap(),
            segment: SegmentId::of_name(name),
            name: Some((*name).to_owned()),
            links: BTreeMap::new(),
        };
        Sandbox {
            container: Some("client".to_owned()),
            is_inspected: true,
            networks: networks.iter().map(network).collect(),
            other_names: OtherNames::Within(Vec::new()),
            ..Sandbox::default()
        }
    }

    fn query(question: &str) -> Vec<u8> {
        let (name, kind) = question.split_once(' ').unwrap_or((question, "A"));
        let name = Name::from_ascii(format!("{name}.")).unwrap();
        let mut query = Message::new(7, MessageType::Query, OpCode::Query);
        query.add_query(Query::query(name, kind.parse().unwrap()));
        query.to_vec().unwrap()
    }

    /// Returns the sorted answers to `NAME [TYPE]`, or what happens instead.
    pub(super) fn ask(
        zone: &Zone,
        sandbox: &Sandbox,
        question: &str,
        docker: Option<&[IpAddr]>,
    ) -> String {
        let query = query(question);
        let intercepted = Intercepted {
            query: &Parsed::new(&query),
            transport: Transport::Udp,
            from_docker: docker,
        };
        let mut scratch = Scratch::new([1; 32]);
        match zone.intercept(intercepted, sandbox, &mut scratch) {
            Interception::Reply(..) => {
                let answers = Message::from_vec(&scratch.out).unwrap().answers;
                let mut data: Vec<_> = answers.iter().map(|a| a.data.to_string()).collect();
                data.sort();
                data.join(" ")
            }
            Interception::Pass(_) => "pass".to_owned(),
            Interception::Probe => "probe".to_owned(),
            Interception::Hold(_) => "hold".to_owned(),
            Interception::Ignore => "ignore".to_owned(),
        }
    }

    #[test]
    fn names_resolve_as_on_one_host() {
        let (zone, sandbox) = (complete_zone(), sandbox(&["web", "my.data"]));
        for (question, expected) in [
            ("db", "10.1.0.3"),
            ("DB AAAA", "fd00::3"),
            ("db MX", ""),
            ("db TXT", "pass"),
            ("store AAAA", ""),
            ("db.my.data", "10.2.0.1"),
            ("db.data", "pass"),
            ("a.b", "10.1.0.3"),
            ("a.b.web", "10.1.0.3"),
            ("b", "pass"),
            ("0000000000B2", "10.1.0.3"),
            ("0000000000b3.my.data", "10.2.0.1"),
            ("0000000000b3.web", "pass"),
            ("3.0.1.10.in-addr.arpa PTR", "db.web."),
            ("db.weave.local", "10.1.0.3 10.2.0.1"),
            ("nobody.weave.local", "pass"),
            ("printer", "192.0.2.1"),
            ("1.2.0.192.in-addr.arpa PTR", "printer.weave.local."),
            ("example.org", "pass"),
        ] {
            assert_eq!(ask(&zone, &sandbox, question, None), expected, "{question}");
        }
    }

    #[test]
    fn other_segments_are_invisible() {
        let (zone, sandbox) = (complete_zone(), sandbox(&["web"]));
        for question in [
            "vault",
            "vault.secret",
            "vault.weave.local",
            "0000000000b4",
            "1.0.3.10.in-addr.arpa PTR",
        ] {
            assert_eq!(ask(&zone, &sandbox, question, None), "pass", "{question}");
        }
    }

    #[test]
    fn a_local_container_hides_its_namesake_but_not_its_replicas() {
        let (zone, sandbox) = (complete_zone(), sandbox(&["web"]));
        assert_eq!(ask(&zone, &sandbox, "shop-1", None), "10.1.0.1");
        assert_eq!(ask(&zone, &sandbox, "shop", None), "10.1.0.1 10.1.0.2");
    }

    #[test]
    fn a_reverse_name_resolves_to_its_address() {
        let (zone, sandbox) = (complete_zone(), sandbox(&["web"]));
        for (last, name) in [(1, "shop-1.web"), (2, "0000000000b1.web")] {
            let question = format!("{last}.0.1.10.in-addr.arpa PTR");
            assert_eq!(ask(&zone, &sandbox, &question, None), format!("{name}."));
            assert_eq!(ask(&zone, &sandbox, name, None), format!("10.1.0.{last}"));
        }
    }

    #[test]
    fn a_reverse_name_resolves_on_a_network_with_capitals() {
        let (zone, mut sandbox) = (complete_zone(), sandbox(&["web"]));
        sandbox.networks[0].name = Some("Web".to_owned());
        assert_eq!(
            ask(&zone, &sandbox, "3.0.1.10.in-addr.arpa PTR", None),
            "db.web."
        );
        assert_eq!(ask(&zone, &sandbox, "db.web", None), "10.1.0.3");
    }

    #[test]
    fn a_missing_reverse_name_is_awaited_only_in_the_subnets_of_the_container() {
        let (mut zone, mut sandbox) = (complete_zone(), sandbox(&["web"]));
        for (segment, subnet) in [("web", "10.1.0.0/16"), ("secret", "10.3.0.0/16")] {
            zone.subnets.insert(
                SegmentId::of_name(segment),
                [subnet.parse().unwrap()].into(),
            );
        }
        let reverse = |sandbox: &Sandbox, labels| {
            ask(&zone, sandbox, &format!("{labels}.in-addr.arpa PTR"), None)
        };
        assert_eq!(reverse(&sandbox, "77.0.1.10"), "hold");
        assert_eq!(reverse(&sandbox, "77.0.3.10"), "pass");

        sandbox.networks[0].name = None;
        sandbox.is_inspected = false;
        assert_eq!(reverse(&sandbox, "3.0.1.10"), "hold");
    }

    #[test]
    fn a_name_on_a_network_wins_over_an_alias() {
        let (zone, name) = (complete_zone(), "store.my.data");
        let on_both = sandbox(&["web", "my.data"]);
        assert_eq!(ask(&zone, &on_both, name, None), "10.2.0.1");

        let mut on_web = sandbox(&["web"]);
        assert_eq!(ask(&zone, &on_web, name, None), "10.1.0.9");

        // The network may also be one that is left to Docker.
        let names = Arc::new(BTreeSet::from(["store".to_owned()]));
        on_web.other_names = OtherNames::Within(vec![names]);
        assert_eq!(ask(&zone, &on_web, name, None), "probe");
    }

    #[test]
    fn a_link_replaces_the_name() {
        let (zone, mut sandbox) = (complete_zone(), sandbox(&["web"]));
        for (alias, target) in [("db", "shop-1"), ("sql", "db"), ("shop", "gone")] {
            let links = &mut sandbox.networks[0].links;
            links.insert(alias.to_owned(), target.to_owned());
        }

        assert_eq!(ask(&zone, &sandbox, "db", None), "10.1.0.1");
        assert_eq!(ask(&zone, &sandbox, "sql.web", None), "10.1.0.3");
        assert_eq!(ask(&zone, &sandbox, "shop", None), "pass");
    }

    #[test]
    fn docker_decides_on_a_name_that_another_network_may_have() {
        let mut contested = sandbox(&["web"]);
        let names = Arc::new(BTreeSet::from(["shop".to_owned()]));
        contested.other_names = OtherNames::Within(vec![names]);
        assert_eq!(ask(&complete_zone(), &contested, "db", None), "10.1.0.3");

        for (zone, sandbox) in [(complete_zone(), contested), (zone(), sandbox(&["web"]))] {
            let given = |docker: &[IpAddr]| ask(&zone, &sandbox, "Shop", Some(docker));
            assert_eq!(ask(&zone, &sandbox, "Shop", None), "probe");
            assert_eq!(given(&[]), "10.1.0.1 10.1.0.2");
            assert_eq!(given(&[[10, 1, 0, 1].into()]), "10.1.0.1 10.1.0.2");
            assert_eq!(given(&[[172, 19, 0, 2].into()]), "pass");
        }
    }

    #[test]
    fn a_probe_asks_for_the_ipv4_addresses() {
        assert_eq!(probe(&query("db.web AAAA")), Some(query("db.web A")));
    }

    proptest! {
        #[test]
        fn corrupted_queries_are_passed_or_get_well_formed_responses(
            question in "(db|a\\.b\\.web|0000000000b2|3\\.0\\.1\\.10\\.in-addr\\.arpa PTR)",
            damage in proptest::collection::vec((0_usize..40, any::<u8>()), 0..4),
            length in 0_usize..80,
        ) {
            let mut bytes = query(&question);
            for (at, value) in damage {
                let at = at.min(bytes.len() - 1);
                bytes[at] = value;
            }
            bytes.truncate(length);

            let intercepted = Intercepted {
                query: &Parsed::new(&bytes),
                transport: Transport::Udp,
                from_docker: None,
            };
            let mut scratch = Scratch::new([1; 32]);
            match zone().intercept(intercepted, &sandbox(&["web"]), &mut scratch) {
                Interception::Reply(..) => prop_assert!(Message::from_vec(&scratch.out).is_ok()),
                Interception::Probe => prop_assert!(probe(&bytes).is_some()),
                _ => prop_assert!(scratch.out.is_empty()),
            }
        }
    }
}
