//! Read-only queries of the policy state.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use super::{Local, PolicyState, Segment};
use crate::common::types::{EndpointId, Mac, PeerId, SegmentId};
use crate::common::warnings::Warning;
use crate::datapath::port_name;
use crate::policy::compiler::MemberId;
use crate::policy::counters::{FlowSet, Subject};
use crate::policy::flows::{Attribution, Sighting};
use crate::policy::member::{Decision, Member, Mode, Verdict};
use crate::policy::record::Support;
use crate::policy::rule::{Source, Traffic};
use crate::policy::status::{FlowKey, PolicyStatus, Protected};
use crate::policy::workload::{ALLOW, Identity, Labels};

/// What warnings need to know about a segment.
#[derive(Debug, Clone)]
pub struct NetworkView {
    /// The segment.
    pub segment: SegmentId,
    /// The name under which the user knows it.
    pub name: String,
    /// The other hosts that have endpoints on it, with their nicknames.
    pub hosts: BTreeMap<PeerId, String>,
}

impl PolicyState {
    /// Returns whether the kernel needs the table.
    pub(in crate::policy) fn has_ports(&self) -> bool {
        !self.ports.is_empty()
    }

    pub(in crate::policy) fn blocked(&self) -> Vec<String> {
        self.blocked.iter().cloned().collect()
    }

    /// Returns why the table could not be installed.
    pub(in crate::policy) fn failure(&self) -> Option<&String> {
        self.support.failure.as_ref()
    }

    pub(in crate::policy) fn has_member(&self, id: &MemberId) -> bool {
        self.members.contains_key(id)
    }

    /// Returns whether a local endpoint relies on the table to drop connections.
    pub(in crate::policy) fn is_protected(&self, endpoint: &EndpointId) -> bool {
        let guard = self
            .local
            .get(&port_name(endpoint))
            .and_then(|local| local.member.guard.as_ref());
        guard.is_some_and(|guard| guard.mode != Mode::Audit)
    }

    /// Returns the sandboxes of the containers that have a protected endpoint.
    pub(in crate::policy) fn protected_sandboxes(&self) -> BTreeSet<PathBuf> {
        let locals = self.local.values();
        let protected = locals.filter(|local| self.is_protected(&local.endpoint));
        protected.map(|local| local.port.sandbox.clone()).collect()
    }

    /// Returns whether any host has protected endpoints on a segment.
    pub(in crate::policy) fn has_policy(&self, segment: &SegmentId) -> bool {
        self.segments.get(segment).is_some_and(Segment::has_policy)
    }

    /// Returns whether any host needs the names of new containers on a segment.
    pub(in crate::policy) fn needs_identity(&self, segment: &SegmentId) -> bool {
        self.monitored_until.is_some()
            || self
                .segments
                .get(segment)
                .is_some_and(Segment::has_interest)
    }

    /// Returns whether some local ports are not counting their flows.
    pub(in crate::policy) fn has_uncounted_ports(&self) -> bool {
        !self.local.keys().all(|port| self.counts_flows(port))
    }

    /// Returns the reachable hosts that respond to messages.
    pub(in crate::policy) fn responsive_hosts(&self) -> BTreeSet<PeerId> {
        let hosts = self
            .hosts
            .iter()
            .filter(|(_, host)| host.is_reachable && host.support.is_some());
        hosts.map(|(id, _)| *id).collect()
    }

    /// Returns the other hosts that have protected endpoints.
    pub(in crate::policy) fn enforcing_hosts(&self) -> BTreeSet<PeerId> {
        let interests = self
            .segments
            .values()
            .flat_map(|segment| &segment.interests);
        interests
            .filter(|(_, interest)| interest.is_enforcing)
            .map(|(id, _)| *id)
            .collect()
    }

    /// Returns the other hosts whose rules name a local endpoint.
    pub(in crate::policy) fn hosts_allowing(&self, endpoint: &EndpointId) -> BTreeSet<PeerId> {
        let mut hosts = BTreeSet::new();
        let Some(Local { member: client, .. }) = self.local.get(&port_name(endpoint)) else {
            return hosts;
        };
        for ((host, _), server) in self.members_of(&client.segment) {
            let allows = || {
                server
                    .entries()
                    .any(|entry| server.refers_to(&entry.source, client))
            };
            if *host != self.me && !hosts.contains(host) && allows() {
                hosts.insert(*host);
            }
        }
        hosts
    }

    /// Returns the segments and services for which violations are counted.
    pub(in crate::policy) fn violation_owners(&self) -> BTreeSet<(SegmentId, String)> {
        let members = self.local.values().map(|local| &*local.member);
        members
            .filter(|member| self.has_policy(&member.segment))
            .map(violation_owner)
            .collect()
    }

    /// Decides on a connection between two addresses of a segment.
    pub(in crate::policy) fn decide(
        &self,
        segment: &SegmentId,
        from: IpAddr,
        to: IpAddr,
        traffic: Traffic,
    ) -> Decision {
        // The records of a failed host may still claim an address that has been reused.
        let holder = |address| {
            let holders = self
                .members_of(segment)
                .filter(|(_, member)| member.addresses.contains(&address));
            let is_alive =
                |host: &PeerId| self.hosts.get(host).is_none_or(|host| host.is_reachable);
            holders
                .max_by_key(|((host, _), _)| is_alive(host))
                .map(|(_, member)| member)
        };
        let reason = match holder(to) {
            Some(server) => return server.decide(holder(from), from, traffic),
            None if self.has_policy(segment) => {
                "the host of the destination has published no policy for it; see `weave status`"
            }
            None => "the network has no policy",
        };
        Decision {
            verdict: Verdict::Allowed,
            reason: reason.to_owned(),
        }
    }

    /// Names the parties of a counter. Returns `None` if its port is unknown.
    pub(in crate::policy) fn attribute(&self, subject: &Subject) -> Option<Attribution> {
        let (Subject::Flow { port, .. }
        | Subject::Total { port, .. }
        | Subject::Spoofed { port, .. }) = subject;
        let departed = self
            .departed
            .iter()
            .filter(|departed| departed.port.as_ref().is_some_and(|(name, _)| name == port));
        let local = self.local.get(port).map(|local| &local.member);
        let own = local
            .into_iter()
            .chain(departed.map(|departed| &departed.member))
            .next()?;
        let (set, mac, address, traffic) = match *subject {
            Subject::Flow {
                set,
                mac,
                address,
                traffic,
                ..
            } => (set, mac, address, traffic),
            Subject::Total { reason, .. } => {
                return Some(Attribution::Violation(violation_owner(own), reason));
            }
            Subject::Spoofed { .. } => return Some(Attribution::None),
        };
        let peer = self.find_peer(&own.segment, mac, address);
        let own_address = own
            .addresses
            .iter()
            .find(|own| own.is_ipv4() == address.is_ipv4());
        let own_address = *own_address.or(own.addresses.first())?;
        let own_side = (Some(own), own_address);
        let peer_side = (peer.map(|(member, _)| member), address);
        let ((client, client_address), (server, server_address), server_port) = match (set, peer) {
            (FlowSet::Outbound, Some((_, true))) => return Some(Attribution::None),
            (FlowSet::Outbound, _) => (own_side, peer_side, None),
            _ => (peer_side, own_side, Some(port.clone())),
        };

        let name = |member: Option<&Arc<Member>>, address| {
            let identity = member.and_then(|member| member.identity.clone());
            identity.unwrap_or_else(|| Identity::of_address(address))
        };
        let mut sighting = Sighting {
            key: FlowKey {
                client: name(client, client_address),
                server: name(server, server_address),
                port: traffic,
                verdict: Verdict::Allowed,
                segment: own.segment.clone(),
            },
            client: client.cloned(),
            client_address,
            server_address,
            server_port,
            decision: None,
        };
        if let Some(server) = server {
            sighting.update_verdict(server);
        }

        // At the server's port, the set tells what the kernel has really done.
        match set {
            FlowSet::Outbound => {}
            FlowSet::Inbound => sighting.key.verdict = Verdict::Allowed,
            FlowSet::Denied => sighting.key.verdict = Verdict::Denied,
            FlowSet::Audited => sighting.key.verdict = Verdict::Audited,
        }
        Some(Attribution::Flow(Box::new(sighting)))
    }

    /// Returns the protected containers and the warnings.
    pub(in crate::policy) fn status(&self, networks: &[NetworkView]) -> PolicyStatus {
        let mut status = PolicyStatus::default();
        if let Some(failure) = self.failure() {
            status.warnings.push(Warning::new(
                format!("network policy is NOT enforced on this host: {failure}"),
                "use a kernel with CONFIG_NF_TABLES_BRIDGE; until then, protected containers do not start",
            ));
        }
        for segment in self
            .segments
            .keys()
            .filter(|segment| self.has_policy(segment))
        {
            let locals = self
                .local
                .values()
                .filter(|local| local.port.segment == *segment);
            let guarded: Vec<_> = locals
                .filter(|local| local.member.guard.is_some())
                .collect();
            status
                .warnings
                .extend(guarded.iter().filter_map(|local| label_warning(local)));
            status.protected.extend(self.protected(segment, &guarded));
        }
        for network in networks
            .iter()
            .filter(|network| self.has_policy(&network.segment))
        {
            status.warnings.extend(self.host_warnings(network));
            status.warnings.extend(self.option_warning(network));
        }

        if self.failure().is_some() {
            status.add_common_gap("this host cannot install the rules");
        }
        status
    }

    fn members_of(&self, segment: &SegmentId) -> impl Iterator<Item = (&MemberId, &Member)> {
        let members = self
            .segments
            .get(segment)
            .into_iter()
            .flat_map(|segment| segment.compiler.members());
        members.map(|(id, member)| (id, &**member))
    }

    /// Returns the endpoint that has or recently had both addresses, and whether this host counts
    /// its flows.
    fn find_peer(
        &self,
        segment: &SegmentId,
        mac: Mac,
        address: IpAddr,
    ) -> Option<(&Arc<Member>, bool)> {
        let current = self
            .segments
            .get(segment)
            .into_iter()
            .flat_map(|segment| segment.compiler.with_mac(mac));
        let current = current.map(|((host, id), member)| {
            let local = id.parse().ok().filter(|_| *host == self.me);
            (
                member,
                local.is_some_and(|id| self.counts_flows(&port_name(&id))),
            )
        });
        let departed = self
            .departed
            .iter()
            .map(|departed| (&departed.member, matches!(departed.port, Some((_, true)))));
        current.chain(departed).find(|(member, _)| {
            member.mac == mac
                && member.segment == *segment
                && member.all_addresses().any(|own| own == address)
        })
    }

    fn protected(&self, segment: &SegmentId, guarded: &[&Local]) -> Vec<Protected> {
        let wanted = guarded.iter().flat_map(|Local { member, .. }| {
            member
                .entries()
                .flat_map(|entry| member.resolve(&entry.source))
        });
        let mut missing: BTreeSet<_> = wanted.collect();
        for name in self
            .members_of(segment)
            .flat_map(|(_, member)| member.names())
        {
            if missing.is_empty() {
                break;
            }
            missing.remove(&name);
        }
        let protected = guarded.iter().filter_map(|local| {
            let sources = local
                .member
                .entries()
                .filter_map(|entry| match &entry.source {
                    Source::Named(name) => {
                        let mut meanings = local.member.resolve(&entry.source);
                        meanings
                            .all(|name| missing.contains(&name))
                            .then(|| name.to_string())
                    }
                    Source::Subnet(_) | Source::Any => None,
                });
            Some(Protected {
                container: local.name(),
                segment: segment.clone(),
                guard: local.member.guard.clone()?,
                missing_sources: sources.collect::<BTreeSet<_>>().into_iter().collect(),
                has_gaps: false,
            })
        });
        protected.collect()
    }

    fn host_warnings(&self, network: &NetworkView) -> Vec<Warning> {
        let mut by_problem = BTreeMap::<_, Vec<_>>::new();
        for (id, nickname) in &network.hosts {
            let problem = match self.hosts.get(id).and_then(|host| host.support.as_ref()) {
                None => (
                    "its version of Weave Net has no network policy",
                    "upgrade it; until then its containers are unprotected, match no names, and can pose as others",
                ),
                Some(Support {
                    failure: Some(failure),
                }) => (failure.as_str(), "run `weave status` there"),
                Some(_) => continue,
            };
            by_problem
                .entry(problem)
                .or_default()
                .push(nickname.as_str());
        }
        let warnings = by_problem.into_iter().map(|((cause, remedy), hosts)| {
            let (network, hosts) = (&network.name, hosts.join(", "));
            Warning::new(
                format!("the policy of network {network} is NOT enforced on {hosts}: {cause}"),
                remedy,
            )
        });
        warnings.collect()
    }

    /// Warns if standalone hosts have created a network with different options.
    fn option_warning(&self, network: &NetworkView) -> Option<Warning> {
        let containers = self
            .members_of(&network.segment)
            .filter(|(_, member)| member.identity.is_some());
        let mut options = containers.map(|((host, _), member)| {
            let option = member
                .guard
                .as_ref()
                .and_then(|guard| guard.option.as_ref());
            (
                host,
                option.map(|rules| rules.0.iter().collect::<BTreeSet<_>>()),
                option,
            )
        });
        let first = options.next()?;
        let other = options.find(|other| other.1 != first.1)?;
        let [first, other] = [first, other].map(|(host, _, option)| {
            let host = network.hosts.get(host).map_or("this host", String::as_str);
            option.map_or_else(
                || format!("not set on {host}"),
                |rules| format!("`{rules}` on {host}"),
            )
        });
        Some(Warning::new(
            format!(
                "the option {ALLOW} of network {} is {first}, but {other}",
                network.name
            ),
            "each host enforces its own option; recreate the network with the same one on all hosts",
        ))
    }
}

impl Local {
    pub(super) fn name(&self) -> String {
        let identity = self.member.identity.as_ref();
        identity
            .map_or(self.endpoint.short(), |identity| &identity.name)
            .to_owned()
    }
}

fn label_warning(local: &Local) -> Option<Warning> {
    let (cause, remedy) = match &local.workload.labels {
        Labels::Valid { .. } => return None,
        Labels::Invalid(error) => (
            error.as_str(),
            "correct the label and recreate the container",
        ),
        Labels::Unknown => (
            "Docker has not reported its labels yet",
            "wait until Docker responds",
        ),
    };
    let message = format!(
        "network policy denies connections to {}: {cause}",
        local.name()
    );
    Some(Warning::new(message, remedy))
}

fn violation_owner(member: &Member) -> (SegmentId, String) {
    let service = member
        .identity
        .as_ref()
        .filter(|identity| identity.service.is_some());
    (
        member.segment.clone(),
        service.map(Identity::to_string).unwrap_or_default(),
    )
}
