//! The claims of all hosts, and the decision which of them have lost, as a sans-IO state machine.
//!
//! Every host reaches the same decision, and stores it as a [`Defeat`]. The loser therefore stays
//! without the name when the winner is stopped, removed or unreachable, even if all hosts reboot. A
//! loser that was away meanwhile learns of its defeat from any host that has seen it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{SystemTime, UNIX_EPOCH};

use tracing::info;
use weave_common::types::{DnsName, PeerId};
use weave_mesh::{Kind, MeshEvent, Presence, Records};

use super::record::{Claim, Defeat, Record, Subject, encode_all};

/// The most defeats of other hosts that are kept. Those of a host that never returns would
/// otherwise accumulate.
const MAX_DEFEATS: usize = 4096;

/// The claims of all hosts, and the defeats among them.
#[derive(Debug)]
pub(crate) struct Ledger {
    me: PeerId,
    /// The hosts that have published their claims, including this one.
    hosts: BTreeMap<PeerId, Host>,
    reachable: BTreeSet<PeerId>,
    defeats: BTreeMap<(PeerId, Subject), Defeat>,
    /// Whether anything has changed since the last [`judge`](Self::judge).
    is_stale: bool,
}

#[derive(Debug, Default)]
struct Host {
    presence: Presence,
    claims: BTreeMap<Subject, Claim>,
    defeats: Vec<Defeat>,
}

/// A claim of another host, which a new container would compete with.
#[derive(Debug)]
pub(crate) struct Owner<'a> {
    pub(crate) peer: PeerId,
    pub(crate) is_reachable: bool,
    pub(crate) claim: &'a Claim,
}

impl Ledger {
    /// Creates a ledger with the stored [`defeats`](Self::defeats).
    pub(crate) fn new(me: PeerId, defeats: &[Defeat]) -> Self {
        let mut ledger = Self {
            me,
            hosts: BTreeMap::new(),
            reachable: BTreeSet::new(),
            defeats: BTreeMap::new(),
            is_stale: true,
        };
        for defeat in defeats {
            note(&mut ledger.defeats, defeat.clone());
        }
        ledger
    }

    /// Replaces this host's claims.
    pub(crate) fn set_own(&mut self, claims: Vec<Claim>) {
        let claims = claims.into_iter().map(|one| (one.subject.clone(), one));
        let claims = BTreeMap::from_iter(claims);

        let own = self.hosts.entry(self.me).or_default();
        self.is_stale |= own.claims != claims;
        own.claims = claims;
        own.presence = Presence::Reachable;
    }

    pub(crate) fn handle_mesh_event(&mut self, event: MeshEvent) {
        match event {
            MeshEvent::Records {
                owner,
                kind: Kind::CLAIM,
                records,
                presence,
            } => self.set_records(owner, &records, presence),
            MeshEvent::Reachable { peer, .. } => {
                self.reachable.insert(peer);
            }
            MeshEvent::Unreachable { peer }
            | MeshEvent::Forgotten { peer }
            | MeshEvent::Excluded { peer } => {
                self.reachable.remove(&peer);
            }
            _ => return,
        }
        self.is_stale = true;
    }

    /// Brings the defeats up to date. Returns whether they or the records may have changed.
    pub(crate) fn judge(&mut self) -> bool {
        if !std::mem::take(&mut self.is_stale) {
            return false;
        }

        for defeat in self.hosts.values().flat_map(|host| &host.defeats) {
            note(&mut self.defeats, defeat.clone());
        }
        self.defeats.retain(|(loser, subject), defeat| {
            let Some(host) = self.hosts.get(loser) else {
                return true;
            };
            match host.claims.get(subject) {
                Some(claim) => claim.stamp <= Some(defeat.stamp),
                None => !host.presence.is_current(),
            }
        });

        self.compare_claims();
        self.limit_defeats();
        true
    }

    /// Returns the claims that have lost.
    pub(crate) fn defeats(&self) -> impl Iterator<Item = &Defeat> {
        self.defeats.values()
    }

    /// Returns the defeat of one of this host's claims.
    pub(crate) fn own_defeat(&self, subject: &Subject) -> Option<&Defeat> {
        self.defeats.get(&(self.me, subject.clone()))
    }

    /// Returns this host's claims that have lost, although their containers run.
    pub(crate) fn own_losers(&self) -> impl Iterator<Item = (&Claim, &Defeat)> {
        let own = self.hosts.get(&self.me).into_iter();
        let serving = own.flat_map(|host| host.claims.values().filter(|one| one.is_serving));
        serving.filter_map(|claim| Some((claim, self.own_defeat(&claim.subject)?)))
    }

    /// Returns the records to gossip.
    pub(crate) fn records(&self) -> Records {
        let own = self.hosts.get(&self.me).into_iter();
        let claims = own.flat_map(|host| host.claims.values().cloned());

        // All hosts know of a defeat, so they repeat it only until the loser has taken it over.
        let is_news = |defeat: &Defeat| {
            let admitted = self.hosts.get(&defeat.loser).into_iter();
            let mut admitted = admitted.flat_map(|host| &host.defeats);
            self.reachable.contains(&defeat.loser)
                && !admitted.any(|one| one.loser == defeat.loser && one.subject == defeat.subject)
        };
        let defeats = self.defeats();
        let defeats = defeats.filter(|defeat| defeat.loser == self.me || is_news(defeat));

        let defeats = defeats.cloned().map(Record::Defeat);
        encode_all(claims.map(Record::Claim).chain(defeats))
    }

    /// Returns a claim of another host to which the name of `wanted` currently leads. A replica
    /// can share it with other replicas.
    pub(crate) fn owner(&self, wanted: &Claim, is_replica: bool) -> Option<Owner<'_>> {
        for (peer, host, claim) in self.rivals(wanted) {
            if claim.is_serving
                && (!is_replica || claim.stamp.is_some())
                && host.presence != Presence::Failed
                && !self.defeats.contains_key(&(peer, claim.subject.clone()))
            {
                let is_reachable = self.reachable.contains(&peer);
                return Some(Owner {
                    peer,
                    is_reachable,
                    claim,
                });
            }
        }
        None
    }

    /// Returns whether another host has a claim with a stamp to the name of `wanted`.
    pub(crate) fn is_claimed(&self, wanted: &Claim) -> bool {
        self.rivals(wanted).any(|(.., claim)| claim.stamp.is_some())
    }

    /// Like [`is_claimed`](Self::is_claimed), but considers only the reachable hosts.
    pub(crate) fn has_reachable_rival(&self, wanted: &Claim) -> bool {
        let mut rivals = self.rivals(wanted);
        rivals.any(|(peer, _, claim)| claim.stamp.is_some() && self.reachable.contains(&peer))
    }

    /// Returns the stamp for a new claim, from a hybrid logical clock.
    ///
    /// It exceeds every stamp that this host has heard of for the name, whatever the clocks say.
    /// They decide only between claims whose hosts knew nothing of each other.
    pub(crate) fn next_stamp(&self, name: &DnsName, now: SystemTime) -> u64 {
        let claims = self.hosts.values().flat_map(|host| host.claims.values());
        let claimed = claims.filter(|claim| claim.subject.name == *name);
        let lost = self.defeats().filter(|one| one.subject.name == *name);

        let stamps = claimed.filter_map(|claim| claim.stamp);
        let highest = stamps.chain(lost.map(|defeat| defeat.stamp)).max();
        milliseconds(now).max(highest.unwrap_or(0).saturating_add(1))
    }

    fn rivals<'a>(&'a self, wanted: &Claim) -> impl Iterator<Item = (PeerId, &'a Host, &'a Claim)> {
        let others = self.hosts.iter().filter(|(peer, _)| **peer != self.me);
        let claims =
            others.flat_map(|(peer, host)| host.claims.values().map(move |one| (*peer, host, one)));
        claims.filter(move |(.., claim)| claim.overlaps(wanted))
    }

    fn set_records(&mut self, owner: PeerId, records: &Records, presence: Presence) {
        if records.is_empty() {
            self.hosts.remove(&owner);
            return;
        }

        let mut host = Host {
            presence,
            ..Host::default()
        };
        for (_, value) in records.iter() {
            match Record::decode(value) {
                Ok(Record::Claim(claim)) => {
                    host.claims.insert(claim.subject.clone(), claim);
                }
                Ok(Record::Defeat(defeat)) => host.defeats.push(defeat),
                // This is the empty record, or one of a later version.
                Err(_) => {}
            }
        }
        self.hosts.insert(owner, host);
    }

    /// Notes a defeat for each claim whose name has a newer one on another host.
    fn compare_claims(&mut self) {
        let mut by_name = BTreeMap::<_, Vec<_>>::new();
        for (peer, host) in &self.hosts {
            for claim in host.claims.values() {
                if let Some(stamp) = claim.stamp {
                    let key = (&claim.subject.name, &claim.subject.segment);
                    by_name.entry(key).or_default().push((stamp, *peer, claim));
                }
            }
        }

        for mut claims in by_name.into_values().filter(|claims| claims.len() > 1) {
            claims.sort_by_key(|(stamp, peer, _)| Reverse((*stamp, *peer)));

            let mut standing = Vec::<(u64, PeerId, &Claim)>::new();
            for (own_stamp, peer, claim) in claims {
                let key = (peer, claim.subject.clone());
                let newest = standing.iter().find(|(.., other)| other.overlaps(claim));
                if let Some(&(stamp, winner, other)) = newest
                    && winner != peer
                    && !other.agrees_with(claim)
                {
                    if !self.defeats.contains_key(&key) {
                        let name = &claim.subject.name;
                        info!(%name, from = %peer, to = %winner, "a name has changed its owner");
                    }
                    let defeat = Defeat {
                        loser: peer,
                        subject: key.1,
                        stamp,
                        winner,
                        description: other.describe(),
                    };
                    note(&mut self.defeats, defeat);
                } else if !self.defeats.contains_key(&key) {
                    standing.push((own_stamp, peer, claim));
                }
            }
        }
    }

    /// Drops the oldest defeats of hosts whose claims are unknown, if there are too many.
    fn limit_defeats(&mut self) {
        let is_absent = |defeat: &Defeat| !self.hosts.contains_key(&defeat.loser);
        let absent = self.defeats.values().filter(|defeat| is_absent(defeat));
        let mut stamps = Vec::from_iter(absent.map(|defeat| Reverse(defeat.stamp)));
        stamps.sort_unstable();

        if let Some(&Reverse(limit)) = stamps.get(MAX_DEFEATS) {
            self.defeats
                .retain(|_, defeat| !is_absent(defeat) || defeat.stamp > limit);
        }
    }
}

/// Adds a defeat, unless that of the same claim by a newer winner is known.
fn note(defeats: &mut BTreeMap<(PeerId, Subject), Defeat>, defeat: Defeat) {
    let key = (defeat.loser, defeat.subject.clone());
    if defeats.get(&key).is_none_or(|old| old.stamp < defeat.stamp) {
        defeats.insert(key, defeat);
    }
}

/// Returns a time in milliseconds since 1970.
pub(crate) fn milliseconds(time: SystemTime) -> u64 {
    let elapsed = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    elapsed.as_millis().try_into().unwrap_or(u64::MAX)
}
