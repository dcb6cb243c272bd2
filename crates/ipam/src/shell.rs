//! The allocator's I/O shell: locking, request completion, mesh events, the clock and the journal
//! writer thread.
//!
//! Responses and mesh commands are released only after the preceding journal entries are on disk.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use tokio::sync::oneshot;
use tracing::{debug, info, warn};
use weave_common::types::PeerId;
use weave_mesh::{Kind, MeshEvent, MeshEvents, Presence, Records};

use super::allocator::{Action, Allocator, MeshCommand};
use super::clock::{Clock, unix_time};
use super::journal::{self, Journal};
use super::state::State;
use super::{Config, Granted, Ipam, IpamError, Response};

/// Maximum number of mesh events processed per lock acquisition.
const MAX_EVENT_BATCH: usize = 256;

/// Retry interval while the journal is unwritable.
const WRITE_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// State shared by all handles and the writer thread. The thread exits when the last handle is
/// dropped.
#[derive(Debug)]
pub(super) struct Shared {
    shell: Mutex<Shell>,
    wake_writer: SyncSender<()>,
}

#[derive(Debug)]
struct Shell {
    allocator: Allocator,
    clock: Clock,
    /// The callers waiting for a response, by request ID.
    callers: BTreeMap<u64, oneshot::Sender<Response>>,
    last_request: u64,
    /// The records of the other peers, as the allocator has last seen them.
    remote: BTreeMap<PeerId, Remote>,
}

#[derive(Debug, Default)]
struct Remote {
    records: Records,
    is_reachable: bool,
    /// Whether the peer has records that its running daemon has not published.
    is_outdated: bool,
}

/// A guard that makes waiting for a response cancellation-safe.
struct ResponseGuard<'a> {
    shared: &'a Shared,
    response: oneshot::Receiver<Response>,
}

impl Drop for ResponseGuard<'_> {
    /// Rolls back an allocation that completed just as the caller was cancelled.
    fn drop(&mut self) {
        self.response.close();
        if let Ok(Ok(Some(undelivered))) = self.response.try_recv() {
            self.shared.with(|shell| shell.roll_back(undelivered));
        }
    }
}

impl Ipam {
    /// Starts the allocator with its journal in `dir`.
    ///
    /// Commands for the mesh are passed to `mesh`. Events that do not concern the ring are ignored.
    ///
    /// # Errors
    ///
    /// Returns [`IpamError::Store`] if the journal cannot be opened or the writer thread cannot be
    /// spawned.
    pub fn start(
        config: Config,
        dir: &Path,
        mesh: impl Fn(MeshCommand) + Send + 'static,
        events: MeshEvents,
    ) -> Result<Self, IpamError> {
        let store_error =
            |error: io::Error| IpamError::Store(format!("{}: {error}", dir.display()));

        // The time usually exceeds the generation number of an incarnation whose journal was lost.
        // If not, the allocator starts another incarnation once it learns of that one.
        let initial_state = || State::new(config.me, config.range, unix_time().as_millis() as u64);
        let (journal, state) = Journal::open(dir, initial_state).map_err(store_error)?;
        let written_revision = state.revision;
        let (shared, wake_ups) = Shared::new(config, state);

        // The thread and the task hold weak references, so that neither keeps the allocator alive.
        let writer = JournalWriter {
            shared: Arc::downgrade(&shared),
            journal,
            mesh: Box::new(mesh),
            is_failing: false,
            written_revision,
        };
        std::thread::Builder::new()
            .name("ipam".to_owned())
            .spawn(move || writer.run(&wake_ups))
            .map_err(store_error)?;
        tokio::spawn(forward_events(events, Arc::downgrade(&shared)));

        Ok(Self {
            shared: Ok(shared),
            segments: None,
            mesh: None,
            segment: None,
        })
    }

    /// Runs an operation that waits for neither the disk nor other peers.
    pub(super) fn with<T>(
        &self,
        operation: impl FnOnce(&mut Allocator) -> T,
    ) -> Result<T, IpamError> {
        let shared = self.shared.as_ref().map_err(Clone::clone)?;
        Ok(shared.with(|shell| operation(shell.allocator_now())))
    }

    /// Applies a change and waits until it is on disk.
    pub(super) async fn change<T>(
        &self,
        change: impl FnOnce(&mut Allocator) -> T,
    ) -> Result<T, IpamError> {
        let mut output = None;
        let submit = |allocator: &mut Allocator, id| {
            output = Some(change(allocator));
            // The reply is queued behind the journal entries of the change.
            allocator.reply(id, Ok(None));
        };

        self.request(submit).await?;
        output.ok_or(IpamError::Stopped)
    }

    /// Applies a release and waits until it is on disk.
    ///
    /// Succeeds even if the write fails, because Docker only logs a failed release and never
    /// retries it.
    pub(super) async fn apply_release(
        &self,
        release: impl FnOnce(&mut Allocator),
    ) -> Result<(), IpamError> {
        self.with(release)?;
        match self.flush().await {
            Err(IpamError::Store(_)) => Ok(()),
            written => written,
        }
    }

    /// Submits a request and returns its response once all changes that it depends on are on disk.
    ///
    /// If the response is not delivered, the allocation is rolled back: a client never releases an
    /// address that it did not receive.
    pub(super) async fn request(&self, submit: impl FnOnce(&mut Allocator, u64)) -> Response {
        let shared = self.shared.as_ref().map_err(Clone::clone)?;
        let (caller, response) = oneshot::channel();
        let mut guard = ResponseGuard { shared, response };

        shared.with(|shell| {
            let id = shell.register(caller)?;
            submit(shell.allocator_now(), id);
            Ok::<_, IpamError>(())
        })?;

        match (&mut guard.response).await {
            Ok(response) => response.map_err(|error| self.with_missing_peers(error)),
            Err(_) => Err(IpamError::Stopped),
        }
    }

    /// Like [`Self::request`], for a request that returns an address.
    pub(super) async fn request_allocation(
        &self,
        submit: impl FnOnce(&mut Allocator, u64),
    ) -> Result<Granted, IpamError> {
        self.request(submit).await?.ok_or(IpamError::Stopped)
    }
}

/// Feeds mesh events to the allocator until either of them is gone.
async fn forward_events(mut events: MeshEvents, shared: Weak<Shared>) {
    let mut batch = Vec::new();
    while events.recv_many(&mut batch, MAX_EVENT_BATCH).await > 0 {
        let Some(shared) = shared.upgrade() else {
            return;
        };

        shared.with(|shell| {
            for event in batch.drain(..) {
                shell.handle_event(event);
            }
        });
    }
}

impl Shared {
    /// Returns the shared state, and the channel on which the writer thread is woken.
    fn new(config: Config, state: State) -> (Arc<Self>, Receiver<()>) {
        let rng = ChaCha8Rng::from_rng(&mut rand::rng());
        let mut clock = Clock::default();
        let shell = Shell {
            allocator: Allocator::new(config, state, clock.read(), rng, Instant::now()),
            clock,
            callers: BTreeMap::new(),
            last_request: 0,
            remote: BTreeMap::new(),
        };

        let (wake_writer, wake_ups) = sync_channel(1);
        let shared = Self {
            shell: Mutex::new(shell),
            wake_writer,
        };
        (Arc::new(shared), wake_ups)
    }

    fn lock(&self) -> MutexGuard<'_, Shell> {
        self.shell.lock()
    }

    /// Runs `operation` under the lock, and wakes the writer thread to perform the resulting
    /// actions.
    fn with<T>(&self, operation: impl FnOnce(&mut Shell) -> T) -> T {
        let result = operation(&mut self.lock());
        // A full channel means that a wake-up is already pending.
        let _ = self.wake_writer.try_send(());
        result
    }
}

impl Shell {
    /// Updates the allocator's clock and returns the current time. The allocator must account for
    /// time spent suspended before it allocates anything.
    fn update_clock(&mut self) -> Instant {
        let now = Instant::now();
        self.allocator.handle_clock(self.clock.read(), now);
        now
    }

    /// Returns the allocator with its clock up to date, ready for a request.
    fn allocator_now(&mut self) -> &mut Allocator {
        let now = self.update_clock();
        self.allocator.at(now)
    }

    /// Assigns a request ID to a caller. Fails while the journal is unwritable.
    fn register(&mut self, caller: oneshot::Sender<Response>) -> Result<u64, IpamError> {
        if let Some(error) = self.allocator.store_error() {
            return Err(IpamError::Store(error.to_owned()));
        }

        self.last_request += 1;
        self.callers.insert(self.last_request, caller);
        Ok(self.last_request)
    }

    fn handle_event(&mut self, event: MeshEvent) {
        let now = self.update_clock();

        match event {
            MeshEvent::Records {
                owner,
                kind: Kind::RING,
                records,
                presence,
            } => {
                let old = &self.remote.entry(owner).or_default().records;
                for change in records.changes_since(old) {
                    self.allocator
                        .handle_record(owner, change.id, change.new, now);
                }
                self.update_remote(owner, now, |remote| {
                    // The allocator keeps a ring state whose record has expired.
                    remote.is_outdated = if records.is_empty() {
                        remote.is_outdated || !remote.records.is_empty()
                    } else {
                        presence != Presence::Reachable
                    };
                    remote.records = records;
                });
            }
            MeshEvent::Reachable { peer, .. } => {
                self.update_remote(peer, now, |remote| remote.is_reachable = true);
            }
            MeshEvent::Unreachable { peer } => {
                self.update_remote(peer, now, |remote| remote.is_reachable = false);
            }
            MeshEvent::Message {
                from,
                kind: Kind::RING,
                payload,
            } => self.allocator.handle_message(from, &payload, now),
            // A peer that the mesh drops still owns its ranges.
            MeshEvent::Forgotten { peer } => _ = self.remote.remove(&peer),
            MeshEvent::Excluded { .. }
            | MeshEvent::Records { .. }
            | MeshEvent::Current
            | MeshEvent::Message { .. } => {}
        }
    }

    /// Applies `update` to a peer. The allocator relies on the records of those that it can reach, so
    /// a peer counts as unreachable while they are outdated.
    fn update_remote(&mut self, peer: PeerId, now: Instant, update: impl FnOnce(&mut Remote)) {
        let remote = self.remote.entry(peer).or_default();
        let was_current = remote.is_reachable && !remote.is_outdated;
        update(remote);

        match (was_current, remote.is_reachable && !remote.is_outdated) {
            (false, true) => self.allocator.handle_reachable(peer, now),
            (true, false) => self.allocator.handle_unreachable(peer, now),
            _ => {}
        }
    }

    /// Drains the allocator's actions into a batch.
    fn collect(&mut self) -> Batch {
        let mut batch = Batch::default();
        while let Some(action) = self.allocator.poll_action() {
            match action {
                Action::Persist(entry) => journal::encode(&entry, &mut batch.entries),
                Action::Mesh(command) => batch.commands.push(command),
                Action::Reply { request, result } => batch.responses.push((request, result)),
            }
        }

        batch.revision = self.allocator.state().revision;
        batch.before_reset = self.allocator.take_before_reset();
        batch
    }

    fn respond(&mut self, request: u64, response: Response) {
        let Some(caller) = self.callers.remove(&request) else {
            return;
        };

        // The caller may have been cancelled.
        if let Err(Ok(Some(undelivered))) = caller.send(response) {
            self.roll_back(undelivered);
        }
    }

    /// Rolls back an allocation whose response was not delivered.
    ///
    /// This only applies to Docker, which will request a new address. A named container keeps its
    /// address and receives it when it retries.
    fn roll_back(&mut self, undelivered: Granted) {
        if !undelivered.is_for_container() {
            debug!(address = %undelivered.net, "rolling back an undelivered allocation");
            self.allocator_now().roll_back(undelivered);
        }
    }

    /// Fails all pending requests after a write error.
    ///
    /// New allocations and `weave reset` are rolled back. Other changes stay in memory and are
    /// written later.
    fn refuse_all(&mut self, error: &str, unwritten: Batch, written_revision: u64) {
        // Requests that arrived during the write may depend on the unwritten entries.
        let later = self.collect();

        if let Some(before) = unwritten.before_reset.or(later.before_reset) {
            self.allocator.undo_reset(*before);
        }
        for (_, response) in unwritten.responses.into_iter().chain(later.responses) {
            if let Ok(Some(granted)) = response {
                self.allocator.roll_back(granted);
            }
        }
        self.allocator
            .store_failed(error.to_owned(), written_revision);

        for caller in std::mem::take(&mut self.callers).into_values() {
            // The caller may have been cancelled.
            let _ = caller.send(Err(IpamError::Store(error.to_owned())));
        }
    }
}

/// Journal entries to write together, and the actions to perform once they are on disk.
#[derive(Debug, Default)]
struct Batch {
    entries: Vec<u8>,
    commands: Vec<MeshCommand>,
    responses: Vec<(u64, Response)>,
    /// The revision of the ring state after the entries.
    revision: u64,
    /// The state before `weave reset`, if the batch contains a reset.
    before_reset: Option<Box<State>>,
}

/// The thread that writes the journal, using group commit: the next batch accumulates during each
/// sync, so many requests share one.
struct JournalWriter {
    shared: Weak<Shared>,
    journal: Journal,
    mesh: Box<dyn Fn(MeshCommand) + Send>,
    /// Whether the last write failed.
    is_failing: bool,
    /// The revision of the ring state that was last written, and so published, before any failure.
    written_revision: u64,
}

impl JournalWriter {
    fn run(mut self, wake_ups: &Receiver<()>) {
        let mut until_timer = Duration::ZERO;
        while wake_ups.recv_timeout(until_timer) != Err(RecvTimeoutError::Disconnected) {
            let Some(shared) = self.shared.upgrade() else {
                return;
            };

            until_timer = self.run_once(&shared);
            if self.is_failing {
                std::thread::sleep(WRITE_RETRY_INTERVAL);
            }
        }
    }

    /// Handles timers and performs one batch of actions. Returns the time until the next timer.
    fn run_once(&mut self, shared: &Shared) -> Duration {
        if self.is_failing {
            let responses = shared.lock().allocator.take_unwritten_responses();
            responses.into_iter().for_each(&self.mesh);
        }
        let (batch, snapshot) = self.next_batch(shared);

        // The lock is not held during the write, so that the next batch can accumulate.
        if let Err(error) = self.write(&batch.entries, snapshot) {
            if !self.is_failing {
                warn!("failed to write the IPAM journal, suspending address allocation: {error}");
                self.is_failing = true;
            }
            shared
                .lock()
                .refuse_all(&error.to_string(), batch, self.written_revision);
            return Duration::ZERO;
        }

        // The entries are on disk, so their effects may now leave this host.
        for command in batch.commands {
            (self.mesh)(command);
        }
        if self.is_failing {
            info!("the IPAM journal is writable again, resuming address allocation");
            self.is_failing = false;
            shared.with(|shell| shell.allocator.store_recovered());
        } else {
            self.written_revision = batch.revision;
        }
        if !batch.responses.is_empty() {
            shared.with(|shell| {
                for (id, response) in batch.responses {
                    shell.respond(id, response);
                }
            });
        }

        let (next_timer, _) = shared.lock().allocator.poll_timeout();
        next_timer.saturating_duration_since(Instant::now())
    }

    /// Handles expired timers and drains the allocator's actions. If the journal is to be
    /// compacted, also returns a snapshot of the state that includes the batch.
    fn next_batch(&self, shared: &Shared) -> (Batch, Option<State>) {
        let mut shell = shared.lock();

        let now = shell.update_clock();
        let (next_timer, _) = shell.allocator.poll_timeout();
        if next_timer <= now {
            shell.allocator.handle_timeout(now);
        }
        let batch = shell.collect();

        // After a failed write, only a snapshot can restore the missing entries. A compaction that
        // merely saves space waits for something new to write, so that a failed one is not retried
        // in a loop.
        let is_compaction_due = self.journal.needs_compaction() && !batch.entries.is_empty();
        if self.is_failing || is_compaction_due {
            (batch, Some(shell.allocator.state().clone()))
        } else {
            (batch, None)
        }
    }

    /// Appends `entries`, or replaces the journal with `snapshot` if there is one.
    fn write(&mut self, entries: &[u8], snapshot: Option<State>) -> io::Result<()> {
        let Some(snapshot) = snapshot else {
            if entries.is_empty() {
                return Ok(());
            }
            return self.journal.append(entries);
        };

        match self.journal.compact(&snapshot) {
            // The old journal is still valid, so keep appending to it.
            Err(error) if !self.is_failing => {
                warn!("failed to compact the IPAM journal: {error}");
                self.journal.append(entries)
            }
            result => result,
        }
    }
}

#[cfg(any(test, feature = "test-utils"))]
impl Ipam {
    /// Creates a handle whose requests never complete.
    pub fn silent() -> Self {
        let me = weave_common::types::PeerId::from_bytes([1; 16]);
        let config = Config::new(me, "host1", ipnet::Ipv4Net::default().into());
        let state = State::new(me, config.range, 1);
        Self {
            shared: Ok(Shared::new(config, state).0),
            segments: None,
            mesh: None,
            segment: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use ipnet::IpNet;
    use weave_common::types::PeerId;

    use super::*;
    use crate::AddressRequest;

    /// Starts an allocator without a thread. The test drives the returned writer.
    fn start(dir: &Path) -> (Ipam, JournalWriter) {
        let range = "10.32.0.0/12".parse().unwrap();
        let me = PeerId::from_bytes([1; 16]);
        let config = Config::new(me, "host1", range);
        let (journal, state) = Journal::open(dir, || State::new(me, range, 1)).unwrap();
        let (shared, _) = Shared::new(config, state);
        let writer = JournalWriter {
            shared: Arc::downgrade(&shared),
            journal,
            mesh: Box::new(drop),
            is_failing: false,
            written_revision: 0,
        };
        let ipam = Ipam {
            shared: Ok(shared),
            segments: None,
            mesh: None,
            segment: None,
        };
        (ipam, writer)
    }

    #[tokio::test]
    async fn release_on_a_full_disk_takes_effect() {
        let dir = tempfile::tempdir().unwrap();
        let lib = dir.path().join("ipam");
        let (ipam, mut writer) = start(&lib);
        let shared = ipam.shared.clone().unwrap();
        let pool = "weave-local-10.40.0.0/24".parse().unwrap();
        let addresses = [5, 6, 7].map(|n| IpAddr::from([10, 40, 0, n]));
        let submit = async |writer: &mut JournalWriter, address| {
            let request = AddressRequest {
                pool,
                address: Some(address),
                gateway: false,
            };
            let response = ipam.request_address(request);
            let run_once = async { writer.run_once(&shared) };
            tokio::join!(response, run_once).0
        };
        let release = async |writer: &mut JournalWriter, address| {
            let response = ipam.release_address(pool, address);
            let run_once = async { writer.run_once(&shared) };
            tokio::join!(response, run_once).0
        };
        for address in &addresses[..2] {
            submit(&mut writer, *address).await.unwrap();
        }
        writer.journal.fill_disk();
        std::fs::rename(&lib, dir.path().join("away")).unwrap();
        // The first release is the write that detects the full disk.
        for address in &addresses[..2] {
            release(&mut writer, *address).await.unwrap();
            let error = submit(&mut writer, addresses[2]).await.unwrap_err();
            assert!(matches!(error, IpamError::Store(_)), "{error}");
        }
        std::fs::rename(dir.path().join("away"), &lib).unwrap();
        writer.run_once(&shared);
        for address in addresses {
            submit(&mut writer, address).await.unwrap();
        }
        drop((ipam, shared, writer));
        let state = start(&lib)
            .0
            .with(|allocator| allocator.state().clone())
            .unwrap();
        assert_eq!(state.in_use().count(), addresses.len());
    }

    #[tokio::test]
    async fn unpersisted_reset_is_rolled_back() {
        let dir = tempfile::tempdir().unwrap();
        let lib = dir.path().join("ipam");
        let (ipam, mut writer) = start(&lib);
        let shared = ipam.shared.clone().unwrap();
        let mut addresses = Vec::new();
        for container in ["c1", "c2"] {
            let allocate = ipam.allocate(container.to_owned(), None);
            let granted = tokio::join!(allocate, async { writer.run_once(&shared) }).0;
            addresses.push(granted.unwrap());
        }
        writer.journal.fill_disk();
        let (reset, released, _) = tokio::join!(ipam.reset(), ipam.release("c2", None), async {
            writer.run_once(&shared)
        });
        assert!(matches!(reset, Err(IpamError::Store(_))), "{reset:?}");
        assert_eq!(released, Ok(()));
        writer.run_once(&shared);
        assert!(!writer.is_failing);
        drop((shared, writer));
        assert_eq!(ipam.lookup("c1"), Ok(vec![addresses[0]]));
        assert_eq!(ipam.lookup("c2"), Ok(Vec::new()));
        let state = start(&lib)
            .0
            .with(|allocator| allocator.state().clone())
            .unwrap();
        assert!(!state.leaves && state.in_use().count() == 1);
    }

    #[tokio::test]
    async fn unpersisted_allocation_is_rolled_back() {
        let dir = tempfile::tempdir().unwrap();
        let (ipam, mut writer) = start(&dir.path().join("ipam"));
        let shared = ipam.shared.clone().unwrap();
        let had: IpNet = "10.32.0.7/12".parse().unwrap();
        let new: IpNet = "10.32.0.8/12".parse().unwrap();
        let claim = async |writer: &mut JournalWriter, container: &str, address| {
            let claim = ipam.claim(container.to_owned(), address, false);
            tokio::join!(claim, async { writer.run_once(&shared) }).0
        };
        claim(&mut writer, "c1", had).await.unwrap();
        writer.journal.fill_disk();
        let refused = claim(&mut writer, "c1", new).await;
        assert!(matches!(refused, Err(IpamError::Store(_))), "{refused:?}");
        // The container already has this address, so it must not be rolled back.
        claim(&mut writer, "c1", had).await.unwrap_err();
        writer.run_once(&shared);
        writer.journal.fill_disk();
        let allocate = ipam.allocate("c2".to_owned(), None);
        let refused = tokio::join!(allocate, async { writer.run_once(&shared) }).0;
        assert!(matches!(refused, Err(IpamError::Store(_))), "{refused:?}");
        assert_eq!(ipam.lookup("c2"), Ok(Vec::new()));
        writer.run_once(&shared);
        claim(&mut writer, "c3", new).await.unwrap();
        assert_eq!(ipam.lookup("c1"), Ok(vec![had]));

        writer.journal.fill_disk();
        let release = ipam.release("c1", None);
        let released = tokio::join!(release, async { writer.run_once(&shared) }).0;
        assert_eq!(released, Ok(()));
        writer.run_once(&shared);
        claim(&mut writer, "c3", had).await.unwrap();
    }
}
