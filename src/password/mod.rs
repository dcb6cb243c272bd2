//! The one password of this host, which is in its state.
//!
//! The setting `WEAVE_PASSWORD`, a password file and `weave launch` only bring new values.
//!
//! **Invariant:** the host's password is the last fit one that has arrived. A value arrives when a
//! source changes to it, or when a launch is given it. Nothing else changes the password: no source
//! that stays the same, is emptied or is deleted, and no new installation with an earlier password.
//!
//! The mesh can [rotate](weave_mesh::password) that password, and then ignores it. A rotation is
//! newer than whatever the file contains at that time, even if the host has not read that yet.

mod fitness;
mod migration;
pub(crate) mod rotation;
mod state;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};

use thiserror::Error;
use weave_common::paths::Paths;
use weave_common::store::{Document, Report, Store, StoreError};
use weave_common::warnings::{Code, Warning};
use weave_config::{PasswordFileError, Settings, read_password_file};
use weave_mesh::password::DeriveError;

pub(crate) use self::fitness::{Unfit, check_new};
pub(crate) use self::state::{HostPassword, Offer};
use crate::subsystems::Subsystems;

/// The password. Without it, a stale setting would count as new.
pub(crate) const DOCUMENT: Document<HostPassword, Report> = Document::new("password").holding(
    "its password",
    "launch this host with the WEAVE_PASSWORD that `weave password` prints on another",
);

/// The reason why a source has not changed the password.
#[derive(Debug, Error)]
pub(crate) enum Refusal {
    #[error("the password in {} is refused, because {reason}", source_name(file.as_deref()))]
    Unfit {
        file: Option<PathBuf>,
        reason: Unfit,
    },
    #[error("the password file {} is unusable: {source}", file.display())]
    File {
        file: PathBuf,
        source: PasswordFileError,
    },
    #[error("the settings may have held a password, but {0}")]
    Garbled(String),
    #[error("cannot derive a key from the password: {0}")]
    Derivation(DeriveError),
    #[error(transparent)]
    State(StoreError),
}

/// Where a password can come from.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Sources<'a> {
    pub(crate) settings: &'a Settings,
    /// The ID of the plugin that has those settings, if any.
    pub(crate) plugin: Option<&'a str>,
    pub(crate) store: &'a Store,
    pub(crate) paths: &'a Paths,
}

/// The host's password once the sources have been read. It has yet to be [applied](Self::apply).
#[derive(Debug)]
pub(crate) struct Import {
    pub(crate) state: HostPassword,
    pub(crate) refusal: Option<Refusal>,
    /// Whether no daemon has run under this installation yet.
    pub(crate) is_first_start: bool,
}

impl<'a> Sources<'a> {
    /// Returns the sources of a running daemon that has these `settings`.
    pub(crate) fn of_daemon(daemon: &'a Subsystems, settings: &'a Settings) -> Self {
        Self {
            settings,
            plugin: daemon.plugin.as_deref(),
            store: &daemon.store,
            paths: &daemon.paths,
        }
    }

    /// Reads the state and the sources, and changes neither. Blocks the thread.
    pub(crate) fn import(&self) -> Import {
        let mut is_new_host = false;
        let mut state = match DOCUMENT.load_if_present(self.store) {
            Ok(Some(state)) => state,
            Ok(None) => {
                let history = weave_mesh::password_history(self.store);
                is_new_host = history.is_none();
                migration::resume(self, history.unwrap_or_default())
            }
            Err(error) => return self.without_state(error),
        };
        let is_first_start = is_new_host || state.is_other_installation(self.plugin);

        let mut refusal = self.settings.lost_password.clone().map(Refusal::Garbled);
        let mut offers = Vec::new();
        for offer in self.read() {
            match offer {
                Ok(offer) => offers.push(offer),
                Err(Refusal::File { file, source })
                    if source.is_absence() && state.has_read(&file) => {}
                Err(error) => refusal = refusal.or(Some(error)),
            }
        }

        if let Some((offer, reason)) = state.import(&offers, self.plugin) {
            let file = offer.file.clone();
            refusal = refusal.or(Some(Refusal::Unfit { file, reason }));
        }
        Import {
            state,
            refusal,
            is_first_start,
        }
    }

    /// Keeps the present content of the file from ever replacing the password. Blocks the thread.
    fn skip_file(&self) -> Result<(), StoreError> {
        let file = self.settings.password_file.as_deref();
        let Some(Ok(offer)) = file.map(|file| self.read_file(file)) else {
            return Ok(());
        };
        if let Some(mut state) = DOCUMENT.load_if_present(self.store)?
            && state.mark_as_read(&offer)
        {
            DOCUMENT.save(self.store, &state)?;
        }
        Ok(())
    }

    /// Returns the passwords of the setting and of the file, in that order. Blocks the thread.
    pub(crate) fn read(&self) -> Vec<Result<Offer, Refusal>> {
        let mut offers = Vec::new();
        if let Some(password) = &self.settings.password {
            offers.push(Offer::new(password, None).map_err(Refusal::Derivation));
        }
        if let Some(file) = &self.settings.password_file {
            offers.push(self.read_file(file));
        }
        offers
    }

    fn read_file(&self, file: &Path) -> Result<Offer, Refusal> {
        let text = read_password_file(file, self.paths).map_err(|source| Refusal::File {
            file: file.to_owned(),
            source,
        })?;
        Offer::new(&text, Some(file)).map_err(Refusal::Derivation)
    }

    /// Continues with the password of the last session, since no source is known to be newer.
    fn without_state(&self, error: StoreError) -> Import {
        let history = weave_mesh::password_history(self.store).unwrap_or_default();
        Import {
            state: HostPassword::resume(history.last.map(Into::into), history.used, self.plugin),
            refusal: Some(Refusal::State(error)),
            is_first_start: false,
        }
    }
}

impl Import {
    /// Stores the password, and makes `settings` show whether there is one.
    pub(crate) fn apply(&self, settings: &mut Settings, store: &Store) {
        settings.password = self.state.current().map(|keys| keys.normalised.token());

        // A damaged file is left for the operator. If saving fails, the sources still have the news.
        if !matches!(self.refusal, Some(Refusal::State(_)))
            && let Err(error) = DOCUMENT.save(store, &self.state)
        {
            tracing::warn!(%error, "failed to store the password; retrying at the next start");
        }
    }

    /// Returns the outage for a password that was refused. The store reports its own damage.
    pub(crate) fn outage(&self) -> Option<Warning> {
        let refusal = self.refusal.as_ref()?;
        let remedy = match refusal {
            Refusal::State(_) => return None,
            Refusal::File { .. } => {
                "repair the file or empty WEAVE_PASSWORD_FILE, and restart the daemon"
            }
            Refusal::Garbled(_) => "correct that setting",
            Refusal::Derivation(_) => "check the free memory, and restart the daemon",
            Refusal::Unfit { .. } => {
                "empty that setting, or use the key that `weave password` prints on a host of the \
                 mesh; for a new mesh, generate one with `openssl rand -hex 16`"
            }
        };

        let message = format!("{refusal}; this host admits no other hosts than before");
        Some(Warning::new(Code::PASSWORD_REFUSED, message, remedy).outage())
    }
}

fn source_name(file: Option<&Path>) -> String {
    file.map_or("WEAVE_PASSWORD".to_owned(), |file| {
        file.display().to_string()
    })
}
