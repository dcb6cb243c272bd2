//! Cleans up after `weave attach`, `detach`, `expose` and `hide` commands that were interrupted.
//!
//! A command changes the allocator, the endpoints and the stored attachments in separate steps. The
//! stored attachments are written last and are the source of truth: the other two are reconciled
//! with them, which rolls an interrupted command back.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use ipnet::IpNet;
use tokio::sync::{RwLockWriteGuard, watch};
use tokio::time::{Instant, sleep, timeout_at};
use weave_common::store::{Discard, Document, Store};
use weave_datapath::host_name;
use weave_ipam::IpamError;
use weave_linux::interfaces;
use weave_network::AddressSpec;

use super::record::{Attachment, is_attachment_network};
use super::{Attachments, Shared};

/// The [`Intents`]. Without them, the addresses of an interrupted command may leak.
const DOCUMENT: Document<BTreeSet<Intent>, Discard> = Document::new("attachment-intents").holding(
    "its list of unfinished attachments",
    "repeat any `weave attach` that was interrupted",
);

/// Time between periodic collections.
const INTERVAL: Duration = Duration::from_secs(30);

/// Delay before trying again while a command is in progress.
const BUSY_RETRY: Duration = Duration::from_millis(500);

/// A write-ahead log of the allocations that commands are about to change.
///
/// `weave ipam allocate` uses the same holder names as attachments, so an allocation without an
/// attachment is garbage only if it is listed here.
#[derive(Debug)]
pub(super) struct Intents {
    store: Store,
    entries: watch::Sender<BTreeSet<Intent>>,
}

/// A holder, and the subnet or single address that a command allocates or releases for it.
type Intent = (String, IpNet);

impl Attachments {
    /// Collects garbage at startup, after each command and periodically, until shutdown.
    pub async fn collect_garbage(self) {
        let shared = &self.shared;
        let mut intents = shared.intents.entries.subscribe();
        let mut next_periodic = Instant::now();

        loop {
            let _ = timeout_at(next_periodic, intents.changed()).await;
            let is_periodic = Instant::now() >= next_periodic;

            let exclusive = shared.exclude_commands().await;
            if !shared.is_incomplete {
                shared.remove_orphaned_endpoints().await;
                if let Err(error) = shared.release_orphaned_addresses().await {
                    tracing::debug!(%error, "failed to release the addresses of failed commands");
                }
            }
            if is_periodic {
                shared.claim_missing_addresses().await;
            }

            // Every change so far has been dealt with, including the collector's own.
            intents.mark_unchanged();
            drop(exclusive);

            if is_periodic {
                // Docker may have been unavailable when a container's removal was noticed.
                shared.release_removed_containers().await;
                next_periodic = Instant::now() + INTERVAL;
            }
        }
    }
}

impl Shared {
    /// Waits until no command is in progress, and keeps new ones out while the guard lives.
    async fn exclude_commands(&self) -> RwLockWriteGuard<'_, ()> {
        // Queueing for the lock would block new commands behind a slow one.
        loop {
            if let Ok(guard) = self.commands.try_write() {
                return guard;
            }
            sleep(BUSY_RETRY).await;
        }
    }

    /// Removes the endpoints and networks that belong to no attachment.
    async fn remove_orphaned_endpoints(&self) {
        let all = self.all.lock().await;
        let mut networks = self.deps.networks.endpoints_by_network();
        networks.retain(|network, _| is_attachment_network(network));
        if networks.is_empty() {
            return;
        }

        let attached = || all.iter().filter(|attachment| attachment.attached);
        let wanted: BTreeSet<_> = attached().map(Attachment::endpoint).collect();
        let on_host = match interfaces::names() {
            Ok(names) => names,
            Err(error) => {
                tracing::debug!(%error, "failed to list the interfaces; keeping all endpoints for now");
                return;
            }
        };

        for (network, endpoints) in networks {
            for endpoint in endpoints {
                // An interface that still has its initial name was never handed over. It is
                // recreated if its attachment exists.
                if !wanted.contains(&endpoint) || on_host.contains(&host_name(&endpoint)) {
                    tracing::info!(%endpoint, "removing the endpoint of an interrupted command");
                    self.remove_endpoint(endpoint).await;
                }
            }

            if !attached().any(|attachment| attachment.network() == network) {
                self.deps.networks.delete(network).await;
            }
        }
    }

    /// Releases the addresses that commands have allocated and no attachment has.
    async fn release_orphaned_addresses(&self) -> Result<(), IpamError> {
        let ipam = &self.deps.ipam;
        let all = self.saved.borrow().clone();
        let intents = self.intents.entries.borrow().clone();

        for (holder, scope) in &intents {
            for address in ipam.lookup(holder)? {
                let is_attached = |a: &Attachment| a.holder == *holder && a.address == address;
                if scope.contains(&address.addr()) && !all.iter().any(is_attached) {
                    tracing::debug!(holder, %address, "releasing an address without an attachment");
                    ipam.release(holder, Some(address.addr())).await?;
                }
            }
        }

        // The intents are needed until both the attachments and the allocator are on disk.
        if !intents.is_empty() && !self.needs_commit.load(Ordering::Relaxed) {
            ipam.flush().await?;
            self.intents.clear();
        }
        Ok(())
    }

    /// Claims the addresses of attachments that the allocator has lost or released.
    async fn claim_missing_addresses(&self) {
        let ipam = &self.deps.ipam;
        let all = self.saved.borrow().clone();

        let mut claims = Vec::new();
        for attachment in all.iter().filter(|attachment| attachment.attached) {
            if let Ok(held) = ipam.lookup(&attachment.holder)
                && !held.contains(&attachment.address)
            {
                claims.push(self.claim_used(attachment));
            }
        }

        // A claim may have to wait for another peer, so they run concurrently.
        for result in join_all(claims).await {
            if let Err(error) = result {
                tracing::debug!(%error, "failed to claim the address of an attachment");
            }
        }
    }

    /// Records an intent before `spec` is allocated for `holder`.
    pub(super) fn prepare_allocation(&self, holder: &str, spec: &AddressSpec) {
        let scope = match spec {
            AddressSpec::Exact(address) => address.addr().into(),
            AddressSpec::Subnet(subnet) => *subnet,
            AddressSpec::Default => self.deps.default_subnet,
        };

        // If the holder has a matching address, the allocator returns it and nothing can leak.
        let held = self.deps.ipam.lookup(holder).unwrap_or_default();
        if !held.iter().any(|address| scope.contains(&address.addr())) {
            self.intents.add(holder, scope);
        }
    }
}

impl Intents {
    /// Loads the intents that the previous daemon left.
    pub(super) fn load(store: Store) -> Self {
        let entries = DOCUMENT.load(&store);
        Self {
            store,
            entries: watch::Sender::new(entries),
        }
    }

    /// Records that a command is about to allocate or release an address in `scope` for `holder`.
    pub(super) fn add(&self, holder: &str, scope: IpNet) {
        self.update(|entries| {
            entries.insert((holder.to_owned(), scope));
        });
    }

    fn clear(&self) {
        self.update(BTreeSet::clear);
    }

    fn update(&self, change: impl FnOnce(&mut BTreeSet<Intent>)) {
        self.entries.send_modify(|entries| {
            change(entries);
            // A full disk must not block a detach, and it fails an allocation anyway.
            if let Err(error) = DOCUMENT.save(&self.store, entries) {
                tracing::debug!(%error, "failed to save the intents of attachments");
            }
        });
    }
}
