//! Finds the service and the host that an operator means.

use std::collections::{BTreeMap, BTreeSet};

use weave_common::lookup::Ambiguous;
use weave_common::nicknames::short_list;
use weave_common::types::{PeerId, SegmentId};

use super::claim::{Key, Tenure};
use super::record::Candidate;
use super::target::{MoveError, Target};
use crate::answer::Zone;
use crate::record::Role;

/// The containers of a target on one host.
#[derive(Debug, Default)]
pub(super) struct Site {
    pub(super) holder: String,
    pub(super) container: String,
    pub(super) is_running: bool,
    /// Whether the host owns a name for them.
    pub(super) is_owner: bool,
    /// Whether they are replicas of a service, so that a name can follow them to any host.
    pub(super) is_replicated: bool,
    pub(super) segments: BTreeSet<SegmentId>,
    /// Their own names that they are denied.
    pub(super) wanted: BTreeSet<Key>,
}

impl Zone {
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
    pub(super) fn future_site(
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
    pub(super) fn sites(&self, target: &Target) -> BTreeMap<PeerId, Site> {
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
    pub(super) fn choose(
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
}

impl Site {
    fn add(&mut self, holder: &str, container: &str, segment: Option<SegmentId>) {
        holder.clone_into(&mut self.holder);
        container.clone_into(&mut self.container);
        self.segments.extend(segment);
    }
}

/// Returns the only one of the `holders` that a target may mean, if there is any.
pub(super) fn only_one<'a>(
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
