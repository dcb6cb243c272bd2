//! Read-only queries of the policy state.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use weave_common::types::{EndpointId, Mac, PeerId, SegmentId};
use weave_datapath::port_name;
use weave_mesh::Presence;
use weave_network::EndpointPort;

use super::{Local, PolicyState, Segment};
use crate::parties::{Parties, Query};
use crate::party::{Decision, Guard, Mode, Party, Verdict};
use crate::rule::{Protocol, Source, Traffic};

impl PolicyState {
    /// Returns whether the kernel needs the table.
    pub(crate) fn has_ports(&self) -> bool {
        !self.ports.is_empty()
    }

    pub(crate) fn blocked(&self) -> Vec<String> {
        self.blocked.iter().cloned().collect()
    }

    /// Returns why the table could not be installed.
    pub(crate) fn failure(&self) -> Option<&String> {
        self.support.failure.as_ref()
    }

    pub(crate) fn has_party(&self, host: PeerId, endpoint: &str) -> bool {
        let host = self.hosts.get(&host);
        host.is_some_and(|host| host.parties.get(endpoint).is_some())
    }

    /// Returns whether a local endpoint relies on the table to drop connections.
    pub(crate) fn is_protected(&self, endpoint: &EndpointId) -> bool {
        let local = self.local.get(&port_name(endpoint));
        local.is_some_and(Local::is_protected)
    }

    /// Returns the rules of a local endpoint, if it has any.
    pub(crate) fn guard(&self, endpoint: &EndpointId) -> Option<Guard> {
        self.local.get(&port_name(endpoint))?.party.guard.clone()
    }

    /// Returns the sandboxes of the containers that have a protected endpoint.
    pub(crate) fn protected_sandboxes(&self) -> BTreeSet<PathBuf> {
        let locals = self.local.values();
        let protected = locals.filter(|local| local.is_protected());
        protected.map(|local| local.port.sandbox.clone()).collect()
    }

    /// Returns whether any host has protected endpoints on a segment.
    pub(crate) fn has_policy(&self, segment: &SegmentId) -> bool {
        self.segments.get(segment).is_some_and(Segment::has_policy)
    }

    /// Returns whether any host needs the names of new containers on a segment.
    pub(crate) fn needs_identity(&self, segment: &SegmentId) -> bool {
        self.monitored_until.is_some()
            || self
                .segments
                .get(segment)
                .is_some_and(Segment::has_interest)
    }

    /// Returns whether some local ports are not counting their flows.
    pub(crate) fn has_uncounted_ports(&self) -> bool {
        !self.local.keys().all(|port| self.counts_flows(port))
    }

    /// Returns the reachable hosts that respond to messages.
    pub(crate) fn responsive_hosts(&self) -> BTreeSet<PeerId> {
        let hosts = self.hosts.iter().filter(|(_, host)| {
            host.support_presence == Presence::Reachable && host.support.is_some()
        });
        hosts.map(|(id, _)| *id).collect()
    }

    /// Returns the other hosts that have protected endpoints.
    pub(crate) fn enforcing_hosts(&self) -> BTreeSet<PeerId> {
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
    pub(crate) fn hosts_allowing(&self, endpoint: &EndpointId) -> BTreeSet<PeerId> {
        let mut hosts = BTreeSet::new();
        let Some(Local { party: client, .. }) = self.local.get(&port_name(endpoint)) else {
            return hosts;
        };

        let parties = self.parties_of(&client.segment);
        for name in client.names() {
            hosts.extend(
                parties
                    .find(Query::Allows(Source::Named(name)))
                    .map(|server| server.host),
            );
        }
        hosts.remove(&self.me);
        hosts
    }

    /// Decides on a connection between two addresses of a segment.
    pub(crate) fn decide(
        &self,
        segment: &SegmentId,
        from: IpAddr,
        to: IpAddr,
        traffic: Traffic,
    ) -> Decision {
        let parties = self.parties_of(segment);
        if let Some(server) = self.holder(&parties, to) {
            return server.decide(self.holder(&parties, from).as_ref(), from, traffic);
        }

        let reason = if self.has_policy(segment) {
            "the host of the destination has published no policy for it; see `weave status`"
        } else {
            "the network has no policy"
        };
        Decision {
            verdict: Verdict::Allowed,
            reason: reason.to_owned(),
        }
    }

    /// Returns whether the rules deny a connection for certain. They also deny a client on the segment
    /// whose name has not arrived yet, but may allow it in a moment.
    pub(crate) fn is_revoked(&self, port: &EndpointPort, from: IpAddr, to: SocketAddr) -> bool {
        let parties = self.parties_of(&port.segment);
        let is_known = match self.holder(&parties, from) {
            // The host's own endpoints have no name.
            Some(client) => client.identity.is_some() || client.has_ranges,
            None => !port.subnets.iter().any(|subnet| subnet.contains(&from)),
        };

        // A container's connections to itself do not pass its port.
        let traffic = Traffic::Port(Protocol::Tcp, to.port());
        let guard = self.holder(&parties, to.ip()).and_then(|own| own.guard);
        is_known
            && !from.is_loopback()
            && !port.addresses.contains(&from)
            && guard.is_some_and(|guard| guard.mode == Mode::Enforce)
            && self.decide(&port.segment, from, to.ip(), traffic).verdict == Verdict::Denied
    }

    /// Returns the MAC address of the endpoint that has an address.
    pub(crate) fn mac_of(&self, segment: &SegmentId, address: IpAddr) -> Option<Mac> {
        Some(self.holder(&self.parties_of(segment), address)?.mac)
    }

    /// Returns the endpoints of a segment. Without local ones, they have to be decoded first.
    pub(super) fn parties_of(&self, id: &SegmentId) -> Cow<'_, Parties> {
        if let Some(compiler) = self
            .segments
            .get(id)
            .and_then(|segment| segment.compiler.as_ref())
        {
            return Cow::Borrowed(compiler.parties());
        }

        let mut parties = Parties::new(id.clone());
        for (host, known) in &self.hosts {
            parties.apply(&parties.compare(*host, &known.parties));
        }
        Cow::Owned(parties)
    }

    /// Returns whether the parties of a host are confirmed by its running daemon.
    pub(super) fn is_current(&self, host: PeerId) -> bool {
        let remote = self.hosts.get(&host);
        remote.is_none_or(|host| host.party_presence == Presence::Reachable)
    }

    /// Returns the endpoint that has an address.
    fn holder(&self, parties: &Parties, address: IpAddr) -> Option<Party> {
        // The records of a failed host may still claim an address that has been reused.
        let holders = parties.find(Query::Address(address));
        Some(
            holders
                .max_by_key(|holder| self.is_current(holder.host))?
                .party,
        )
    }
}

impl Local {
    fn is_protected(&self) -> bool {
        let guard = self.party.guard.as_ref();
        guard.is_some_and(|guard| guard.mode != Mode::Audit)
    }

    /// Returns the container's name, or the ID of its endpoint until the name is known.
    pub(super) fn name(&self) -> String {
        match &self.party.identity {
            Some(identity) => identity.name.to_string(),
            None => self.endpoint.short().to_owned(),
        }
    }
}
