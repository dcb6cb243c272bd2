//! The allocator's write-ahead log: a snapshot of the state, followed by the changes since.
//!
//! Entries are appended and synced in batches, so that many requests share one sync. A long journal
//! is atomically replaced by a new snapshot.
//!
//! An invalid entry at the end is a torn write that was never acknowledged, and is truncated. An
//! invalid entry that is followed by a valid one is corruption. The journal is then rejected and
//! left untouched: replaying a part of it could allocate addresses that are in use, or that were
//! transferred to another peer.
//!
//! The first byte of each entry is its format. Opening a journal of the previous format migrates it.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};

use nix::fcntl::{FallocateFlags, fallocate};
use sha2::{Digest, Sha256};
use tracing::{debug, info, warn};
use weave_common::store::{self, migration};
use weave_mesh::codec;

use super::journal_v3;
use super::state::{Entry, State};

/// The format of the entries that this version writes.
const FORMAT: u8 = 4;

/// The journal is compacted once it exceeds both this size in bytes and five times its snapshot.
const COMPACTION_THRESHOLD: u64 = 4 << 20;

/// The disk space in bytes that is allocated beyond the end of the journal. Swarm asks only its leader
/// for addresses, so a full disk there would otherwise stop new tasks on all nodes at once.
const RESERVE: u32 = 4 << 20;

/// Maximum entry size in bytes. Large enough for a snapshot of several hundred thousand addresses.
const MAX_ENTRY_SIZE: usize = 256 << 20;

pub(super) const FILE_NAME: &str = "ipam.journal";

const CORRUPT_REMEDY: &str = "check the disk, move that directory away, and run `weave launch` \
                              while the other hosts are reachable; this loses the addresses of \
                              `weave ipam allocate` and `weave ipam claim`";

#[derive(Debug)]
pub(super) struct Journal {
    dir: PathBuf,
    file: File,
    length: u64,
    /// The length in bytes of the first entry.
    snapshot_length: u64,
    /// The length at which the reserve is to be filled up.
    refill_at: u64,
}

impl Journal {
    /// Opens and replays the journal in `dir`. If there is none, creates it with the state returned
    /// by `initial_state`.
    ///
    /// # Errors
    ///
    /// Returns [`io::ErrorKind::InvalidData`] if the journal is corrupt or has an
    /// unknown format, and any error from the file system.
    pub(super) fn open(
        dir: &Path,
        initial_state: impl FnOnce() -> State,
    ) -> io::Result<(Self, State)> {
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(dir)?;

        let path = dir.join(FILE_NAME);
        let bytes = match fs::read(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let state = initial_state();
                let journal = Self::create(dir, &state)?;
                // A new file survives a power failure only once its directory has been synced.
                File::open(dir)?.sync_all()?;
                return Ok((journal, state));
            }
            Err(error) => return Err(unreadable(&error)),
        };

        let replayed = replay(&bytes)?;
        if replayed.torn_length > 0 {
            keep_torn_journal(&path, &bytes, replayed.torn_length);
        }
        if replayed.format != FORMAT {
            return Self::migrate(dir, replayed.state);
        }

        let journal = Self {
            dir: dir.to_owned(),
            file: OpenOptions::new().write(true).open(&path)?,
            length: (bytes.len() - replayed.torn_length) as u64,
            snapshot_length: replayed.snapshot_length,
            refill_at: 0,
        };
        if replayed.torn_length > 0 {
            journal.file.set_len(journal.length)?;
        }
        Ok((journal, replayed.state))
    }

    /// Replaces a journal of an earlier format with a snapshot of its `state`.
    fn migrate(dir: &Path, state: State) -> io::Result<(Self, State)> {
        migration::keep_original(&dir.join(FILE_NAME))?;
        let journal = Self::create(dir, &state)?;
        File::open(dir)?.sync_all()?;
        info!("migrated the IPAM journal to format {FORMAT}");
        Ok((journal, state))
    }

    /// Returns the state in the journal in `dir`, or `None` if there is no journal.
    ///
    /// # Errors
    ///
    /// The same as for [`Journal::open`].
    pub(super) fn read(dir: &Path) -> io::Result<Option<State>> {
        match fs::read(dir.join(FILE_NAME)) {
            Ok(bytes) => Ok(Some(replay(&bytes)?.state)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(unreadable(&error)),
        }
    }

    /// Moves the journal in `dir` out of the way. It must not be open.
    pub(super) fn set_aside(dir: &Path) -> io::Result<()> {
        let path = dir.join(FILE_NAME);
        fs::rename(&path, store::vacate_aside(&path)?)
    }

    /// Appends entries produced by [`encode`] and syncs them to disk.
    ///
    /// After an error, the next operation must be [`Journal::compact`].
    pub(super) fn append(&mut self, entries: &[u8]) -> io::Result<()> {
        let written = self
            .file
            .write_all_at(entries, self.length)
            .and_then(|()| self.file.sync_data());

        if let Err(error) = written {
            // A nearly full disk may have accepted some entries. They were never acknowledged, so
            // they must not be replayed. If truncation also fails, the next compaction removes
            // them.
            if self.file.set_len(self.length).is_ok() {
                let _ = self.file.sync_data();
            }
            return Err(error);
        }

        self.length += entries.len() as u64;
        self.refill();
        Ok(())
    }

    /// Returns whether the journal should be compacted with [`Journal::compact`].
    pub(super) fn needs_compaction(&self) -> bool {
        self.length > COMPACTION_THRESHOLD.max(5 * self.snapshot_length)
    }

    /// Replaces the journal with a snapshot of `state`, which must reflect all appended entries.
    pub(super) fn compact(&mut self, state: &State) -> io::Result<()> {
        *self = Self::create(&self.dir, state)?;
        self.refill();
        debug!(bytes = self.length, "compacted the IPAM journal");
        File::open(&self.dir)?.sync_all()
    }

    /// Atomically creates or replaces the journal file.
    fn create(dir: &Path, state: &State) -> io::Result<Self> {
        let mut bytes = Vec::new();
        encode(&Entry::Snapshot(Box::new(state.clone())), &mut bytes);

        if state.has_opened_stakes() {
            encode(&Entry::Excepted(state.excepted.clone()), &mut bytes);
        }
        if !state.forfeited.is_empty() {
            encode(&Entry::Forfeited(state.forfeited.clone()), &mut bytes);
        }

        let file = store::replace(&dir.join(FILE_NAME), &bytes)?;
        let length = bytes.len() as u64;
        Ok(Self {
            dir: dir.to_owned(),
            file,
            length,
            snapshot_length: length,
            refill_at: 0,
        })
    }

    /// Fills up the reserve once a quarter of it has been used.
    fn refill(&mut self) {
        if self.length < self.refill_at {
            return;
        }

        // The journal works without a reserve, which some file systems cannot provide.
        let flags = FallocateFlags::FALLOC_FL_KEEP_SIZE;
        let end = self.length.cast_signed();
        if fallocate(&self.file, flags, end, RESERVE.into()).is_ok() {
            self.refill_at = self.length + u64::from(RESERVE / 4);
        }
    }
}

/// Keeps a copy of a journal whose last entry is incomplete. That entry was probably never
/// acknowledged, but a file that has lost its end looks the same.
fn keep_torn_journal(path: &Path, bytes: &[u8], torn_length: usize) {
    // A full disk must not prevent the start.
    let copy = store::vacate_aside(path).and_then(|aside| store::replace(&aside, bytes));
    warn!(
        bytes = torn_length,
        has_copy = copy.is_ok(),
        "discarding an incomplete entry at the end of the IPAM journal"
    );
}

/// The result of replaying a journal.
struct Replayed {
    state: State,
    format: u8,
    snapshot_length: u64,
    /// The length in bytes of the incomplete entry at the end, or 0.
    torn_length: usize,
}

fn replay(bytes: &[u8]) -> io::Result<Replayed> {
    let Some((snapshot @ [format, ..], mut rest)) = split_entry(bytes) else {
        return Err(corrupt(": invalid snapshot"));
    };
    let snapshot_length = (bytes.len() - rest.len()) as u64;

    let mut entries = vec![snapshot];
    while let Some((entry, after)) = split_entry(rest) {
        entries.push(entry);
        rest = after;
    }

    // An invalid entry is a torn write only if no valid one follows it. Its length cannot be
    // trusted, so try every offset.
    let is_corrupt = (1..rest.len()).any(|offset| split_entry(&rest[offset..]).is_some());
    if is_corrupt {
        let total = bytes.len();
        let offset = total - rest.len();
        return Err(corrupt(&format!(" at byte {offset} of {total}")));
    }

    let state = match *format {
        FORMAT => apply_entries(&entries),
        journal_v3::VERSION => journal_v3::replay(&entries),
        _ => None,
    };
    let Some(state) = state else {
        return Err(invalid_data(format!(
            "{FILE_NAME} was written by another version, in format {format}; run `weave launch` \
             with that version or a later one"
        )));
    };

    Ok(Replayed {
        state,
        format: *format,
        snapshot_length,
        torn_length: rest.len(),
    })
}

/// Returns the state that the bodies of entries add up to, or `None` if one cannot be decoded.
fn apply_entries(entries: &[&[u8]]) -> Option<State> {
    let (first, rest) = entries.split_first()?;
    let Entry::Snapshot(mut state) = decode(first)? else {
        return None;
    };

    for entry in rest {
        state.apply(&decode(entry)?);
    }
    Some(*state)
}

/// Decodes the body of an entry. Rejects unknown fields, which a compaction would silently drop.
pub(super) fn decode(body: &[u8]) -> Option<Entry> {
    match postcard::take_from_bytes(body.strip_prefix(&[FORMAT])?) {
        Ok((entry, [])) => Some(entry),
        _ => None,
    }
}

/// Appends a framed entry to `to`: length, checksum and body.
pub(super) fn encode(entry: &Entry, to: &mut Vec<u8>) {
    let body = codec::encode(FORMAT, entry);
    to.extend_from_slice(&(body.len() as u32).to_be_bytes());
    to.extend_from_slice(&checksum(&body));
    to.extend_from_slice(&body);
}

/// Returns the body of the first entry and the bytes after it, if that entry is intact.
fn split_entry(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_first_chunk::<4>()?;
    let (expected_checksum, rest) = rest.split_first_chunk::<4>()?;
    let length = u32::from_be_bytes(*length) as usize;
    if length > MAX_ENTRY_SIZE {
        return None;
    }

    let (body, rest) = rest.split_at_checked(length)?;
    if checksum(body) != *expected_checksum {
        return None;
    }
    Some((body, rest))
}

fn unreadable(error: &io::Error) -> io::Error {
    let message = format!("cannot read {FILE_NAME}: {error}; {CORRUPT_REMEDY}");
    io::Error::new(error.kind(), message)
}

fn corrupt(detail: &str) -> io::Error {
    invalid_data(format!("{FILE_NAME} is corrupt{detail}; {CORRUPT_REMEDY}"))
}

fn invalid_data(message: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}

fn checksum(bytes: &[u8]) -> [u8; 4] {
    let digest = Sha256::digest(bytes);
    [digest[0], digest[1], digest[2], digest[3]]
}

#[cfg(test)]
mod tests {
    use weave_common::types::PeerId;

    use super::*;
    use crate::AddressSpace;
    use crate::holder::Holder;
    use crate::range::Range;
    use crate::ring::{Epoch, RingId};
    use crate::state::RingInfo;

    impl Journal {
        /// Makes all further appends fail with `ENOSPC`.
        pub(crate) fn fill_disk(&mut self) {
            let full = OpenOptions::new().write(true).open("/dev/full");
            self.file = full.unwrap();
        }
    }

    fn begin() -> State {
        State::new(
            PeerId::from_bytes([1; 16]),
            "10.0.0.0/16".parse().unwrap(),
            7,
        )
    }

    fn entries() -> Vec<Entry> {
        let ring_subnet: ipnet::IpNet = "10.0.0.0/16".parse().unwrap();
        let all = Range::of_net(&ring_subnet);
        let ring_info = Entry::JoinRing(RingInfo {
            ring_id: RingId(1),
            epoch: Epoch::default(),
            total: 1,
            slots: [0].into(),
            settled: true,
        });
        let holder = Holder::Docker(AddressSpace::Local);
        let allocate =
            |n| Entry::Allocate((ring_subnet.into(), all.first + n), all, holder.clone());
        let pools = ["weave-global-10.0.1.0/24", "weave-global-fd00::/64"];
        let network = Entry::Network(pools.map(|id| id.parse().unwrap()).into(), true);
        [ring_info, network]
            .into_iter()
            .chain((1..50).map(allocate))
            .collect()
    }

    #[test]
    fn truncated_journal_replays_a_prefix() {
        let mut bytes = Vec::new();
        let mut states = vec![begin()];
        let mut ends = vec![0];
        for entry in entries() {
            encode(&entry, &mut bytes);
            let mut state = states[states.len() - 1].clone();
            state.apply(&entry);
            states.push(state);
            ends.push(bytes.len());
        }
        for cut in (0..=bytes.len()).step_by(7) {
            let dir = tempfile::tempdir().unwrap();
            let (mut journal, _) = Journal::open(dir.path(), begin).unwrap();
            journal.append(&bytes).unwrap();
            journal
                .file
                .set_len(journal.snapshot_length + cut as u64)
                .unwrap();
            let (mut journal, found) = Journal::open(dir.path(), begin).unwrap();
            let whole = ends.iter().filter(|end| **end <= cut).count() - 1;
            assert_eq!(found, states[whole]);
            journal.append(&bytes[ends[whole]..]).unwrap();
            let (_, found) = Journal::open(dir.path(), begin).unwrap();
            assert_eq!(Some(&found), states.last());
        }
    }

    #[test]
    fn compaction_preserves_the_state() {
        let dir = tempfile::tempdir().unwrap();
        let (mut journal, found) = Journal::open(dir.path(), begin).unwrap();
        let mut state = found;
        for entry in entries() {
            let mut bytes = Vec::new();
            encode(&entry, &mut bytes);
            state.apply(&entry);
            journal.append(&bytes).unwrap();
        }
        journal.compact(&state).unwrap();
        assert_eq!(journal.length, journal.snapshot_length);
        let (_, found) = Journal::open(dir.path(), begin).unwrap();
        assert_eq!(found, state);
    }

    #[test]
    fn failed_compaction_keeps_the_journal_usable() {
        let dir = tempfile::tempdir().unwrap();
        let (mut journal, state) = Journal::open(dir.path(), begin).unwrap();
        let (path, kept) = ["ipam.journal", "kept"]
            .map(|name| dir.path().join(name))
            .into();
        fs::rename(&path, &kept).unwrap();
        // Renaming a file over a directory fails.
        fs::create_dir(&path).unwrap();
        journal.compact(&state).unwrap_err();
        assert!(!dir.path().join("ipam.new").exists());
        let mut bytes = Vec::new();
        let entries = entries();
        entries.iter().for_each(|entry| encode(entry, &mut bytes));
        journal.append(&bytes).unwrap();
        fs::remove_dir(&path).unwrap();
        fs::rename(&kept, &path).unwrap();
        let (_, found) = Journal::open(dir.path(), begin).unwrap();
        assert_eq!(found.in_use().count(), entries.len() - 2);
    }

    #[test]
    fn a_malformed_journal_is_reported_and_kept() {
        let dir = tempfile::tempdir().unwrap();
        drop(Journal::open(dir.path(), begin).unwrap());
        let path = dir.path().join("ipam.journal");
        fs::write(&path, b"something else").unwrap();
        let error = Journal::open(dir.path(), begin).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
        assert_eq!(fs::read(&path).unwrap(), b"something else");
    }

    #[test]
    fn corruption_is_never_dropped_silently() {
        let mut entries_bytes = Vec::new();
        let mut last_length = 0;
        for entry in &entries()[..3] {
            let before = entries_bytes.len();
            encode(entry, &mut entries_bytes);
            last_length = entries_bytes.len() - before;
        }
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("ipam.journal");
        let (mut journal, _) = Journal::open(dir.path(), begin).unwrap();
        journal.append(&entries_bytes).unwrap();
        let intact = fs::read(&path).unwrap();
        let last_entry = intact.len() - last_length;
        for position in 0..intact.len() {
            let mut corrupt = intact.clone();
            corrupt[position] ^= 0x40;
            fs::write(&path, &corrupt).unwrap();
            let opened = Journal::open(dir.path(), begin);
            if position < last_entry {
                assert!(opened.is_err(), "byte {position}");
                assert_eq!(fs::read(&path).unwrap(), corrupt);
            } else {
                opened.unwrap();
                let copy = fs::read(dir.path().join("ipam.journal.damaged")).unwrap();
                assert_eq!(copy, corrupt);
            }
        }
    }

    #[test]
    fn entries_of_another_version_are_reported_and_kept() {
        let dir = tempfile::tempdir().unwrap();
        let (mut journal, _) = Journal::open(dir.path(), begin).unwrap();
        let body = [u8::MAX; 9];
        let entry = [&[0, 0, 0, 9][..], &checksum(&body), &body].concat();
        journal.append(&entry).unwrap();
        for _ in 0..2 {
            let error = Journal::open(dir.path(), begin).unwrap_err();
            assert!(error.to_string().contains("another version"), "{error}");
        }
    }

    #[test]
    fn captured_journals_have_stakes_and_forfeits_and_load_whole() {
        let mut entries = Vec::new();
        for capture in weave_common::golden::captures("f0543944") {
            for dir in ["var/lib/weave/ipam", "other-host"] {
                let bytes = fs::read(capture.join(dir).join(FILE_NAME)).unwrap();
                let mut rest = &bytes[..];
                let mut again = Vec::new();
                while let Some((body, after)) = split_entry(rest) {
                    let entry = decode(body).unwrap();
                    encode(&entry, &mut again);
                    entries.push(entry);
                    rest = after;
                }
                assert_eq!(again, bytes);
                replay(&bytes).unwrap();
            }
        }

        let has = |kind: fn(&Entry) -> bool| entries.iter().any(kind);
        assert!(has(|entry| matches!(entry, Entry::DonateStake(_))));
        assert!(has(|entry| matches!(entry, Entry::AcceptStake(..))));
        assert!(has(|entry| matches!(entry, Entry::Excepted(_))));
        assert!(has(|entry| matches!(entry, Entry::Forfeited(_))));
    }
}
