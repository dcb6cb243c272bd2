//! Makes the migration of a state file reversible, for a launch that has to be undone.
//!
//! A migration keeps the file as it found it, as `NAME.original`, which is empty if there was none.
//! `weave launch` discards the
//! originals before it starts a daemon, so that any that it finds afterwards belong to that daemon.

use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Document, Store, StoreError, io_error};

const EXTENSION: &str = "original";

/// Returns the content of the file `NAME.json`, if it has the earlier format `T`.
pub fn read<T: DeserializeOwned>(store: &Store, name: &str) -> Option<T> {
    store.load(name).ok()?
}

/// Replaces a document of an earlier format with `content`.
///
/// # Errors
/// Fails if the disk is not writable. The file is then unchanged.
pub fn replace<T: Serialize, IfUnreadable>(
    store: &Store,
    document: &Document<T, IfUnreadable>,
    content: &T,
) -> Result<(), StoreError> {
    let path = store.path(document.name());
    keep_original(&path).map_err(io_error("keep the original of", &path))?;
    document.save(store, content)
}

/// Saves a document in a raised format for the first time. An undo removes it again, because the
/// earlier version would refuse it.
///
/// # Errors
/// Fails if the disk is not writable.
pub fn create<T: Serialize, IfUnreadable>(
    store: &Store,
    document: &Document<T, IfUnreadable>,
    content: &T,
) -> Result<(), StoreError> {
    let original = store.path(document.name()).with_added_extension(EXTENSION);
    store.create_dir()?;
    fs::write(&original, "").map_err(io_error("write", &original))?;
    document.save(store, content)
}

/// Removes the file `NAME.json`, whose content has moved to another document.
///
/// # Errors
/// Fails if the disk is not writable.
pub fn remove(store: &Store, name: &str) -> Result<(), StoreError> {
    let path = store.path(name);
    keep_original(&path).map_err(io_error("keep the original of", &path))?;
    store.remove(name)
}

/// Keeps the content of a file, if there is one. It must then be replaced and not written in place.
///
/// # Errors
/// Fails if the directory is not writable.
pub fn keep_original(path: &Path) -> io::Result<()> {
    if !path.exists() {
        return Ok(());
    }

    let original = path.with_added_extension(EXTENSION);
    if original.exists() {
        fs::remove_file(&original)?;
    }
    fs::hard_link(path, original)
}

/// Returns whether the migration of a file can still be undone.
pub fn has_original(path: &Path) -> bool {
    path.with_added_extension(EXTENSION).exists()
}

/// Makes the migrations in a directory final.
///
/// # Errors
/// Fails if the directory cannot be read or written.
pub fn discard_originals(dir: &Path) -> io::Result<()> {
    for original in originals(dir)? {
        fs::remove_file(original)?;
    }
    Ok(())
}

/// Undoes the migrations in a directory. No daemon may be running.
///
/// # Errors
/// Fails if the directory cannot be read or written.
pub fn restore_originals(dir: &Path) -> io::Result<()> {
    for original in originals(dir)? {
        let path = original.with_extension("");
        fs::rename(&original, &path)?;
        if path.metadata()?.len() == 0 {
            fs::remove_file(path)?;
        }
    }
    Ok(())
}

fn originals(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = super::files_in(dir)?;
    files.retain(|path| path.extension().is_some_and(|last| last == EXTENSION));
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::super::Discard;
    use super::*;

    const NUMBER: Document<u32, Discard> = Document::new("number");

    #[test]
    fn a_migration_can_be_undone_until_its_originals_are_discarded() {
        for (is_final, expected) in [(false, "\"seven\""), (true, "8")] {
            let dir = tempfile::tempdir().unwrap();
            let store = Store::at(dir.path());
            store.save("number", "seven").unwrap();
            store.save("unit", "metres").unwrap();

            assert_eq!(read::<String>(&store, "number").unwrap(), "seven");
            replace(&store, &NUMBER, &7).unwrap();
            remove(&store, "unit").unwrap();
            NUMBER.save(&store, &8).unwrap();

            if is_final {
                discard_originals(dir.path()).unwrap();
            }
            restore_originals(dir.path()).unwrap();
            assert_eq!(fs::read_to_string(store.path("number")).unwrap(), expected);
            assert_eq!(store.path("unit").exists(), !is_final);
        }
    }
}
