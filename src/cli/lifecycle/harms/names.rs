//! Finds the running containers that may lose a name once all hosts run this version.
//!
//! One does if another host serves the same name, and either of them has data. The other host's is known
//! only if that has claimed the name.

use std::collections::{BTreeMap, BTreeSet};

use weave_common::labels::keys::REPLICAS;
use weave_common::nicknames::{Nicknames, short_list};
use weave_common::types::PeerId;
use weave_dns::{DnsEntry, Duty, Profile, claimed_names};
use weave_docker::data_root::DataRoot;
use weave_labels::container_files::StoredContainer;
use weave_mesh::cached_records;
use weave_plugin::name_owners::profile;

use super::previous::Previous;
use super::{Harm, Kind, Upgrade};
use crate::cli::error::CommandError;

/// One of this host's names that another host has too.
#[derive(Debug, PartialEq, Eq)]
struct Shared<'a> {
    /// The name without the domain.
    name: &'a str,
    theirs: &'a DnsEntry,
    /// Whether that host has claimed it.
    is_owned: bool,
}

/// Returns a harm for each container or added name that is at risk.
pub(super) async fn find(
    upgrade: &Upgrade<'_>,
    previous: &Previous,
) -> Result<Vec<Harm>, CommandError> {
    let Some(dns) = previous.dns.as_ref().filter(|dns| dns.standbys.is_none()) else {
        return Ok(Vec::new());
    };
    let Upgrade { engine, paths, .. } = *upgrade;
    let hosts = previous.nicknames();

    let mut harms = Vec::new();
    let me = previous.mesh.id;
    let claims = cached_records(&paths.peer_cache(), me, weave_mesh::Kind::CLAIM).into_iter();
    let claims = claims.map(|(host, records)| (host, claimed_names(host, &records)));
    let claims = BTreeMap::from_iter(claims);
    let is_owned = |entry: &DnsEntry| {
        let name = (entry.name.clone(), entry.segment.clone());
        claims
            .get(&entry.peer)
            .is_some_and(|all| all.contains(&name))
    };

    let mut shared = shared_names(&dns.entries, me, &dns.domain, is_owned);
    for one in shared.remove(&None).unwrap_or_default() {
        let message = format!(
            "the added name {} has other addresses on {}, and only one host would keep it",
            one.name,
            hosts.unique(one.theirs.peer)
        );
        let remedy = "add all its addresses on both hosts, or remove it on one";
        harms.push(Harm::new(Kind::NameLost, one.name, message, remedy));
    }

    let root = DataRoot::in_use(paths).unwrap_or_default().resolve(paths);
    for container in engine.containers().await? {
        let Some(names) = shared.get(&Some(container.name())) else {
            continue;
        };
        let stored = StoredContainer::read(&root, &container.id)?;
        let profile = profile(&stored.name, &stored.labels, Some(&stored)).await;
        let mut at_risk = Vec::from_iter(names);
        at_risk.retain(|one| is_claimed(one, &stored, &profile));
        harms.extend(describe(&stored.name, &profile, at_risk, &hosts));
    }
    Ok(harms)
}

/// Returns the names that this host shares with another, by the name of their container.
fn shared_names<'a>(
    entries: &'a [DnsEntry],
    me: PeerId,
    domain: &str,
    is_owned: impl Fn(&DnsEntry) -> bool,
) -> BTreeMap<Option<&'a str>, Vec<Shared<'a>>> {
    let mut by_name = BTreeMap::<_, Vec<_>>::new();
    for entry in entries {
        let key = (entry.name.as_str(), &entry.segment);
        by_name.entry(key).or_default().push(entry);
    }

    let suffix = format!(".{domain}");
    let mut shared = BTreeMap::<_, Vec<_>>::new();
    for ((name, segment), entries) in by_name {
        let addresses = |peer: PeerId| {
            let of_peer = entries.iter().filter(|entry| entry.peer == peer);
            BTreeSet::from_iter(of_peer.map(|entry| entry.address))
        };
        let is_rival = |one: &DnsEntry| {
            one.peer != me && (segment.is_some() || addresses(one.peer) != addresses(me))
        };
        let rivals = entries.iter().copied().filter(|one| is_rival(one));
        let Some(theirs) = rivals.min_by_key(|one| !is_owned(one)) else {
            continue;
        };

        let name = name.strip_suffix(&suffix).unwrap_or(name);
        let own = entries.iter().copied().filter(|one| one.peer == me);
        for container in BTreeSet::from_iter(own.map(|one| one.container.as_deref())) {
            let names = shared.entry(container).or_default();
            let is_owned = is_owned(theirs);
            names.push(Shared {
                name,
                theirs,
                is_owned,
            });
        }
    }
    shared
}

/// Returns whether a container would compete for a name.
fn is_claimed(shared: &Shared<'_>, stored: &StoredContainer, profile: &Profile) -> bool {
    let aliases = stored.aliases.values().flatten();
    let mut own = aliases.chain([&stored.name, &stored.hostname]);
    let is_own = own.any(|name| name.eq_ignore_ascii_case(shared.name));
    let has_data = !profile.data.is_empty() && (profile.duty != Duty::Replica || !is_own);
    if profile.duty == Duty::Task || !(has_data || shared.is_owned) {
        return false;
    }

    // Compose begins the name of a container with that of its project.
    let other = shared.theirs.container.as_deref().unwrap_or_default();
    let service = profile.service.as_ref().and_then(|one| one.split_once('/'));
    service.is_none_or(|(project, service)| {
        !service.eq_ignore_ascii_case(shared.name)
            || other.starts_with(project)
            || other == stored.name
    })
}

fn describe(
    container: &str,
    profile: &Profile,
    names: Vec<&Shared<'_>>,
    hosts: &Nicknames,
) -> Option<Harm> {
    let theirs = names.first()?.theirs;
    let data = if profile.data.is_empty() {
        "the latter".to_owned()
    } else {
        short_list(&profile.data)
    };
    let message = format!(
        "container {container} shares the name {} with {} on {}, and because of data in {data}, one \
         of them would stand by and lose all its clients to the other",
        short_list(BTreeSet::from_iter(names.iter().map(|one| one.name))),
        theirs.container.as_deref().unwrap_or("its namesake"),
        hosts.unique(theirs.peer),
    );
    // The label does not apply to a name from `weave dns-add`.
    let remedy = format!(
        "before you upgrade, remove one of them or give it other names or, if they are replicas, \
         recreate each with the label {REPLICAS}=true and with an alias in place of any added name"
    );
    Some(Harm::new(Kind::NameLost, container, message, remedy))
}

#[cfg(test)]
mod tests {
    use weave_common::types::SegmentId;

    use super::*;

    #[test]
    fn a_name_is_shared_only_on_one_segment_or_for_different_addresses() {
        let entry = |host: u8, name: &str, segment: Option<&str>, address: u8| DnsEntry {
            name: format!("{name}.weave.local").parse().unwrap(),
            address: [10, 0, 0, address].into(),
            container: segment.map(|_| "db".to_owned()),
            segment: segment.map(SegmentId::of_name),
            peer: PeerId::from_bytes([host; 16]),
            reachable: true,
        };
        let entries = [
            entry(1, "db", Some("shop"), 1),
            entry(2, "db", Some("shop"), 2),
            entry(1, "cache", Some("shop"), 1),
            entry(2, "cache", Some("blog"), 3),
            entry(1, "printer", None, 4),
            entry(2, "printer", None, 4),
            entry(1, "primary", None, 5),
            entry(2, "primary", None, 6),
        ];

        let shared = shared_names(&entries, entries[0].peer, "weave.local", |_| false);
        let names = Vec::from_iter(shared.values().flatten().map(|one| one.name));
        assert_eq!(names, ["primary", "db"]);
    }
}
