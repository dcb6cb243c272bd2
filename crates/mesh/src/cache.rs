//! An on-disk cache of other peers' records, which lasts until the host reboots.
//!
//! A restarted daemon loads the cache before it has any session. Its containers therefore stay
//! connected, and gossip only has to transfer what changed.
//!
//! Each peer has one append-only file of deltas, which is compacted into a snapshot when it grows
//! too large. Cached deltas are verified again when they are loaded.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use weave_common::types::PeerId;

use super::gossip::message::{Delta, Message, Position};
use super::gossip::replica::Replica;
use super::session::handshake::PROTOCOL;
use super::{Kind, Records};

/// Batching delay for writes, since changes tend to arrive in bursts. It is short because changes
/// that are unwritten when the daemon is killed are missing until a session is re-established.
const FLUSH_DELAY: Duration = Duration::from_millis(20);

/// Minimum interval between two flushes.
const MIN_FLUSH_INTERVAL: Duration = Duration::from_secs(1);

/// A file is not compacted until more than this many bytes have been appended to it.
const COMPACTION_THRESHOLD: usize = 64 * 1024;

/// Tracks the cache files and the peers with unwritten changes.
#[derive(Debug, Default)]
pub(super) struct Cache {
    changed: BTreeSet<PeerId>,
    files: BTreeMap<PeerId, FileState>,
    due: Option<Instant>,
    written: Option<Instant>,
}

/// The state of one peer's cache file.
#[derive(Debug, Default)]
struct FileState {
    position: Position,
    /// Size of the snapshot at the start of the file.
    snapshot_bytes: usize,
    /// Total size of the deltas appended since the snapshot.
    appended_bytes: usize,
}

/// An update to a peer's cache file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CacheWrite {
    /// The peer.
    pub owner: PeerId,
    /// The bytes to write. If empty, the file is deleted.
    pub bytes: Vec<u8>,
    /// Whether the bytes replace the file instead of being appended to it.
    pub replace: bool,
}

impl Cache {
    /// Schedules a write of the records of `owner`.
    pub(super) fn mark_dirty(&mut self, owner: PeerId, now: Instant) {
        self.changed.insert(owner);
        let soon = now + FLUSH_DELAY;
        let allowed = self.written.map_or(soon, |at| at + MIN_FLUSH_INTERVAL);
        self.due.get_or_insert(soon.max(allowed));
    }

    /// Makes the next write for `owner` replace its file.
    pub(super) fn compact(&mut self, owner: PeerId) {
        self.files.remove(&owner);
    }

    /// Returns the deadline for [`flush`](Self::flush).
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.due
    }

    /// Returns a write for each changed peer, if a flush is due.
    pub(super) fn flush(&mut self, replica: &mut Replica, now: Instant) -> Vec<CacheWrite> {
        if self.due.take_if(|due| *due <= now).is_none() {
            return Vec::new();
        }
        self.written = Some(now);

        let changed = std::mem::take(&mut self.changed);
        changed
            .into_iter()
            .filter_map(|owner| self.update_file(owner, replica))
            .collect()
    }

    /// Returns the write that brings the file of `owner` up to date, unless it already is.
    fn update_file(&mut self, owner: PeerId, replica: &mut Replica) -> Option<CacheWrite> {
        // Delete the file of a forgotten peer, and that of an excluded one, which has the default
        // position until it is readmitted.
        let position = replica.position(owner);
        if position == Position::default() || position.is_forgotten() {
            self.files.remove(&owner);
            return Some(CacheWrite {
                owner,
                bytes: Vec::new(),
                replace: true,
            });
        }

        // Compact the file once its deltas outweigh its snapshot, by starting from nothing.
        let file = self.files.entry(owner).or_default();
        let from = if file.appended_bytes > file.snapshot_bytes.max(COMPACTION_THRESHOLD) {
            Position::default()
        } else {
            file.position
        };

        // The replica also returns a snapshot if it cannot continue from the file's position.
        let delta = replica.delta(owner, from)?;
        let replace = delta.from == 0;
        let bytes = frame(&Message::Delta(delta).encode());

        file.position = position;
        if replace {
            file.snapshot_bytes = bytes.len();
            file.appended_bytes = 0;
        } else {
            file.appended_bytes += bytes.len();
        }
        Some(CacheWrite {
            owner,
            bytes,
            replace,
        })
    }
}

/// Prefixes a message with its length as a big-endian `u32`.
fn frame(message: &[u8]) -> Vec<u8> {
    // Cannot truncate: messages are at most `MAX_MESSAGE` bytes long.
    let length = (message.len() as u32).to_be_bytes();
    [&length, message].concat()
}

/// Applies an update to the cache directory `dir`.
pub(super) fn write(dir: &Path, update: &CacheWrite) -> io::Result<()> {
    let path = file(dir, update.owner);
    if update.bytes.is_empty() {
        return match fs::remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        };
    }

    // The directory is created only when it turns out to be missing.
    match write_file(&path, update) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
            write_file(&path, update)
        }
        written => written,
    }
}

fn write_file(path: &Path, update: &CacheWrite) -> io::Result<()> {
    let mut options = OpenOptions::new();
    options.create(true).write(true).mode(0o600);

    // Only an existing file must be replaced atomically, because readers skip a truncated tail.
    if !update.replace || !path.try_exists()? {
        return options.append(true).open(path)?.write_all(&update.bytes);
    }

    let temporary = path.with_extension("new");
    options
        .truncate(true)
        .open(&temporary)?
        .write_all(&update.bytes)?;
    fs::rename(temporary, path)
}

/// Returns the cache directory for the identity `own`.
///
/// A host with a new identity has had its state removed, so it must start with an empty cache. The
/// name includes the protocol version, because formats may differ between versions.
pub(super) fn directory(cache: &Path, own: PeerId) -> PathBuf {
    cache.join(format!("{own}-{}", PROTOCOL.max))
}

/// Deletes the cache directories of previous identities and of other protocol versions.
pub(super) fn remove_other_caches(cache: &Path, own: PeerId) {
    let Ok(entries) = fs::read_dir(cache) else {
        return;
    };

    let current = directory(cache, own);
    for entry in entries.flatten() {
        if entry.path() != current {
            // A directory that cannot be deleted is harmless, because it is never read.
            let _ = fs::remove_dir_all(entry.path());
        }
    }
}

/// Reads all cached deltas, skipping unreadable files and truncated tails.
pub(super) fn read(dir: &Path) -> Vec<Delta> {
    let Ok(entries) = fs::read_dir(dir) else {
        return Vec::new();
    };

    let mut deltas = Vec::new();
    for entry in entries.flatten() {
        // A file with an extension is left over from an interrupted compaction.
        let path = entry.path();
        if path.extension().is_none()
            && let Ok(bytes) = fs::read(path)
        {
            deltas.extend(messages(&bytes));
        }
    }
    deltas
}

/// Returns the records of one kind that the daemon with the identity `own` has cached below `root`, by
/// their owner. They are not verified.
pub fn cached_records(root: &Path, own: PeerId, kind: Kind) -> BTreeMap<PeerId, Records> {
    let mut entries = BTreeMap::<_, BTreeMap<_, _>>::new();
    for delta in read(&directory(root, own)) {
        let of_kind = delta.entries.into_iter().filter(|one| one.key.kind == kind);
        let values = of_kind.map(|entry| (entry.key.id, entry.value));
        entries.entry(delta.owner).or_default().extend(values);
    }

    let mut records = BTreeMap::new();
    for (owner, values) in entries {
        let live = values
            .into_iter()
            .filter_map(|(id, value)| Some((id, value?)));
        records.insert(owner, live.collect());
    }
    records
}

/// Decodes the deltas of one file, up to the first that is truncated or malformed.
fn messages(mut bytes: &[u8]) -> Vec<Delta> {
    let mut deltas = Vec::new();
    while let Some((length, rest)) = bytes.split_first_chunk()
        && let Some((message, rest)) = rest.split_at_checked(u32::from_be_bytes(*length) as usize)
        && let Ok(Some(Message::Delta(delta))) = Message::decode(message)
    {
        deltas.push(delta);
        bytes = rest;
    }
    deltas
}

fn file(dir: &Path, owner: PeerId) -> PathBuf {
    dir.join(owner.to_string())
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use rand::SeedableRng;
    use rand_chacha::ChaCha8Rng;

    use super::*;
    use crate::state::{Action, MeshState, MeshStateConfig};
    use crate::{Key, Kind};

    const OWNER: PeerId = PeerId::from_bytes([7; 16]);

    /// Returns the state of a peer without sessions.
    fn isolated(now: Instant) -> MeshState {
        let config = MeshStateConfig {
            id: PeerId::from_bytes([1; 16]),
            epoch: 1,
            instance: 1,
            nickname: "host1".to_owned(),
            version: "3".to_owned(),
            addresses: Vec::new(),
            discovery: true,
            conn_limit: 10,
            forget_after: Duration::MAX,
            known: Vec::new(),
            lapsed: BTreeMap::new(),
            renewed: None,
            signer: None,
        };
        MeshState::new(config, ChaCha8Rng::seed_from_u64(1), now)
    }

    /// Replicates the owner's latest changes and flushes the cache.
    fn replicate(state: &mut MeshState, owner: &mut Replica, dir: &Path, now: Instant) {
        let peers = state.status(now).peers;
        let known = peers.iter().find(|peer| peer.id == OWNER);
        let position = Position {
            epoch: 1,
            version: known.map_or(0, |peer| peer.changes),
        };
        state.handle_cached(owner.delta(OWNER, position).unwrap(), now);
        write_changes(state, dir, now);
    }

    fn write_changes(state: &mut MeshState, dir: &Path, now: Instant) {
        while state.poll_action(now).is_some() {}
        state.handle_timeout(now + FLUSH_DELAY);
        while let Some(action) = state.poll_queued() {
            if let Action::WriteCache(update) = action {
                write(dir, &update).unwrap();
            }
        }
    }

    fn records(state: &MeshState) -> Vec<(PeerId, Kind, crate::Records)> {
        let records = state
            .records()
            .map(|(id, kind, records)| (id, kind, records.clone()));
        records.filter(|(id, ..)| *id == OWNER).collect()
    }

    #[test]
    fn cached_records_survive_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let mut now = Instant::now();
        let mut owner = Replica::new(OWNER, 1, None);
        let mut state = isolated(now);
        let key = |name: u8| Key::new(Kind::NAME, vec![name]);
        for round in 0..5_u8 {
            owner.publish(&key(round), Some([round].as_slice()), now);
            owner.publish(&key(0), Some([round, 1].as_slice()), now);
            replicate(&mut state, &mut owner, dir.path(), now);
            now += MIN_FLUSH_INTERVAL;
        }
        owner.publish(&key(3), None, now);
        replicate(&mut state, &mut owner, dir.path(), now);
        let expected = records(&state);
        assert_eq!(expected[0].2.len(), 4);
        let again = || {
            let mut state = isolated(now);
            for delta in read(dir.path()) {
                state.handle_cached(delta, now);
            }
            records(&state)
        };
        assert_eq!(again(), expected);
        // Simulate a crash in the middle of a write.
        let path = file(dir.path(), OWNER);
        let bytes = fs::read(&path).unwrap();
        fs::write(&path, &bytes[..bytes.len() - 1]).unwrap();
        assert_eq!(again()[0].2.len(), 5);

        now += MIN_FLUSH_INTERVAL;
        state.forget(OWNER, now);
        write_changes(&mut state, dir.path(), now);
        assert!(read(dir.path()).is_empty());
    }

    #[test]
    fn the_cache_file_of_an_excluded_peer_is_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let mut now = Instant::now();
        let mut owner = Replica::new(OWNER, 1, None);
        let mut state = isolated(now);
        let mut publish = |state: &mut MeshState, content: u8, now| {
            let key = Key::new(Kind::NAME, vec![content]);
            owner.publish(&key, Some([content].as_slice()), now);
            replicate(state, &mut owner, dir.path(), now);
        };
        publish(&mut state, 1, now);
        assert_eq!(read(dir.path()).len(), 1);
        now += MIN_FLUSH_INTERVAL;
        state.drop_records(OWNER, now);
        write_changes(&mut state, dir.path(), now);
        assert!(read(dir.path()).is_empty());
        // The peer is readmitted.
        now += MIN_FLUSH_INTERVAL;
        publish(&mut state, 2, now);
        assert_eq!(read(dir.path())[0].entries.len(), 2);
    }

    #[test]
    fn the_cache_of_another_version_is_deleted() {
        let cache = tempfile::tempdir().unwrap();
        let (before, now) = (
            cache.path().join(OWNER.to_string()),
            directory(cache.path(), OWNER),
        );
        fs::create_dir(&before).unwrap();
        fs::create_dir(&now).unwrap();
        remove_other_caches(cache.path(), OWNER);
        assert!(!before.exists() && now.exists());
    }

    #[test]
    fn a_growing_file_is_compacted() {
        let dir = tempfile::tempdir().unwrap();
        let mut now = Instant::now();
        let mut owner = Replica::new(OWNER, 1, None);
        let mut state = isolated(now);
        let name = Key::new(Kind::NAME, Bytes::from_static(b"a"));
        for round in 0..40_u8 {
            owner.publish(&name, Some(vec![round; 8000].as_slice()), now);
            replicate(&mut state, &mut owner, dir.path(), now);
            now += MIN_FLUSH_INTERVAL;
        }
        let length = fs::metadata(file(dir.path(), OWNER)).unwrap().len();
        assert!(length < 3 * COMPACTION_THRESHOLD as u64 / 2, "{length}");
    }
}
