//! The catalogs in `weave status`, and the warnings that follow from a listing.
//!
//! Local users can read the status, so it contains no values of labels.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};
use weave_common::nicknames::{Nicknames, short_list};
use weave_common::types::PeerId;
use weave_common::warnings::{Code, Warning};

use crate::listing::{Listed, Listing};
use crate::prefixes::CATALOG;
use crate::record::{Entry, Health, Port};

/// The catalog of one of this host's networks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct CatalogStatus {
    /// The network's name.
    pub network: String,
    /// The path of the socket.
    pub socket: String,
    /// The number of listed containers, or `None` while the socket does not answer.
    pub container_count: Option<usize>,
    /// The listed containers, by name. Included only on request.
    pub containers: Vec<ListedStatus>,
}

/// A container in a catalog.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ListedStatus {
    /// The container's name.
    pub container: String,
    /// The container's host.
    pub peer: PeerId,
    /// The container's address on the network.
    pub address: Ipv4Addr,
    /// The exposed ports, such as `80/tcp`.
    pub ports: Vec<String>,
    /// The result of the health check, or `None` if the container has none.
    pub health: Option<Health>,
    /// Whether the container is paused.
    pub paused: bool,
}

pub(crate) fn containers(listing: &Listing) -> Vec<ListedStatus> {
    let describe = |listed: &Listed| ListedStatus {
        container: listed.entry.name.clone(),
        peer: listed.owner,
        address: listed.address,
        ports: listed.entry.ports.iter().map(Port::to_string).collect(),
        health: listed.entry.health,
        paused: listed.entry.is_paused,
    };
    let mut all = Vec::from_iter(listing.containers.values().map(|one| describe(one)));
    all.sort_by(|a, b| a.container.cmp(&b.container));
    all
}

pub(crate) fn warnings(listing: &Listing, nicknames: &Nicknames) -> Vec<Warning> {
    let network = &listing.network.name;
    let mut warnings = Vec::from_iter(disagreement(listing, nicknames));
    warnings.extend(collision(listing, nicknames));
    warnings.extend(clashes(listing, nicknames));

    if !listing.refused.is_empty() {
        let hosts = nicknames.list(listing.refused.iter().copied());
        warnings.push(Warning::new(
            Code::CATALOG_CONFLICT,
            format!(
                "the catalog of network {network} refuses containers of {hosts}, whose labels are \
                 incomplete or invalid, or whose addresses are outside its subnets"
            ),
            format!("give the network the same {CATALOG} and subnets on all hosts"),
        ).about(format!("{network} labels")));
    }
    warnings
}

fn disagreement(listing: &Listing, nicknames: &Nicknames) -> Option<Warning> {
    let mut hosts = BTreeMap::<_, Vec<_>>::new();
    for (host, option) in &listing.options {
        hosts.entry(option).or_default().push(*host);
    }
    if hosts.len() < 2 {
        return None;
    }

    let values = hosts.into_iter().map(|(option, hosts)| match option {
        Some(prefixes) => format!("`{prefixes}` on {}", nicknames.list(hosts)),
        None => format!("not set on {}", nicknames.list(hosts)),
    });
    Some(Warning::new(
        Code::CATALOG_CONFLICT,
        format!(
            "the hosts of network {} disagree about {CATALOG}, so containers may be missing from \
             its catalog: {}",
            listing.network.name,
            short_list(values)
        ),
        "create the network with the same option on all hosts",
    ).about(format!("{} option", listing.network.name)))
}

/// Returns an outage for each project that is withheld in favour of another.
fn clashes(listing: &Listing, nicknames: &Nicknames) -> Vec<Warning> {
    let network = &listing.network.name;
    let describe = |listed: &Listed| {
        let container = format!(
            "{} on {}",
            listed.entry.name,
            nicknames.unique(listed.owner)
        );
        match listed.entry.project() {
            Some(project) => format!("project {project} ({container})"),
            None => format!("container {container}"),
        }
    };

    const ABSENT: &str = "a project that has been absent for less than ten minutes";

    let mut by_party = BTreeMap::new();
    for clash in &listing.clashes {
        let entry = &clash.withheld.entry;
        let party = entry.project().unwrap_or(&entry.name);
        by_party.entry(party).or_insert(clash);
    }

    let mut warnings = Vec::new();
    for (party, clash) in by_party {
        let message = format!(
            "the catalog of network {network} withholds {}, because {} already defines traefik.{}",
            describe(&clash.withheld),
            clash
                .first
                .as_deref()
                .map_or_else(|| ABSENT.to_owned(), describe),
            clash.name,
        );
        let remedy = "give its routers, services and middlewares names of their own, for example \
                      with ${COMPOSE_PROJECT_NAME} in a list of labels";
        let warning = Warning::new(Code::CATALOG_CONFLICT, message, remedy);
        warnings.push(warning.about(format!("{network} {party}")).outage());
    }
    warnings
}

/// Warns about containers that differ, but get the same default name in Traefik.
fn collision(listing: &Listing, nicknames: &Nicknames) -> Option<Warning> {
    let mut by_name = BTreeMap::new();
    for listed in listing.containers.values() {
        let first: &Listed = by_name.entry(default_name(&listed.entry)).or_insert(listed);
        let is_replica = first.entry.labels == listed.entry.labels
            && (first.entry.compose.is_some() || first.entry.name == listed.entry.name);
        if is_replica {
            continue;
        }

        let [one, other] = [first, listed].map(|listed| {
            format!(
                "{} on {}",
                listed.entry.name,
                nicknames.unique(listed.owner)
            )
        });
        let message = format!(
            "{one} and {other} differ, but have the same name in the catalog of network {}, so a \
             proxy may mix their requests",
            listing.network.name
        );
        let remedy = "rename one container or Compose project, or give replicas the same labels";
        return Some(
            Warning::new(Code::CATALOG_CONFLICT, message, remedy)
                .about(format!("{} names", listing.network.name))
                .local(),
        );
    }
    None
}

/// Returns the name that Traefik gives a container's service and router unless a label names them
/// (traefik, `pkg/provider/docker`, `getServiceName` and `Normalize`).
fn default_name(entry: &Entry) -> String {
    let name = match &entry.compose {
        Some((project, service)) => format!("{service}_{project}"),
        None => entry.name.clone(),
    };
    let words = name.split(|c: char| !c.is_alphanumeric());
    Vec::from_iter(words.filter(|word| !word.is_empty())).join("-")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{entry, listing_of, peer};

    fn messages(listing: &Listing) -> String {
        let nicknames = Nicknames::new([(peer(2), "host2"), (peer(3), "host3")]);
        let warnings = warnings(listing, &nicknames).into_iter();
        warnings.map(|warning| warning.message).collect()
    }

    #[test]
    fn names_collide_after_normalisation_unless_they_are_of_replicas() {
        let named = |name, rule| entry(name, &[("traefik.rule", rule)]);
        let composed = |name, project: &str, service: &str| Entry {
            compose: Some((project.to_owned(), service.to_owned())),
            ..named(name, "a")
        };

        for (one, other, collide) in [
            (named("app", "a"), named("app", "a"), false),
            (named("app", "a"), named("db", "b"), false),
            (named("app", "a"), named("app", "b"), true),
            (named("my.db", "a"), named("my_db", "a"), true),
            (composed("c1", "p", "s"), composed("c2", "p", "s"), false),
            (
                composed("c1", "shop", "api-v2"),
                composed("c2", "v2-shop", "api"),
                true,
            ),
        ] {
            let message = messages(&listing_of(&[one.clone(), other]));
            assert_eq!(message.contains("same name"), collide, "{one:?}");
        }
    }

    #[test]
    fn a_disagreement_names_each_value_and_its_hosts() {
        let mut listing = listing_of(&[entry("app", &[])]);
        assert_eq!(messages(&listing), "");

        listing.options.insert(peer(3), None);
        let message = messages(&listing);
        assert!(
            message.ends_with("`traefik.` on host2, not set on host3"),
            "{message}"
        );
    }
}
