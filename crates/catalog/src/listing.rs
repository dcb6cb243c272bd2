//! One network's catalog, built from the records of all hosts, none of which it trusts.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use sha2::{Digest, Sha256};
use weave_common::labels::{COMPOSE_PROJECT, COMPOSE_SERVICE};
use weave_common::types::PeerId;
use weave_mesh::{Availability, Presence, Records};
use weave_network::record::{EndpointRecord, Record};

use crate::prefixes::Prefixes;
use crate::publication::Network;
use crate::record::{
    Entry, Header, JUNIOR, MAX_ENTRY_BYTES, MAX_HOST_BYTES, SEPARATOR, is_valid_name,
};

/// The number of departed containers that can still be inspected. A client needs only those that
/// leave between its list and its inspections.
const MAX_DEPARTED: usize = 256;

/// The containers that one socket lists.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listing {
    /// This host's network, whose name and ID stand for those of all hosts.
    pub network: Network,
    /// The containers by their ID in the catalog.
    pub containers: BTreeMap<String, Arc<Listed>>,
    /// The containers that have left most recently, latest first.
    pub(crate) departed: Vec<Arc<Listed>>,
    /// How often `containers` has changed.
    pub(crate) generation: u64,
    /// The option on each host that has the network.
    pub(crate) options: BTreeMap<PeerId, Option<Prefixes>>,
    /// The hosts of which some container was refused.
    pub(crate) refused: BTreeSet<PeerId>,
    /// The containers that are withheld in favour of another project.
    pub(crate) clashes: Vec<Clash>,
    /// The hosts and IDs of the containers that are withheld on their own host.
    pub(crate) juniors: BTreeSet<(PeerId, String)>,
}

/// Two containers that must not both define one of Traefik's names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Clash {
    /// The name, as in `http.routers.shop`.
    pub name: String,
    /// The container that prevails; `None` while its project is absent.
    pub first: Option<Arc<Listed>>,
    /// The other container.
    pub withheld: Arc<Listed>,
}

/// A container in a [`Listing`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listed {
    /// The container's host.
    pub owner: PeerId,
    /// The container's IPv4 address on the network.
    pub address: Ipv4Addr,
    /// The container, with its ID in the catalog, and the labels that clients see.
    pub entry: Entry,
}

impl Listing {
    pub(crate) fn new(network: Network) -> Self {
        Self {
            network,
            containers: BTreeMap::new(),
            departed: Vec::new(),
            generation: 0,
            options: BTreeMap::new(),
            refused: BTreeSet::new(),
            clashes: Vec::new(),
            juniors: BTreeSet::new(),
        }
    }

    /// Adds the containers of one host, given its records of the catalog and of its endpoints.
    pub(crate) fn add_host(&mut self, owner: PeerId, catalog: &Records, endpoints: &Records) {
        // The owner's networks on our segment. A header sorts before the entries of its network.
        let mut networks = BTreeMap::new();
        let mut bytes = 0;

        for (key, value) in catalog.iter() {
            let key = str::from_utf8(key).unwrap_or_default();
            if let Some(id) = key.strip_prefix(JUNIOR) {
                self.juniors.insert((owner, id.to_owned()));
                continue;
            }
            let Some((network, endpoint)) = key.split_once(SEPARATOR) else {
                if let Ok(header) = Header::decode(value)
                    && header.segment == self.network.segment
                {
                    self.options.insert(owner, Some(header.prefixes.clone()));
                    networks.insert(key, header.prefixes);
                }
                continue;
            };

            bytes += key.len() + value.len();
            let Some(prefixes) = networks.get(network) else {
                continue;
            };
            // An endpoint's record is deleted before its container's entry.
            let Some(address) = endpoints.get(endpoint).and_then(|e| self.address_in(e)) else {
                continue;
            };

            let is_too_large = value.len() > MAX_ENTRY_BYTES || bytes > MAX_HOST_BYTES;
            if is_too_large || self.add(owner, prefixes, address, value).is_none() {
                self.refused.insert(owner);
            }
        }
    }

    /// Returns the keys of the [`JUNIOR`] records for the withheld containers of a host.
    pub(crate) fn junior_keys(&self, host: PeerId) -> impl Iterator<Item = String> {
        let withheld = self.clashes.iter().map(|clash| &clash.withheld);
        let own = withheld.filter(move |one| one.owner == host);
        own.map(|one| format!("{JUNIOR}{}", one.entry.id))
    }

    /// Returns the IPv4 address in an endpoint's record, if it is on the network's segment.
    pub(crate) fn address_in(&self, endpoint: &[u8]) -> Option<Ipv4Addr> {
        let endpoint = EndpointRecord::decode(endpoint)?;
        let is_on_segment = endpoint.segment == self.network.segment.as_str();
        endpoint.ipv4.filter(|_| is_on_segment)
    }

    /// Removes the containers of unresponsive hosts that have a replica with a better [`Availability`].
    ///
    /// The others stay, because a proxy skips the unready ones by itself, and needs longer to reload
    /// than a host's daemon does to restart.
    pub(crate) fn prefer_available_replicas(&mut self, presences: &BTreeMap<PeerId, Presence>) {
        if presences.values().all(|one| *one < Presence::Suspected) {
            return;
        }
        let availability =
            |listed: &Listed| Availability::new(presences[&listed.owner], listed.entry.is_ready());

        let mut best = BTreeMap::new();
        for listed in self.containers.values() {
            let own = availability(listed);
            let best = best.entry(listed.entry.replica_key()).or_insert(own);
            *best = own.min(*best);
        }

        self.containers.retain(|_, listed| {
            presences[&listed.owner] < Presence::Suspected
                || availability(listed) == best[&listed.entry.replica_key()]
        });
    }

    /// Remembers the containers that have left since `previous`, and counts the change.
    pub(crate) fn succeed(&mut self, previous: &Self) {
        self.generation = previous.generation + u64::from(self.containers != previous.containers);

        let known = previous.containers.values().chain(&previous.departed);
        let departed = known.filter(|listed| !self.containers.contains_key(&listed.entry.id));
        self.departed = departed.take(MAX_DEPARTED).cloned().collect();
    }

    /// Adds the container of an entry, if it has a label that this host wants. Returns `None` if the
    /// entry is unacceptable.
    fn add(
        &mut self,
        owner: PeerId,
        published: &Prefixes,
        address: Ipv4Addr,
        value: &[u8],
    ) -> Option<()> {
        let Network {
            prefixes, subnets, ..
        } = &self.network;
        let mut entry = Entry::decode(value).ok()?;
        entry.labels.retain(|key, _| prefixes.matches(key));
        if entry.labels.is_empty() {
            return Some(());
        }

        let mut keys = entry.labels.keys();
        let is_complete = keys.all(|key| prefixes.is_complete_for(key, published));
        // Any other address would direct the proxy to its own host or another network.
        let is_on_network = subnets.iter().any(|s| s.contains(&IpAddr::V4(address)));
        if !is_complete || !is_on_network || !is_valid_name(&entry.name) {
            return None;
        }

        if let Some((project, service)) = entry.compose.clone() {
            entry.labels.insert(COMPOSE_PROJECT.to_owned(), project);
            entry.labels.insert(COMPOSE_SERVICE.to_owned(), service);
        }
        entry.id = derive_id(owner, &entry.id);
        let listed = Listed {
            owner,
            address,
            entry,
        };
        let id = listed.entry.id.clone();
        self.containers.insert(id, Arc::new(listed));
        Some(())
    }
}

/// Returns a container's ID in the catalog, so that no host can replace another's container.
fn derive_id(owner: PeerId, id: &str) -> String {
    let hash = Sha256::new().chain_update(owner.as_bytes());
    let hash = hash.chain_update(id).finalize();
    let digits = hash.iter().flat_map(|byte| [byte >> 4, byte & 0xf]);
    digits
        .filter_map(|digit| char::from_digit(digit.into(), 16))
        .collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::testing::{Host, entry, labels, names, network, peer};

    const ROUTE: &[(&str, &str)] = &[("traefik.enable", "true")];

    fn listing(prefixes: &str, hosts: &[&Host]) -> Listing {
        let mut listing = Listing::new(network(prefixes));
        for (host, number) in hosts.iter().zip(2..) {
            listing.add_host(peer(number), &host.catalog(), &host.endpoints());
        }
        listing
    }

    #[test]
    fn no_host_replaces_the_container_of_another() {
        let host = Host::new("traefik.").with(entry("app", ROUTE), "10.0.0.2");
        assert_eq!(names(&listing("traefik.", &[&host, &host])), ["app", "app"]);
    }

    #[test]
    fn a_container_needs_an_endpoint_on_the_network() {
        let mut host = Host::new("traefik.")
            .with(entry("good", ROUTE), "10.0.0.2")
            .with(entry("loopback", ROUTE), "127.0.0.1")
            .with(entry("ipv6", ROUTE), "")
            .with(entry("elsewhere", ROUTE), "10.0.0.3")
            .with(entry("gone", ROUTE), "10.0.0.4");
        host.endpoints.get_mut("elsewhere").unwrap().0 = "name:other";
        host.endpoints.remove("gone");

        let listing = listing("traefik.", &[&host]);
        assert_eq!(names(&listing), ["good"]);
        assert_eq!(listing.refused, [peer(2)].into());
    }

    #[test]
    fn another_network_is_invisible() {
        let host = Host::new("traefik.").with(entry("app", ROUTE), "10.0.0.2");
        let mut other = network("traefik.");
        other.segment = weave_common::types::SegmentId::of_name("other");

        let mut listing = Listing::new(other.clone());
        listing.add_host(peer(2), &host.catalog(), &host.endpoints());
        assert_eq!(listing, Listing::new(other));
    }

    #[test]
    fn only_this_hosts_prefixes_and_the_compose_service_are_shown() {
        let mut app = entry("app", &[ROUTE[0], ("prometheus.port", "80")]);
        app.compose = Some(("shop".into(), "api".into()));
        let host = Host::new("traefik.,prometheus.")
            .with(app, "10.0.0.2")
            .with(entry("db", &[("prometheus.port", "80")]), "10.0.0.3");

        let listing = listing("traefik.", &[&host]);
        assert_eq!(names(&listing), ["app"]);
        let expected = [
            ROUTE[0],
            (COMPOSE_PROJECT, "shop"),
            (COMPOSE_SERVICE, "api"),
        ];
        let app = listing.containers.values().next().unwrap();
        assert_eq!(app.entry.labels, labels(&expected));
    }

    #[test]
    fn a_container_is_refused_if_its_host_publishes_only_part_of_a_prefix() {
        let app = entry("app", &[("traefik.http.routers.app.rule", "r")]);
        let partial = Host::new("traefik.http.routers.").with(app.clone(), "10.0.0.2");
        let complete = Host::new("traefik.").with(app, "10.0.0.3");

        let listing = listing("traefik.,prometheus.", &[&partial, &complete]);
        assert_eq!(names(&listing), ["app"]);
        assert_eq!(listing.refused, [peer(2)].into());
    }

    #[test]
    fn receivers_enforce_the_bounds() {
        let sized = |name: &str, size| entry(name, &[("traefik.x", &"x".repeat(size))]);
        let large = Host::new("traefik.").with(sized("large", MAX_ENTRY_BYTES), "10.0.0.2");
        let misnamed = Host::new("traefik.").with(sized("a\nb", 1), "10.0.0.2");
        let mut many = Host::new("traefik.");
        for number in 0..40 {
            many = many.with(sized(&format!("c{number}"), 16_000), "10.0.0.2");
        }

        let listing = listing("traefik.", &[&large, &misnamed, &many]);
        assert_eq!(listing.containers.len(), 32);
        assert!(listing.containers.values().all(|c| c.owner == peer(4)));
        assert_eq!(listing.refused, [2, 3, 4].map(peer).into());
    }

    proptest! {
        #[test]
        fn no_record_makes_a_receiver_panic(key in "n2(/app)?|.*", tail: Vec<u8>) {
            let host = Host::new("traefik.").with(entry("app", ROUTE), "10.0.0.2");
            let (valid, value) = (host.catalog(), [&[1], &tail[..]].concat());
            let records = valid.iter().chain([(key.as_bytes(), &value[..])]).collect();
            Listing::new(network("traefik.")).add_host(peer(2), &records, &host.endpoints());
        }
    }
}
