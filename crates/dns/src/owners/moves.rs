//! The operator's commands that move, give and free names.
//!
//! They change the register of the host on which they run, so they work on any host, and without the
//! owner.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use thiserror::Error;
use weave_common::lookup::Ambiguous;
use weave_common::nicknames::short_list;
use weave_common::types::{DnsName, PeerId, SegmentId};

use super::claim::{Claim, Key, MOVE_STEP, Tenure, project_of, project_of_name};
use super::record::Candidate;
use crate::answer::Zone;
use crate::name::registered_name;
use crate::record::Role;

/// A service or a container, on any host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Target {
    /// `PROJECT/SERVICE`, the name of a swarm service, or that of a container.
    pub name: String,
    /// The host, if the operator has named one.
    pub host: Option<PeerId>,
}

/// A name that a command has moved, given or freed.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Move {
    /// The service or container that has it now, or had it last.
    pub holder: String,
    /// Its host, unless the name follows it to any.
    pub host: Option<PeerId>,
    /// The name, without the domain.
    pub name: String,
}

/// The reason why a name cannot be moved or freed. Nothing has changed.
#[derive(Debug, Error, PartialEq, Eq)]
pub enum MoveError {
    /// The target is not known.
    #[error("no container or service {name} is running on this host or a reachable one; {hint}")]
    Unknown {
        /// The target.
        name: String,
        /// What the operator may have meant, or how to find that out.
        hint: String,
    },
    /// The host that was named has no container of a service that is in use elsewhere.
    #[error(
        "that host has no container of {0}, so its clients would get nothing; start it there first, \
         or stop it on its current host"
    )]
    NotThere(String),
    /// The host that was named is not reachable.
    #[error("cannot move a name to an unreachable host; see `weave status hosts`")]
    Unreachable,
    /// The target is on several hosts.
    #[error("{name} is on several hosts; name one of them")]
    SeveralHosts {
        /// The target.
        name: String,
        /// Its hosts.
        hosts: Vec<PeerId>,
    },
    /// The target stands for several services.
    #[error(transparent)]
    SeveralServices(#[from] Ambiguous),
    /// The owner would claim the name again at once.
    #[error("{0} still runs and has its data; stop it first, or move it with `weave dns-add`")]
    StillServed(String),
}

/// The containers of a target on one host.
#[derive(Debug, Default)]
struct Site {
    holder: String,
    container: String,
    is_running: bool,
    /// Whether the host owns a name for them.
    is_owner: bool,
    /// Whether they are replicas of a service, so that a name can follow them to any host.
    is_replicated: bool,
    segments: BTreeSet<SegmentId>,
    /// Their own names that they are denied.
    wanted: BTreeSet<Key>,
}

impl Target {
    /// Returns whether this is the name of a service, or of a container without one.
    fn is(&self, holder: &str) -> bool {
        // Swarm joins the stack and the service with an underscore.
        holder == self.name || holder.replace('/', "_") == self.name
    }
}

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
        let is_serving = |site: &Site| site.wanted.is_empty();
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

    /// Returns `target` by the name of its service, if it names a container that has one.
    ///
    /// A plain container takes precedence, because a project may give any name to one of its own.
    pub(crate) fn identify(&self, target: &Target) -> Result<Target, MoveError> {
        let claims = self.table.register.all();
        let claims = claims.map(|claim| (claim.holder.as_str(), claim.container.as_str()));
        let candidates = self.candidates().map(|(_, one)| one);
        let candidates = candidates.map(|one| (one.holder.as_str(), one.container.as_str()));
        let running = self.table.containers();
        let running = running.map(|one| (one.holder(), one.container.unwrap_or_default()));
        let known = BTreeSet::from_iter(claims.chain(candidates).chain(running));

        let holders = |is_meant: &dyn Fn(&str, &str) -> bool| {
            let meant = known.iter().filter(|(holder, name)| is_meant(holder, name));
            BTreeSet::from_iter(meant.map(|(holder, _)| *holder))
        };
        for meant in [
            holders(&|holder, _| holder == target.name),
            holders(&|holder, container| target.is(holder) || container == target.name),
        ] {
            if let Some(holder) = only_one(target, meant)? {
                let (name, host) = (holder.to_owned(), target.host);
                return Ok(Target { name, host });
            }
        }

        let similar = holders(&|holder, _| holder.rsplit('/').next() == Some(&target.name));
        let hint = if similar.is_empty() {
            "to list them, run `weave status`".to_owned()
        } else {
            format!("did you mean {}?", short_list(similar))
        };
        let name = target.name.clone();
        Err(MoveError::Unknown { name, hint })
    }

    /// Describes a target on a host on which it has yet to start. That is only for one that has been
    /// stopped, so that a mistyped host takes nothing down.
    fn future_site(
        &self,
        target: &Target,
        sites: &BTreeMap<PeerId, Site>,
    ) -> Result<Site, MoveError> {
        let mut site = Site::default();
        let mut owners = BTreeSet::new();
        for claim in self.table.register.all() {
            if claim.tenure == Tenure::Host && claim.holder == target.name {
                site.add(&claim.holder, &claim.container, claim.key.segment.clone());
                site.wanted.insert(claim.key.clone());
                owners.insert(claim.host);
            }
        }

        if owners.len() != 1 || sites.values().any(|one| one.is_owner && one.is_running) {
            return Err(MoveError::NotThere(target.name.clone()));
        }
        Ok(site)
    }

    /// Finds the containers of an [identified](Self::identify) target on the reachable hosts.
    fn sites(&self, target: &Target) -> BTreeMap<PeerId, Site> {
        let mut sites = BTreeMap::<_, Site>::new();
        for claim in self.table.register.all() {
            if claim.is_owned_by(claim.host) && claim.holder == target.name {
                let site = sites.entry(claim.host).or_default();
                site.add(&claim.holder, &claim.container, claim.key.segment.clone());
                site.is_owner = true;
            }
        }

        for (host, candidate) in self.candidates() {
            let Candidate { key, holder, .. } = candidate;
            if *holder == target.name {
                let site = sites.entry(host).or_default();
                site.add(holder, &candidate.container, key.segment.clone());
                site.wanted
                    .extend((!candidate.is_added).then(|| key.clone()));
            }
        }

        let running = self.table.containers();
        for entry in running.filter(|entry| entry.holder() == target.name) {
            let site = sites.entry(entry.owner).or_default();
            let (holder, container) = (entry.holder(), entry.container.unwrap_or_default());
            let segment = entry.segment.and_then(|text| SegmentId::parse(text).ok());
            site.add(holder, container, segment);
            site.is_running = true;
            site.is_replicated =
                entry.service.is_some() && matches!(entry.role, Some(Role::Replica | Role::Task));
        }

        sites.retain(|host, _| self.owners.gossip.is_reachable(*host));
        sites
    }

    /// Returns the candidates of this host and of the reachable ones.
    pub(super) fn candidates(&self) -> impl Iterator<Item = (PeerId, &Candidate)> {
        let own = self.owners.candidates.iter().flatten();
        let own = own.map(|candidate| (self.owners.me, candidate));
        own.chain(self.owners.gossip.candidates())
    }

    /// Chooses the site that the operator means. Repeating a command never chooses another.
    fn choose(
        &self,
        target: &Target,
        mut sites: BTreeMap<PeerId, Site>,
        is_anywhere: bool,
    ) -> Result<(PeerId, Site), MoveError> {
        let me = self.owners.me;
        let has_other_copy = sites.iter().any(|(host, one)| *host != me && !one.is_owner);
        let is_meant = |site: &Site| site.is_running || site.is_owner || !has_other_copy;

        if let Some(named) = target.host {
            sites.retain(|host, _| *host == named);
        } else if sites.get(&me).is_some_and(is_meant) {
            sites.retain(|host, _| *host == me);
        } else if sites.values().any(|site| site.is_running) && !sites.contains_key(&me) {
            sites.retain(|_, site| site.is_running);
        }

        if sites.len() > 1 && !is_anywhere {
            return Err(MoveError::SeveralHosts {
                name: target.name.clone(),
                hosts: sites.into_keys().collect(),
            });
        }
        let chosen = sites.pop_first();
        chosen.ok_or_else(|| MoveError::Unknown {
            name: target.name.clone(),
            hint: "start it first, or append @HOST".to_owned(),
        })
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

impl Site {
    fn add(&mut self, holder: &str, container: &str, segment: Option<SegmentId>) {
        holder.clone_into(&mut self.holder);
        container.clone_into(&mut self.container);
        self.segments.extend(segment);
    }
}

/// Returns the only one of the `holders` that a target may mean, if there is any.
fn only_one<'a>(
    target: &Target,
    mut holders: BTreeSet<&'a str>,
) -> Result<Option<&'a str>, Ambiguous> {
    if holders.len() > 1 {
        return Err(Ambiguous {
            reference: target.name.clone(),
            choices: holders.into_iter().map(str::to_owned).collect(),
        });
    }
    Ok(holders.pop_first())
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
