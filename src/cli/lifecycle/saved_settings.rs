//! The settings of the last `weave launch`, kept in the state directory.
//!
//! Docker discards a plugin's settings along with the plugin, and a launch can be killed between
//! any two of its steps. Launch therefore saves its settings before it changes anything (a
//! write-ahead record), and again once the plugin has them. The next launch merges the record with
//! any changes that were made to the plugin in the meantime.
//!
//! Docker changes the variables of a plugin only while it is disabled. Launch therefore *manages*
//! those that a running daemon can reload: it appends [`MARKER`] to them, and the daemon takes their
//! values from the record. `docker plugin set` overwrites the marker, and so takes a variable back.
//! The text before the marker is a fallback, for a host that has lost its record. It may be
//! outdated, so the settings that [grant trust](TRUST) do not use it.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use weave_common::store::{Document, Report, Store, StoreError};
use weave_config::{RELOADABLE, RawSettings};
use weave_docker::engine::Plugin;

use super::bundle::{self, Variables};

/// The record of the last launch. Continuing without it could drop a restriction.
pub(super) const DOCUMENT: Document<SavedSettings, Report> = Document::new("launch").holding(
    "the settings of the last launch",
    "repeat `weave launch` with all its flags",
);

/// The last word of a variable whose value is in the record. It is not valid in any setting.
const MARKER: &str = "@launch.json";

/// The managed variables that grant trust, each with the value that grants none.
const TRUST: [(&str, &str); 3] = [
    ("WEAVE_TRUSTED_SUBNETS", ""),
    ("WEAVE_PUBLISH_PORTS", ""),
    ("WEAVE_PUBLISH_ADDRESSES", "none"),
];

/// The warning for a host whose saved settings are lost.
pub(in crate::cli) const LOST: &str =
    "the settings of the last launch are lost, so this host trusts no subnet and publishes no port";

/// The remedy for [`LOST`].
pub(in crate::cli) const LOST_REMEDY: &str = "repeat `weave launch` with all its flags, and with --publish-addresses=0.0.0.0/0,::/0 unless you had restricted those";

/// The record of the last launch.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(in crate::cli) struct SavedSettings {
    /// The settings that the launch wanted. They include no password.
    variables: Variables,
    /// ID of the plugin when the record was written.
    plugin: Option<String>,
    /// The settings that the plugin had before the launch; `None` once it has `variables`.
    replacing: Option<Variables>,
}

impl SavedSettings {
    /// Creates the record of a launch that is about to change `plugin`, or to create one.
    pub(in crate::cli) fn pending(settings: &RawSettings, plugin: Option<&Plugin>) -> Self {
        Self {
            variables: settings.variables(),
            plugin: plugin.map(|plugin| plugin.id.clone()),
            replacing: Some(plugin.map(variables).unwrap_or_default()),
        }
    }

    /// Creates the record of a launch whose settings take effect when `plugin` next loads them.
    pub(super) fn applied(settings: &RawSettings, plugin: &Plugin) -> Self {
        Self {
            variables: settings.variables(),
            plugin: Some(plugin.id.clone()),
            replacing: None,
        }
    }

    /// Loads the record, which is empty if this host has never been launched.
    pub(in crate::cli) fn load(store: &Store) -> Result<Self, StoreError> {
        DOCUMENT.load(store)
    }

    pub(super) fn save(&self, store: &Store) -> Result<(), StoreError> {
        DOCUMENT.save(store, self)
    }

    /// Makes the stored record refer to `copy` instead of the plugin that it replaces exactly.
    ///
    /// Otherwise, settings that were cleared with `docker plugin set` would return.
    pub(super) fn follow_copy(
        store: &Store,
        original: &Plugin,
        copy: &Plugin,
    ) -> Result<(), StoreError> {
        let mut saved = Self::load(store)?;
        if !saved.describes(original) {
            return Ok(());
        }

        saved.plugin = Some(copy.id.clone());
        saved.save(store)
    }

    /// Returns whether the record holds no launch.
    pub(in crate::cli) fn is_empty(&self) -> bool {
        self.variables.is_empty()
    }

    /// Returns whether the last launch was interrupted before the plugin had its settings.
    pub(super) fn is_pending(&self) -> bool {
        self.replacing.is_some()
    }

    /// Returns whether the last launch finished configuring this plugin.
    pub(super) fn is_applied_to(&self, plugin: Option<&Plugin>) -> bool {
        self.replacing.is_none() && plugin.is_some_and(|plugin| self.describes(plugin))
    }

    /// Returns the effective value of a variable that Docker holds as `value`.
    pub(in crate::cli) fn resolve(&self, name: &str, value: &str) -> String {
        let Some(fallback) = fallback(name, value) else {
            return value.to_owned();
        };
        if self.is_empty() {
            let closed = TRUST.iter().find(|(own, _)| *own == name);
            return closed.map_or(fallback, |(_, value)| value).to_owned();
        }
        let value = self.variables.get(name).cloned();
        value
            .or_else(|| bundle::default_variables().remove(name))
            .unwrap_or_default()
    }

    /// Returns whether one of `variables` grants no trust only because the record is missing.
    pub(in crate::cli) fn is_lost_for(&self, variables: &Variables) -> bool {
        let is_managed = |name| {
            variables
                .get(name)
                .is_some_and(|value| fallback(name, value).is_some())
        };
        self.is_empty() && TRUST.iter().any(|(name, _)| is_managed(*name))
    }

    /// Returns the effective values of the plugin's variables.
    pub(in crate::cli) fn effective(&self, plugin: &Plugin) -> Variables {
        let mut variables = variables(plugin);
        for (name, value) in &mut variables {
            *value = self.resolve(name, value);
        }
        variables
    }

    /// Returns the settings that the next launch starts from.
    ///
    /// This is a three-way merge: changes made with `docker plugin set` since the record was
    /// written override it.
    pub(in crate::cli) fn merge(&self, plugin: Option<&Plugin>) -> RawSettings {
        let current = plugin.map(|it| self.effective(it)).unwrap_or_default();
        if self.is_applied_to(plugin) {
            return RawSettings::new(current, &[]);
        }

        // What the plugin's settings would be if nobody had changed them: those that an interrupted
        // launch was about to replace, or the defaults of a plugin that was created since.
        let base = match (&self.replacing, plugin) {
            (Some(replacing), Some(plugin)) if self.describes(plugin) => replacing.clone(),
            _ => bundle::default_variables(),
        };
        let held = plugin.map(variables).unwrap_or_default();
        let mut changed = current;
        changed.retain(|name, _| base.get(name) != held.get(name));

        let mut unchanged = self.variables.clone();
        unchanged.retain(|name, _| !changed.contains_key(name));
        RawSettings::new(changed, &[]).or(RawSettings::new(unchanged, &[]))
    }

    /// Returns whether the record was written for this plugin.
    pub(super) fn describes(&self, plugin: &Plugin) -> bool {
        self.plugin.as_ref() == Some(&plugin.id)
    }
}

/// Marks the reloadable ones among `variables` as managed.
pub(super) fn with_markers(mut variables: Variables) -> Variables {
    for name in RELOADABLE {
        let value = variables.entry(name.to_owned()).or_default();
        *value = with_marker(value);
    }
    variables
}

pub(super) fn with_marker(value: &str) -> String {
    format!("{value} {MARKER}").trim_start().to_owned()
}

/// How the variables of a running plugin can get their wanted values.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Differences {
    /// The names of those that can be reloaded, once launch has [taken them over](super::amendments).
    pub unmanaged: BTreeSet<String>,
    /// The names of those that only `docker plugin set` can change.
    pub needing_restart: BTreeSet<String>,
}

impl SavedSettings {
    /// Compares the plugin's settings with the `wanted` ones, however each is written.
    pub(super) fn differences(&self, plugin: &Plugin, wanted: &RawSettings) -> Differences {
        let held = variables(plugin);
        let mut current = bundle::default_variables();
        current.extend(RawSettings::new(self.effective(plugin), &[]).variables());

        // A flag in `EXTRA_ARGS` overrides the variable, whatever the record says.
        let extra_args = held.get_key_value("EXTRA_ARGS");
        let extra_args = extra_args.map(|(name, value)| (name.clone(), value.clone()));
        let flags = RawSettings::new(extra_args, &[]);

        let mut all = bundle::default_variables();
        all.extend(wanted.variables());
        let mut differences = Differences::default();
        for (name, value) in all {
            if current.get(&name) == Some(&value) {
                continue;
            }

            let can_reload = RELOADABLE.contains(&name.as_str()) && !flags.contains(&name);
            if can_reload && let Some(held) = held.get(&name) {
                if fallback(&name, held).is_none() {
                    differences.unmanaged.insert(name);
                }
            } else {
                differences.needing_restart.insert(name);
            }
        }
        differences
    }
}

/// Returns the fallback in the value of a managed variable, or `None` if it is not managed.
fn fallback<'a>(name: &str, value: &'a str) -> Option<&'a str> {
    if !RELOADABLE.contains(&name) {
        return None;
    }
    value.strip_suffix(MARKER).map(str::trim_end)
}

/// Returns the settings that Docker holds for the plugin.
pub(super) fn variables(plugin: &Plugin) -> Variables {
    plugin
        .settings
        .env
        .iter()
        .filter_map(|variable| variable.split_once('='))
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(line: &str) -> RawSettings {
        let arguments: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        RawSettings::new([], &arguments)
    }

    fn plugin(id: &str, line: &str) -> Plugin {
        let mut variables = bundle::default_variables();
        variables.extend(settings(line).variables());
        plugin_with(id, &variables)
    }

    fn plugin_with(id: &str, variables: &Variables) -> Plugin {
        let mut plugin = Plugin {
            id: id.to_owned(),
            ..Plugin::default()
        };
        plugin.settings.env = variables.iter().map(|(k, v)| format!("{k}={v}")).collect();
        plugin
    }

    #[test]
    fn settings_outlive_the_plugin() {
        let line = "--port=7000 --password-file=/pw --status-addr= h1";
        let saved = SavedSettings::applied(&settings(line), &plugin("a", line));
        assert_eq!(saved.merge(None), settings(line));
        assert_eq!(saved.merge(Some(&plugin("b", ""))), settings(line));
        assert_eq!(
            saved.merge(Some(&plugin("b", "--password=new h2"))),
            settings("--port=7000 --password=new --password-file=/pw --status-addr= h2")
        );
    }

    #[test]
    fn a_setting_cleared_on_the_same_plugin_stays_cleared() {
        let line = "--password-file=/pw --status-addr=";
        let saved = SavedSettings::applied(&settings(line), &plugin("a", line));
        let merged = saved.merge(Some(&plugin("a", "--status-addr=")));
        assert_eq!(merged, settings("--status-addr="));
    }

    #[test]
    fn a_managed_variable_comes_from_the_record_until_it_is_set_in_docker() {
        let mut held = with_markers(settings("--status-addr= --port=7000 h1").variables());
        let launched = settings("--status-addr= --port=7000 --trusted-subnets=10.0.0.0/8 h2");
        let plugin = plugin_with("a", &held);
        let saved = SavedSettings::applied(&settings("--status-addr= --port=7000 h1"), &plugin);
        assert_eq!(
            saved.differences(&plugin, &launched),
            Differences::default()
        );

        let saved = SavedSettings::applied(&launched, &plugin);
        assert_eq!(saved.merge(Some(&plugin)), launched);

        // Even the values that Docker had before take precedence.
        held.insert("WEAVE_TRUSTED_SUBNETS".to_owned(), String::new());
        held.insert("WEAVE_PEERS".to_owned(), "h1".to_owned());
        let plugin = plugin_with("a", &held);
        assert_eq!(
            saved.merge(Some(&plugin)),
            settings("--status-addr= --port=7000 h1")
        );
        let differences = saved.differences(&plugin, &settings("--status-addr= --port=7001 h3"));
        assert_eq!(Vec::from_iter(differences.unmanaged), ["WEAVE_PEERS"]);
        assert_eq!(Vec::from_iter(differences.needing_restart), ["WEAVE_PORT"]);
    }

    #[test]
    fn a_lost_record_restores_no_trust() {
        let withdrawn = "--status-addr= --trusted-subnets=10.0.0.0/8 --publish-ports=443 h1";
        let held = with_markers(settings(withdrawn).variables());
        let lost = SavedSettings::default();

        assert!(lost.is_lost_for(&held));
        let merged = lost.merge(Some(&plugin_with("a", &held)));
        assert_eq!(
            merged,
            settings("--status-addr= --publish-addresses=none h1")
        );
    }

    #[test]
    fn an_interrupted_launch_is_merged_with_later_changes() {
        let before = plugin("a", "--port=7000 --mtu=1400 h1");
        let wanted = settings("--port=7001 --mtu=1400 --password-file=/pw h1");
        let saved = SavedSettings::pending(&wanted, Some(&before));
        assert!(!saved.is_applied_to(Some(&before)));
        assert_eq!(saved.merge(Some(&before)), wanted);
        assert_eq!(saved.merge(None), wanted);
        assert_eq!(
            saved.merge(Some(&plugin("a", "--port=7000 h2"))),
            settings("--port=7001 --password-file=/pw h2")
        );
    }
}
