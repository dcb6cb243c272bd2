//! Finds the password of a host whose state has no `password.json`, as in f0543944 and earlier.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use weave_common::store::migration;
use weave_mesh::PasswordHistory;
use weave_mesh::password::PasswordKeys;

use super::{HostPassword, Sources};

/// The file in which `weave launch` stored the password.
const STORED_PASSWORD: &str = "/var/lib/weave/password";

/// The part of `launch.json` that names a password file.
#[derive(Default, Deserialize)]
struct Launch {
    variables: BTreeMap<String, String>,
    plugin: Option<String>,
}

/// Returns the state with which the sources yield the password that the earlier version has used.
pub(super) fn resume(sources: &Sources<'_>, history: PasswordHistory) -> HostPassword {
    let mut launch: Launch = migration::read(sources.store, "launch").unwrap_or_default();
    let named = launch.variables.remove("WEAVE_PASSWORD_FILE");
    let named = named.filter(|name| !name.is_empty());
    let file = PathBuf::from(named.as_deref().unwrap_or(STORED_PASSWORD));
    let of_launch = sources.read_file(&file).ok();

    // A plugin that was installed since the launch has lost the setting, whereas the same one has had
    // it cleared.
    let mut current = history.last.map(PasswordKeys::from);
    if current.is_none() && launch.plugin.as_deref() != sources.plugin {
        current = of_launch.as_ref().map(|offer| offer.keys.clone());
    }
    let mut state = HostPassword::resume(current, history.used, sources.plugin);

    let settings = sources.settings;
    let is_outdated = match &settings.password_file {
        Some(file) => file == Path::new(STORED_PASSWORD) && settings.password.is_some(),
        None => true,
    };
    if is_outdated && let Some(offer) = of_launch {
        state.mark_as_read(&offer);
    }
    state
}
