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
//! - `Discard` continues as if the file were missing.
//! - `Report` returns the error, for a document that must not be mistaken for an empty one.
//!
//! Loading never modifies a file. Unless the document is only a cache, its declaration also names
//! the [`Loss`]. The store then keeps a damaged file, and lists it in [`Store::warnings`].
//!
//! # Versions
//!
//! Each document has a format of its own, which is 1 unless `RAISED_FORMATS` lists it. A file in any
//! other format is an object with the number in the field `version`. A file in a later format than
//! this release's is neither loaded nor replaced.

mod damage;
pub mod migration;
#[cfg(test)]
mod tests;

use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::marker::PhantomData;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use thiserror::Error;

pub use self::damage::{Loss, vacate_aside};
use self::damage::{Problem, Problems};
use crate::task::run_blocking;
use crate::warnings::Warning;

/// The documents whose format is not the first, with its number.
const RAISED_FORMATS: &[(&str, u64)] = &[
    ("name-owners", 2),
    #[cfg(test)]
    ("raised", 2),
];

/// Returns the format in which this release writes the document `name`.
pub fn format_of(name: &str) -> u64 {
    let raised = RAISED_FORMATS.iter().find(|(other, _)| *other == name);
    raised.map_or(1, |(_, format)| *format)
}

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
    // The parser's message can quote a secret.
    #[error(
        "the state file {path} is damaged at line {line}, column {column}",
        path = path.display(),
        line = source.line(),
        column = source.column()
    )]
    Malformed {
        /// The file.
        path: PathBuf,
        /// The parser's error.
        source: serde_json::Error,
    },
    /// A later release has written the document. The file has not been modified.
    #[error(
        "the state file {path} has format {version}, but this version reads only format \
         {supported}; run `weave launch` with the later version that has written it",
        path = path.display()
    )]
    Newer {
        /// The file.
        path: PathBuf,
        /// The file's format.
        version: u64,
        /// The format that this release writes.
        supported: u64,
    },
    /// A document that a host cannot work without is unreadable.
    #[error(
        "{source}, so this host is without {what}; restore the file, or delete it and {remedy}",
        what = loss.what,
        remedy = loss.remedy
    )]
    Lost {
        /// What the file held.
        loss: Loss,
        /// Why it is unreadable.
        source: Box<Self>,
    },
}

/// The declaration of a state file: its name, the type `T` of its content, and whether to
/// [`Discard`] or [`Report`] it if it is unreadable.
#[derive(Debug)]
pub struct Document<T, IfUnreadable> {
    name: &'static str,
    loss: Option<Loss>,
    marker: PhantomData<fn(IfUnreadable) -> T>,
}

/// Marks a [`Document`] that the daemon can rebuild or do without.
#[derive(Debug)]
pub enum Discard {}

/// Marks a [`Document`] that the daemon must not mistake for an empty one.
#[derive(Debug)]
pub enum Report {}

impl<T, IfUnreadable> Document<T, IfUnreadable> {
    /// Declares the file `NAME.json`.
    pub const fn new(name: &'static str) -> Self {
        Self {
            name,
            loss: None,
            marker: PhantomData,
        }
    }

    /// Declares that the file is more than a cache. See [`Loss`] for the arguments.
    #[must_use]
    pub const fn holding(self, what: &'static str, remedy: &'static str) -> Self {
        Self {
            loss: Some(Loss { what, remedy }),
            ..self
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

    /// Loads the file, and tells the store whether that has worked.
    fn read(&self, store: &Store, is_essential: bool) -> Result<Option<T>, StoreError>
    where
        T: DeserializeOwned,
    {
        let path = store.path(self.name);
        let error = match store.load(self.name) {
            Ok(content) => {
                store.problems.record_success(&path, self.loss);
                return Ok(content);
            }
            Err(error) => error,
        };

        if matches!(error, StoreError::Newer { .. }) {
            let problem = Problem::Newer(error.to_string());
            store.problems.record(&path, problem);
            return Err(error);
        }
        let Some(loss) = self.loss else {
            tracing::warn!(%error, "failed to load a state file");
            return Err(error);
        };

        let problem = Problem::Damaged {
            cause: error.to_string(),
            loss,
            is_essential,
        };
        store.problems.record(&path, problem);
        Err(StoreError::Lost {
            loss,
            source: Box::new(error),
        })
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
        self.try_load(store).unwrap_or_default()
    }

    /// Like [`load_if_present`](Self::load_if_present), but tells an unreadable file from a missing
    /// one. The error has been reported already.
    pub fn try_load(&self, store: &Store) -> Result<Option<T>, StoreError> {
        self.read(store, false)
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
        self.read(store, true)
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
    problems: Problems,
}

impl Store {
    /// Returns a store whose directory is created by the first save.
    pub fn at(dir: impl AsRef<Path>) -> Self {
        Self {
            dir: dir.as_ref().into(),
            saving: Arc::default(),
            problems: Problems::default(),
        }
    }

    /// Returns a store in another directory, which shares its [warnings](Self::warnings) with this
    /// one.
    #[must_use]
    pub fn beside(&self, dir: impl AsRef<Path>) -> Self {
        Self {
            problems: self.problems.clone(),
            ..Self::at(dir)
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

    /// Returns a warning for each file that could not be loaded, until it is deleted.
    pub fn warnings(&self) -> Vec<Warning> {
        self.problems.warnings()
    }

    /// Adds a file that is not a document to the [warnings](Self::warnings), if damaged content of
    /// it has been [kept aside](vacate_aside).
    pub fn report_kept_aside(&self, path: &Path, loss: Loss) {
        self.problems.record_success(path, Some(loss));
    }

    /// Checks that no later release has written any of the documents.
    ///
    /// # Errors
    /// Names the first such document, or fails if the directory cannot be read.
    pub fn check_versions(&self) -> Result<(), StoreError> {
        for path in files_in(&self.dir).map_err(io_error("list", &self.dir))? {
            // Whoever loads an unreadable document reports it.
            if path.extension().is_some_and(|last| last == "json")
                && let Ok(text) = fs::read(&path)
            {
                check_version(&path, &text)?;
            }
        }
        Ok(())
    }

    fn load<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, StoreError> {
        let path = self.path(name);
        let text = match fs::read(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(io_error("read", &path)(error)),
        };

        check_version(&path, &text)?;
        serde_json::from_slice(&text)
            .map(Some)
            .map_err(|source| StoreError::Malformed { path, source })
    }

    fn save<T: Serialize + ?Sized>(&self, name: &str, document: &T) -> Result<(), StoreError> {
        #[derive(Serialize)]
        struct Marked<'a, T: ?Sized> {
            version: u64,
            #[serde(flatten)]
            document: &'a T,
        }

        let path = self.path(name);
        let text = match format_of(name) {
            1 => serde_json::to_vec_pretty(document),
            version => serde_json::to_vec_pretty(&Marked { version, document }),
        };
        let text = text.map_err(|source| StoreError::Malformed {
            path: path.clone(),
            source,
        })?;
        run_blocking(|| self.replace(&path, &text))
    }

    fn replace(&self, path: &Path, text: &[u8]) -> Result<(), StoreError> {
        let _guard = self.saving.lock();

        if fs::read(path).ok().as_deref() != Some(text) {
            self.release(path)?;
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
        run_blocking(|| {
            self.release(&path)?;
            match fs::remove_file(&path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    Err(io_error("remove", &path)(error))
                }
                _ => Ok(()),
            }
        })
    }

    /// Makes sure that nothing that could not be loaded is lost when a file is replaced or removed.
    fn release(&self, path: &Path) -> Result<(), StoreError> {
        if let Ok(text) = fs::read(path) {
            check_version(path, &text)?;
        }
        let kept = self.problems.keep_if_damaged(path);
        kept.map_err(io_error("rename the damaged file", path))
    }

    fn create_dir(&self) -> Result<(), StoreError> {
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.dir)
            .map_err(io_error("create", &self.dir))
    }
}

/// Fails if `text` is marked with a later format than this release's for the file at `path`.
fn check_version(path: &Path, text: &[u8]) -> Result<(), StoreError> {
    #[derive(Deserialize)]
    struct Marked {
        version: u64,
    }

    let supported = format_of(&path.file_stem().unwrap_or_default().to_string_lossy());

    // Serde would also take a list of one number for the struct.
    if text.trim_ascii_start().starts_with(b"{")
        && let Ok(Marked { version }) = serde_json::from_slice(text)
        && version > supported
    {
        let path = path.to_owned();
        return Err(StoreError::Newer {
            path,
            version,
            supported,
        });
    }
    Ok(())
}

/// Lists a directory, which is empty if it does not exist.
fn files_in(dir: &Path) -> io::Result<Vec<PathBuf>> {
    match fs::read_dir(dir) {
        Ok(entries) => entries.map(|entry| Ok(entry?.path())).collect(),
        Err(_) if !dir.is_dir() => Ok(Vec::new()),
        Err(error) => Err(error),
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
