//! Decides which of its names a local container gets, and claims those that lead to data.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Instant;

use weave_common::lookup::short_id;
use weave_common::types::SegmentId;

use super::claim::{Claim, Key, Tenure, describe_addresses, project_of_name};
use super::own::Source;
use super::profile::Duty;
use crate::answer::Zone;
use crate::local::{LocalContainer, Names, Verdict};
use crate::name::registered_name;
use crate::record::Role;
use crate::table::Entry;

/// One name that a container or an entry of `weave dns-add` asks for.
#[derive(Debug)]
pub(super) struct Request {
    pub(super) key: Key,
    /// Its data is empty unless that would claim the name.
    pub(super) source: Source,
    duty: Duty,
    addresses: BTreeSet<IpAddr>,
    pub(super) decision: Decision,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Decision {
    /// A claim admits it.
    Admitted,
    /// The name has no owner, and needs none.
    Shared,
    /// The name is free, and is to be claimed.
    First,
    Withheld,
}

impl Zone {
    /// Decides on the names of the container with this ID or, for the empty ID, of addresses.
    pub(super) fn judge(&mut self, id: &str, now: Instant) {
        let container = self.local.container(id).cloned();
        if container.is_none() && !id.is_empty() {
            self.owners.own.set_withheld(id, Vec::new());
            return;
        }

        let names = self.local.names(id);
        let mut verdict = Verdict::default();
        let mut withheld = Vec::new();
        for request in self.decide(container.as_deref(), &names) {
            let Request { key, source, .. } = &request;
            match request.decision {
                Decision::Admitted => self.keep(id, &request, now),
                Decision::Shared => {}
                Decision::First => self.claim(&request, None, now),
                Decision::Withheld => {
                    self.owners.own.demote(key, source);
                    withheld.push(source.candidate(key, true));
                    verdict.is_standby |= !source.is_added && request.duty != Duty::Task;
                    let name = (key.segment.clone(), key.name.clone());
                    verdict.withheld.insert(name);
                }
            }
        }
        self.owners.own.set_withheld(id, withheld);

        if let Some(container) = &container {
            self.add_given(id, container, &mut verdict, now);
        }

        // A container that stops leaves its networks first, and must keep its names on them.
        let profile = container.as_ref().map(|one| one.profile.as_ref());
        let is_attached = |on: &SegmentId| container.iter().any(|one| one.segments.contains(on));
        let is_gone = |key: &Key| {
            let name = (key.segment.clone(), key.name.clone());
            let has_it = names.contains_key(&name) || verdict.given.contains(&name);
            !has_it && key.segment.as_ref().is_none_or(is_attached)
        };
        if profile != Some(None) {
            self.owners.own.release(id, is_gone, now);
        }

        if !verdict.withheld.is_empty() {
            verdict.stand_in = registered_name(short_id(id), &self.domain);
        }
        self.local.set_verdict(id, verdict);
    }

    /// Decides on each of the `names` of a container or of addresses, without changing anything.
    pub(super) fn decide(&self, container: Option<&LocalContainer>, names: &Names) -> Vec<Request> {
        let mut requests = requests(container, names);
        for request in &mut requests {
            request.decision = self.decide_one(request);
        }

        // A copy must not take a name just because the owner's container does not have it yet.
        let is_copy = requests.iter().any(|Request { key, source, .. }| {
            let mut owners = self.table.register.owners(key);
            owners.any(|claim| {
                claim.tenure == Tenure::Host && claim.host != self.owners.me && is_of(claim, source)
            })
        });
        let profile = container.and_then(|container| container.profile.as_ref());
        for request in &mut requests {
            let Request { key, source, .. } = &request;
            let is_open = matches!(request.decision, Decision::First | Decision::Shared);
            if is_copy && is_open && !source.is_added && request.duty != Duty::Task {
                let is_personal = key.is_name_of(&source.container)
                    || profile.is_some_and(|profile| key.is_name_of(&profile.hostname));
                request.decision = if is_personal {
                    Decision::Shared
                } else {
                    Decision::Withheld
                };
            }
        }
        requests
    }

    fn decide_one(&self, request: &Request) -> Decision {
        let Request { key, source, .. } = request;
        let owners = || self.table.register.owners(key);
        let agrees =
            |claim: &Claim| !request.addresses.is_empty() && request.addresses == claim.addresses;
        if owners().any(|claim| claim.admits(self.owners.me, &source.holder) || agrees(claim)) {
            return Decision::Admitted;
        }
        if owners().any(|claim| request.duty != Duty::Task || claim.is_given()) {
            return Decision::Withheld;
        }

        let mut demoted = self.owners.own.demoted(key);
        if demoted.any(|data| request.duty == Duty::Unknown || source.data.contains(data)) {
            return Decision::Withheld;
        }
        let is_host_only = key.segment.as_ref().is_some_and(SegmentId::is_host_only);
        if source.data.is_empty() || is_host_only || self.owners.is_leaving {
            return Decision::Shared;
        }
        if self.is_shared_elsewhere(key) {
            return Decision::Withheld;
        }
        Decision::First
    }

    /// Returns whether another host serves a name without having claimed it.
    fn is_shared_elsewhere(&self, key: &Key) -> bool {
        let mut entries = self.entries_for(key).into_iter();
        entries.any(|entry| entry.role == Some(Role::Replica) && !self.table.is_local(&entry))
    }

    /// Returns the entries that a name leads to now, ready or not.
    pub(super) fn entries_for(&self, key: &Key) -> Vec<Entry<'_>> {
        let mut entries = self.table.live(&key.name, key.segment.as_ref());
        entries.retain(|entry| key.is_open_to(project_of_name(entry.name, entry.service)));
        entries
    }

    /// Claims a free name, or one that this host has by the claim `parent` to an overlapping key.
    fn claim(&mut self, request: &Request, parent: Option<&Claim>, now: Instant) {
        let Request { key, source, .. } = request;
        let register = &mut self.table.register;
        let after_free = register.get(key).map_or(0, |free| free.epoch);

        let claim = Claim {
            key: key.clone(),
            epoch: (after_free.saturating_add(1)).max(parent.map_or(0, |parent| parent.epoch)),
            age: parent.map_or(0, |parent| register.age(&parent.key, now)),
            host: self.owners.me,
            tenure: if source.is_added {
                Tenure::Added
            } else {
                Tenure::Host
            },
            holder: source.holder.clone(),
            container: source.container.clone(),
            data: source.describe_data(),
            former: None,
            addresses: request.addresses.clone(),
        };
        register.merge(claim, true, now);
    }

    /// Keeps a name that a claim admits on this host, or frees it if its service has no data any more.
    fn keep(&mut self, id: &str, request: &Request, now: Instant) {
        let Request { key, source, .. } = request;
        let me = self.owners.me;
        let owners = Vec::from_iter(self.table.register.owners(key).cloned());
        let is_own = |claim: &&Claim| claim.is_owned_by(me) && claim.admits(me, &source.holder);
        let mut own = owners.iter().filter(is_own);
        let Some(claim) = own.clone().find(|one| one.key == *key).or(own.next()) else {
            return;
        };
        let holders = self.owners.own.holding(&claim.key);
        let holders = holders.map(|holding| holding.containers.clone());
        let has_others = holders.iter().flatten().any(|other| other != short_id(id));

        if source.data.is_empty() && !claim.is_given() {
            let is_known = matches!(request.duty, Duty::Ordinary | Duty::Replica);
            if is_known && is_of(claim, source) && !has_others {
                self.table.register.merge(claim.freed(), true, now);
            }
        } else if claim.key == *key || claim.is_given() {
            self.hold(id, claim.clone(), request, now);
        } else if owners.iter().all(|one| one.host == me) && !self.is_shared_elsewhere(key) {
            self.claim(request, Some(claim), now);

            // The other claim was made for this very container, before its project was known.
            if !has_others && holders.is_some_and(|holders| !holders.is_empty()) {
                self.table.register.merge(claim.freed(), true, now);
            }
        }
    }

    /// Records that a container serves the name of `claim`, and describes it to the other hosts.
    fn hold(&mut self, id: &str, claim: Claim, request: &Request, now: Instant) {
        let source = &request.source;
        if self.owners.own.hold(&claim.key, id, source) {
            let described = Claim {
                holder: source.holder.clone(),
                container: source.container.clone(),
                data: source.describe_data(),
                addresses: request.addresses.clone(),
                ..claim
            };
            self.table.register.merge(described, true, now);
        }
    }

    /// Adds the names that an operator has given to the container's service, on all its networks.
    fn add_given(
        &mut self,
        id: &str,
        container: &LocalContainer,
        verdict: &mut Verdict,
        now: Instant,
    ) {
        let profile = container.profile.as_ref();
        let Some(profile) = profile.filter(|profile| profile.duty != Duty::OneOff) else {
            return;
        };
        let (me, holder) = (self.owners.me, container.holder());
        let applies = |claim: &&Claim| {
            claim.admits(me, holder) && (claim.tenure == Tenure::Given || !verdict.is_standby)
        };
        let given = Vec::from_iter(self.table.register.given().filter(applies).cloned());

        for claim in given {
            for segment in &container.segments {
                let key = Key {
                    segment: Some(segment.clone()),
                    ..claim.key.clone()
                };
                if key == claim.key {
                    let source = source(Some(container), profile.data.clone(), true);
                    let request = Request::new(key.clone(), source, profile.duty);
                    self.hold(id, claim.clone(), &request, now);
                    verdict.given.insert((key.segment, key.name));
                    continue;
                }

                // The service has joined a network since, or its network has been created again.
                let is_former = |other: &Claim| other.is_free() && other.epoch < claim.epoch;
                let entries = self.entries_for(&key);
                if self.table.register.around(&key).all(is_former) && entries.is_empty() {
                    self.owners.gossip.announce(&key);
                    let extended = Claim {
                        key,
                        ..claim.clone()
                    };
                    self.table.register.merge(extended, false, now);
                }
            }
        }
    }
}

impl Request {
    fn new(key: Key, source: Source, duty: Duty) -> Self {
        Self {
            key,
            source,
            duty,
            addresses: BTreeSet::new(),
            decision: Decision::Shared,
        }
    }
}

/// Returns an undecided request for each name on the networks on which weaveDNS resolves names.
fn requests(container: Option<&LocalContainer>, names: &Names) -> Vec<Request> {
    let profile = container.and_then(|container| container.profile.as_ref());
    let duty = match (container, profile) {
        (None, _) => Duty::Ordinary,
        (Some(_), None) => Duty::Unknown,
        (Some(_), Some(profile)) => profile.duty,
    };

    let mut requests = Vec::new();
    for ((segment, name), served) in names {
        if let (Some(container), Some(segment)) = (container, segment)
            && container.unresolved.contains(segment)
        {
            continue;
        }

        let claims = duty == Duty::Ordinary || (duty == Duty::Replica && served.is_added);
        let data = match profile {
            Some(profile) if claims => profile.data.clone(),
            None if claims => [describe_addresses(&served.addresses)].into(),
            _ => BTreeSet::new(),
        };
        let service = profile.and_then(|profile| profile.service.as_deref());
        let key = Key::new(name.clone(), segment.clone(), service);
        requests.push(Request {
            addresses: served.addresses.clone(),
            ..Request::new(key, source(container, data, !served.is_own), duty)
        });
    }
    requests
}

fn source(container: Option<&LocalContainer>, data: BTreeSet<String>, is_added: bool) -> Source {
    Source {
        holder: container.map_or("", LocalContainer::holder).to_owned(),
        container: container.map(|one| one.name.clone()).unwrap_or_default(),
        data,
        is_added,
    }
}

/// Returns whether a claim was made for the same service or container name as `source`.
fn is_of(claim: &Claim, source: &Source) -> bool {
    claim.holder == source.holder || claim.container == source.container
}
