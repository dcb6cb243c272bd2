//! Loads settings from environment variables, `EXTRA_ARGS` and the command line.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt;

use figment::Figment;
use figment::providers::Serialized;
use serde::{Deserialize, Serialize};

use super::settings::{
    self, EXTRA_ARGS, MAY_BE_EMPTY, PASSWORD, SETTINGS, Setting, Settings, Shape,
};
use super::{Paths, argv, retired};

/// Maximum number of list entries per setting and source.
const MAX_LIST: usize = 256;

/// Maximum number of rejected settings that are reported.
const MAX_REJECTED: usize = 100;

/// Maximum displayed length of a rejected name or value, in characters.
const MAX_DISPLAY_LEN: usize = 128;

/// `WEAVE_` variables that are not settings. They configure the process itself or its clients.
const NOT_SETTINGS: [&str; 2] = [super::paths::HOST_ROOT_VARIABLE, "WEAVE_CIDR"];

/// The source of a setting's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Source {
    /// The built-in default.
    Default,
    /// An environment variable, for example from `docker plugin set`.
    Environment,
    /// The flags in `EXTRA_ARGS`.
    ExtraArgs,
    /// A command-line flag.
    CommandLine,
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Default => "default",
            Self::Environment => "environment",
            Self::ExtraArgs => EXTRA_ARGS,
            Self::CommandLine => "command line",
        })
    }
}

/// A setting that was ignored because it is invalid, unknown or obsolete.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rejected {
    /// The name of the setting, as the user wrote it.
    pub setting: String,
    /// The rejected value. `None` if there is none or it might be a password.
    pub value: Option<String>,
    /// Why the setting was rejected.
    pub reason: String,
    /// The effective value that is used instead.
    pub effective: Option<String>,
}

impl fmt::Display for Rejected {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.setting)?;
        if let Some(value) = &self.value {
            write!(f, "={value:?}")?;
        }
        write!(f, " is ignored: {}", self.reason)?;
        match &self.effective {
            Some(effective) => write!(f, "; effective value: {effective}"),
            None => Ok(()),
        }
    }
}

impl Settings {
    /// Loads the settings, and returns them together with any input that was rejected.
    ///
    /// The command line takes precedence over `EXTRA_ARGS`, which takes precedence over environment
    /// variables. Lists from all sources are concatenated.
    pub fn load(
        environment: impl IntoIterator<Item = (OsString, OsString)>,
        arguments: &[String],
        paths: &Paths,
    ) -> (Self, Vec<Rejected>) {
        let mut loader = Loader::default();
        let extra = loader.variables(environment);
        loader.flags(Source::ExtraArgs, &extra);
        loader.flags(Source::CommandLine, arguments);
        let mut settings = loader.settings();
        settings.check_default_subnet(&mut loader);
        settings.resolve_password(paths, &mut loader);
        let rejected = loader.rejected(&settings);
        (settings, rejected)
    }

    fn check_default_subnet(&mut self, loader: &mut Loader) {
        let range = self.ipalloc_range;
        let is_inside = |subnet| range.contains(subnet);
        if !self.ipalloc_default_subnet.as_ref().is_none_or(is_inside) {
            let reason = format!("expected a subnet that is part of the range {range}");
            loader.reject_value(self, "ipalloc_default_subnet", reason);
            self.ipalloc_default_subnet = None;
            self.sources.remove("ipalloc_default_subnet");
        }
    }
}

/// The valid, unparsed values from one source, by setting key.
type Layer = BTreeMap<&'static str, Vec<String>>;

/// Accumulates values and rejections while the sources are read.
#[derive(Default)]
pub(super) struct Loader {
    /// The values from all sources, in increasing order of precedence.
    merged: Figment,
    sources: BTreeMap<&'static str, Source>,
    /// Each rejection, with the setting whose effective value is reported alongside it.
    rejected: Vec<(Option<&'static Setting>, Rejected)>,
}

impl Loader {
    /// Reads environment variables, and returns the arguments in `EXTRA_ARGS`.
    fn variables(
        &mut self,
        variables: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> Vec<String> {
        let mut layer = Layer::new();
        let mut extra = Vec::new();
        for (name, value) in variables {
            let Some(name) = name.to_str() else { continue };
            let setting = settings::by_name(name);
            if setting.is_none() && name != EXTRA_ARGS {
                if has_setting_prefix(name) {
                    self.reject_unknown(name);
                }
                continue;
            }
            let Ok(value) = value.into_string() else {
                // An unreadable `EXTRA_ARGS` may have contained a password, so fail closed.
                let setting = setting.or_else(|| settings::by_key(PASSWORD));
                self.reject(setting, name, None, "must be valid UTF-8");
                continue;
            };
            match setting {
                Some(_) if value.is_empty() && name != MAY_BE_EMPTY => {}
                Some(setting) => self.read(&mut layer, setting, name, &value),
                None => {
                    let (args, open_quote) = argv::split(&value);
                    if open_quote {
                        self.reject(None, name, None, "unterminated quote");
                    }
                    extra = args;
                }
            }
        }
        self.merge(Source::Environment, &layer);
        extra
    }

    /// Reads command-line arguments.
    fn flags(&mut self, source: Source, args: &[String]) {
        let mut layer = Layer::new();
        for flag in argv::flags(args) {
            match (flag.setting, flag.value) {
                (Some(setting), Some("")) if setting.guards_mesh() => {
                    self.reject(Some(setting), &flag.name, None, "must not be empty");
                }
                (Some(setting), Some(value)) => self.read(&mut layer, setting, &flag.name, value),
                (Some(setting), None) => {
                    let reason = "a value is required";
                    self.reject(Some(setting), &flag.name, None, reason);
                }
                (None, _) => self.reject_unknown(&flag.name),
            }
        }
        self.merge(source, &layer);
    }

    /// Validates `text` as a value of `setting`, and adds it to the layer or rejects it.
    fn read(&mut self, to: &mut Layer, setting: &'static Setting, name: &str, text: &str) {
        // An invalid list entry is skipped, so there is no fallback value to report.
        let fallback = (setting.shape != Shape::List).then_some(setting);
        for entry in setting.entries(text) {
            let known = to.get(setting.key);
            if known.is_some_and(|known| known.len() == MAX_LIST) {
                let reason =
                    format!("the list is limited to {MAX_LIST} entries; the rest are skipped");
                return self.reject(None, name, Some(entry), reason);
            }
            match (setting.set)(&mut Settings::default(), entry) {
                Ok(()) => to.entry(setting.key).or_default().push(entry.to_owned()),
                Err(expected) => {
                    self.reject(fallback, name, Some(entry), format!("expected {expected}"));
                }
            }
        }
    }

    /// Adds a layer that takes precedence over all earlier layers.
    fn merge(&mut self, source: Source, layer: &Layer) {
        self.sources.extend(layer.keys().map(|key| (*key, source)));
        self.merged = std::mem::take(&mut self.merged).admerge(Serialized::defaults(layer));
    }

    /// Builds the settings from the merged layers.
    fn settings(&mut self) -> Settings {
        let texts = self.merged.extract::<BTreeMap<String, Vec<String>>>();
        let texts = texts.unwrap_or_else(|error| {
            let password = settings::by_key(PASSWORD);
            self.reject(password, "settings", None, error.to_string());
            BTreeMap::new()
        });
        let mut settings = Settings {
            sources: std::mem::take(&mut self.sources),
            ..Settings::default()
        };
        for setting in SETTINGS {
            for text in texts.get(setting.key).into_iter().flatten() {
                // The value was already validated in `read`.
                let _ = (setting.set)(&mut settings, text);
            }
        }
        settings
    }

    /// Records rejected input. `setting` is the setting whose effective value is reported with it.
    pub(super) fn reject(
        &mut self,
        setting: Option<&'static Setting>,
        name: &str,
        value: Option<&str>,
        reason: impl Into<String>,
    ) {
        let is_secret = setting.is_some_and(Setting::is_secret);
        let rejected = Rejected {
            setting: display(name),
            value: value.filter(|_| !is_secret).map(display),
            reason: reason.into(),
            effective: None,
        };
        self.rejected.push((setting, rejected));
    }

    /// Rejects a well-formed value that conflicts with other settings or is unusable on this host.
    pub(super) fn reject_value(
        &mut self,
        settings: &Settings,
        key: &str,
        reason: impl Into<String>,
    ) {
        if let Some(setting) = settings::by_key(key) {
            let value = settings.display(setting);
            self.reject(Some(setting), setting.name(), Some(&value), reason);
        }
    }

    fn reject_unknown(&mut self, name: &str) {
        if let Some((hint, _)) = retired::by_name(name) {
            let reason = format!("obsolete setting; {hint}");
            return self.reject(None, name, None, reason);
        }
        let closest = settings::closest(name);
        let suggestion = closest.and_then(|setting| {
            if name.starts_with('-') {
                setting.flag()
            } else {
                setting.variable()
            }
        });
        let hint = match suggestion {
            Some(suggestion) => format!("did you mean {suggestion}?"),
            None => "see `weave daemon --help`".to_owned(),
        };
        let password = closest.filter(|setting| setting.guards_mesh());
        let reason = format!("unknown setting; {hint}");
        self.reject(password, name, None, reason);
    }

    /// Returns whether a password was configured but is unavailable.
    pub(super) fn lost_password(&self) -> bool {
        let mut settings = self.rejected.iter().filter_map(|(setting, _)| *setting);
        settings.any(Setting::guards_mesh)
    }

    /// Returns all rejections, each with the effective value of its setting.
    fn rejected(mut self, settings: &Settings) -> Vec<Rejected> {
        // A missing password blocks all peers, so list it first, where truncation cannot drop it.
        let guards_mesh = |setting: &Option<&Setting>| setting.is_some_and(Setting::guards_mesh);
        self.rejected
            .sort_by_key(|(setting, _)| !guards_mesh(setting));
        self.rejected.truncate(MAX_REJECTED);
        let with_effective = |(setting, rejected): (Option<&'static Setting>, Rejected)| {
            let password = settings::by_key(PASSWORD).filter(|_| guards_mesh(&setting));
            let effective = password
                .or(setting)
                .map(|setting| settings.display(setting));
            Rejected {
                effective,
                ..rejected
            }
        };
        self.rejected.into_iter().map(with_effective).collect()
    }
}

/// Returns whether the name of an environment variable looks like the name of a setting.
pub(super) fn has_setting_prefix(name: &str) -> bool {
    (name.starts_with("WEAVE_") || name.starts_with("IPALLOC_")) && !NOT_SETTINGS.contains(&name)
}

fn display(text: &str) -> String {
    text.chars()
        .map(|c| if c.is_control() { '\u{fffd}' } else { c })
        .take(MAX_DISPLAY_LEN)
        .collect()
}
