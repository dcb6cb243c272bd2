//! Keeps the state files that could not be loaded, and reports what was lost with them.
//!
//! A damaged file stays in place until something is about to replace it, and is then renamed to
//! `NAME.damaged`. The status reports it, also after a restart, until the operator deletes it.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use parking_lot::Mutex;

use crate::warnings::{Code, Warning};

/// What a host is without if a state file cannot be loaded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Loss {
    /// The content in the operator's terms, such as "the names of `weave dns-add`".
    pub what: &'static str,
    /// How to make up for it.
    pub remedy: &'static str,
}

/// Why a file was not loaded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Problem {
    /// A later version has written the file. Holds the description.
    Newer(String),
    /// The file is still in place.
    Damaged {
        cause: String,
        loss: Loss,
        is_essential: bool,
    },
    /// The file has been renamed.
    KeptAside(Loss),
}

/// The files that were not loaded, by their original paths. Clones share the same set.
#[derive(Debug, Clone, Default)]
pub(super) struct Problems(Arc<Mutex<BTreeMap<PathBuf, Problem>>>);

impl Problems {
    /// Records a problem, and logs it if it is new.
    pub(super) fn record(&self, path: &Path, problem: Problem) {
        let warning = problem.warning(path);
        let previous = self.0.lock().insert(path.to_owned(), problem.clone());
        if previous != Some(problem) {
            tracing::warn!("{warning}");
        }
    }

    /// Records that a file was loaded or is missing. A damaged predecessor may still be there.
    pub(super) fn record_success(&self, path: &Path, loss: Option<Loss>) {
        match loss {
            Some(loss) if aside(path).exists() => self.record(path, Problem::KeptAside(loss)),
            _ => _ = self.0.lock().remove(path),
        }
    }

    /// Moves a file out of the way if it is known to be damaged.
    pub(super) fn keep_if_damaged(&self, path: &Path) -> io::Result<()> {
        let Some(Problem::Damaged { loss, .. }) = self.0.lock().get(path).cloned() else {
            return Ok(());
        };

        if path.exists() {
            fs::rename(path, vacate_aside(path)?)?;
        }
        self.record_success(path, Some(loss));
        Ok(())
    }

    /// Returns a warning for each problem whose file still exists.
    pub(super) fn warnings(&self) -> Vec<Warning> {
        let problems = self.0.lock().clone();

        let mut warnings = Vec::new();
        for (path, problem) in &problems {
            if problem.file(path).exists() {
                warnings.push(problem.warning(path));
            }
        }
        warnings
    }
}

impl Problem {
    /// Returns where the content of the file `path` is now.
    fn file(&self, path: &Path) -> PathBuf {
        match self {
            Self::Newer(_) | Self::Damaged { .. } => path.to_owned(),
            Self::KeptAside(_) => aside(path),
        }
    }

    fn warning(&self, path: &Path) -> Warning {
        let file = self.file(path);
        let file = file.display();

        let warning = match self {
            Self::Newer(description) => {
                Warning::new(Code::STATE_UNREADABLE, description, "").outage()
            }
            Self::Damaged {
                cause,
                loss,
                is_essential,
            } => {
                let message = format!("{cause}, so this host is without {}", loss.what);
                let remedy = format!(
                    "run `weave stop`, restore the file and run `weave launch`, or delete it and {}",
                    loss.remedy
                );
                Warning::new(Code::STATE_UNREADABLE, message, remedy).outage_if(*is_essential)
            }
            Self::KeptAside(loss) => {
                let message = format!(
                    "this host has lost {}, and has kept the damaged file as {file}",
                    loss.what
                );
                let remedy = format!("{}; then delete that file", loss.remedy);
                Warning::new(Code::STATE_UNREADABLE, message, remedy)
            }
        };
        warning.about(path.file_name().unwrap_or_default().display())
    }
}

/// Returns the path at which the latest damaged content of a file is kept.
fn aside(path: &Path) -> PathBuf {
    path.with_added_extension("damaged")
}

/// Returns the path at which to keep the damaged content of a file, and makes sure that it is free.
///
/// # Errors
/// Fails if an earlier file of that name cannot be renamed.
pub fn vacate_aside(path: &Path) -> io::Result<PathBuf> {
    let aside = aside(path);
    if let Ok(earlier) = aside.symlink_metadata() {
        // The inode's number makes the name unique.
        let name = aside.with_added_extension(earlier.ino().to_string());
        fs::rename(&aside, name)?;
    }
    Ok(aside)
}
