//! Connects the owners of names to the clock and the disk, and offers them to the other crates.

use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout_at};
use tracing::warn;
use weave_common::nicknames::Nicknames;
use weave_common::store::{Store, StoreError, migration};
use weave_common::task::run_blocking;
use weave_common::types::{DnsName, PeerId};
use weave_common::warnings::Warning;

use super::stored::{self, DOCUMENT, Memory};
use super::{Move, NameTaken, NewContainer, Target};
use crate::answer::Zone;
use crate::local::Verdicts;
use crate::{Dns, DnsError};

/// Delay before the claims are saved again after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// The pause after a save, in multiples of the time that it took. Every host stores every claim, so
/// the file is large and busy in a large mesh.
const PAUSE_FACTOR: u32 = 20;

/// The longest such pause.
const MAX_PAUSE: Duration = Duration::from_secs(10);

/// The file with the claims, and what wakes the tasks that maintain them.
#[derive(Debug)]
pub(crate) struct Storage {
    /// Held during a save, so that an older state never replaces a newer one.
    store: Mutex<Store>,
    pub(crate) unsaved: Notify,
    /// Notified when the next timeout may have changed.
    pub(crate) rescheduled: Notify,
    pub(crate) verdicts: watch::Sender<Verdicts>,
}

impl Storage {
    /// Returns the storage of the host `me`, and what it holds.
    pub(crate) fn open(store: &Store, me: PeerId) -> (Self, Memory) {
        let storage = Self {
            store: Mutex::new(store.clone()),
            unsaved: Notify::new(),
            rescheduled: Notify::new(),
            verdicts: watch::Sender::default(),
        };
        (storage, stored::load(store, me))
    }
}

impl Dns {
    /// Repeats the claims of absent hosts, and frees the names that have expired. Never returns.
    pub async fn maintain_claims(self) {
        loop {
            let deadline = self.shared.read(|zone| zone.owners.poll_timeout());
            let rescheduled = self.shared.storage.rescheduled.notified();
            if timeout_at(deadline.into(), rescheduled).await.is_err() {
                self.change(|_| ());
            }
        }
    }

    /// Saves the claims whenever they change, so that a slow disk delays no name. Never returns.
    pub async fn store_claims(self) {
        loop {
            self.shared.storage.unsaved.notified().await;

            let started = Instant::now();
            if let Err(error) = self.save_claims() {
                warn!(%error, "failed to save the owners of names; retrying");
                while self.save_claims().is_err() {
                    sleep(RETRY_DELAY).await;
                }
            }
            sleep((started.elapsed() * PAUSE_FACTOR).min(MAX_PAUSE)).await;
        }
    }

    /// Saves the claims now.
    ///
    /// # Errors
    /// Fails if the disk is not writable.
    pub fn save_claims(&self) -> Result<(), StoreError> {
        run_blocking(|| {
            let store = self.shared.storage.store.lock();
            let memory = self.shared.read(|zone| zone.memory(Instant::now()));
            if store.path(DOCUMENT.name()).exists() {
                DOCUMENT.save(&store, &memory)
            } else if memory != Memory::default() {
                migration::create(&store, &DOCUMENT, &memory)
            } else {
                Ok(())
            }
        })
    }

    /// Returns whether a new container would stand by.
    pub fn is_contested(&self, container: &NewContainer) -> bool {
        !self
            .shared
            .read(|zone| zone.withheld_from(container))
            .is_empty()
    }

    /// Checks whether a new container may start.
    ///
    /// # Errors
    /// Fails if it plainly expects clients, and would get none.
    pub fn admit(&self, container: &NewContainer) -> Result<(), NameTaken> {
        self.change(|zone| zone.admit(container))
    }

    /// Moves the names for which `target` stands by to it, or gives it `name`.
    ///
    /// # Errors
    /// Fails if the target is unknown or ambiguous, or if the result cannot be saved.
    pub fn move_to(&self, target: &Target, name: Option<&DnsName>) -> Result<Vec<Move>, DnsError> {
        let name = name.map(|name| self.qualify(name)).transpose()?;
        let (clock, now) = (SystemTime::now(), Instant::now());
        let moves = self.change(|zone| zone.move_to(target, name.as_ref(), clock, now))?;
        self.saved(moves)
    }

    /// Frees the names of `target`, or only `name`.
    ///
    /// # Errors
    /// Fails if the target is unknown or still serves them, or if the result cannot be saved.
    pub fn free(&self, target: &Target, name: Option<&DnsName>) -> Result<Vec<Move>, DnsError> {
        let name = name.map(|name| self.qualify(name)).transpose()?;
        let freed = self.change(|zone| zone.free(target, name.as_ref(), Instant::now()))?;
        self.saved(freed)
    }

    /// Returns `moves` once they are on disk.
    pub(crate) fn saved(&self, moves: Vec<Move>) -> Result<Vec<Move>, DnsError> {
        if !moves.is_empty() {
            self.save_claims().map_err(DnsError::Unsaved)?;
        }
        Ok(moves)
    }

    /// Frees the names of a host that an operator has removed.
    pub fn free_host(&self, host: PeerId) {
        self.change(|zone| zone.free_host(host, Instant::now()));
    }

    /// Frees this host's names because it is being reset, or claims them again if that was cancelled.
    pub fn set_leaving(&self, is_leaving: bool) {
        self.change(|zone| zone.set_leaving(is_leaving, Instant::now()));
    }

    /// Watches which local containers stand by. Those must get no clients by any other way either.
    pub fn verdicts(&self) -> watch::Receiver<Verdicts> {
        self.shared.storage.verdicts.subscribe()
    }

    /// Returns the warnings and outages about the containers that stand by.
    pub fn standby_warnings(&self, nicknames: impl FnOnce() -> Nicknames) -> Vec<Warning> {
        if self.shared.read(Zone::standbys).is_empty() {
            // Reading the lookups forgets the old ones, which would otherwise pile up.
            self.shared
                .read(|zone| zone.table.claimed_lookups.recent(Instant::now()));
            return Vec::new();
        }
        let nicknames = nicknames();
        self.shared
            .read(|zone| zone.standby_warnings(&nicknames, Instant::now()))
    }
}
