//! The operator's commands that move, give and free names.
//!
//! They change the register of the host on which they run, so they work on any host, and without the
//! owner.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use weave_common::types::{DnsName, PeerId, SegmentId};

use super::claim::{Claim, Key, MOVE_STEP, Tenure, project_of, project_of_name};
use super::sites::{Site, only_one};
use super::target::{Move, MoveError, Target};
use crate::answer::Zone;
use crate::name::registered_name;

impl Zone {
    /// Moves the names that `target` stands by for to it or, if `name` is not one of them, gives it that.
    pub(crate) fn move_to(
        &mut self,
        target: &Target,
        name: Option<&DnsName>,
        clock: SystemTime,
        now: Instant,
    ) -> Result<Vec<Move>, MoveError> {
        if target
            .host
            .is_some_and(|host| !self.owners.gossip.is_reachable(host))
        {
            return Err(MoveError::Unreachable);
        }
        let target = &self.identify(target)?;
        let mut sites = self.sites(target);
        if let Some(host) = target.host.filter(|host| !sites.contains_key(host)) {
            sites.insert(host, self.future_site(target, &sites)?);
        }
        let is_wanted = |site: &Site| site.wanted.iter().any(|key| Some(&key.name) == name);

        // To give a service a further name must not move it to a copy.
        let is_move = name.is_none() || sites.values().any(is_wanted);
        let is_serving = |site: &Site| site.is_owner || site.wanted.is_empty();
        if !is_move && target.host.is_none() && sites.values().any(is_serving) {
            sites.retain(|_, site| is_serving(site));
        }

        let is_anywhere = target.host.is_none() && sites.values().all(|site| site.is_replicated);
        let (host, site) = self.choose(target, sites, is_anywhere)?;
        let given = if is_anywhere {
            Tenure::GivenAnywhere
        } else {
            Tenure::Given
        };

        let mut plan = BTreeMap::new();
        if is_move {
            let tenure = if is_anywhere { given } else { Tenure::Host };
            plan.extend(site.wanted.iter().map(|key| (key.clone(), tenure)));
        }
        if let Some(name) = name.filter(|_| !is_wanted(&site)) {
            for key in self.keys_to_give(name, &site) {
                let has_it =
                    |one: &Claim| one.holder == site.holder && one.admits(host, &site.holder);
                if !self.table.register.owners(&key).any(has_it) {
                    plan.insert(key, given);
                }
            }
        }
        Ok(self.take(plan, (host, &site), given, &BTreeSet::new(), (clock, now)))
    }

    /// Moves a name that has just been added to the local container `id` to it, if it stands by for
    /// that. If it is one of the container's own names, the others follow.
    pub(crate) fn move_here(
        &mut self,
        id: &str,
        name: &DnsName,
        clock: SystemTime,
        now: Instant,
    ) -> Vec<Move> {
        let withheld = self.owners.own.withheld(id);
        let named = || withheld.iter().filter(|one| one.key.name == *name);
        let Some(first) = named().next() else {
            return Vec::new();
        };

        let mut plan = BTreeMap::from_iter(named().map(|one| (one.key.clone(), Tenure::Added)));
        if named().any(|one| !one.is_added) {
            let own = withheld.iter().filter(|one| !one.is_added);
            plan.extend(own.map(|one| (one.key.clone(), Tenure::Host)));
        }

        let container = self.local.container(id);
        let site = Site {
            holder: first.holder.clone(),
            container: first.container.clone(),
            segments: container
                .map(|one| one.segments.clone())
                .unwrap_or_default(),
            ..Site::default()
        };
        let served = self.local.names(id).remove(&(None, name.clone()));
        let addresses = served.unwrap_or_default().addresses;
        let host = (self.owners.me, &site);
        self.take(plan, host, Tenure::Given, &addresses, (clock, now))
    }

    /// Frees the names of `target`, or only `name`. `target` may also be a name itself.
    pub(crate) fn free(
        &mut self,
        target: &Target,
        name: Option<&DnsName>,
        now: Instant,
    ) -> Result<Vec<Move>, MoveError> {
        let mut claims = Vec::from_iter(self.table.register.all().filter(|claim| {
            let is_there = target.host.is_none_or(|host| claim.is_owned_by(host));
            !claim.is_free() && is_there && name.is_none_or(|name| claim.key.name == *name)
        }));
        match self.identify(target) {
            Ok(target) => claims.retain(|claim| claim.holder == target.name),
            Err(unknown @ MoveError::Unknown { .. }) => {
                let wanted = registered_name(&target.name, &self.domain);
                claims.retain(|claim| Some(&claim.key.name) == wanted.as_ref());
                let holders = claims.iter().map(|claim| claim.holder.as_str());
                only_one(target, holders.collect())?.ok_or(unknown)?;
            }
            Err(error) => return Err(error),
        }
        if claims.is_empty() {
            return Ok(Vec::new());
        }

        // Namesakes on different networks can have different owners.
        let owned = claims.iter().filter(|claim| !claim.is_given());
        let hosts = BTreeSet::from_iter(owned.map(|claim| claim.host));
        if hosts.len() > 1 && project_of(Some(&claims[0].holder)).is_none() {
            let (name, hosts) = (target.name.clone(), Vec::from_iter(hosts));
            return Err(MoveError::SeveralHosts { name, hosts });
        }

        let is_served = |claim: &&Claim| {
            !claim.is_given()
                && self.owners.gossip.is_reachable(claim.host)
                && !self.entries_for(&claim.key).is_empty()
        };
        if claims.iter().any(is_served) {
            claims.retain(|claim| claim.is_given());
        }
        if claims.is_empty() {
            return Err(MoveError::StillServed(target.name.clone()));
        }
        let claims = Vec::from_iter(claims.into_iter().cloned());
        Ok(self.free_all(&claims, now))
    }

    /// Frees the names that a local container or addresses have just ceased to have, and those that were
    /// given to the container. `container` is empty for addresses.
    pub(crate) fn free_removed(
        &mut self,
        container: &str,
        name: Option<&DnsName>,
        now: Instant,
    ) -> Vec<Move> {
        let is_removed = |claim: &&Claim| {
            let holding = self.owners.own.holding(&claim.key);
            let is_unused = holding.is_some_and(|holding| holding.containers.is_empty());
            let is_given = claim.is_given() && claim.holder == container;
            claim.container == container
                && name.is_none_or(|name| claim.key.name == *name)
                && (is_given || (claim.tenure == Tenure::Added && is_unused))
        };
        let claims = Vec::from_iter(self.table.register.all().filter(is_removed).cloned());
        self.free_all(&claims, now)
    }

    /// Frees the names of a host that has been removed or reset.
    pub(crate) fn free_host(&mut self, host: PeerId, now: Instant) {
        let owned = self
            .table
            .register
            .all()
            .filter(|one| one.is_owned_by(host));
        self.free_all(&Vec::from_iter(owned.cloned()), now);
    }

    fn free_all(&mut self, claims: &[Claim], now: Instant) -> Vec<Move> {
        for claim in claims {
            self.decree(claim.freed(), now);
        }
        self.describe_moves(claims)
    }

    /// Returns the keys by which a site gets `name` on its networks.
    ///
    /// If that is a service of the site's own project, other projects keep theirs.
    fn keys_to_give(&self, name: &DnsName, site: &Site) -> Vec<Key> {
        let has_it = |project: &&str| {
            site.segments.iter().any(|segment| {
                let mut claims = self
                    .table
                    .register
                    .at(name.as_str(), Some(segment.as_str()));
                let mut entries = self.table.live(name, Some(segment)).into_iter();
                claims.any(|claim| claim.key.project.as_deref() == Some(project))
                    || entries.any(|one| project_of_name(one.name, one.service) == Some(project))
            })
        };
        let project = project_of(Some(&site.holder)).filter(has_it);

        let key = |segment: &SegmentId| Key {
            name: name.clone(),
            segment: Some(segment.clone()),
            project: project.map(str::to_owned),
        };
        site.segments.iter().map(key).collect()
    }

    /// Makes the claims in `plan` for a site, and those that must move with them.
    fn take(
        &mut self,
        mut plan: BTreeMap<Key, Tenure>,
        (host, site): (PeerId, &Site),
        given: Tenure,
        addresses: &BTreeSet<IpAddr>,
        (clock, now): (SystemTime, Instant),
    ) -> Vec<Move> {
        let register = &self.table.register;
        let displaced = Vec::from_iter(plan.keys().flat_map(|key| register.owners(key).cloned()));
        let mut revoked = Vec::new();
        for other in register.all().filter(|other| !other.is_free()) {
            match displaced.iter().find_map(|lost| fate(other, lost, site)) {
                Some(Fate::Moves) => _ = plan.entry(other.key.clone()).or_insert(Tenure::Host),
                Some(Fate::IsGiven) => _ = plan.entry(other.key.clone()).or_insert(given),
                Some(Fate::IsRevoked) => revoked.push(other.clone()),
                None => {}
            }
        }

        // The clock only orders the commands on hosts that are cut off from each other.
        let known = plan.keys().flat_map(|key| register.around(key));
        let highest = known.chain(&revoked).map(|claim| claim.epoch).max();
        let clock = clock.duration_since(UNIX_EPOCH).unwrap_or_default();
        let clock = u64::try_from(clock.as_millis()).unwrap_or_default();
        let epoch = clock.max(highest.unwrap_or(0).saturating_add(MOVE_STEP));

        let former = displaced.iter().find_map(Claim::last_used).or_else(|| {
            let mut freed = plan.keys().filter_map(|key| register.get(key));
            freed.find_map(Claim::last_used)
        });

        revoked.extend(plan.keys().flat_map(|key| register.owners(key).cloned()));
        for claim in revoked.iter().filter(|one| !plan.contains_key(&one.key)) {
            let freed = claim.freed();
            self.decree(Claim { epoch, ..freed }, now);
        }

        let mut claims = Vec::new();
        for (key, tenure) in plan {
            claims.push(Claim {
                key,
                epoch,
                age: 0,
                host,
                tenure,
                holder: site.holder.clone(),
                container: site.container.clone(),
                data: String::new(),
                former,
                addresses: addresses.clone(),
            });
        }
        for claim in &claims {
            self.decree(claim.clone(), now);
        }
        self.describe_moves(&claims)
    }

    fn decree(&mut self, claim: Claim, now: Instant) {
        self.owners.gossip.announce(&claim.key);
        self.table.register.merge(claim, false, now);
    }

    fn describe_moves(&self, claims: &[Claim]) -> Vec<Move> {
        let moves = claims.iter().map(|claim| Move {
            holder: claim.holder.clone(),
            host: claim.is_owned_by(claim.host).then_some(claim.host),
            name: self.short_name(&claim.key.name).to_owned(),
        });
        BTreeSet::from_iter(moves).into_iter().collect()
    }
}

/// What becomes of the other names of a service that loses one.
enum Fate {
    Moves,
    IsGiven,
    IsRevoked,
}

/// Returns what becomes of `other` when `site` takes the name of `lost`.
///
/// An alias that stayed behind would lead clients to data that is no longer up to date.
fn fate(other: &Claim, lost: &Claim, site: &Site) -> Option<Fate> {
    if other.holder != lost.holder {
        return None;
    }
    if lost.is_given() {
        let project = project_of(Some(&site.holder));
        let is_sibling = project.is_some() && project == project_of(Some(&lost.holder));
        let is_same_name = other.is_given() && other.key.name == lost.key.name;
        return (is_sibling && is_same_name).then_some(Fate::IsRevoked);
    }
    if lost.tenure != Tenure::Host || !other.is_owned_by(lost.host) {
        return None;
    }

    // Plain containers of one name on different networks are unrelated.
    let is_near = other
        .key
        .segment
        .iter()
        .any(|on| site.segments.contains(on));
    if lost.holder == site.holder && (is_near || project_of(Some(&site.holder)).is_some()) {
        let is_own = other.tenure == Tenure::Host;
        return Some(if is_own { Fate::Moves } else { Fate::IsGiven });
    }

    // The former owner stays reachable by the names that identify it.
    let is_personal = other.tenure == Tenure::Host
        && (other.key.project.is_some() || other.key.is_name_of(&other.container));
    (is_near && !is_personal).then_some(Fate::IsGiven)
}
