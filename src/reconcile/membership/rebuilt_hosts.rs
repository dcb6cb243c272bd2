//! Reclaims the IP ranges and the vote that a rebuilt host has left under its former identity.
//!
//! Waiting for the takeover timeout would not do. The host could not use its static addresses until
//! then, and the other host of a pair has no majority for that takeover.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Range;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use tokio::time::sleep;
use tracing::debug;
use weave_common::store::{Discard, Document, Saved, Store};
use weave_common::types::PeerId;
use weave_health::Health;
use weave_ipam::Ipam;
use weave_mesh::{Mesh, PeerStatus};

/// Interval between checks. Jittered, so that few hosts compete for one takeover.
const CHECK_INTERVAL: Range<Duration> = Duration::from_secs(4)..Duration::from_secs(8);

/// How long a successor must have been there without its predecessor. After a restart of this
/// daemon, two live hosts can become reachable one by one.
const GRACE: Duration = Duration::from_secs(10);

const DOCUMENT: Document<Memory, Discard> = Document::new("rebuilt-hosts");

/// Takes over the ranges of each peer that has a successor, until shutdown.
///
/// The mesh keeps the peer for `takeover_after`, like any dead host, so that `weave remove` can still
/// shut out whoever has the old disk.
pub(super) async fn reclaim(
    mesh: Mesh,
    ipam: Ipam,
    health: Health,
    store: Store,
    takeover_after: Duration,
) {
    let mut predecessors = Predecessors::load(&store);
    loop {
        let peers = Vec::from_iter(mesh.candidates().into_iter().map(|known| known.peer));
        let due = predecessors.poll(&peers, Instant::now());
        health.set_replaced(due.keys().copied().collect());

        // A failure needs no warning, because the status reports the host that is in the way.
        if let Err(error) = ipam.remove_peers(&due.keys().copied().collect()).await {
            debug!(%error, "cannot evict the former identity of a rebuilt host");
        } else {
            for (peer, _) in due.into_iter().filter(|(_, age)| *age >= takeover_after) {
                mesh.forget(peer);
            }
        }
        sleep(rand::random_range(CHECK_INTERVAL)).await;
    }
}

/// Finds the unreachable peers whose name and addresses now belong to a reachable one.
#[derive(Debug)]
struct Predecessors {
    hosts: BTreeMap<PeerId, Host>,
    /// Since when each predecessor has had a successor.
    since: BTreeMap<PeerId, Instant>,
    lookalikes: BTreeSet<PeerId>,
    saved: Saved<Memory>,
}

/// What a peer is recognised by. The mesh drops an address as soon as another peer answers there, and
/// can lose the nickname of a peer that is shut out, as when this host joins another swarm.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct Host {
    nickname: String,
    addresses: BTreeSet<IpAddr>,
}

/// What a restarted daemon could not find out again.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct Memory {
    /// The unreachable peers.
    missing: BTreeMap<PeerId, Host>,
    /// The peers that have been reachable together with another one of the same name and address, as
    /// on two sites with the same private subnet. Nothing counts as their successor.
    lookalikes: BTreeSet<PeerId>,
}

impl Predecessors {
    fn load(store: &Store) -> Self {
        let saved = Saved::load(&DOCUMENT, store);
        Self {
            hosts: saved.content().missing.clone(),
            since: BTreeMap::new(),
            lookalikes: saved.content().lookalikes.clone(),
            saved,
        }
    }

    /// Returns the peers that have had a successor for at least [`GRACE`], and for how long.
    fn poll(&mut self, peers: &[PeerStatus], now: Instant) -> BTreeMap<PeerId, Duration> {
        self.update_hosts(peers);
        self.update_lookalikes(peers);
        self.save(peers);

        let previous = std::mem::take(&mut self.since);
        for old in peers {
            if !old.reachable
                && !self.lookalikes.contains(&old.id)
                && peers.iter().any(|new| self.succeeds(new, old))
            {
                let since = previous.get(&old.id).copied().unwrap_or(now);
                self.since.insert(old.id, since);
            }
        }

        let ages = self.since.iter().map(|(peer, since)| (*peer, now - *since));
        ages.filter(|(_, age)| *age >= GRACE).collect()
    }

    fn update_hosts(&mut self, peers: &[PeerStatus]) {
        let mut previous = std::mem::take(&mut self.hosts);
        for peer in peers {
            let mut host = match previous.remove(&peer.id) {
                Some(host) if !peer.reachable => host,
                _ => Host::default(),
            };
            if host.nickname.is_empty() {
                host.nickname.clone_from(&peer.nickname);
            }

            let addresses = &mut host.addresses;
            addresses.extend(peer.addresses.iter().map(|address| address.ip()));

            // A reinstalled host usually picks new IPv6 addresses.
            if addresses.iter().any(IpAddr::is_ipv4) {
                addresses.retain(IpAddr::is_ipv4);
            }
            self.hosts.insert(peer.id, host);
        }
    }

    fn update_lookalikes(&mut self, peers: &[PeerStatus]) {
        self.lookalikes.retain(|id| self.hosts.contains_key(id));

        let mut holders = BTreeMap::<(&str, IpAddr), PeerId>::new();
        for peer in peers.iter().filter(|peer| peer.reachable) {
            for address in &self.hosts[&peer.id].addresses {
                let first = *holders.entry((&peer.nickname, *address)).or_insert(peer.id);
                if first != peer.id {
                    self.lookalikes.extend([first, peer.id]);
                }
            }
        }
    }

    fn save(&mut self, peers: &[PeerStatus]) {
        let missing = peers.iter().filter(|peer| !peer.reachable);
        let missing = missing.map(|peer| (peer.id, self.hosts[&peer.id].clone()));
        self.saved.update(Memory {
            missing: missing.collect(),
            lookalikes: self.lookalikes.clone(),
        });
    }

    /// Returns whether `new` has taken the place of `old`. It must have all of its addresses, because
    /// hosts behind NAT can share their public or their private one.
    fn succeeds(&self, new: &PeerStatus, old: &PeerStatus) -> bool {
        let former = &self.hosts[&old.id];
        if !new.reachable || new.nickname != former.nickname || former.addresses.is_empty() {
            return false;
        }
        former.addresses.is_subset(&self.hosts[&new.id].addresses)
    }
}

#[cfg(test)]
mod tests {
    use weave_mesh::Candidate;

    use super::*;

    const PRIVATE: &str = "192.168.1.10";

    fn peer(id: u8, nickname: &str, addresses: &[&str]) -> PeerStatus {
        let socket = |address: &&str| (address.parse::<IpAddr>().unwrap(), 6783).into();
        PeerStatus {
            reachable: true,
            addresses: addresses.iter().map(socket).collect(),
            ..Candidate::without_records(PeerId::from_bytes([id; 16]), nickname.to_owned()).peer
        }
    }

    /// Returns whether `old` counts as replaced by `new`, if it has run beside `earlier`, and this
    /// daemon has restarted before and after its death.
    fn is_replaced(old: &PeerStatus, earlier: &[PeerStatus], new: PeerStatus) -> bool {
        let (dir, now) = (tempfile::tempdir().unwrap(), Instant::now());
        let start = || Predecessors::load(&Store::at(dir.path()));
        start().poll(&[earlier, std::slice::from_ref(old)].concat(), now);

        let mut old = old.clone();
        old.reachable = false;
        start().poll(std::slice::from_ref(&old), now);

        old.addresses.clear();
        old.nickname.clear();
        let (mut predecessors, peers) = (start(), [old, new]);
        assert!(predecessors.poll(&peers, now).is_empty());
        predecessors.poll(&peers, now + GRACE) == [(peers[0].id, GRACE)].into()
    }

    #[test]
    fn a_successor_has_the_name_and_the_addresses() {
        let old = peer(1, "db", &[PRIVATE, "2001:db8::1"]);
        assert!(is_replaced(
            &old,
            &[],
            peer(2, "db", &[PRIVATE, "2001:db8::2"])
        ));
        assert!(!is_replaced(&old, &[], peer(2, "web", &[PRIVATE])));
        assert!(!is_replaced(&old, &[], peer(2, "db", &["192.168.1.11"])));
        assert!(!is_replaced(
            &peer(1, "db", &[]),
            &[],
            peer(2, "db", &[PRIVATE])
        ));
    }

    #[test]
    fn a_namesake_behind_nat_is_no_successor() {
        let old = peer(1, "pi", &["203.0.113.1", PRIVATE]);
        for addresses in [["203.0.113.2", PRIVATE], ["203.0.113.1", "192.168.1.11"]] {
            assert!(!is_replaced(&old, &[], peer(2, "pi", &addresses)));
        }
    }

    #[test]
    fn a_host_that_has_run_beside_its_lookalike_is_never_replaced() {
        let [old, new] = [1, 2].map(|id| peer(id, "pi", &[PRIVATE]));
        assert!(!is_replaced(&old, std::slice::from_ref(&new), new.clone()));
        assert!(is_replaced(&old, &[peer(3, "pi", &["192.168.1.11"])], new));
    }
}
