//! Tells the operator who stands by, and whether that matters.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use serde::{Deserialize, Serialize};
use weave_common::labels::keys::REPLICAS;
use weave_common::nicknames::Nicknames;
use weave_common::types::{DnsName, PeerId};
use weave_common::warnings::{Code, Warning};

use super::claim::{Key, Tenure, describe};
use super::record::Candidate;
use crate::answer::Zone;

/// The running containers of one service on one host that get no clients by some of their names,
/// because those belong to another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Standby {
    /// The service or, for a container without one, its name. Empty for a name that was added for
    /// addresses.
    pub service: String,
    /// The names of the containers.
    pub containers: BTreeSet<String>,
    /// Their host.
    pub peer: PeerId,
    /// The names, without the domain.
    pub names: Vec<String>,
    /// The host that has the first of them, or had it last.
    pub owner: Option<PeerId>,
    /// Whether that host can serve it.
    pub is_served: bool,
}

/// Who has a name, or had it last.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Owner {
    /// The host, unless the name follows its service to any.
    pub host: Option<PeerId>,
    /// What the name leads to, as in `container db (volume data)`.
    pub holder: String,
    /// The host whose data clients have used last.
    pub last_used: Option<PeerId>,
}

impl Zone {
    /// Returns the containers that stand by on this host and on the reachable ones.
    pub(crate) fn standbys(&self) -> Vec<Standby> {
        let groups = self.running_candidates().into_iter();
        groups.map(|(peer, all)| self.standby(peer, &all)).collect()
    }

    /// Returns an outage for each local standby whose names nobody can serve, and a warning for each
    /// standby whose names the local containers use.
    pub(crate) fn standby_warnings(&self, nicknames: &Nicknames, now: Instant) -> Vec<Warning> {
        let used = BTreeSet::from_iter(self.table.claimed_lookups.recent(now));
        let is_used = |one: &&Candidate| {
            let segment = one.key.segment.clone();
            segment.is_some_and(|on| used.contains(&(one.key.name.to_string(), on)))
        };

        let mut warnings = Vec::new();
        for (peer, all) in self.running_candidates() {
            let standby = self.standby(peer, &all);
            let is_due = match standby.is_served {
                true => all.iter().any(is_used) || (all[0].is_added && peer == self.owners.me),
                false => peer == self.owners.me,
            };
            if is_due {
                warnings.push(self.warning(&standby, all[0], nicknames));
            }
        }
        warnings
    }

    fn warning(&self, standby: &Standby, first: &Candidate, nicknames: &Nicknames) -> Warning {
        let name = &standby.names[0];
        let mut message = format!(
            "{} on {} stands by for the name {name}",
            describe(&first.container, &first.data),
            nicknames.unique(standby.peer),
        );

        let is_owned = self.table.register.owners(&first.key).next().is_some();
        if let Some(Owner { host, holder, .. }) = self.owner(&first.key) {
            let place = host.map(|host| format!(" on {}", nicknames.unique(host)));
            let owner = format!("{holder}{}", place.unwrap_or_default());
            message += &match (is_owned, standby.is_served) {
                (true, _) => format!(", which belongs to {owner}"),
                (false, true) => format!(", which {owner} has served first"),
                (false, false) => format!(", which {owner} had last"),
            };
        }
        if !standby.is_served {
            message += "; nothing can serve it now";
        }

        let subject = if first.holder.is_empty() {
            name
        } else {
            &first.holder
        };

        // Another host has chosen this text, and users paste the command.
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "/._-".contains(c);
        let subject = subject.replace(|c| !is_plain(c), "");
        let target = format!("{subject}@{}", nicknames.argument(standby.peer));

        let remedy = self.remedy(standby, first, &target, nicknames);
        let warning = Warning::new(Code::NAME_LOST, message, remedy).about(target);
        warning.outage_if(!standby.is_served)
    }

    /// Says whose data clients have used last, and what to do if that is the right or the wrong one.
    fn remedy(
        &self,
        standby: &Standby,
        first: &Candidate,
        target: &str,
        nicknames: &Nicknames,
    ) -> String {
        if first.container.is_empty() {
            return "on that host, repeat `weave dns-add`, or run `weave dns-remove`".to_owned();
        }

        let mut parts = Vec::new();
        let last_used = self.owner(&first.key).and_then(|owner| owner.last_used);
        if let Some(host) = last_used {
            let host = nicknames.unique(host);
            parts.push(format!("clients last used the data on {host}"));
        }

        let claim = self.table.register.owners(&first.key).next();
        let is_other = last_used != Some(standby.peer);
        if !standby.is_served && is_other && claim.is_some_and(|one| !one.data.is_empty()) {
            parts.push("to keep using that, start the service there".to_owned());
        }

        let name = first.is_added.then(|| format!(" -h {}", standby.names[0]));
        let (host, name) = (nicknames.unique(standby.peer), name.unwrap_or_default());
        parts.push(format!(
            "to send them to the data on {host}, run `weave dns-add {target}{name}`"
        ));

        if standby.is_served && is_other && !first.is_added {
            parts.push("to do without the copy, remove it (in Compose, set `scale: 0`)".to_owned());
            parts.push(format!(
                "if they are replicas, give each the label {REPLICAS}=true"
            ));
        }
        parts.join("; ")
    }

    /// Groups the candidates that run by their service. Each group begins with its foremost name.
    fn running_candidates(&self) -> Vec<(PeerId, Vec<&Candidate>)> {
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for (peer, one) in self.candidates().filter(|(_, one)| one.is_running) {
            let address_name = one.holder.is_empty().then_some(&one.key.name);
            let group = groups.entry((peer, &one.holder, address_name));
            group.or_default().push(one);
        }

        let mut sorted = Vec::new();
        for ((peer, ..), mut all) in groups {
            all.sort_by_key(
                |Candidate {
                     key,
                     container,
                     is_added,
                     ..
                 }| {
                    let is_unclaimed = self.table.register.owners(key).next().is_none();
                    let is_personal = key.is_name_of(container);
                    (
                        *is_added,
                        is_unclaimed,
                        key.project.is_none(),
                        is_personal,
                        &key.name,
                    )
                },
            );
            sorted.push((peer, all));
        }
        sorted
    }

    fn standby(&self, peer: PeerId, all: &[&Candidate]) -> Standby {
        let mut names = Vec::from_iter(all.iter().map(|one| self.short_name(&one.key.name)));
        names.dedup();

        let first = all[0];
        Standby {
            service: first.holder.clone(),
            containers: all.iter().map(|one| one.container.clone()).collect(),
            peer,
            names: names.into_iter().map(str::to_owned).collect(),
            owner: self.owner(&first.key).and_then(|owner| owner.host),
            is_served: self.entries_for(&first.key).iter().any(|one| one.is_ready),
        }
    }

    /// Returns who has a name, or had it last.
    pub(super) fn owner(&self, key: &Key) -> Option<Owner> {
        let register = &self.table.register;
        let claim = register.owners(key).next();
        if claim.is_none()
            && let Some(entry) = self.entries_for(key).first()
        {
            return Some(Owner {
                host: Some(entry.owner),
                holder: describe(entry.container.unwrap_or(entry.name), ""),
                last_used: Some(entry.owner),
            });
        }

        let claim = claim.or_else(|| register.around(key).max_by_key(|claim| claim.epoch))?;
        Some(Owner {
            host: (claim.tenure != Tenure::GivenAnywhere).then_some(claim.host),
            holder: claim.describe(),
            last_used: claim.last_used(),
        })
    }

    /// Returns a name without the domain.
    pub(super) fn short_name<'a>(&self, name: &'a DnsName) -> &'a str {
        let short = name.as_str().strip_suffix(self.domain.as_str());
        let short = short.and_then(|short| short.strip_suffix('.'));
        short.unwrap_or(name.as_str())
    }
}
