//! Withholds a container that would break or share a Traefik router or service of another project.
//!
//! Traefik drops a router that two containers define differently, and balances a service over all
//! that define it. The project that was first keeps the name. Start times cannot tell which that is
//! once it has been deployed again, so each host stores the order in which it has seen them. A host
//! that arrives later goes by which containers are withheld on their own hosts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use weave_common::types::PeerId;

use crate::listing::{Clash, Listed, Listing};
use crate::record::Entry;

/// For how many seconds a project keeps its place while only others have the name. That covers a
/// deployment or a reboot.
const GRACE_SECONDS: u64 = 600;

/// The projects that define each name in one catalog, in the order of their arrival.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Seniority(BTreeMap<String, Vec<Place>>);

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Place {
    party: String,
    /// Since when only others have had the name, in seconds since 1970.
    absent_since: Option<u64>,
    /// Whether it has clashed with an earlier party, and so must not stand in for that. Among
    /// containers without a project, the later one is a new version, and takes over.
    has_clashed: bool,
}

/// One container's definition of a router, a service or a middleware.
struct Definition<'a> {
    listed: &'a Arc<Listed>,
    /// The values by option, in lower case.
    options: BTreeMap<String, &'a str>,
}

/// The definitions of each name, such as `http.routers.shop`, most senior container first.
type Definitions<'a> = BTreeMap<String, Vec<Definition<'a>>>;

impl Seniority {
    /// Moves the containers that clash with an earlier project from the listing to its clashes.
    pub(crate) fn apply(&mut self, listing: &mut Listing, now: u64) {
        let by_name = definitions(listing.containers.values(), &listing.juniors);
        let clashes = self.judge(&by_name, now);
        listing.containers.retain(|id, _| !clashes.contains_key(id));
        listing.clashes = clashes.into_values().collect();
    }

    /// Updates the places, and returns the clashes by the ID of the container to withhold.
    fn judge(&mut self, by_name: &Definitions<'_>, now: u64) -> BTreeMap<String, Clash> {
        let mut clashes = BTreeMap::new();
        self.0
            .retain(|name, places| places.len() > 1 || by_name.contains_key(name));

        for (name, definitions) in by_name {
            let parties = Vec::from_iter(definitions.iter().map(Definition::party));
            let places = self.0.entry(name.clone()).or_default();
            update(places, &parties, now);

            for (definition, first) in losers(name, definitions, &parties, places) {
                let id = definition.listed.entry.id.clone();
                clashes.entry(id).or_insert_with(|| Clash {
                    name: name.clone(),
                    first: first.map(|one| Arc::clone(one.listed)),
                    withheld: Arc::clone(definition.listed),
                });
            }
        }
        clashes
    }
}

/// Returns the clashes among containers that no catalog has ranked yet.
pub fn first_clashes(containers: &[Arc<Listed>]) -> Vec<Clash> {
    let by_name = definitions(containers, &BTreeSet::new());
    Seniority::default()
        .judge(&by_name, 0)
        .into_values()
        .collect()
}

impl Definition<'_> {
    /// Returns the project. Containers without one belong together if their definitions are equal.
    fn party(&self) -> String {
        if let Some(project) = self.listed.entry.project() {
            return project.to_owned();
        }

        let mut hash = Sha256::new();
        for (option, value) in &self.options {
            hash.update(format!("{option}={value}\n"));
        }
        let bytes = hash.finalize();
        bytes[..8]
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect()
    }

    fn has_project(&self) -> bool {
        self.listed.entry.project().is_some()
    }

    /// Returns whether this definition of `name` is unaffected by that of another party.
    fn admits(&self, other: &Self, name: &str) -> bool {
        let are_projects = self.has_project() && other.has_project();

        // Projects often repeat a middleware, or a router that redirects. Any other router leads to
        // its own container.
        let is_shareable = name.contains(".middlewares.") || self.options.contains_key("service");
        self.options == other.options && (is_shareable || !are_projects)
    }
}

/// Returns the definitions of `name` that must be withheld, each with the one that prevails if that
/// is present. `parties` has the party of each definition.
fn losers<'a, 'b>(
    name: &str,
    definitions: &'a [Definition<'b>],
    parties: &[String],
    places: &mut [Place],
) -> Vec<(&'a Definition<'b>, Option<&'a Definition<'b>>)> {
    let of = |place: &Place| {
        let all = definitions.iter().zip(parties);
        Vec::from_iter(
            all.filter(|(_, party)| **party == place.party)
                .map(|(one, _)| one),
        )
    };

    let mut losers = Vec::new();
    let mut senior: Vec<&Definition<'_>> = Vec::new();
    for (position, place) in places.iter_mut().enumerate() {
        let own = of(place);
        if let Some(&first) = senior.first() {
            let before = losers.len();
            let has_project = own.iter().chain([&first]).any(|one| one.has_project());
            for definition in own {
                if !senior.iter().any(|one| one.admits(definition, name)) {
                    losers.push((definition, Some(first)));
                }
            }
            if place.absent_since.is_none() {
                place.has_clashed = has_project && losers.len() > before;
            }
        } else if position > 0 && place.has_clashed {
            // A staging copy must not get the visitors of a site that is only restarting.
            losers.extend(own.into_iter().map(|definition| (definition, None)));
        } else {
            place.has_clashed = false;
            senior = own;
        }
    }
    losers
}

/// Updates the places for the `parties` that are present, oldest first.
fn update(places: &mut Vec<Place>, parties: &[String], now: u64) {
    let has_expired = |since| now.saturating_sub(since) > GRACE_SECONDS;
    places.retain(|place| !place.absent_since.is_some_and(has_expired));

    // A newcomer that finds the name unused must not lose it to a project that was removed.
    if !places.iter().any(|place| parties.contains(&place.party)) {
        places.clear();
    }

    for place in places.iter_mut() {
        let is_absent = !parties.contains(&place.party);
        place.absent_since = is_absent.then(|| place.absent_since.unwrap_or(now));
    }
    let mut known = BTreeSet::from_iter(places.iter().map(|place| place.party.clone()));
    for party in parties {
        if known.insert(party.clone()) {
            places.push(Place {
                party: party.clone(),
                absent_since: None,
                has_clashed: false,
            });
        }
    }
}

/// Collects the definitions. `juniors` are the containers that are withheld on their own host.
fn definitions<'a>(
    containers: impl IntoIterator<Item = &'a Arc<Listed>>,
    juniors: &BTreeSet<(PeerId, String)>,
) -> Definitions<'a> {
    let mut containers = Vec::from_iter(containers);
    containers.sort_by_key(|listed| {
        let is_junior = juniors.contains(&(listed.owner, listed.entry.id.clone()));
        (is_junior, listed.entry.started)
    });

    let mut by_name = BTreeMap::<_, Vec<_>>::new();
    for listed in containers {
        for (name, options) in options_of(&listed.entry) {
            let definition = Definition { listed, options };
            by_name.entry(name).or_default().push(definition);
        }
    }
    by_name
}

/// Returns the options of each name that a container defines. Only the names are case-sensitive.
fn options_of(entry: &Entry) -> BTreeMap<String, BTreeMap<String, &str>> {
    let mut by_name = BTreeMap::<_, BTreeMap<_, _>>::new();
    for (key, value) in &entry.labels {
        let lower = key.to_ascii_lowercase();
        if lower == "traefik.enable" && weave_common::types::parse_bool(value) == Ok(false) {
            return BTreeMap::new();
        }

        let parts = Vec::from_iter(lower.splitn(5, '.'));
        let [
            "traefik",
            protocol,
            kind @ ("routers" | "services" | "middlewares"),
            _,
            option,
        ] = parts[..]
        else {
            continue;
        };
        let name = key.split('.').nth(3).unwrap_or_default();
        let options = by_name
            .entry(format!("{protocol}.{kind}.{name}"))
            .or_default();

        // The servers of one service may differ in their port.
        if !option.starts_with("loadbalancer.server.") {
            options.insert(option.to_owned(), value.as_str());
        }
    }
    by_name
}

#[cfg(test)]
mod tests {
    use weave_mesh::Records;

    use super::*;
    use crate::testing::{entry, listing_of, names, peer};

    const RULE: &str = "traefik.http.routers.shop.rule";
    const PORT: &str = "traefik.http.services.shop.loadbalancer.server.port";
    const SERVICE: &str = "traefik.http.routers.shop.service";
    const REDIRECT: &str = "traefik.http.middlewares.tls.redirectscheme.scheme";

    /// Returns a container whose name begins with its project and a hyphen, if it has one.
    fn site(name: &str, started: u32, labels: &[(&str, &str)]) -> Entry {
        let project = name.split_once('-').map(|(project, _)| project.to_owned());
        Entry {
            compose: project.map(|project| (project, "api".to_owned())),
            started,
            ..entry(name, labels)
        }
    }

    fn listed(seniority: &mut Seniority, entries: &[&Entry], now: u64) -> String {
        let mut listing = listing_of(&Vec::from_iter(entries.iter().copied().cloned()));
        seniority.apply(&mut listing, now);
        assert_eq!(
            listing.containers.len() + listing.clashes.len(),
            entries.len()
        );
        names(&listing).join(" ")
    }

    #[test]
    fn only_definitions_that_would_affect_another_project_clash() {
        let off = ("traefik.enable", "false");
        let redirect = [(RULE, "a"), (SERVICE, "noop@internal")];
        let upper = "traefik.HTTP.Routers.shop.Rule";
        let cases: [(_, &[_], _, &[_], _); 12] = [
            ("a-1", &[(RULE, "a")], "b-1", &[(RULE, "b")], true),
            ("a-1", &[(RULE, "a")], "b-1", &[(RULE, "a")], true),
            ("a-1", &[(RULE, "a")], "b-1", &[(upper, "b")], true),
            ("a-1", &[(PORT, "80")], "b-1", &[(PORT, "80")], true),
            ("a-1", &[(REDIRECT, "a")], "b-1", &[(REDIRECT, "b")], true),
            ("a-1", &[(RULE, "a")], "plain", &[(RULE, "b")], true),
            ("a-1", &[(RULE, "a")], "a-2", &[(RULE, "b")], false),
            ("a-1", &[(RULE, "a")], "plain", &[(RULE, "a")], false),
            ("a-1", &[(RULE, "a")], "b-1", &[(RULE, "b"), off], false),
            ("a-1", &[(REDIRECT, "a")], "b-1", &[(REDIRECT, "a")], false),
            ("a-1", &redirect, "b-1", &redirect, false),
            ("one", &[(PORT, "80")], "two", &[(PORT, "81")], false),
        ];
        for (first, ours, second, theirs, clashes) in cases {
            let entries = [&site(second, 2, theirs), &site(first, 1, ours)];
            let listed = listed(&mut Seniority::default(), &entries, 0);
            assert!(listed.starts_with(first), "{entries:?}");
            assert_eq!(listed == first, clashes, "{entries:?}");
        }
    }

    #[test]
    fn the_first_project_keeps_its_place_through_a_deployment_and_a_reboot() {
        let staging = site("staging-1", 2, &[(RULE, "b")]);
        let [old, new] = [1, 3].map(|started| site("shop-1", started, &[(RULE, "a")]));
        let seniority = &mut Seniority::default();

        assert_eq!(listed(seniority, &[&old, &staging], 0), "shop-1");
        assert_eq!(listed(seniority, &[&staging], 10), "");
        assert_eq!(listed(seniority, &[&new, &staging], 20), "shop-1");

        assert_eq!(listed(seniority, &[], 30), "");
        assert_eq!(listed(seniority, &[&staging], 9000), "");
        assert_eq!(listed(seniority, &[&new, &staging], 9010), "shop-1");

        assert_eq!(listed(seniority, &[&staging], 9020), "");
        let later = 9021 + GRACE_SECONDS;
        assert_eq!(listed(seniority, &[&staging], later), "staging-1");
    }

    #[test]
    fn a_new_host_withholds_the_project_that_the_others_do() {
        let staging = site("staging-1", 2, &[(RULE, "b")]);
        let [old, new] = [1, 3].map(|started| site("shop-1", started, &[(RULE, "a")]));
        let mut first = listing_of(&[staging.clone(), old]);
        Seniority::default().apply(&mut first, 0);

        let mut later = listing_of(&[staging, new]);
        let marks = first.junior_keys(peer(2)).map(|key| (key, ""));
        later.add_host(peer(2), &marks.collect(), &Records::default());
        Seniority::default().apply(&mut later, 0);
        assert_eq!(names(&later), ["shop-1"]);
    }

    #[test]
    fn a_new_version_without_a_project_takes_over_from_the_old_one() {
        let old = site("v1", 1, &[(RULE, "a")]);
        let new = site("v2", 2, &[(RULE, "b")]);
        let seniority = &mut Seniority::default();
        assert_eq!(listed(seniority, &[&old, &new], 0), "v1");
        assert_eq!(listed(seniority, &[&new], 1), "v2");
    }

    #[test]
    fn a_project_that_has_gone_loses_its_place() {
        let blue = site("blue-1", 1, &[(RULE, "a")]);
        let green = site("green-1", 2, &[(RULE, "a")]);

        let seniority = &mut Seniority::default();
        listed(seniority, &[&blue], 0);
        listed(seniority, &[&green], 1);
        assert_eq!(listed(seniority, &[&blue, &green], 2), "green-1");

        listed(seniority, &[&blue], 3);
        let later = 4 + GRACE_SECONDS;
        assert_eq!(listed(seniority, &[&blue, &green], later), "blue-1");
    }
}
