//! Checks that the disks have room for what a launch writes.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use nix::sys::statvfs::statvfs;

use super::{Harm, Kind};

/// The space in bytes for the settings, for the files that a starting daemon replaces, and for
/// undoing both.
pub(in crate::cli) const FOR_SETTINGS: u64 = 256 << 10;

/// How many times Docker stores the executable while it creates a plugin: unpacked, and compressed
/// in a temporary file and in its blob store.
pub(in crate::cli) const COPIES_IN_NEW_PLUGIN: u64 = 3;

/// The number of files that a launch may create on one file system.
const FILES: u64 = 32;

/// Returns a harm for each file system that lacks the bytes which its directories need together.
///
/// # Errors
/// Fails if a file system cannot be queried.
pub(in crate::cli) fn find(needs: &[(PathBuf, u64)]) -> io::Result<Vec<Harm>> {
    let mut by_device = BTreeMap::<u64, (&Path, u64)>::new();
    for (path, bytes) in needs {
        // A first launch creates its directories.
        let existing = path.ancestors().find(|one| one.exists()).unwrap_or(path);
        let total = by_device.entry(existing.metadata()?.dev());
        total.or_insert((existing, 0)).1 += bytes;
    }

    let mut harms = Vec::new();
    for (path, needed) in by_device.into_values() {
        // Root may use the reserved blocks. Some file systems do not count blocks or files.
        let space = statvfs(path)?;
        let free = space.blocks_free() * space.fragment_size();
        let path = path.display();

        if space.blocks() > 0 && free < needed {
            let (free, needed) = (free >> 10, needed.div_ceil(1 << 10));
            let message = format!(
                "the disk of {path} has {free} KiB free, but the launch needs {needed} KiB"
            );
            harms.push(Harm::new(Kind::DiskFull, path, message, "free some space"));
        } else if space.files() > 0 && space.files_free() < FILES {
            let message = format!("the disk of {path} has too few free inodes");
            harms.push(Harm::new(
                Kind::DiskFull,
                path,
                message,
                "delete some files",
            ));
        }
    }
    Ok(harms)
}

/// Returns the size in bytes of the files in a directory, which a migration may have to write again.
pub(in crate::cli) fn size_of_files(dir: &Path) -> u64 {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let sizes = entries.filter_map(|entry| entry.metadata().ok());
    sizes.filter(|one| one.is_file()).map(|one| one.len()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_needs_on_one_file_system_add_up() {
        let dir = tempfile::tempdir().unwrap();
        let space = statvfs(dir.path()).unwrap();
        let most = space.blocks_free() * space.fragment_size() / 3 * 2;
        let needs = ["state", "plugins/new"].map(|name| (dir.path().join(name), most));

        assert_eq!(find(&needs[..1]).unwrap(), []);
        assert_eq!(find(&needs).unwrap().len(), 1);
    }
}
