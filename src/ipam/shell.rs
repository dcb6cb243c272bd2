//! Around the allocator: a lock, those who wait for its answers, the mesh's events, the clock, and a thread that waits for
//! the disk.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, MutexGuard, Weak};
use std::time::{Duration, Instant};

use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use tokio::sync::oneshot;
use tracing::{info, warn};

use super::allocator::{Action, Core, MeshCommand};
use super::clock::{Clock, since_1970};
use super::journal::{self, Journal};
use super::state::State;
use super::{Answer, Config, Granted, Ipam, IpamError};
use crate::lock::Mutex;
use crate::mesh::{Kind, MeshEvent, MeshEvents};
use crate::task;

/// How many of the mesh's events are taken at once, before anything is done about them.
const BATCH: usize = 256;

/// How often a disk that takes nothing is tried again.
const PROBE: Duration = Duration::from_millis(500);

/// The allocator, which all handles and the thread share. The thread ends once the handles are gone.
#[derive(Debug)]
pub(super) struct Shared {
    shell: Mutex<Shell>,
    /// Wakes the thread.
    work: SyncSender<()>,
}

#[derive(Debug)]
struct Shell {
    core: Core,
    clock: Clock,
    /// Who waits for an answer, by the numbers of the requests.
    callers: BTreeMap<u64, oneshot::Sender<Answer>>,
    last_request: u64,
}

/// An answer that is waited for.
struct Awaited<'a> {
    shared: &'a Shared,
    answer: oneshot::Receiver<Answer>,
}

impl Drop for Awaited<'_> {
    /// Frees an address that came just when the caller stopped waiting.
    fn drop(&mut self) {
        self.answer.close();
        if let Ok(Ok(Some(unheard))) = self.answer.try_recv() {
            self.shared.with(|shell| shell.take_back(unheard));
        }
    }
}

impl Ipam {
    /// Starts the allocator with its state in this directory. It commands the mesh, whose events go in; events of other
    /// kinds may come, and are skipped.
    pub fn start(
        config: Config,
        dir: &Path,
        mesh: impl Fn(MeshCommand) + Send + 'static,
        mut events: MeshEvents,
    ) -> Result<Self, IpamError> {
        let store = |error: std::io::Error| IpamError::Store(format!("{}: {error}", dir.display()));
        let begin = || State::new(config.me, config.range, since_1970().as_millis() as u64);
        let (journal, state) = Journal::open(dir, begin).map_err(store)?;
        let (shared, woken) = Shared::new(config, state);
        let keeper = Keeper {
            shared: Arc::downgrade(&shared),
            journal,
            mesh: Box::new(mesh),
            is_failing: false,
        };
        std::thread::Builder::new()
            .name("ipam".to_owned())
            .spawn(move || keeper.run(&woken))
            .map_err(store)?;
        let listener = Arc::downgrade(&shared);
        task::spawn(async move {
            let mut new = Vec::new();
            while events.recv_many(&mut new, BATCH).await > 0 {
                let Some(shared) = listener.upgrade() else {
                    return;
                };
                shared.with(|shell| new.drain(..).for_each(|event| shell.event(event)));
            }
        });
        Ok(Self {
            shared: Ok(shared),
            networks: None,
            mesh: None,
        })
    }

    /// Has the allocator do something that waits neither for the disk nor for other peers.
    pub(super) fn with<T>(&self, what: impl FnOnce(&mut Core) -> T) -> Result<T, IpamError> {
        let shared = self.shared.as_ref().map_err(Clone::clone)?;
        Ok(shared.with(|shell| what(shell.now())))
    }

    /// Has the allocator change something, and returns when the change is on the disk.
    pub(super) async fn change<T>(
        &self,
        change: impl FnOnce(&mut Core) -> T,
    ) -> Result<T, IpamError> {
        let mut changed = None;
        let ask = |core: &mut Core, id| {
            changed = Some(change(core));
            core.reply(id, Ok(None));
        };
        self.ask(ask).await?;
        changed.ok_or(IpamError::Stopped)
    }

    /// Gives back what Docker does not need any more, and returns when that is on the disk, if it takes anything. Docker only
    /// logs that a release failed, and does not repeat it.
    pub(super) async fn give_back(&self, release: impl FnOnce(&mut Core)) -> Result<(), IpamError> {
        self.with(release)?;
        match self.flush().await {
            Err(IpamError::Store(_)) => Ok(()),
            written => written,
        }
    }

    /// Has the allocator answer a request, and returns the answer when all is on the disk that it follows from. An address
    /// is free again if the caller does not get it: Docker and containers never release what they have not heard of.
    pub(super) async fn ask(&self, ask: impl FnOnce(&mut Core, u64)) -> Answer {
        let shared = self.shared.as_ref().map_err(Clone::clone)?;
        let (caller, answer) = oneshot::channel();
        let mut awaited = Awaited { shared, answer };
        shared.with(|shell| {
            if let Some(error) = shell.core.store_error() {
                return Err(IpamError::Store(error.to_owned()));
            }
            shell.last_request += 1;
            let id = shell.last_request;
            shell.callers.insert(id, caller);
            ask(shell.now(), id);
            Ok(())
        })?;
        let answer = (&mut awaited.answer).await;
        answer
            .map_err(|_| IpamError::Stopped)?
            .map_err(|error| self.with_missing_peers(error))
    }

    /// The same for a request whose answer is an address.
    pub(super) async fn ask_address(
        &self,
        ask: impl FnOnce(&mut Core, u64),
    ) -> Result<Granted, IpamError> {
        self.ask(ask).await?.ok_or(IpamError::Stopped)
    }
}

impl Shared {
    fn new(config: Config, state: State) -> (Arc<Self>, Receiver<()>) {
        let rng = ChaCha8Rng::from_rng(&mut rand::rng());
        let mut clock = Clock::default();
        let shell = Shell {
            core: Core::new(config, state, clock.read(), rng, Instant::now()),
            clock,
            callers: BTreeMap::new(),
            last_request: 0,
        };
        let (work, woken) = sync_channel(1);
        let shell = Mutex::new(shell);
        (Arc::new(Self { shell, work }), woken)
    }

    fn lock(&self) -> MutexGuard<'_, Shell> {
        self.shell.lock()
    }

    /// Does something with the allocator. The thread does what follows from it.
    fn with<T>(&self, what: impl FnOnce(&mut Shell) -> T) -> T {
        let result = what(&mut self.lock());
        // If there is no room, the thread is about to look anyway.
        let _ = self.work.try_send(());
        result
    }
}

impl Shell {
    /// Returns the current time. The allocator is told of it first, so that it knows how long the host slept before it
    /// hands anything out.
    fn tell_time(&mut self) -> Instant {
        let now = Instant::now();
        self.core.handle_clock(self.clock.read(), now);
        now
    }

    fn now(&mut self) -> &mut Core {
        let now = self.tell_time();
        self.core.at(now)
    }

    fn event(&mut self, event: MeshEvent) {
        let now = self.tell_time();
        match event {
            MeshEvent::Record { owner, key, value } if key.kind == Kind::RING => {
                self.core
                    .handle_record(owner, &key.id, value.as_deref(), now);
            }
            MeshEvent::Reachable { peer, .. } => self.core.handle_reachable(peer, now),
            MeshEvent::Unreachable { peer } => self.core.handle_unreachable(peer, now),
            MeshEvent::Message {
                from,
                kind: Kind::RING,
                payload,
            } => self.core.handle_message(from, &payload, now),
            // It still owns its addresses.
            MeshEvent::Forgotten { .. }
            | MeshEvent::Excluded { .. }
            | MeshEvent::Record { .. }
            | MeshEvent::Current
            | MeshEvent::Message { .. } => {}
        }
    }

    /// Takes what the allocator wants done.
    fn collect(&mut self) -> Batch {
        let mut batch = Batch::default();
        while let Some(action) = self.core.poll_action() {
            match action {
                Action::Persist(entry) => journal::encode(&entry, &mut batch.entries),
                Action::Mesh(command) => batch.commands.push(command),
                Action::Reply { request, result } => batch.answers.push((request, result)),
            }
        }
        batch.before_reset = self.core.take_before_reset();
        batch
    }

    fn answer(&mut self, request: u64, answer: Answer) {
        let Some(caller) = self.callers.remove(&request) else {
            return;
        };
        // Whoever asked may have stopped waiting.
        if let Err(Ok(Some(unheard))) = caller.send(answer) {
            self.take_back(unheard);
        }
    }

    /// Frees an address that nobody has heard of. Docker asks for another one; a container gets its own when it asks again.
    fn take_back(&mut self, unheard: Granted) {
        if !unheard.is_of_container() {
            self.now().take_back(unheard);
        }
    }

    /// Refuses everybody who waits, because the disk takes nothing. What the allocator did for them stays in memory, and
    /// is written down later, but for `weave reset` and for new addresses, which are free again.
    fn refuse_all(&mut self, error: &str, unwritten: Batch) {
        let later = self.collect();
        if let Some(before) = unwritten.before_reset.or(later.before_reset) {
            self.core.undo_reset(*before);
        }
        for (_, answer) in unwritten.answers.into_iter().chain(later.answers) {
            if let Ok(Some(granted)) = answer {
                self.core.take_back(granted);
            }
        }
        self.core.store_failed(error.to_owned());
        for caller in std::mem::take(&mut self.callers).into_values() {
            // A caller that has gone away needs no answer.
            let _ = caller.send(Err(IpamError::Store(error.to_owned())));
        }
    }
}

/// Entries to write together, and what is to be done when they are on the disk.
#[derive(Debug, Default)]
struct Batch {
    entries: Vec<u8>,
    commands: Vec<MeshCommand>,
    answers: Vec<(u64, Answer)>,
    /// The state before `weave reset`, if the entries are those of one.
    before_reset: Option<Box<State>>,
}

/// The thread that waits for the disk. While it does, the next batch grows: so many requests share one sync.
struct Keeper {
    shared: Weak<Shared>,
    journal: Journal,
    mesh: Box<dyn Fn(MeshCommand) + Send>,
    /// Whether the disk took nothing when it was tried last.
    is_failing: bool,
}

impl Keeper {
    fn run(mut self, woken: &Receiver<()>) {
        let mut pause = Duration::ZERO;
        while woken.recv_timeout(pause) != Err(RecvTimeoutError::Disconnected) {
            let Some(shared) = self.shared.upgrade() else {
                return;
            };
            pause = self.follow_up(&shared);
            if self.is_failing {
                std::thread::sleep(PROBE);
            }
        }
    }

    /// Does what is due and what the allocator wants done; returns the time until something is due.
    fn follow_up(&mut self, shared: &Shared) -> Duration {
        let (batch, state) = {
            let mut shell = shared.lock();
            let now = shell.tell_time();
            if shell.core.poll_timeout().0 <= now {
                shell.core.handle_timeout(now);
            }
            let batch = shell.collect();
            // A new journal that does not fit is not tried again until there is something to write.
            let is_to_fold = self.is_failing || self.journal.is_long() && !batch.entries.is_empty();
            (batch, is_to_fold.then(|| shell.core.state().clone()))
        };
        if let Err(error) = self.write(&batch.entries, state) {
            if !std::mem::replace(&mut self.is_failing, true) {
                warn!("the allocator's state cannot be stored: {error}");
            }
            shared.lock().refuse_all(&error.to_string(), batch);
            return Duration::ZERO;
        }
        batch.commands.into_iter().for_each(&self.mesh);
        if std::mem::take(&mut self.is_failing) {
            info!("the allocator's state can be stored again");
            shared.with(|shell| shell.core.store_recovered());
        }
        if !batch.answers.is_empty() {
            let answers = batch.answers.into_iter();
            shared.with(|shell| answers.for_each(|(id, answer)| shell.answer(id, answer)));
        }
        let (due, _) = shared.lock().core.poll_timeout();
        due.saturating_duration_since(Instant::now())
    }

    /// Writes entries down, or the state that they have led to.
    fn write(&mut self, entries: &[u8], state: Option<State>) -> std::io::Result<()> {
        match state.map(|state| self.journal.fold(&state)) {
            None if entries.is_empty() => Ok(()),
            None => self.journal.append(entries),
            // The journal is as good as before; it only stays long.
            Some(Err(error)) if !self.is_failing => {
                warn!("the allocator's journal cannot be shortened: {error}");
                self.journal.append(entries)
            }
            Some(folded) => folded,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use ipnet::IpNet;

    use super::*;
    use crate::ipam::AddressRequest;
    use crate::types::PeerId;

    impl Ipam {
        /// A handle whose calls nobody answers.
        pub(crate) fn silent() -> Self {
            let me = PeerId::from_bytes([1; 16]);
            let config = Config::new(me, "host1", ipnet::Ipv4Net::default().into());
            let state = State::new(me, config.range, 1);
            Self {
                shared: Ok(Shared::new(config, state).0),
                networks: None,
                mesh: None,
            }
        }
    }

    /// An allocator whose thread is the test, with its state in this directory.
    fn start(dir: &Path) -> (Ipam, Keeper) {
        let range = "10.32.0.0/12".parse().unwrap();
        let me = PeerId::from_bytes([1; 16]);
        let config = Config::new(me, "host1", range);
        let (journal, state) = Journal::open(dir, || State::new(me, range, 1)).unwrap();
        let (shared, _) = Shared::new(config, state);
        let keeper = Keeper {
            shared: Arc::downgrade(&shared),
            journal,
            mesh: Box::new(drop),
            is_failing: false,
        };
        let ipam = Ipam {
            shared: Ok(shared),
            networks: None,
            mesh: None,
        };
        (ipam, keeper)
    }

    #[tokio::test]
    async fn what_docker_releases_while_the_disk_is_full_is_free_afterwards() {
        let dir = tempfile::tempdir().unwrap();
        let lib = dir.path().join("ipam");
        let (ipam, mut keeper) = start(&lib);
        let shared = ipam.shared.clone().unwrap();
        let pool = "weave-local-10.40.0.0/24".parse().unwrap();
        let addresses = [5, 6, 7].map(|n| IpAddr::from([10, 40, 0, n]));
        let ask = async |keeper: &mut Keeper, address| {
            let request = AddressRequest {
                pool,
                address: Some(address),
                gateway: false,
            };
            let answer = ipam.request_address(request);
            let follow_up = async { keeper.follow_up(&shared) };
            tokio::join!(answer, follow_up).0
        };
        let release = async |keeper: &mut Keeper, address| {
            let answer = ipam.release_address(pool, address);
            let follow_up = async { keeper.follow_up(&shared) };
            tokio::join!(answer, follow_up).0
        };
        for address in &addresses[..2] {
            ask(&mut keeper, *address).await.unwrap();
        }
        keeper.journal.fill_disk();
        std::fs::rename(&lib, dir.path().join("away")).unwrap();
        // The first one finds out that the disk is full.
        for address in &addresses[..2] {
            release(&mut keeper, *address).await.unwrap();
            let error = ask(&mut keeper, addresses[2]).await.unwrap_err();
            assert!(matches!(error, IpamError::Store(_)), "{error}");
        }
        std::fs::rename(dir.path().join("away"), &lib).unwrap();
        keeper.follow_up(&shared);
        for address in addresses {
            ask(&mut keeper, address).await.unwrap();
        }
        drop((ipam, shared, keeper));
        let state = start(&lib).0.with(|core| core.state().clone()).unwrap();
        assert_eq!(state.in_use().count(), addresses.len());
    }

    #[tokio::test]
    async fn a_reset_that_the_disk_did_not_take_is_not_made_up_for() {
        let dir = tempfile::tempdir().unwrap();
        let lib = dir.path().join("ipam");
        let (ipam, mut keeper) = start(&lib);
        let shared = ipam.shared.clone().unwrap();
        let mut addresses = Vec::new();
        for container in ["c1", "c2"] {
            let allocate = ipam.allocate(container.to_owned(), None);
            let granted = tokio::join!(allocate, async { keeper.follow_up(&shared) }).0;
            addresses.push(granted.unwrap());
        }
        keeper.journal.fill_disk();
        let (reset, released, _) = tokio::join!(ipam.reset(), ipam.release("c2", None), async {
            keeper.follow_up(&shared)
        });
        assert!(matches!(reset, Err(IpamError::Store(_))), "{reset:?}");
        assert_eq!(released, Ok(()));
        keeper.follow_up(&shared);
        assert!(!keeper.is_failing);
        drop((shared, keeper));
        assert_eq!(ipam.lookup("c1"), Ok(vec![addresses[0]]));
        assert_eq!(ipam.lookup("c2"), Ok(Vec::new()));
        let state = start(&lib).0.with(|core| core.state().clone()).unwrap();
        assert!(!state.leaves && state.in_use().count() == 1);
    }

    #[tokio::test]
    async fn an_address_that_a_container_was_refused_for_the_disk_is_free_for_others() {
        let dir = tempfile::tempdir().unwrap();
        let (ipam, mut keeper) = start(&dir.path().join("ipam"));
        let shared = ipam.shared.clone().unwrap();
        let had: IpNet = "10.32.0.7/12".parse().unwrap();
        let new: IpNet = "10.32.0.8/12".parse().unwrap();
        let claim = async |keeper: &mut Keeper, container: &str, address| {
            let claim = ipam.claim(container.to_owned(), address, false);
            tokio::join!(claim, async { keeper.follow_up(&shared) }).0
        };
        claim(&mut keeper, "c1", had).await.unwrap();
        keeper.journal.fill_disk();
        let refused = claim(&mut keeper, "c1", new).await;
        assert!(matches!(refused, Err(IpamError::Store(_))), "{refused:?}");
        // It has that one already.
        claim(&mut keeper, "c1", had).await.unwrap_err();
        keeper.follow_up(&shared);
        keeper.journal.fill_disk();
        let allocate = ipam.allocate("c2".to_owned(), None);
        let refused = tokio::join!(allocate, async { keeper.follow_up(&shared) }).0;
        assert!(matches!(refused, Err(IpamError::Store(_))), "{refused:?}");
        assert_eq!(ipam.lookup("c2"), Ok(Vec::new()));
        keeper.follow_up(&shared);
        claim(&mut keeper, "c3", new).await.unwrap();
        assert_eq!(ipam.lookup("c1"), Ok(vec![had]));

        keeper.journal.fill_disk();
        let release = ipam.release("c1", None);
        let released = tokio::join!(release, async { keeper.follow_up(&shared) }).0;
        assert_eq!(released, Ok(()));
        keeper.follow_up(&shared);
        claim(&mut keeper, "c3", had).await.unwrap();
    }
}
