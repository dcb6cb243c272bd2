//! Reads the settings from variables, `EXTRA_ARGS` and a command line.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt;

use figment::Figment;
use figment::providers::Serialized;
use serde::{Deserialize, Serialize};

use super::settings::{
    self, EXTRA_ARGS, MAY_BE_EMPTY, PASSWORD, SETTINGS, Setting, Settings, Shape,
};
use super::{Paths, retired, words};

/// How many entries of a list one source can have.
const MAX_LIST: usize = 256;

/// The largest number of rejected settings that status lists.
const MAX_REJECTED: usize = 100;

/// Longest name or value shown of a rejected setting, in characters.
const MAX_SHOWN: usize = 128;

/// Variables with our prefix that are for the process itself, or for clients beside it.
const NOT_SETTINGS: [&str; 2] = [super::paths::HOST_ROOT_VARIABLE, "WEAVE_CIDR"];

/// The source of a setting's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Source {
    /// The value is the default.
    Default,
    /// A variable: what `docker plugin set` sets.
    Environment,
    /// The flags in `EXTRA_ARGS`.
    ExtraArgs,
    /// The value is from the command line.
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

/// A setting that is not obeyed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rejected {
    /// The name of the setting, as the user wrote it.
    pub setting: String,
    /// What it was set to; `None` where that could be a password.
    pub value: Option<String>,
    /// What is wrong with it, or what would be right.
    pub reason: String,
    /// The value that is used in place of the rejected one.
    pub kept: Option<String>,
}

impl fmt::Display for Rejected {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.setting)?;
        if let Some(value) = &self.value {
            write!(f, "={value:?}")?;
        }
        write!(f, " is not obeyed: {}", self.reason)?;
        match &self.kept {
            Some(kept) => write!(f, "; in force is: {kept}"),
            None => Ok(()),
        }
    }
}

impl Settings {
    /// Understands the environment and the words of a command line. Flags in `EXTRA_ARGS` win
    /// over variables, those of the command line over both; lists are joined.
    pub fn load(
        environment: impl IntoIterator<Item = (OsString, OsString)>,
        arguments: &[String],
        paths: &Paths,
    ) -> (Self, Vec<Rejected>) {
        let mut loading = Loading::default();
        let extra = loading.variables(environment);
        loading.flags(Source::ExtraArgs, &extra);
        loading.flags(Source::CommandLine, arguments);
        let mut settings = loading.settings();
        settings.check_default_subnet(&mut loading);
        settings.resolve_password(paths, &mut loading);
        let rejected = loading.rejected(&settings);
        (settings, rejected)
    }

    fn check_default_subnet(&mut self, loading: &mut Loading) {
        let range = self.ipalloc_range;
        let is_inside = |subnet| range.contains(subnet);
        if !self.ipalloc_default_subnet.as_ref().is_none_or(is_inside) {
            let reason = format!("expected a part of the range {range}");
            loading.refuse(self, "ipalloc_default_subnet", reason);
            self.ipalloc_default_subnet = None;
            self.sources.remove("ipalloc_default_subnet");
        }
    }
}

/// The texts of one source that are values of settings, by the settings' keys.
type Layer = BTreeMap<&'static str, Vec<String>>;

/// What was read until now.
#[derive(Default)]
pub(super) struct Loading {
    /// The texts of all sources in the order of their rank.
    merged: Figment,
    sources: BTreeMap<&'static str, Source>,
    /// What is not obeyed, with the setting whose value is kept in its place.
    rejected: Vec<(Option<&'static Setting>, Rejected)>,
}

impl Loading {
    /// Reads variables; returns the words of `EXTRA_ARGS`.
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
                // Flags that cannot be read may have named a password.
                let setting = setting.or_else(|| settings::by_key(PASSWORD));
                self.reject(setting, name, None, "it is not UTF-8 text");
                continue;
            };
            match setting {
                Some(_) if value.is_empty() && name != MAY_BE_EMPTY => {}
                Some(setting) => self.read(&mut layer, setting, name, &value),
                None => {
                    let (words, open_quote) = words::split(&value);
                    if open_quote {
                        self.reject(None, name, None, "a quote in it is never closed");
                    }
                    extra = words;
                }
            }
        }
        self.merge(Source::Environment, &layer);
        extra
    }

    /// Reads the words of a command line.
    fn flags(&mut self, source: Source, words: &[String]) {
        let mut layer = Layer::new();
        for flag in words::flags(words) {
            match (flag.setting, flag.value) {
                (Some(setting), Some("")) if setting.protects() => {
                    self.reject(Some(setting), &flag.name, None, "it is empty");
                }
                (Some(setting), Some(value)) => self.read(&mut layer, setting, &flag.name, value),
                (Some(setting), None) => {
                    let reason = "a value is missing after it";
                    self.reject(Some(setting), &flag.name, None, reason);
                }
                (None, _) => self.reject_unknown(&flag.name),
            }
        }
        self.merge(source, &layer);
    }

    /// Takes over a text that a source has for a setting, if that can be its value.
    fn read(&mut self, to: &mut Layer, setting: &'static Setting, name: &str, text: &str) {
        // Of a list, the other entries are kept.
        let kept = (setting.shape != Shape::List).then_some(setting);
        for entry in setting.entries(text) {
            let known = to.get(setting.key);
            if known.is_some_and(|known| known.len() == MAX_LIST) {
                let reason = format!(
                    "at most {MAX_LIST} entries are taken; this one and those after it are not"
                );
                return self.reject(None, name, Some(entry), reason);
            }
            match (setting.set)(&mut Settings::default(), entry) {
                Ok(()) => to.entry(setting.key).or_default().push(entry.to_owned()),
                Err(expected) => {
                    self.reject(kept, name, Some(entry), format!("expected {expected}"));
                }
            }
        }
    }

    /// Adds what a source says, which wins over what was added before.
    fn merge(&mut self, source: Source, layer: &Layer) {
        self.sources.extend(layer.keys().map(|key| (*key, source)));
        self.merged = std::mem::take(&mut self.merged).admerge(Serialized::defaults(layer));
    }

    /// The settings that all sources make together.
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
                // Each was accepted when it was read.
                let _ = (setting.set)(&mut settings, text);
            }
        }
        settings
    }

    /// Takes note of something that is not obeyed; `setting` is the one whose value is kept instead.
    pub(super) fn reject(
        &mut self,
        setting: Option<&'static Setting>,
        name: &str,
        value: Option<&str>,
        reason: impl Into<String>,
    ) {
        let is_secret = setting.is_some_and(Setting::is_secret);
        let rejected = Rejected {
            setting: shown(name),
            value: value.filter(|_| !is_secret).map(shown),
            reason: reason.into(),
            kept: None,
        };
        self.rejected.push((setting, rejected));
    }

    /// Takes note of a value that does not fit the other settings, or this host.
    pub(super) fn refuse(&mut self, settings: &Settings, key: &str, reason: impl Into<String>) {
        if let Some(setting) = settings::by_key(key) {
            let value = settings.shown(setting);
            self.reject(Some(setting), setting.name(), Some(&value), reason);
        }
    }

    fn reject_unknown(&mut self, name: &str) {
        if let Some((instead, _)) = retired::by_name(name) {
            let reason = format!("it has no meaning here: {instead}");
            return self.reject(None, name, None, reason);
        }
        let near = settings::near(name);
        let meant = near.and_then(|setting| match name.starts_with('-') {
            true => setting.flag(),
            false => setting.variable(),
        });
        let hint = match meant {
            Some(meant) => format!("did you mean {meant}?"),
            None => "`weave daemon --help` lists all".to_owned(),
        };
        let password = near.filter(|setting| setting.protects());
        let reason = format!("there is no such setting; {hint}");
        self.reject(password, name, None, reason);
    }

    /// Whether a password was wanted and is not known.
    pub(super) fn lost_password(&self) -> bool {
        let mut settings = self.rejected.iter().filter_map(|(setting, _)| *setting);
        settings.any(Setting::protects)
    }

    /// All that is not obeyed, with what is kept instead.
    fn rejected(mut self, settings: &Settings) -> Vec<Rejected> {
        // Without the password nobody connects, so this comes first and is never cut off the list.
        let protects = |setting: &Option<&Setting>| setting.is_some_and(Setting::protects);
        self.rejected.sort_by_key(|(setting, _)| !protects(setting));
        self.rejected.truncate(MAX_REJECTED);
        let kept = |(setting, rejected): (Option<&'static Setting>, Rejected)| {
            let password = settings::by_key(PASSWORD).filter(|_| protects(&setting));
            let kept = password.or(setting).map(|setting| settings.shown(setting));
            Rejected { kept, ..rejected }
        };
        self.rejected.into_iter().map(kept).collect()
    }
}

/// Returns whether the name of an environment variable looks like the name of a setting.
pub(super) fn has_setting_prefix(name: &str) -> bool {
    (name.starts_with("WEAVE_") || name.starts_with("IPALLOC_")) && !NOT_SETTINGS.contains(&name)
}

fn shown(text: &str) -> String {
    text.chars()
        .map(|c| if c.is_control() { '\u{fffd}' } else { c })
        .take(MAX_SHOWN)
        .collect()
}
