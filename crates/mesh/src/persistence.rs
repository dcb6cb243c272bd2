//! Persistent state of the mesh: known peers, the start counter, and who is trusted.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::timeout;
use weave_common::store::{Discard, Document, Report, Store, StoreError};
use weave_common::warnings::{Code, Warning, WarningSource};

use super::dial::KnownPeer;
use super::session::membership::{Proof, Removed};
use super::trust::{PasswordHistory, Trust};
use crate::session::identity::Identity;

/// The known peers, through which a restarted host finds the mesh again.
const PEERS: Document<Vec<KnownPeer>, Discard> = Document::new("known-peers").holding(
    "its list of known hosts",
    "name any that are missing with `weave connect`",
);

/// The swarm membership state. Without it, removed nodes are admitted again.
const MEMBERSHIP: Document<StoredMembership, Discard> = Document::new("swarm-membership").holding(
    "its list of the nodes that were removed from the swarm",
    "run `docker swarm ca --rotate` on a manager to invalidate their certificates",
);

/// The keyring and the lapsed peers. Without it, removed hosts are admitted again.
const TRUST: Document<Trust, Report> = Document::new("trust").holding(
    "the mesh's password and its list of removed hosts",
    "launch this host with the WEAVE_PASSWORD that `weave password` prints on another",
);

/// Delay before retrying a failed write, for example on a full disk.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// The state that must survive a restart.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct PersistentState {
    pub(super) peers: Vec<KnownPeer>,
    /// The start counter. The next instance must use a higher value.
    pub(super) epoch: u64,
    pub(super) membership: StoredMembership,
    /// `None` if the file is unreadable. It is then left alone, so that it can be repaired.
    pub(super) trust: Option<Trust>,
    /// Whether the stored key must be replaced because another host has the same one.
    pub(super) is_cloned: bool,
}

/// The swarm membership state that survives a restart.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StoredMembership {
    /// The last proof that this host presented. A locked manager cannot sign a new one.
    pub(super) shown: Option<Proof>,
    pub(super) removed: Removed,
}

impl PersistentState {
    /// Loads the state stored by the previous instance. Anything unreadable is relearned from the
    /// mesh. Blocks the thread.
    pub(super) fn load(store: Option<&Store>) -> Self {
        let Some(store) = store else {
            return Self {
                trust: Some(Trust::default()),
                ..Self::default()
            };
        };

        Self {
            peers: PEERS.load(store),
            membership: MEMBERSHIP.load(store),
            trust: TRUST.load(store).ok(),
            ..Self::default()
        }
    }

    fn save(&self, store: &Store, identity: &Identity) -> Result<(), StoreError> {
        if let Some(trust) = &self.trust {
            TRUST.save(store, trust)?;
        }
        if self.is_cloned {
            return Identity::replace(store);
        }
        PEERS.save(store, &self.peers)?;
        identity.save(self.epoch, store)?;
        MEMBERSHIP.save(store, &self.membership)
    }
}

/// Checks that the files without which a host cannot rejoin its mesh are readable.
///
/// # Errors
/// Names the file and the remedy.
pub fn check_state(store: &Store) -> Result<(), StoreError> {
    Identity::read(store)?;
    TRUST.load(store)?;
    Ok(())
}

/// Returns the passwords that the mesh has used, or `None` if it has never run on this host.
pub fn password_history(store: &Store) -> Option<PasswordHistory> {
    match TRUST.load_if_present(store) {
        Ok(trust) => trust.as_ref().map(Trust::history),
        Err(_) => Some(PasswordHistory::default()),
    }
}

/// Returns the nicknames of the known peers, if the state is that of a version without pairing.
pub fn peers_before_pairing(store: &Store) -> Vec<String> {
    if TRUST.load(store).is_ok_and(|trust| trust.pairing.is_some()) {
        return Vec::new();
    }
    let name = |peer: KnownPeer| peer.nickname.unwrap_or_else(|| peer.id.to_string());
    PEERS.load(store).into_iter().map(name).collect()
}

/// Writes the state to disk after every change, retrying on failure. Calls `on_saved` with each
/// state that is on disk.
///
/// Returns false when the sender is dropped. Returns true as soon as a regenerated identity has
/// been stored, because any further write would restore the old key.
pub(super) async fn run(
    store: Store,
    identity: Identity,
    mut persistent: watch::Receiver<PersistentState>,
    source: WarningSource,
    on_saved: impl Fn(&PersistentState),
) -> bool {
    // Start unwritten, because saving the identity may have failed during startup.
    let mut is_written = false;
    loop {
        // Wait for a change. Unwritten state is retried after a delay, even without one.
        let changed = if is_written {
            persistent.changed().await
        } else {
            timeout(RETRY_DELAY, persistent.changed())
                .await
                .unwrap_or(Ok(()))
        };
        if changed.is_err() {
            return false;
        }

        // Write a copy, so that the mesh does not wait for the disk to update the state.
        let latest = persistent.borrow_and_update().clone();
        let saved = latest.save(&store, &identity);
        is_written = saved.is_ok();

        match saved {
            Ok(()) if latest.is_cloned => return true,
            Ok(()) => {
                source.clear();
                on_saved(&latest);
            }
            Err(error) => source.set(unwritable(&latest, &error)),
        }
    }
}

/// Returns the warning for a failure to store `state`.
fn unwritable(state: &PersistentState, error: &StoreError) -> Warning {
    if state.is_cloned {
        let what =
            format!("another host has the same identity, and storing a new one failed: {error}");
        let remedy = "free up disk space; this host cannot join the mesh until then";
        Warning::new(Code::STATE_UNWRITABLE, what, remedy)
    } else {
        let what = format!("failed to store the list of known hosts and removed hosts: {error}");
        let remedy =
            "free up disk space, or make the directory writable; the daemon keeps retrying";
        Warning::new(Code::STATE_UNWRITABLE, what, remedy)
    }
}

#[cfg(test)]
mod tests {
    use weave_common::warnings::Warnings;

    use weave_common::types::PeerId;

    use super::*;

    /// Spawns the writer task, which runs until the returned sender is dropped.
    fn start(
        store: &Store,
        warnings: &Warnings,
    ) -> (Identity, watch::Sender<PersistentState>, Writer) {
        let source = warnings.source("state");
        let identity = Identity::load(Some(store), &source);
        let persistent = watch::Sender::new(PersistentState::load(Some(store)));
        let writer = run(
            store.clone(),
            identity.clone(),
            persistent.subscribe(),
            source,
            |_| (),
        );
        (identity, persistent, tokio::spawn(writer))
    }

    type Writer = tokio::task::JoinHandle<bool>;

    #[tokio::test(start_paused = true)]
    async fn failed_writes_are_retried() {
        let dir = tempfile::tempdir().unwrap();
        let state_dir = dir.path().join("state");
        // With a dangling symlink, reads find nothing and creating the directory fails.
        std::os::unix::fs::symlink("no/where", &state_dir).unwrap();
        let (store, warnings) = (Store::at(&state_dir), Warnings::default());
        let (identity, persistent, writer) = start(&store, &warnings);
        assert_ne!(warnings.all(), []);
        let epoch = identity.epoch() + 5;
        persistent.send_modify(|persistent| persistent.epoch = epoch);
        tokio::time::sleep(RETRY_DELAY * 2).await;
        assert!(
            warnings.all()[0]
                .message
                .contains("failed to store the list of known hosts")
        );
        persistent.send_modify(|persistent| persistent.is_cloned = true);
        tokio::time::sleep(RETRY_DELAY * 2).await;
        assert!(warnings.all()[0].message.contains("same identity"));
        persistent.send_modify(|persistent| persistent.is_cloned = false);
        std::fs::remove_file(&state_dir).unwrap();
        tokio::time::sleep(RETRY_DELAY * 2).await;
        assert_eq!(warnings.all(), []);
        drop(persistent);
        assert!(!writer.await.unwrap());
        let reloaded = Identity::load(Some(&store), &warnings.source("state"));
        assert_eq!(reloaded.id(), identity.id());
        assert!(reloaded.epoch() > epoch);
    }

    #[tokio::test(start_paused = true)]
    async fn an_identity_that_cannot_be_read_is_left_for_the_operator() {
        let dir = tempfile::tempdir().unwrap();
        let (store, warnings) = (Store::open(dir.path()).unwrap(), Warnings::default());
        let path = dir.path().join("identity.json");
        let text = r#"{"secret_key":"short","epoch":7}"#;
        std::fs::write(&path, text).unwrap();
        let (_, persistent, writer) = start(&store, &warnings);
        assert!(store.warnings()[0].is_outage);
        check_state(&store).unwrap_err();
        tokio::time::sleep(RETRY_DELAY * 2).await;
        drop(persistent);
        assert!(!writer.await.unwrap());
        assert_eq!(std::fs::read_to_string(&path).unwrap(), text);
    }

    #[tokio::test(start_paused = true)]
    async fn the_outage_for_lost_removals_ends_once_they_are_stored_again() {
        let dir = tempfile::tempdir().unwrap();
        let (store, warnings) = (Store::open(dir.path()).unwrap(), Warnings::default());
        std::fs::write(dir.path().join("trust.json"), "{").unwrap();
        let (_, persistent, _writer) = start(&store, &warnings);
        tokio::time::sleep(RETRY_DELAY * 2).await;
        assert!(store.warnings()[0].is_outage);
        check_state(&store).unwrap_err();

        persistent.send_modify(|persistent| persistent.trust = Some(Trust::default()));
        tokio::time::sleep(RETRY_DELAY).await;
        assert!(!store.warnings()[0].is_outage);
        check_state(&store).unwrap();
    }

    #[test]
    fn captured_keys_load_whole() {
        weave_common::golden::assert_loads_whole::<Trust>("f0543944", TRUST.name());
    }

    #[test]
    fn an_unreadable_membership_raises_a_warning() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::at(dir.path());
        std::fs::write(dir.path().join("swarm-membership.json"), "{").unwrap();

        PersistentState::load(Some(&store));
        assert!(
            store.warnings()[0]
                .message
                .contains("swarm-membership.json")
        );
    }

    #[tokio::test]
    async fn persistent_state_survives_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let (store, warnings) = (Store::open(dir.path()).unwrap(), Warnings::default());
        let (identity, persistent, writer) = start(&store, &warnings);
        let epoch = identity.epoch() + 5;
        let peers = vec![KnownPeer {
            has_failed: true,
            is_blocked: true,
            nickname: Some("host1".to_owned()),
            id: PeerId::from_bytes([1; 16]),
            addresses: vec!["10.0.0.1:6783".parse().unwrap()],
        }];
        persistent.send_modify(|persistent| {
            persistent.peers.clone_from(&peers);
            persistent.epoch = epoch;
        });
        drop(persistent);
        writer.await.unwrap();
        assert_eq!(PersistentState::load(Some(&store)).peers, peers);
        assert!(Identity::load(Some(&store), &warnings.source("state")).epoch() > epoch);
        assert_eq!(warnings.all(), []);
    }

    #[tokio::test]
    async fn a_cloned_host_has_a_new_key_after_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let (store, warnings) = (Store::open(dir.path()).unwrap(), Warnings::default());
        let (cloned, persistent, writer) = start(&store, &warnings);
        persistent.send_modify(|persistent| persistent.is_cloned = true);
        assert!(writer.await.unwrap());
        let new = Identity::load(Some(&store), &warnings.source("state"));
        assert_ne!(cloned.id(), new.id());
        assert!(new.renewed().is_some());
        assert_eq!(warnings.all(), []);
    }
}
