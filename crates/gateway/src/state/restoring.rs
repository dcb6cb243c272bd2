//! Keeps the connections to other hosts' backends through a restart of the daemon.
//!
//! A new daemon starts with the mesh's cache, which can lack recent records, and the records of a
//! peer that is restarting too. Freeing the slot of every unclaimed frontend would reset
//! connections to backends that still exist.
//!
//! The daemon therefore saves the hosts of each frontend's backends, and the next daemon keeps the
//! frontend until it has seen a claim from each of those hosts. From then on, a missing claim means
//! that the backend has left.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use weave_common::types::{PeerId, SegmentId};

use super::ports::Publication;
use super::{FrontendKey, Stored};
use crate::addresses::Slot;
use crate::label::PublishedPort;
use crate::layout::Layout;
use crate::record::Backend;
use crate::uplink::UplinkNetwork;

/// How long a frontend waits for claims. The mesh gives a restarted peer the same time to publish
/// its records.
pub(super) const RESTORE_TIMEOUT: Duration = Duration::from_secs(20);

/// The previous daemon's frontends that are waiting for the claims of other hosts.
#[derive(Debug)]
pub(super) struct Restoring {
    frontends: BTreeMap<Slot, Waiting>,
    /// Whether any of the previous daemon's gateways had IPv6.
    had_ipv6: bool,
    /// Whether the previous daemon had frontends, until the deadline. Even one that does not wait
    /// can have connections to another host.
    may_lack_targets: bool,
    /// The end of the wait. The first plan sets it, because loading the cache can take seconds.
    deadline: Option<Instant>,
}

#[derive(Debug)]
struct Waiting {
    key: FrontendKey,
    /// The hosts that had a backend, and whose claim this daemon has not seen. Never empty.
    hosts: BTreeSet<PeerId>,
}

impl Restoring {
    pub(super) fn new(stored: &Stored) -> Self {
        let mut frontends = BTreeMap::new();
        for (slot, hosts) in stored.backend_hosts.clone() {
            if let Some(key) = stored.frontends.get(&slot).cloned() {
                frontends.insert(slot, Waiting { key, hosts });
            }
        }

        Self {
            frontends,
            had_ipv6: stored.uplink == UplinkNetwork::DualStack,
            may_lack_targets: !stored.frontends.is_empty(),
            deadline: None,
        }
    }

    /// Gives up all frontends [`RESTORE_TIMEOUT`] after the first call.
    pub(super) fn handle_time(&mut self, now: Instant) {
        if *self.deadline.get_or_insert(now + RESTORE_TIMEOUT) <= now {
            self.frontends.clear();
            self.may_lack_targets = false;
        }
    }

    /// Gives up the frontends whose ports this host may no longer open for other hosts.
    pub(super) fn handle_consent(&mut self, may_open: impl Fn(PublishedPort) -> bool) {
        self.frontends
            .retain(|_, waiting| may_open(waiting.key.port));
    }

    /// Stops waiting for `host` at the frontends that its backend claims.
    pub(super) fn handle_remote_backend(
        &mut self,
        host: PeerId,
        segment: &SegmentId,
        backend: &Backend,
    ) {
        self.frontends.retain(|_, waiting| {
            if waiting.key.is_claimed_by(segment, backend) {
                waiting.hosts.remove(&host);
            }
            !waiting.hosts.is_empty()
        });
    }

    /// Gives up the frontends that a local backend claims. The claim keeps them while the backend
    /// runs. When it leaves, its connections must be reset at once, or they could reach the next
    /// container with the same address.
    pub(super) fn handle_local_backend(&mut self, segment: &SegmentId, backend: &Backend) {
        self.frontends
            .retain(|_, waiting| !waiting.key.is_claimed_by(segment, backend));
    }

    pub(super) fn contains(&self, slot: Slot) -> bool {
        self.frontends.contains_key(&slot)
    }

    /// Returns the segments whose gateways must stay for the waiting frontends.
    pub(super) fn segments(&self) -> impl Iterator<Item = &SegmentId> {
        self.frontends.values().map(|waiting| &waiting.key.segment)
    }

    /// Adds a network's waiting frontends to its layout, unless one of its `publications` already
    /// keeps them.
    pub(super) fn add_to(&self, layout: &mut Layout, publications: &[&Publication<'_>]) {
        layout.may_lack_targets = self.may_lack_targets;
        for (slot, Waiting { key, .. }) in &self.frontends {
            let is_claimed = publications
                .iter()
                .any(|known| known.claim() == key.claim());
            if key.segment == layout.segment && !is_claimed {
                layout.restoring.insert(*slot);
                // Without a NAT chain for IPv6, the kernel stops translating tracked connections.
                layout.has_ipv6 |= self.had_ipv6;
            }
        }
    }

    /// Returns the hosts that the next daemon must wait for, by frontend. This omits the frontends
    /// with a [local backend](Self::handle_local_backend), and those whose segment is not `used`,
    /// because their gateway is about to be removed.
    pub(super) fn backend_hosts(
        &self,
        frontends: &BTreeMap<Slot, FrontendKey>,
        publications: &[Publication<'_>],
        used: &BTreeSet<SegmentId>,
    ) -> BTreeMap<Slot, BTreeSet<PeerId>> {
        // The daemon may restart again before the current wait is over.
        let mut all = BTreeMap::new();
        for (slot, waiting) in &self.frontends {
            all.insert(*slot, waiting.hosts.clone());
        }

        let publications: BTreeMap<_, _> = publications.iter().map(|p| (p.claim(), p)).collect();
        for (slot, key) in frontends {
            if !key.is_loopback
                && used.contains(&key.segment)
                && let Some(publication) = publications.get(&key.claim())
                && !publication.is_local()
            {
                let hosts = publication.backends.iter().map(|(located, _)| located.peer);
                all.entry(*slot).or_default().extend(hosts);
            }
        }
        all
    }
}
