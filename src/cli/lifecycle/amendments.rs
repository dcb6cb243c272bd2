//! What Docker would record about the plugin, if it could change one that is enabled.
//!
//! A variable that `docker plugin install` or `set` has written has no [marker](super::saved_settings),
//! and giving it one takes a restart. Launch therefore notes the value that Docker holds, and the
//! variable counts as marked for as long as Docker holds that value.
//!
//! # Invariant
//!
//! The later of `weave launch` and `docker plugin set` wins, or the status says that it may not have.
//! Docker does not record which variables a `set` has named, so one that writes the value that Docker
//! holds can only be inferred.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use weave_common::store::{Discard, Document, Store, StoreError};
use weave_docker::engine::{Engine, Plugin};

use super::bundle::{self, Variables};
use super::saved_settings;

pub(super) const DOCUMENT: Document<Amendments, Discard> = Document::new("plugin").holding(
    "its record of which settings `weave launch` has changed without a restart",
    "repeat `weave launch` with all its flags",
);

/// How long Docker may take to list its past events. It is waiting for the plugin meanwhile.
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);

/// The changes that Docker does not know of.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(in crate::cli) struct Amendments {
    /// The ID of the plugin whose variables launch has taken over.
    plugin: String,
    /// The values that Docker holds for the variables that launch has taken over.
    overridden: Variables,
    /// How the daemon has last started.
    last_start: Start,
    /// Whether `docker plugin set` has run since the last launch.
    has_seen_set: bool,
    /// The overridden variables that such a `set` may have been meant to restore.
    doubted: BTreeSet<String>,
    /// The plugin's reference according to Docker, and the one that `weave upgrade` has used since.
    source: Option<(String, String)>,
}

/// The identity of a daemon's executable, and a digest of its variables, which may include a password.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Start {
    program: String,
    variables: String,
}

impl Amendments {
    pub(in crate::cli) fn load(store: &Store) -> Self {
        DOCUMENT.load(store)
    }

    /// Takes over the variables with these `names`. Those of `plugin` must have been
    /// [marked](Self::mark).
    pub(super) fn take_over<'a>(
        store: &Store,
        plugin: &Plugin,
        names: impl Iterator<Item = &'a String>,
    ) -> Result<(), StoreError> {
        let before = Self::load(store);
        let mut after = before.clone();
        if after.plugin != plugin.id {
            after.overridden.clear();
        }
        after.has_seen_set = false;
        after.doubted.clear();

        let held = saved_settings::variables(plugin);
        for name in names {
            after.plugin.clone_from(&plugin.id);
            let value = held.get(name).cloned().unwrap_or_default();
            after.overridden.insert(name.clone(), value);
        }
        after.save_if_changed(store, &before)
    }

    /// Returns the value of a variable that Docker holds as `value`, with a marker if launch has taken
    /// it over.
    pub(in crate::cli) fn marked(&self, plugin: &str, name: &str, value: &str) -> String {
        let overridden = self.overridden.get(name);
        if self.plugin == plugin && overridden.is_some_and(|held| held == value) {
            return saved_settings::with_marker(value);
        }
        value.to_owned()
    }

    /// Adds the markers to the variables of a plugin that Docker has listed.
    pub(super) fn mark(&self, plugin: &mut Plugin) {
        for variable in &mut plugin.settings.env {
            if let Some((name, value)) = variable.split_once('=') {
                *variable = format!("{name}={}", self.marked(&plugin.id, name, value));
            }
        }
    }

    /// Returns the reference from which the plugin was last installed or upgraded, if any.
    pub(super) fn source<'a>(&'a self, plugin: &'a Plugin) -> Option<&'a str> {
        let of_docker = plugin.plugin_reference.as_str();
        match &self.source {
            // A plugin that has been recreated has no reference.
            Some((replaced, own)) if of_docker.is_empty() || of_docker == replaced => Some(own),
            _ => Some(of_docker).filter(|reference| !reference.is_empty()),
        }
    }

    /// Notes that `plugin` has been upgraded from `reference`.
    pub(super) fn set_source(
        store: &Store,
        plugin: &Plugin,
        reference: &str,
    ) -> Result<(), StoreError> {
        let before = Self::load(store);
        let after = Self {
            source: Some((plugin.plugin_reference.clone(), reference.to_owned())),
            ..before.clone()
        };
        after.save_if_changed(store, &before)
    }

    /// Gives back the variables that `docker plugin set` has written. The daemon calls this before it
    /// loads its settings, with the variables that Docker `held` when it started the plugin.
    pub(in crate::cli) fn settle(
        store: &Store,
        plugin: &str,
        held: &Variables,
        was_set: impl FnOnce() -> bool,
    ) -> Result<(), StoreError> {
        let before = Self::load(store);
        if before.plugin != plugin || before.overridden.is_empty() {
            return Ok(());
        }

        let mut after = before.clone();
        after.last_start = Start::now(held);
        let is_held = |name: &String, value: &mut String| held.get(name) == Some(value);
        after.overridden.retain(is_held);

        // `docker plugin upgrade` saves the plugin too.
        if after.last_start.program == before.last_start.program && was_set() {
            after.handle_set(after.last_start == before.last_start);
        }

        let overridden = &after.overridden;
        after.doubted.retain(|name| overridden.contains_key(name));
        after.save_if_changed(store, &before)
    }

    /// Returns the variables that a `set` may have been meant to restore, with Docker's values.
    pub(in crate::cli) fn doubted(&self) -> impl Iterator<Item = (&String, &String)> {
        let overridden = self.overridden.iter();
        overridden.filter(|(name, _)| self.doubted.contains(*name))
    }

    /// Handles a `set` that has left the overridden variables as they were, and perhaps all others.
    fn handle_set(&mut self, has_changed_nothing: bool) {
        // Users type the values that they have typed before, and rarely a default.
        let defaults = bundle::default_variables();
        let mut typed = BTreeSet::new();
        for (name, value) in &self.overridden {
            if defaults.get(name) != Some(value) {
                typed.insert(name.clone());
            }
        }

        // Unless it repeats an earlier one, a `set` without any effect was meant to undo the launch.
        if !has_changed_nothing || self.has_seen_set {
            self.doubted.extend(typed);
        } else if typed.is_empty() {
            self.doubted.extend(self.overridden.keys().cloned());
        } else {
            self.overridden.retain(|name, _| !typed.contains(name));
        }
        self.has_seen_set = true;
    }

    fn save_if_changed(&self, store: &Store, before: &Self) -> Result<(), StoreError> {
        if self == before {
            return Ok(());
        }
        DOCUMENT.save(store, self)
    }
}

impl Start {
    fn now(variables: &Variables) -> Self {
        let program = fs::metadata("/proc/self/exe").ok();
        let program = program.map(|file| (file.ino(), file.ctime(), file.ctime_nsec()));
        let digest = Sha256::digest(format!("{variables:?}"));
        Self {
            program: format!("{program:?}"),
            variables: digest.iter().map(|byte| format!("{byte:02x}")).collect(),
        }
    }
}

/// Returns whether Docker has saved the plugin in `directory` after it was last disabled.
///
/// No event announces a `set`. However, Docker saves a plugin before it reports it as disabled, and
/// next when it has been enabled, which needs the daemon's socket (moby, `plugin/manager_linux.go`).
pub(in crate::cli) async fn is_saved_since_disabled(
    engine: Engine,
    plugin: &str,
    directory: &Path,
) -> Option<bool> {
    let path = directory.join("config.json");
    let stored: Plugin = serde_json::from_slice::<StoredPlugin>(&fs::read(&path).ok()?)
        .ok()?
        .plugin;

    // Docker restarts an enabled plugin by itself, and may not respond until that has worked.
    if stored.enabled {
        return Some(false);
    }

    let saved: SystemTime = fs::metadata(&path).ok()?.modified().ok()?;
    let engine = engine.with_timeout(QUERY_TIMEOUT);
    let disabled = engine.last_disabled(plugin).await.ok()??;
    Some(saved > disabled)
}

/// The file in which Docker keeps a plugin.
#[derive(Deserialize)]
struct StoredPlugin {
    plugin: Plugin,
}

#[cfg(test)]
mod tests {
    use super::*;

    const PORTS: &str = "WEAVE_PUBLISH_PORTS";

    fn held(ports: &str, level: &str) -> Variables {
        let pairs = [(PORTS, ports), ("LOG_LEVEL", level)];
        Variables::from(pairs.map(|(name, value)| (name.to_owned(), value.to_owned())))
    }

    /// Starts the daemon with each of `starts`, after a launch has taken over the ports that Docker
    /// holds as `original`. Returns whether the launch's value is then in effect, and whether it is
    /// doubted.
    fn outcome(original: &str, starts: &[(&str, &str, bool)]) -> (bool, bool) {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::at(dir.path());
        let mut plugin = Plugin {
            id: "a".to_owned(),
            ..Plugin::default()
        };
        plugin.settings.env = vec![format!("{PORTS}={original}")];
        Amendments::take_over(&store, &plugin, [PORTS.to_owned()].iter()).unwrap();
        Amendments::settle(&store, "a", &held(original, ""), || false).unwrap();

        let mut last = original;
        for &(ports, level, was_set) in starts {
            Amendments::settle(&store, "a", &held(ports, level), || was_set).unwrap();
            last = ports;
        }
        let amendments = Amendments::load(&store);
        assert_eq!(amendments.marked("b", PORTS, last), last);
        let is_kept = amendments.marked("a", PORTS, last) != last;
        (is_kept, amendments.doubted().count() > 0)
    }

    #[test]
    fn the_later_of_a_launch_and_a_set_wins_or_the_status_says_so() {
        let (kept, doubted, restored) = ((true, false), (true, true), (false, false));
        let other = ("80", "debug", true);

        assert_eq!(outcome("80", &[]), kept);
        assert_eq!(outcome("80", &[("80", "", false)]), kept);
        assert_eq!(outcome("", &[("", "debug", true); 2]), kept);

        assert_eq!(outcome("80", &[("443", "", true)]), restored);
        assert_eq!(outcome("80", &[("80", "", true)]), restored);
        assert_eq!(outcome("80", &[other, ("443", "", true), other]), restored);

        assert_eq!(outcome("80", &[other]), doubted);
        assert_eq!(outcome("80", &[other, other]), doubted);
        assert_eq!(outcome("", &[("", "", true)]), doubted);
    }

    #[test]
    fn an_upgrade_uses_the_latest_reference() {
        let amendments = Amendments {
            source: Some(("installed".to_owned(), "upgraded".to_owned())),
            ..Amendments::default()
        };
        for (of_docker, expected) in [
            ("installed", "upgraded"),
            ("", "upgraded"),
            ("upgraded-by-docker", "upgraded-by-docker"),
        ] {
            let plugin = Plugin {
                plugin_reference: of_docker.to_owned(),
                ..Plugin::default()
            };
            assert_eq!(amendments.source(&plugin), Some(expected));
        }
        assert_eq!(Amendments::default().source(&Plugin::default()), None);
    }
}
