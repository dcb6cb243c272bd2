//! Durable state, stored as small JSON documents.
//!
//! Each file is declared once, as a `Document` constant. A document is written to a temporary
//! file, synced and renamed into place. It is on disk before `Document::save` returns, so callers
//! can then acknowledge the change.
//!
//! # Missing and unreadable files
//!
//! A missing file is never an error: the document is empty, as on a new host. For a file that is
//! corrupt or cannot be read, the document's declaration names one of two treatments:
//!
//! - `Discard` logs a warning and continues as if the file were missing. A damaged cache must not
//!   stop the daemon.
//! - `Report` returns the error, which must reach the operator together with a remedy. The loss of
//!   an identity or a setting must not go unnoticed.
//!
//! Loading never modifies a file. The next save replaces it.

use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::marker::PhantomData;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use thiserror::Error;

use super::task::run_blocking;

/// An error from loading, saving or removing a document.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum StoreError {
    /// A file system operation failed. Existing data has not been lost.
    #[error("cannot {what} {path}: {source}", path = path.display())]
    Io {
        /// The operation that failed.
        what: &'static str,
        /// The affected file or directory.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The document does not have the expected format. The file has not been modified.
    #[error("invalid state file {path}: {source}", path = path.display())]
    Malformed {
        /// The file.
        path: PathBuf,
        /// The parser's error.
        source: serde_json::Error,
    },
}

/// The declaration of a state file: its name, the type `T` of its content, and whether to
/// [`Discard`] or [`Report`] it if it is unreadable.
#[derive(Debug)]
pub struct Document<T, IfUnreadable> {
    name: &'static str,
    marker: PhantomData<fn(IfUnreadable) -> T>,
}

/// Marks a [`Document`] that the daemon can rebuild or do without.
#[derive(Debug)]
pub enum Discard {}

/// Marks a [`Document`] whose loss the operator must know about.
#[derive(Debug)]
pub enum Report {}

impl<T, IfUnreadable> Document<T, IfUnreadable> {
    /// Declares the file `NAME.json`.
    pub const fn new(name: &'static str) -> Self {
        Self {
            name,
            marker: PhantomData,
        }
    }

    /// Returns the name of the document in its store.
    pub const fn name(&self) -> &'static str {
        self.name
    }

    /// Saves the content and waits until it is on disk. An unchanged file is not rewritten.
    pub fn save(&self, store: &Store, content: &T) -> Result<(), StoreError>
    where
        T: Serialize,
    {
        store.save(self.name, content)
    }

    /// Removes the file. Succeeds if it does not exist.
    pub fn remove(&self, store: &Store) -> Result<(), StoreError> {
        store.remove(self.name)
    }
}

impl<T: DeserializeOwned> Document<T, Discard> {
    /// Returns the content, which is empty if the file is missing or unreadable.
    pub fn load(&self, store: &Store) -> T
    where
        T: Default,
    {
        self.load_if_present(store).unwrap_or_default()
    }

    /// Returns the content, or `None` if the file is missing or unreadable.
    pub fn load_if_present(&self, store: &Store) -> Option<T> {
        match store.load(self.name) {
            Ok(content) => content,
            Err(error) => {
                tracing::warn!(%error, "ignoring an unreadable state file");
                None
            }
        }
    }
}

impl<T: DeserializeOwned> Document<T, Report> {
    /// Returns the content, which is empty if the file is missing.
    pub fn load(&self, store: &Store) -> Result<T, StoreError>
    where
        T: Default,
    {
        Ok(self.load_if_present(store)?.unwrap_or_default())
    }

    /// Returns the content, or `None` if the file is missing.
    pub fn load_if_present(&self, store: &Store) -> Result<Option<T>, StoreError> {
        store.load(self.name)
    }
}

/// A document that is saved whenever its content changes. A file is never created for the default
/// content.
#[derive(Debug)]
pub struct Saved<T: 'static> {
    document: &'static Document<T, Discard>,
    store: Store,
    content: T,
    has_failed: bool,
}

impl<T: Default + PartialEq + Serialize + DeserializeOwned> Saved<T> {
    /// Loads the document.
    pub fn load(document: &'static Document<T, Discard>, store: &Store) -> Self {
        Self {
            document,
            store: store.clone(),
            content: document.load(store),
            has_failed: false,
        }
    }

    /// Returns the file's content.
    pub fn content(&self) -> &T {
        &self.content
    }

    /// Saves `content` if it differs, and returns whether the file now holds it. A failure is
    /// logged, and the next call retries.
    pub fn update(&mut self, content: T) -> bool {
        if content == self.content {
            return true;
        }

        if let Err(error) = self.document.save(&self.store, &content) {
            if !self.has_failed {
                tracing::warn!(%error, "failed to save a state file; retrying");
            }
            self.has_failed = true;
            return false;
        }

        self.content = content;
        self.has_failed = false;
        true
    }
}

/// A directory with one file per document. Clones refer to the same directory.
///
/// Writes are atomic: after a power failure, a file holds either the old or the new document.
///
/// A write can take a minute on a slow disk. It blocks the caller, but not other async tasks.
#[derive(Debug, Clone)]
pub struct Store {
    dir: Arc<Path>,
    /// Serialises writers, which would otherwise clobber each other's temporary file.
    saving: Arc<Mutex<()>>,
}

impl Store {
    /// Returns a store whose directory is created by the first save.
    pub fn at(dir: impl AsRef<Path>) -> Self {
        Self {
            dir: dir.as_ref().into(),
            saving: Arc::default(),
        }
    }

    /// Opens a store, creating its directory with mode 0700 if necessary.
    pub fn open(dir: impl AsRef<Path>) -> Result<Self, StoreError> {
        let store = Self::at(dir);
        run_blocking(|| store.create_dir())?;
        Ok(store)
    }

    /// Returns the store's directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the file that holds a document.
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.join(format!("{name}.json"))
    }

    fn load<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, StoreError> {
        let path = self.path(name);
        let text = match fs::read(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(io_error("read", &path)(error)),
        };

        serde_json::from_slice(&text)
            .map(Some)
            .map_err(|source| StoreError::Malformed { path, source })
    }

    fn save<T: Serialize + ?Sized>(&self, name: &str, document: &T) -> Result<(), StoreError> {
        let path = self.path(name);
        let text = serde_json::to_vec_pretty(document).map_err(|source| StoreError::Malformed {
            path: path.clone(),
            source,
        })?;
        run_blocking(|| self.replace(&path, &text))
    }

    fn replace(&self, path: &Path, text: &[u8]) -> Result<(), StoreError> {
        let _guard = self.saving.lock();

        let is_unchanged = fs::read(path).is_ok_and(|before| before == text);
        if !is_unchanged {
            self.create_dir()?;
            replace(path, text).map_err(io_error("write", path))?;
        }

        // Sync the directory to make the rename durable. Do so even if the document is unchanged,
        // because an earlier save may have failed at this step.
        File::open(&self.dir)
            .and_then(|dir| dir.sync_all())
            .map_err(io_error("sync", &self.dir))
    }

    fn remove(&self, name: &str) -> Result<(), StoreError> {
        let path = self.path(name);
        match run_blocking(|| fs::remove_file(&path)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(io_error("remove", &path)(error))
            }
            _ => Ok(()),
        }
    }

    fn create_dir(&self) -> Result<(), StoreError> {
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.dir)
            .map_err(io_error("create", &self.dir))
    }
}

/// Atomically replaces a file, with mode 0600, and returns it open for further writes.
///
/// # Errors
/// Returns any I/O error. The original file is then unchanged.
pub fn replace(path: &Path, text: &[u8]) -> io::Result<File> {
    replace_with_mode(path, text, 0o600)
}

/// Like [`replace`], with the given permission bits.
pub fn replace_with_mode(path: &Path, text: &[u8], mode: u32) -> io::Result<File> {
    let temporary = path.with_extension("new");

    let result = write_and_rename(&temporary, path, text, mode);
    if result.is_err() {
        // Free the space, in case the disk is full.
        let _ = fs::remove_file(&temporary);
    }
    result
}

fn write_and_rename(temporary: &Path, path: &Path, text: &[u8], mode: u32) -> io::Result<File> {
    let mut file = fs::OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(mode)
        .open(temporary)?;
    // A leftover temporary file may have a different mode.
    file.set_permissions(Permissions::from_mode(mode))?;

    // Sync first, or a power failure could leave an empty file under the final name.
    file.write_all(text)?;
    file.sync_all()?;
    fs::rename(temporary, path)?;
    Ok(file)
}

fn io_error(what: &'static str, path: &Path) -> impl FnOnce(io::Error) -> StoreError {
    let path = path.to_owned();
    move |source| StoreError::Io { what, path, source }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    const DISCARDED: Document<u32, Discard> = Document::new("number");
    const REPORTED: Document<u32, Report> = Document::new("number");

    #[test]
    fn documents_persist_across_reopening() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path().join("deep/er")).unwrap();
        assert_eq!(store.load::<u32>("number").unwrap(), None);
        store.save("number", &1).unwrap();
        store.save("number", &2).unwrap();
        let again = Store::open(store.dir()).unwrap();
        assert_eq!(again.load("number").unwrap(), Some(2));
        again.remove("number").unwrap();
        again.remove("number").unwrap();
        assert_eq!(again.load::<u32>("number").unwrap(), None);
    }

    #[test]
    fn a_document_that_has_not_changed_is_not_written_again() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path()).unwrap();
        // Every write creates a new inode.
        let file_after = |number| {
            store.save("number", &number).unwrap();
            fs::metadata(store.path("number")).unwrap().ino()
        };
        let first = file_after(1);
        assert_eq!(file_after(1), first);
        assert_ne!(file_after(2), first);
    }

    #[test]
    fn concurrent_saves_succeed() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path()).unwrap();
        std::thread::scope(|threads| {
            for number in 0..8 {
                let store = store.clone();
                threads.spawn(move || (0..20).for_each(|_| store.save("number", &number).unwrap()));
            }
        });
        assert!(store.load::<u32>("number").unwrap().is_some());
    }

    #[test]
    fn stalled_disk_does_not_block_other_tasks() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path()).unwrap();
        // Opening a FIFO that has no reader blocks, which simulates a stalled disk.
        let stuck = dir.path().join("number.new");
        nix::unistd::mkfifo(&stuck, nix::sys::stat::Mode::S_IRWXU).unwrap();
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .build()
            .unwrap();
        let saving = runtime.spawn(async move {
            let other = tokio::spawn(async {});
            (store.save("number", &1).is_ok(), other.is_finished())
        });
        std::thread::sleep(std::time::Duration::from_millis(100));
        let (sender, receiver) = std::sync::mpsc::channel();
        runtime.spawn(async move { sender.send(()).unwrap() });
        let progress = receiver.recv_timeout(std::time::Duration::from_secs(10));
        drop(File::open(&stuck).unwrap());
        let (_, other_finished) = runtime.block_on(saving).unwrap();
        assert!(progress.is_ok() && other_finished);
    }

    #[test]
    fn a_missing_document_is_empty() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::at(dir.path().join("absent"));

        assert_eq!(DISCARDED.load(&store), 0);
        assert_eq!(DISCARDED.load_if_present(&store), None);
        assert_eq!(REPORTED.load(&store).unwrap(), 0);
        assert_eq!(REPORTED.load_if_present(&store).unwrap(), None);
    }

    #[test]
    fn a_malformed_document_is_discarded_or_reported_but_kept() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path()).unwrap();
        store.save("number", "text").unwrap();

        assert_eq!(DISCARDED.load(&store), 0);
        let error = REPORTED.load(&store).unwrap_err();
        assert!(matches!(error, StoreError::Malformed { .. }), "{error}");
        assert_eq!(store.load("number").unwrap(), Some("text".to_owned()));
    }
}
