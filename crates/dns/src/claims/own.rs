//! Derives this host's claims from the names that it serves.

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use serde::{Deserialize, Serialize};
use weave_common::types::{DnsName, EndpointId, SegmentId};

use super::ledger::{Ledger, milliseconds};
use super::record::{Claim, Subject};
use crate::local::{Local, Served};

/// The most claims of removed containers that are kept. Their volumes may be long gone.
const MAX_FORMER: usize = 256;

/// What weaveDNS needs to know about a container that holds data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DataHolder {
    /// Where the data is, as in `volume shop_data`.
    pub data: String,
    /// When the container was created.
    pub created: SystemTime,
    /// Whether the user has labelled it as a replica.
    pub is_replica: bool,
    /// Its Compose project and service, if it has several networks. Compose gives it the service's
    /// name on each, including the one that many projects join for a reverse proxy.
    pub service: Option<(String, String)>,
}

/// The claim of a removed container, whose data may get another one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Former {
    claim: Claim,
    has_lost: bool,
}

/// This host's claims.
#[derive(Debug, Default)]
pub(crate) struct Own {
    /// The claims with a stamp. They last as long as their container exists.
    ranked: BTreeMap<Subject, Claim>,
    /// The claims of removed containers, oldest first. They are not published.
    former: Vec<Former>,
    /// The names that a container had only from `weave dns-add` when it last served them.
    pub(super) only_added: BTreeSet<Subject>,
    /// The claims of the running replicas.
    shared: Vec<Claim>,
    /// The claims that new containers were admitted with, for as long as their endpoint is joined.
    /// Each has the stamp that it will get once its container runs.
    admitted: BTreeMap<EndpointId, Vec<(Claim, u64)>>,
    /// The running containers that hold data, by short ID.
    holders: BTreeMap<String, DataHolder>,
    /// The segments on which weaveDNS resolves no names.
    unresolved: BTreeSet<SegmentId>,
}

impl DataHolder {
    /// Returns a claim without a stamp.
    pub(crate) fn claim(&self, subject: Subject, container: &str) -> Claim {
        let label = subject.name.labels().next().unwrap_or_default();
        let service = self.service.as_ref();
        let service = service.filter(|(_, service)| service.eq_ignore_ascii_case(label));
        Claim {
            data: self.data.clone(),
            project: service.map(|(project, _)| project.clone()),
            ..without_data(subject, container)
        }
    }
}

impl Own {
    /// Restores the [`stored`](Self::stored) and the [`former`](Self::former) claims.
    pub(crate) fn new(stored: &[Claim], former: &[Former], only_added: &BTreeSet<Subject>) -> Self {
        let claims = stored.iter().map(|one| (one.subject.clone(), one.clone()));
        Self {
            ranked: claims.collect(),
            former: former.to_vec(),
            only_added: only_added.clone(),
            ..Self::default()
        }
    }

    /// Returns the claims that must outlast a reboot.
    pub(crate) fn stored(&self) -> Vec<Claim> {
        let at_rest = |claim: &Claim| Claim {
            is_serving: false,
            ..claim.clone()
        };
        self.ranked.values().map(at_rest).collect()
    }

    /// Returns the claims of removed containers, which must outlast a reboot too.
    pub(crate) fn former(&self) -> &[Former] {
        &self.former
    }

    /// Returns the short IDs of the containers that have lost their name, hostname or alias.
    pub(crate) fn replaced(&self, ledger: &Ledger) -> BTreeSet<String> {
        let mut replaced = BTreeSet::new();
        for subject in self.ranked.keys() {
            if ledger.own_defeat(subject).is_some() && !self.only_added.contains(subject) {
                replaced.insert(subject.holder.clone());
            }
        }
        replaced
    }

    /// Returns all claims.
    pub(crate) fn all(&self) -> Vec<Claim> {
        let admitted = self.admitted.values().flatten().map(|(claim, _)| claim);
        let starting = admitted.filter(|claim| !self.ranked.contains_key(&claim.subject));
        let all = self.ranked.values().chain(&self.shared).chain(starting);
        all.cloned().collect()
    }

    /// Returns the short IDs of the containers that have a claim, but serve no name with one.
    pub(crate) fn idle_holders(&self) -> BTreeSet<String> {
        let mut idle = BTreeSet::from_iter(self.ranked.keys().map(|one| one.holder.clone()));
        for claim in self.ranked.values().filter(|claim| claim.is_serving) {
            idle.remove(&claim.subject.holder);
        }
        idle
    }

    pub(crate) fn set_holders(
        &mut self,
        holders: BTreeMap<String, DataHolder>,
        unresolved: BTreeSet<SegmentId>,
    ) {
        self.holders = holders;
        self.unresolved = unresolved;
    }

    /// Notes the names of a container that is starting for the first time.
    pub(crate) fn admit(
        &mut self,
        endpoint: EndpointId,
        claims: Vec<Claim>,
        ledger: &Ledger,
        now: SystemTime,
    ) {
        let mut stamped = Vec::new();
        for claim in claims {
            let inherited = self.inherited_stamp(&claim, ledger);
            let stamp = inherited.unwrap_or_else(|| ledger.next_stamp(&claim.subject.name, now));
            stamped.push((claim, stamp));
        }
        self.admitted.insert(endpoint, stamped);
    }

    /// Returns the stamp that a new container takes over from the last one with the same data.
    ///
    /// A host that recreates its containers at boot must not take a name from a replica that was
    /// promoted meanwhile, whether or not it has heard of that.
    fn inherited_stamp(&self, claim: &Claim, ledger: &Ledger) -> Option<u64> {
        let existing = self.ranked.values();
        let existing = existing.map(|old| (old, ledger.own_defeat(&old.subject).is_some()));
        let removed = self.former.iter().map(|old| (&old.claim, old.has_lost));
        let (stamp, has_lost) = existing
            .chain(removed)
            .filter(|(old, _)| old.has_same_data(claim))
            .filter_map(|(old, has_lost)| Some((old.stamp?, has_lost)))
            .max()?;

        // A reachable rival has stopped serving the name, or this container would have been
        // refused. So the user is moving the data back, which makes a new claim.
        if !has_lost && ledger.has_reachable_rival(claim) {
            return None;
        }
        Some(stamp)
    }

    /// Forgets the admissions whose endpoint has left.
    pub(crate) fn retain_admitted(&mut self, is_joined: impl Fn(&EndpointId) -> bool) {
        self.admitted.retain(|endpoint, _| is_joined(endpoint));
    }

    /// Drops the claims to the names that a container no longer has.
    pub(crate) fn release(&mut self, local: &Local, holder: &str, ledger: &Ledger) {
        let served = local.served(|id| id == holder);
        let is_released = |subject: &Subject, _: &mut Claim| {
            subject.holder == holder && !served.contains_key(subject)
        };
        for (subject, claim) in self.ranked.extract_if(.., is_released) {
            if !claim.data.is_empty() {
                let has_lost = ledger.own_defeat(&subject).is_some();
                self.former.retain(|old| !old.claim.has_same_data(&claim));
                self.former.push(Former { claim, has_lost });
            }
        }

        let excess = self.former.len().saturating_sub(MAX_FORMER);
        self.former.drain(..excess);
    }

    /// Follows the names that this host serves.
    pub(crate) fn update(&mut self, local: &Local, ledger: &Ledger, now: SystemTime) {
        let claimants = BTreeSet::from_iter(self.ranked.keys().map(|one| one.holder.as_str()));
        let served = local.served(|id| self.holders.contains_key(id) || claimants.contains(id));

        self.ranked.retain(|subject, claim| {
            claim.is_serving = served.contains_key(subject);
            claim.is_serving || !subject.holder.is_empty()
        });
        self.shared.clear();
        self.only_added
            .retain(|subject| self.ranked.contains_key(subject) && !served.contains_key(subject));

        for (subject, served) in served {
            if !served.is_own {
                self.only_added.insert(subject.clone());
            }
            if let Some(claim) = self.ranked.get_mut(&subject) {
                claim.container = served.container;
                claim.addresses = served.addresses;
                continue;
            }

            let holder = self.holders.get(&subject.holder);
            if !self.spans_hosts(&subject) || (holder.is_none() && !subject.holder.is_empty()) {
                continue;
            }

            let mut claim = self.draft(&subject, &served);
            if holder.is_some_and(|holder| holder.is_replica) && !served.is_added {
                self.shared.push(claim);
                continue;
            }

            // A container whose first start this daemon has missed, as after an upgrade, must not
            // win merely because its host has been the last to look at it.
            let admitted = || self.admitted.values().flatten();
            claim.stamp = Some(match admitted().find(|(one, _)| one.subject == subject) {
                Some((_, stamp)) => *stamp,
                None if admitted().any(|(one, _)| one.subject.holder == subject.holder) => {
                    ledger.next_stamp(&subject.name, now)
                }
                None => holder.map_or(0, |holder| milliseconds(holder.created)),
            });
            self.ranked.insert(subject, claim);
        }
    }

    /// Makes a new claim to a name that `weave dns-add` has just given to `holder`.
    ///
    /// If that is one of the container's own names, it also claims the others that it has lost. A
    /// container without data claims only a name that another host has claimed.
    pub(crate) fn renew(
        &mut self,
        local: &Local,
        holder: &str,
        name: &DnsName,
        ledger: &Ledger,
        now: SystemTime,
    ) {
        let mut served = local.served(|id| id == holder);
        served.retain(|subject, _| subject.holder == holder && self.spans_hosts(subject));
        let is_own = served.iter().any(|(s, one)| s.name == *name && one.is_own);

        for (subject, served) in served {
            let is_lost_with_it = is_own && served.is_own && ledger.own_defeat(&subject).is_some();
            if subject.name != *name && !is_lost_with_it {
                continue;
            }

            let known = self.ranked.get(&subject).cloned();
            let has_data =
                known.is_some() || holder.is_empty() || self.holders.contains_key(holder);
            let mut claim = known.unwrap_or_else(|| self.draft(&subject, &served));
            if has_data || ledger.is_claimed(&claim) {
                claim.stamp = Some(ledger.next_stamp(&subject.name, now));
                self.ranked.insert(subject, claim);
            }
        }
    }

    fn spans_hosts(&self, subject: &Subject) -> bool {
        let segment = subject.segment.as_ref();
        segment.is_none_or(|one| !one.is_host_only() && !self.unresolved.contains(one))
    }

    fn draft(&self, subject: &Subject, served: &Served) -> Claim {
        let claim = match self.holders.get(&subject.holder) {
            Some(holder) => holder.claim(subject.clone(), &served.container),
            None => without_data(subject.clone(), &served.container),
        };
        Claim {
            addresses: served.addresses.clone(),
            ..claim
        }
    }
}

fn without_data(subject: Subject, container: &str) -> Claim {
    Claim {
        subject,
        stamp: None,
        is_serving: true,
        container: container.to_owned(),
        data: String::new(),
        project: None,
        addresses: BTreeSet::new(),
    }
}
