//! Gives a name that leads to data one owner, so that clients are never split between two copies.
//!
//! Each host publishes a claim for every name of a container that holds data (`own.rs`). A new
//! container is [refused](Dns::admit) while another host serves one of its names. If two hosts have
//! a claim all the same, the newer one wins (`ledger.rs`), and the table withholds the other. This
//! file connects them to the mesh, the disk and the clock.

mod ledger;
mod own;
pub(crate) mod record;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};
use weave_common::labels::keys::REPLICAS;
use weave_common::lookup::short_id;
use weave_common::nicknames::{Nicknames, short_list};
use weave_common::store::{Discard, Document, Saved, Store};
use weave_common::task::run_blocking;
use weave_common::types::{DnsName, EndpointId, PeerId, SegmentId};
use weave_common::warnings::{Code, Warning};
use weave_mesh::{Kind, MeshEvents};

use self::ledger::Ledger;
pub use self::own::DataHolder;
use self::own::{Former, Own};
use self::record::{Claim, Defeat, Subject};
use super::local::Local;
use super::{Dns, qualify};

/// The name of the state file with the claims.
pub const CLAIMS_DOCUMENT: &str = "name-owners";

static DOCUMENT: Document<Memory, Discard> = Document::new(CLAIMS_DOCUMENT).holding(
    "its record of which containers own their names",
    "check with `weave dns-lookup` that the names of databases lead to the right ones",
);

/// Maximum number of mesh events that are applied at once. Each batch compares all claims.
const BATCH_SIZE: usize = 1024;

/// Delay before the claims are saved again after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// A container that holds data, and is about to start for the first time.
#[derive(Debug, Clone)]
pub struct NewContainer {
    /// The container's ID.
    pub id: String,
    /// The container's name.
    pub name: String,
    /// Its hostname, and its aliases on the network that it is joining.
    pub aliases: Vec<String>,
    /// Its endpoint on that network.
    pub endpoint: EndpointId,
    /// The network's segment.
    pub segment: SegmentId,
    /// Its data.
    pub holder: DataHolder,
}

/// A name of a [`NewContainer`] that leads to data on another host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NameTaken {
    /// The name, without the domain.
    pub name: String,
    /// The other host.
    pub host: PeerId,
    /// Whether that host is reachable. Otherwise the name is free once it has failed.
    pub is_reachable: bool,
    /// What the name leads to, as in `container db (volume data)`.
    pub owner: String,
}

/// The claims, and their file.
#[derive(Debug)]
pub(super) struct Claims {
    state: Mutex<State>,
    saved: Mutex<Saved<Memory>>,
    changed: Notify,
    replaced: watch::Sender<BTreeSet<String>>,
}

#[derive(Debug)]
struct State {
    own: Own,
    ledger: Ledger,
    has_published: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct Memory {
    claims: Vec<Claim>,
    former: Vec<Former>,
    only_added: BTreeSet<Subject>,
    defeats: Vec<Defeat>,
}

/// Returns the names that a host has claimed, each with the short ID of its container. That is empty
/// for a name that was added for addresses.
pub fn stored_claims(store: &Store) -> BTreeSet<(String, DnsName)> {
    let claims = DOCUMENT.load(store).claims.into_iter();
    claims
        .map(|claim| (claim.subject.holder, claim.subject.name))
        .collect()
}

impl Claims {
    pub(super) fn load(me: PeerId, store: &Store) -> Self {
        let saved = Saved::load(&DOCUMENT, store);
        let memory = saved.content();
        let state = State {
            own: Own::new(&memory.claims, &memory.former, &memory.only_added),
            ledger: Ledger::new(me, &memory.defeats),
            has_published: false,
        };
        Self {
            replaced: watch::Sender::new(state.own.replaced(&state.ledger)),
            state: Mutex::new(state),
            saved: Mutex::new(saved),
            changed: Notify::new(),
        }
    }

    /// Returns the short IDs of the containers that have claims, and may have been removed.
    pub(super) fn idle_holders(&self) -> BTreeSet<String> {
        self.state.lock().own.idle_holders()
    }

    /// Returns whether the file is up to date afterwards.
    fn save(&self) -> bool {
        run_blocking(|| {
            let mut saved = self.saved.lock();
            let state = self.state.lock();
            let memory = Memory {
                claims: state.own.stored(),
                former: state.own.former().to_vec(),
                only_added: state.own.only_added.clone(),
                defeats: state.ledger.defeats().cloned().collect(),
            };
            drop(state);
            saved.update(memory)
        })
    }
}

impl Dns {
    /// Applies the events of a subscription to [`Kind::CLAIM`], until the mesh shuts down.
    pub async fn follow_claims(self, mut events: MeshEvents) {
        let mut batch = Vec::new();
        while events.recv_many(&mut batch, BATCH_SIZE).await > 0 {
            self.change_claims(|state, _| {
                for event in batch.drain(..) {
                    state.ledger.handle_mesh_event(event);
                }
            });
        }
    }

    /// Saves the claims whenever they change, so that a slow disk delays no name. Never returns.
    pub async fn store_claims(self) {
        loop {
            self.shared.claims.changed.notified().await;
            while !self.shared.claims.save() {
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }

    /// Replaces the running containers that hold data, by ID, and the segments whose names are left
    /// to Docker. `is_joined` tells whether an [admitted](Self::admit) endpoint still exists.
    pub fn set_data_holders(
        &self,
        holders: impl IntoIterator<Item = (String, DataHolder)>,
        unresolved: BTreeSet<SegmentId>,
        is_joined: impl Fn(&EndpointId) -> bool,
    ) {
        let holders = holders.into_iter();
        let holders = holders.map(|(id, holder)| (short_id(&id).to_owned(), holder));
        self.change_claims(|state, _| {
            state.own.set_holders(holders.collect(), unresolved);
            state.own.retain_admitted(is_joined);
        });
    }

    /// Reserves the names of a new container, so that other hosts refuse theirs from now on.
    ///
    /// # Errors
    /// Fails, and reserves nothing, if one of them leads to data on another host.
    pub fn admit(&self, container: NewContainer) -> Result<(), NameTaken> {
        if container.segment.is_host_only() {
            return Ok(());
        }

        // Clients mostly use an alias, so the error names that.
        let domain = self.shared.read(|zone| zone.domain.clone());
        let mut claims = Vec::new();
        for name in container.aliases.iter().chain([&container.name]) {
            let name = name.parse().ok();
            if let Some(name) = name.and_then(|name| qualify(&domain, &name).ok()) {
                let subject = Subject {
                    holder: short_id(&container.id).to_owned(),
                    segment: Some(container.segment.clone()),
                    name,
                };
                claims.push(container.holder.claim(subject, &container.name));
            }
        }

        self.change_claims(|state, _| {
            let is_replica = container.holder.is_replica;
            let owner = |claim| state.ledger.owner(claim, is_replica);
            if let Some(owner) = claims.iter().find_map(owner) {
                return Err(NameTaken {
                    name: short_name(&owner.claim.subject.name, &domain).to_owned(),
                    host: owner.peer,
                    is_reachable: owner.is_reachable,
                    owner: owner.claim.describe(),
                });
            }
            if !is_replica {
                let now = SystemTime::now();
                state
                    .own
                    .admit(container.endpoint, claims, &state.ledger, now);
            }
            Ok(())
        })
    }

    /// Watches the short IDs of the local containers that have lost their name, hostname or alias.
    /// Their data is outdated, so they must get no clients by any other way either.
    pub fn replaced(&self) -> watch::Receiver<BTreeSet<String>> {
        self.shared.claims.replaced.subscribe()
    }

    /// Returns an outage for each local container that runs, but has lost a name.
    pub fn lost_names(&self, nicknames: &Nicknames) -> Vec<Warning> {
        let domain = self.shared.read(|zone| zone.domain.clone());
        let state = self.shared.claims.state.lock();

        let mut by_holder = BTreeMap::<_, Vec<_>>::new();
        for (claim, defeat) in state.ledger.own_losers() {
            let name = short_name(&claim.subject.name, &domain);
            let has_container = !claim.subject.holder.is_empty();
            let holder = if has_container {
                claim.container.as_str()
            } else {
                name
            };
            let lost = by_holder.entry(holder).or_default();
            lost.push((name, claim, defeat));
        }

        let mut warnings = Vec::new();
        for (holder, mut lost) in by_holder {
            lost.sort_by_key(|(name, ..)| (*name == holder, *name));
            lost.dedup_by_key(|(name, ..)| *name);
            let (name, claim, defeat) = lost[0];
            let message = format!(
                "{} has lost the name {} to the newer {} on {}, and gets no new clients",
                claim.describe(),
                short_list(lost.iter().map(|(name, ..)| *name)),
                defeat.description,
                nicknames.unique(defeat.winner),
            );
            let warning = Warning::new(Code::NAME_LOST, message, remedy(claim, name));
            warnings.push(warning.about(holder).outage());
        }
        warnings
    }

    /// Makes a new claim to a name that has just been added for the container with this ID.
    pub(super) fn renew_claim(&self, id: &str, name: &DnsName) {
        self.change_claims(|state, local| {
            let now = SystemTime::now();
            state
                .own
                .renew(local, short_id(id), name, &state.ledger, now);
        });
        // If this fails, `store_claims` keeps trying.
        self.shared.claims.save();
    }

    /// Drops the claims to the names that the container with this ID no longer has.
    pub(super) fn release_claims(&self, id: &str) {
        self.change_claims(|state, local| state.own.release(local, short_id(id), &state.ledger));
    }

    /// Makes the claims follow a change of the local names.
    pub(super) fn update_claims(&self) {
        self.change_claims(|_, _| ());
    }

    /// Applies a change, and passes its consequences on to the table, the mesh and the disk.
    fn change_claims<T>(&self, change: impl FnOnce(&mut State, &Local) -> T) -> T {
        let publish = self.shared.publish.lock();
        let state = &mut *self.shared.claims.state.lock();
        let (result, is_complete) = self.shared.read(|zone| {
            let result = change(state, &zone.local);
            state
                .own
                .update(&zone.local, &state.ledger, SystemTime::now());
            (result, zone.table.is_complete())
        });

        state.ledger.set_own(state.own.all());
        let has_changed = state.ledger.judge();
        if has_changed {
            self.shared
                .write(|zone| zone.table.set_defeats(state.ledger.defeats()));
            self.shared.claims.changed.notify_one();
        }

        let replaced = state.own.replaced(&state.ledger);
        if *self.shared.claims.replaced.borrow() != replaced {
            self.shared.claims.replaced.send_replace(replaced);
        }

        // Until Docker has listed its containers, none of them seems to serve its names.
        if is_complete && (has_changed || !state.has_published) {
            publish(Kind::CLAIM, state.ledger.records());
            state.has_published = true;
        }
        result
    }
}

fn remedy(claim: &Claim, name: &str) -> String {
    if claim.subject.holder.is_empty() {
        let addresses = Vec::from_iter(claim.addresses.iter().map(ToString::to_string)).join(" ");
        return format!(
            "on its host, run `weave dns-remove {addresses} -h {name}`, or repeat `weave dns-add` \
             to take the name back"
        );
    }

    let container = &claim.container;
    format!(
        "on its host, stop it, or take the name back with `weave dns-add {container} -h {name}`; \
         if they are replicas, give them an alias and the label {REPLICAS}=true"
    )
}

/// Returns a name without the domain.
fn short_name<'a>(name: &'a DnsName, domain: &DnsName) -> &'a str {
    let short = name.as_str().strip_suffix(domain.as_str());
    let short = short.and_then(|short| short.strip_suffix('.'));
    short.unwrap_or(name.as_str())
}
