//! The allocator's write-ahead log: a snapshot of the state, followed by the changes since.
//!
//! Entries are appended and synced in batches, so that many requests share one sync. A long journal
//! is atomically replaced by a new snapshot.
//!
//! An invalid entry at the end is a torn write that was never acknowledged, and is truncated. An
//! invalid entry that is followed by a valid one is corruption. The journal is then rejected and
//! left untouched: replaying a part of it could allocate addresses that are in use, or that were
//! transferred to another peer.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};

use sha2::{Digest, Sha256};
use tracing::{debug, warn};
use weave_common::store;

use super::state::{Entry, State};
use super::wire;

/// The journal is compacted once it exceeds both this size in bytes and five times its snapshot.
const COMPACTION_THRESHOLD: u64 = 4 << 20;

/// Maximum entry size in bytes. Large enough for a snapshot of several hundred thousand addresses.
const MAX_ENTRY_SIZE: usize = 256 << 20;

const FILE_NAME: &str = "ipam.journal";

#[derive(Debug)]
pub(super) struct Journal {
    dir: PathBuf,
    file: File,
    length: u64,
    /// The length in bytes of the first entry.
    snapshot_length: u64,
}

impl Journal {
    /// Opens and replays the journal in `dir`. If there is none, creates it with the state returned
    /// by `initial_state`.
    ///
    /// # Errors
    ///
    /// Returns [`io::ErrorKind::InvalidData`] if the journal is corrupt or was written by an
    /// incompatible version, and any error from the file system.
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
            Err(error) => return Err(error),
        };

        let replayed = replay(&bytes)?;
        let journal = Self {
            dir: dir.to_owned(),
            file: OpenOptions::new().write(true).open(&path)?,
            length: (bytes.len() - replayed.torn_entry.len()) as u64,
            snapshot_length: replayed.snapshot_length,
        };
        if !replayed.torn_entry.is_empty() {
            journal.discard_torn_entry(replayed.torn_entry)?;
        }

        Ok((journal, replayed.state))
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
            Err(error) => Err(error),
        }
    }

    /// Deletes the journal in `dir`, which must not be open.
    pub(super) fn delete(dir: &Path) -> io::Result<()> {
        fs::remove_file(dir.join(FILE_NAME))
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
        Ok(())
    }

    /// Returns whether the journal should be compacted with [`Journal::compact`].
    pub(super) fn needs_compaction(&self) -> bool {
        self.length > COMPACTION_THRESHOLD.max(5 * self.snapshot_length)
    }

    /// Replaces the journal with a snapshot of `state`, which must reflect all appended entries.
    pub(super) fn compact(&mut self, state: &State) -> io::Result<()> {
        *self = Self::create(&self.dir, state)?;
        debug!(bytes = self.length, "compacted the IPAM journal");
        File::open(&self.dir)?.sync_all()
    }

    /// Atomically creates or replaces the journal file.
    fn create(dir: &Path, state: &State) -> io::Result<Self> {
        let mut bytes = Vec::new();
        encode(&Entry::Snapshot(Box::new(state.clone())), &mut bytes);

        let file = store::replace(&dir.join(FILE_NAME), &bytes)?;
        let length = bytes.len() as u64;
        Ok(Self {
            dir: dir.to_owned(),
            file,
            length,
            snapshot_length: length,
        })
    }

    /// Truncates the file after its last valid entry.
    fn discard_torn_entry(&self, torn_entry: &[u8]) -> io::Result<()> {
        // Corruption of the very last entry looks the same, so keep the evidence. A full disk must
        // not prevent the start.
        let copy = self.dir.join("ipam.truncated");
        let is_saved = store::replace(&copy, torn_entry).is_ok();
        warn!(
            bytes = torn_entry.len(),
            copy = is_saved.then(|| tracing::field::display(copy.display())),
            "discarding an incomplete entry at the end of the IPAM journal"
        );

        self.file.set_len(self.length)
    }
}

/// The result of replaying a journal.
struct Replayed<'a> {
    state: State,
    snapshot_length: u64,
    /// The incomplete entry at the end, if any.
    torn_entry: &'a [u8],
}

fn replay(bytes: &[u8]) -> io::Result<Replayed<'_>> {
    let Some((first_entry, mut rest)) = read_entry(bytes)? else {
        return Err(malformed("is corrupt: invalid snapshot"));
    };
    let Entry::Snapshot(mut state) = first_entry else {
        return Err(malformed("is corrupt: the first entry is not a snapshot"));
    };
    let snapshot_length = (bytes.len() - rest.len()) as u64;

    while let Some((entry, after)) = read_entry(rest)? {
        state.apply(&entry);
        rest = after;
    }

    // An invalid entry is a torn write only if no valid one follows it. Its length cannot be
    // trusted, so try every offset.
    let is_corrupt = (1..rest.len()).any(|offset| split_entry(&rest[offset..]).is_some());
    if is_corrupt {
        let total = bytes.len();
        let offset = total - rest.len();
        return Err(malformed(&format!(
            "is corrupt at byte {offset} of {total}"
        )));
    }

    Ok(Replayed {
        state: *state,
        snapshot_length,
        torn_entry: rest,
    })
}

/// Appends a framed entry to `to`: length, checksum and body.
pub(super) fn encode(entry: &Entry, to: &mut Vec<u8>) {
    let body = wire::encode(entry);
    to.extend_from_slice(&(body.len() as u32).to_be_bytes());
    to.extend_from_slice(&checksum(&body));
    to.extend_from_slice(&body);
}

/// Decodes the first entry and returns it with the remaining bytes.
///
/// Returns `None` if the entry is incomplete or fails its checksum, and an error if it is intact
/// but cannot be decoded.
fn read_entry(bytes: &[u8]) -> io::Result<Option<(Entry, &[u8])>> {
    let Some((body, rest)) = split_entry(bytes) else {
        return Ok(None);
    };

    match wire::decode_exact(body) {
        Some(entry) => Ok(Some((entry, rest))),
        None => Err(malformed("was written by another version of this plugin")),
    }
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

fn malformed(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("ipam.journal {what}"))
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
                let copy = fs::read(dir.path().join("ipam.truncated")).unwrap();
                assert_eq!(copy, corrupt[last_entry..]);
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
}
