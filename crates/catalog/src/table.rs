//! The records of all hosts, and the decision whether they are complete, as a sans-IO state machine.
//!
//! The mesh cannot tell a new daemon when it has all records: after a reboot it starts with none,
//! and the other hosts may still be booting. The table therefore waits for the hosts that had a
//! catalog before, until each has delivered it or has had its time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use tracing::debug;
use weave_common::types::PeerId;
use weave_mesh::{FAILURE_TIMEOUT, Kind, MeshEvent, Presence, Records};
use weave_network::NetworkRecord;

use crate::listing::Listing;
use crate::publication::Network;
use crate::record::STOPPED;

/// How long a new daemon waits for a host that is unreachable, if it has that host's records from
/// the cache or from others, or if the host had already failed. Connecting takes about a second.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// How long after its start a daemon waits for a reachable host, whose Docker may be starting.
pub(crate) const LOAD_TIMEOUT: Duration = Duration::from_secs(60);

/// The hosts that share a catalog with this one, each with whether it has failed.
pub type KnownHosts = BTreeMap<PeerId, bool>;

/// The records that the catalogs are built from.
#[derive(Debug)]
pub struct Table {
    hosts: BTreeMap<PeerId, BTreeMap<Kind, Received>>,
    /// The known hosts that have not delivered their catalog, and when to give up on each.
    awaited: BTreeMap<PeerId, Instant>,
    /// The hosts whose daemon has stopped on request, and has not been reachable since.
    stopped: BTreeSet<PeerId>,
    started: Instant,
    /// Whether the mesh has delivered the records that it had when the table subscribed.
    is_current: bool,
}

#[derive(Debug)]
struct Received {
    records: Records,
    presence: Presence,
    /// When to drop the records, if the mesh has withdrawn them.
    expires: Option<Instant>,
}

impl Table {
    /// The kinds of records that [`handle_mesh_event`](Self::handle_mesh_event) needs.
    pub const KINDS: &[Kind] = &[Kind::PEER, Kind::ENDPOINT, Kind::NETWORK, Kind::CATALOG];

    /// Creates the table of a daemon that has `started`, given the previous daemon's
    /// [`known_hosts`](Self::known_hosts).
    pub fn new(known: &KnownHosts, started: Instant) -> Self {
        let mut awaited = BTreeMap::new();
        for (host, has_failed) in known {
            let timeout = if *has_failed {
                CONNECT_TIMEOUT
            } else {
                FAILURE_TIMEOUT
            };
            awaited.insert(*host, started + timeout);
        }

        Self {
            hosts: BTreeMap::new(),
            awaited,
            stopped: BTreeSet::new(),
            started,
            is_current: false,
        }
    }

    /// Applies an event of a subscription to [`KINDS`](Self::KINDS).
    pub fn handle_mesh_event(&mut self, event: MeshEvent, now: Instant) {
        match event {
            MeshEvent::Records {
                owner,
                kind: Kind::PEER,
                records,
                ..
            } if records.is_empty() => self.handle_withdrawn(owner, now),
            MeshEvent::Records {
                owner,
                kind,
                records,
                presence,
            } => {
                if kind == Kind::CATALOG && !records.is_empty() {
                    self.handle_delivered(owner, presence, now);
                    self.note_stop(owner, &records, presence);
                }
                self.set_records(owner, kind, records, presence);
            }
            MeshEvent::Reachable { peer, .. } => {
                let deadline = self.started + LOAD_TIMEOUT;
                self.awaited.entry(peer).and_modify(|at| *at = deadline);
            }
            MeshEvent::Forgotten { peer } => self.forget(peer),
            MeshEvent::Current => self.is_current = true,
            _ => {}
        }
    }

    /// Drops a host that will not return.
    pub fn forget(&mut self, host: PeerId) {
        self.hosts.remove(&host);
        self.awaited.remove(&host);
        self.stopped.remove(&host);
    }

    /// Replaces a host's records of one kind. This host's own are [`Presence::Reachable`].
    pub fn set_records(&mut self, owner: PeerId, kind: Kind, records: Records, presence: Presence) {
        let host = self.hosts.entry(owner).or_default();
        let is_withdrawn = host.get(&kind).is_some_and(|old| old.expires.is_some());
        if records.is_empty() && is_withdrawn {
            return;
        }

        let received = Received {
            records,
            presence,
            expires: None,
        };
        host.insert(kind, received);
    }

    /// Gives up on the hosts and records whose time has passed.
    pub fn handle_timeout(&mut self, now: Instant) {
        for (host, _) in self.awaited.extract_if(.., |_, at| *at <= now) {
            debug!(%host, "no longer waiting for the catalog of a host");
        }
        self.hosts.retain(|_, host| {
            host.retain(|_, received| received.expires.is_none_or(|at| at > now));
            !host.is_empty()
        });
    }

    /// Returns the deadline for [`handle_timeout`](Self::handle_timeout).
    pub fn poll_timeout(&self) -> Option<Instant> {
        let received = self.hosts.values().flat_map(BTreeMap::values);
        let expiries = received.filter_map(|received| received.expires);
        expiries.chain(self.awaited.values().copied()).min()
    }

    /// Returns the catalog of a local network, or `None` while records are still loading.
    pub fn listing(&self, network: &Network) -> Option<Listing> {
        if !self.is_current || !self.awaited.is_empty() {
            return None;
        }

        let mut listing = Listing::new(network.clone());
        let mut missing = BTreeSet::new();
        let mut presences = BTreeMap::new();
        for (host, catalog) in self.all(Kind::CATALOG) {
            if catalog.presence == Presence::Failed && !self.stopped.contains(&host) {
                continue;
            }
            // The containers of a stopped host may still serve, unlike those of a blocked one. They
            // do not if its traffic is encrypted, so other replicas are preferred at once.
            let presence = match catalog.presence {
                Presence::Failed => Presence::Overdue,
                other if self.stopped.contains(&host) => other.max(Presence::Suspected),
                other => other,
            };
            presences.insert(host, presence);
            if catalog.presence >= Presence::Missing && !catalog.presence.is_current() {
                missing.insert(host);
            }
            let endpoints = self.hosts[&host].get(&Kind::ENDPOINT);
            let endpoints = endpoints.map(|e| e.records.clone()).unwrap_or_default();
            listing.add_host(host, &catalog.records, &endpoints);
        }
        if !missing.is_empty() {
            self.remove_superseded(&mut listing, &missing);
        }
        listing.prefer_available_replicas(&presences);

        // A host without the option publishes nothing, but advertises its network anyway.
        for (host, networks) in self.all(Kind::NETWORK) {
            let values = networks.records.iter().map(|(_, value)| value);
            let mut records = values.filter_map(NetworkRecord::decode);
            if networks.presence == Presence::Reachable
                && records.any(|record| record.segment == network.segment)
            {
                listing.options.entry(host).or_default();
            }
        }
        Some(listing)
    }

    /// Returns the other hosts that the next daemon must wait for, given this one's `listings`.
    pub fn known_hosts<'a>(
        &self,
        me: PeerId,
        listings: impl IntoIterator<Item = &'a Listing>,
    ) -> KnownHosts {
        let mut known = KnownHosts::new();
        for (host, catalog) in self.all(Kind::CATALOG) {
            if catalog.presence == Presence::Failed && !catalog.records.is_empty() {
                known.insert(host, true);
            }
        }
        for (host, option) in listings.into_iter().flat_map(|listing| &listing.options) {
            if *host != me && option.is_some() {
                known.entry(*host).or_insert(false);
            }
        }
        known
    }

    /// Ends or shortens the wait for a host whose catalog has arrived.
    fn handle_delivered(&mut self, host: PeerId, presence: Presence, now: Instant) {
        if presence.is_current() || presence == Presence::Unconfirmed {
            self.awaited.remove(&host);
        } else if let Some(deadline) = self.awaited.get_mut(&host) {
            *deadline = (now + CONNECT_TIMEOUT).min(*deadline);
        }
    }

    /// Notes whether a host has stopped. The records of its next daemon can arrive while it still
    /// counts as failed.
    fn note_stop(&mut self, host: PeerId, catalog: &Records, presence: Presence) {
        if catalog.get(STOPPED).is_some() {
            self.stopped.insert(host);
        } else if presence != Presence::Failed {
            self.stopped.remove(&host);
        }
    }

    /// Treats a host as missing, because the mesh is about to withdraw all of its records.
    ///
    /// That happens to every host when a password in the settings changes, and most are back within
    /// seconds.
    fn handle_withdrawn(&mut self, host: PeerId, now: Instant) {
        for received in self.hosts.entry(host).or_default().values_mut() {
            received.presence = received.presence.max(Presence::Missing);
            received.expires.get_or_insert(now + FAILURE_TIMEOUT);
        }
    }

    /// Removes the containers of `missing` hosts whose address a reachable host now uses. Their
    /// requests would go to an unrelated container.
    fn remove_superseded(&self, listing: &mut Listing, missing: &BTreeSet<PeerId>) {
        let mut in_use = BTreeSet::new();
        for (host, endpoints) in self.all(Kind::ENDPOINT) {
            // The kinds of a host change their presence one after the other.
            if endpoints.presence == Presence::Reachable && !missing.contains(&host) {
                let records = endpoints.records.iter();
                in_use.extend(records.filter_map(|(_, value)| listing.address_in(value)));
            }
        }
        listing
            .containers
            .retain(|_, one| !missing.contains(&one.owner) || !in_use.contains(&one.address));
    }

    fn all(&self, kind: Kind) -> impl Iterator<Item = (PeerId, &Received)> {
        let hosts = self.hosts.iter();
        hosts.filter_map(move |(id, host)| Some((*id, host.get(&kind)?)))
    }
}

#[cfg(test)]
mod tests {
    use Presence::{Failed, Missing, Reachable, Unconfirmed};

    use super::*;
    use crate::Publication;
    use crate::testing::{Host, entry, names, network, peer};

    /// A table in virtual time.
    struct Fixture {
        table: Table,
        now: Instant,
    }

    impl Fixture {
        fn start(known: &[(u8, bool)]) -> Self {
            let known = known.iter().map(|(host, failed)| (peer(*host), *failed));
            let now = Instant::now();
            let table = Table::new(&known.collect(), now);
            let mut fixture = Self { table, now };
            assert_eq!(fixture.names(), None);
            fixture.event(MeshEvent::Current);
            fixture
        }

        fn event(&mut self, event: MeshEvent) {
            self.table.handle_mesh_event(event, self.now);
        }

        fn records(&mut self, host: u8, kind: Kind, records: &Records, presence: Presence) {
            self.event(MeshEvent::records(peer(host), kind, records, presence));
        }

        /// Delivers the container `cHOST`.
        fn deliver(&mut self, host: u8, presence: Presence) {
            let entry = entry(&format!("c{host}"), &[("traefik.enable", "true")]);
            let records = Host::new("traefik.").with(entry, &format!("10.0.0.{host}"));
            self.records(host, Kind::ENDPOINT, &records.endpoints(), presence);
            self.records(host, Kind::CATALOG, &records.catalog(), presence);
        }

        /// Delivers the container `cHOST` of a site, whose daemon has stopped if it has failed.
        fn deliver_site(&mut self, host: u8, site: &str, presence: Presence) {
            let entry = entry(&format!("c{host}"), &[("traefik.site", site)]);
            let mut records = Host::new("traefik.").with(entry, &format!("10.0.0.{host}"));
            records.has_stopped = presence == Failed;
            self.records(host, Kind::ENDPOINT, &records.endpoints(), presence);
            self.records(host, Kind::CATALOG, &records.catalog(), presence);
        }

        fn withdraw(&mut self, host: u8) {
            for kind in Table::KINDS {
                self.records(host, *kind, &Records::default(), Reachable);
            }
        }

        fn reach(&mut self, host: u8) {
            let (peer, address) = (peer(host), None);
            self.event(MeshEvent::Reachable { peer, address });
        }

        /// Advances to the next deadline, which must be after `delay`.
        fn wait(&mut self, delay: Duration) {
            self.now += delay;
            assert_eq!(self.table.poll_timeout(), Some(self.now));
            self.table.handle_timeout(self.now);
        }

        fn listing(&self) -> Option<Listing> {
            self.table.listing(&network("traefik."))
        }

        fn names(&self) -> Option<String> {
            Some(names(&self.listing()?).join(" "))
        }
    }

    #[test]
    fn containers_are_listed_until_their_host_has_failed() {
        let mut fixture = Fixture::start(&[]);
        for (host, presence) in (2..).zip([Reachable, Unconfirmed, Missing, Failed]) {
            fixture.deliver(host, presence);
        }
        assert_eq!(fixture.names().unwrap(), "c2 c3 c4");
        assert_eq!(fixture.table.poll_timeout(), None);

        let known = fixture.table.known_hosts(peer(2), &fixture.listing());
        let expected = [(peer(3), false), (peer(4), false), (peer(5), true)];
        assert_eq!(known, expected.into());
    }

    #[test]
    fn a_stopped_host_keeps_the_containers_that_have_no_replica() {
        let mut fixture = Fixture::start(&[]);
        fixture.deliver_site(2, "shop", Failed);
        fixture.deliver_site(3, "shop", Failed);
        fixture.deliver_site(4, "blog", Reachable);
        assert_eq!(fixture.names().unwrap(), "c2 c3 c4");
        let known = fixture.table.known_hosts(peer(4), &fixture.listing());
        assert_eq!(known, [(peer(2), true), (peer(3), true)].into());

        fixture.deliver_site(5, "shop", Reachable);
        assert_eq!(fixture.names().unwrap(), "c4 c5");
    }

    #[test]
    fn equal_labels_make_replicas_only_if_they_define_a_service() {
        let service = "traefik.http.services.wiki.loadbalancer.server.port";
        for (label, expected) in [("traefik.enable", "c2 c3"), (service, "c3")] {
            let mut fixture = Fixture::start(&[]);
            for (number, presence) in [(2, Presence::Suspected), (3, Reachable)] {
                let mut entry = entry(&format!("c{number}"), &[(label, "1")]);
                entry.group.clone_from(&entry.name);
                let host = Host::new("traefik.").with(entry, &format!("10.0.0.{number}"));
                fixture.records(number, Kind::ENDPOINT, &host.endpoints(), presence);
                fixture.records(number, Kind::CATALOG, &host.catalog(), presence);
            }
            assert_eq!(fixture.names().unwrap(), expected);
        }
    }

    #[test]
    fn a_replica_that_serves_nothing_does_not_displace_a_stopped_one() {
        let mut fixture = Fixture::start(&[]);
        fixture.deliver_site(2, "shop", Failed);

        let mut starting = entry("c3", &[("traefik.site", "shop")]);
        starting.health = Some(crate::Health::Starting);
        let replica = Host::new("traefik.").with(starting, "10.0.0.3");
        fixture.records(3, Kind::ENDPOINT, &replica.endpoints(), Reachable);
        fixture.records(3, Kind::CATALOG, &replica.catalog(), Reachable);
        assert_eq!(fixture.names().unwrap(), "c2 c3");
    }

    #[test]
    fn a_stopped_host_stays_listed_while_it_returns_but_not_if_it_then_fails() {
        let mut fixture = Fixture::start(&[]);
        fixture.deliver_site(2, "shop", Failed);
        for (presence, expected) in [(Failed, "c2"), (Reachable, "c2"), (Failed, "")] {
            fixture.deliver(2, presence);
            assert_eq!(fixture.names().unwrap(), expected);
        }
    }

    #[test]
    fn a_stopped_host_loses_its_containers_like_a_missing_one() {
        let mut fixture = Fixture::start(&[]);
        fixture.deliver_site(2, "shop", Failed);
        fixture.deliver_site(3, "blog", Failed);

        let other = Host::new("traefik.").with(entry("unrelated", &[]), "10.0.0.2");
        fixture.records(4, Kind::ENDPOINT, &other.endpoints(), Reachable);
        assert_eq!(fixture.names().unwrap(), "c3");

        fixture.withdraw(3);
        fixture.wait(FAILURE_TIMEOUT);
        assert_eq!(fixture.names().unwrap(), "");
    }

    #[test]
    fn nothing_is_listed_until_every_known_host_has_delivered() {
        let mut fixture = Fixture::start(&[(2, false), (3, false)]);
        fixture.deliver(2, Reachable);
        fixture.reach(3);
        assert_eq!(fixture.names(), None);

        // The cache may lack the latest changes.
        fixture.deliver(3, Missing);
        assert_eq!(fixture.names(), None);
        fixture.deliver(3, Reachable);
        assert_eq!(fixture.names().unwrap(), "c2 c3");
    }

    #[test]
    fn a_host_that_has_given_up_its_catalog_is_not_waited_for() {
        let mut fixture = Fixture::start(&[(2, false)]);
        let records = Publication::default().records();
        fixture.records(2, Kind::CATALOG, &records, Reachable);
        assert_eq!(fixture.names().unwrap(), "");
    }

    #[test]
    fn the_wait_for_each_host_is_bounded() {
        let mut fixture = Fixture::start(&[(2, true), (3, false), (4, false), (5, false)]);
        fixture.deliver(3, Missing);
        fixture.reach(5);

        fixture.wait(CONNECT_TIMEOUT);
        fixture.wait(FAILURE_TIMEOUT - CONNECT_TIMEOUT);
        assert_eq!(fixture.names(), None);
        fixture.wait(LOAD_TIMEOUT - FAILURE_TIMEOUT);
        assert_eq!(fixture.names().unwrap(), "c3");
    }

    #[test]
    fn a_host_that_is_shut_out_counts_as_missing() {
        let mut fixture = Fixture::start(&[]);
        for (host, presence) in (2..).zip([Reachable, Reachable, Reachable, Failed]) {
            fixture.deliver(host, presence);
            fixture.withdraw(host);
        }
        assert_eq!(fixture.names().unwrap(), "c2 c3 c4");

        fixture.deliver(2, Reachable);
        fixture.event(MeshEvent::Forgotten { peer: peer(3) });
        assert_eq!(fixture.names().unwrap(), "c2 c4");
        fixture.wait(FAILURE_TIMEOUT);
        assert_eq!(fixture.names().unwrap(), "c2");
    }

    #[test]
    fn a_missing_container_is_dropped_once_another_has_its_address() {
        let mut fixture = Fixture::start(&[]);
        fixture.deliver(2, Missing);
        let other = Host::new("traefik.").with(entry("unrelated", &[]), "10.0.0.2");
        fixture.records(3, Kind::ENDPOINT, &other.endpoints(), Reachable);
        assert_eq!(fixture.names().unwrap(), "");
    }

    #[test]
    fn a_host_that_has_the_network_without_the_option_is_noticed() {
        let mut fixture = Fixture::start(&[]);
        let record = NetworkRecord {
            host: "host".to_owned(),
            segment: network("traefik.").segment,
            subnets: Vec::new(),
            access: None,
        };
        let networks = Records::from_iter([("web", record.encode())]);
        fixture.deliver(2, Reachable);
        for host in [2, 3] {
            fixture.records(host, Kind::NETWORK, &networks, Reachable);
        }

        let expected = [(peer(2), "traefik.".parse().ok()), (peer(3), None)];
        assert_eq!(fixture.listing().unwrap().options, expected.into());
    }
}
