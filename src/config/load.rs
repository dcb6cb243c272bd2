//! Loads settings from environment variables, `EXTRA_ARGS` and the command line.

use std::ffi::OsString;
use std::fmt;

use figment::Figment;
use serde::{Deserialize, Serialize};

use super::layer::{self, Layer};
use super::settings::{
    self, EXTRA_ARGS, MAY_BE_EMPTY, PASSWORD, PASSWORD_FILE, PASSWORD_OLD, Setting, Settings, Shape,
};
use super::{PasswordState, Paths, Source, argv, password, retired};
use crate::common::types::Secret;

/// Maximum number of list entries per setting and source.
const MAX_LIST: usize = 256;

/// Maximum number of rejected settings that are reported.
const MAX_REJECTED: usize = 100;

/// Maximum displayed length of a rejected name or value, in characters.
const MAX_DISPLAY_LEN: usize = 128;

/// `WEAVE_` variables that are not settings. They configure the process itself or its clients.
const NOT_SETTINGS: [&str; 2] = [super::paths::HOST_ROOT_VARIABLE, "WEAVE_CIDR"];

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
        let (variables, extra) = loader.variables(environment);
        let mut figment = Figment::from(Layer::defaults())
            .admerge(variables)
            .admerge(loader.flags(Source::ExtraArgs, &extra))
            .admerge(loader.flags(Source::CommandLine, arguments));
        // These two layers depend on the merged values of the others.
        let given = loader.extract(&figment);
        figment = figment
            .merge(loader.subnet_fallback(&given))
            .merge(loader.password_file(&given, paths));
        let mut settings = loader.extract(&figment);
        settings.sources = layer::sources(&figment);
        settings.password_state = if loader.lost_password() {
            settings.password = Some(password::random());
            PasswordState::Lost
        } else if settings.sources.get(PASSWORD) == Some(&Source::File) {
            PasswordState::FromFile
        } else if settings.password.is_some() {
            PasswordState::Set
        } else {
            PasswordState::NotSet
        };
        let rejected = loader.rejected(&settings);
        (settings, rejected)
    }
}

/// Turns each source into a layer of valid values, and collects the rejections.
#[derive(Default)]
struct Loader {
    /// Each rejection, with the setting whose effective value is reported alongside it.
    rejected: Vec<(Option<&'static Setting>, Rejected)>,
}

impl Loader {
    /// Reads environment variables, and also returns the arguments in `EXTRA_ARGS`.
    fn variables(
        &mut self,
        variables: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> (Layer, Vec<String>) {
        let mut layer = Layer::new(Source::Environment);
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
                None => extra = self.split_extra_args(&value),
            }
        }
        (layer, extra)
    }

    fn split_extra_args(&mut self, text: &str) -> Vec<String> {
        argv::split(text).unwrap_or_else(|error| {
            // The arguments may have set a password or the listen address, so fail closed.
            let password = settings::by_key(PASSWORD);
            self.reject(password, EXTRA_ARGS, None, error.to_string());
            Vec::new()
        })
    }

    /// Reads command-line arguments.
    fn flags(&mut self, source: Source, args: &[String]) -> Layer {
        let mut layer = Layer::new(source);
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
        layer
    }

    /// Validates `text` as a value of `setting`, and adds it to the layer or rejects it.
    fn read(&mut self, to: &mut Layer, setting: &'static Setting, name: &str, text: &str) {
        // An invalid list entry is skipped, so there is no fallback value to report.
        let fallback = (setting.shape != Shape::List).then_some(setting);
        for entry in setting.entries(text) {
            if to.entries(setting) == MAX_LIST {
                let reason =
                    format!("the list is limited to {MAX_LIST} entries; the rest are skipped");
                return self.reject(None, name, Some(entry), reason);
            }
            if let Err(expected) = to.add(setting, entry) {
                self.reject(fallback, name, Some(entry), format!("expected {expected}"));
            }
        }
    }

    /// Returns a layer that resets the default subnet if it is outside the allocation range.
    fn subnet_fallback(&mut self, given: &Settings) -> Layer {
        const KEY: &str = "ipalloc_default_subnet";
        let layer = Layer::new(Source::Default);
        let range = given.ipalloc_range;
        if given
            .ipalloc_default_subnet
            .is_none_or(|subnet| range.contains(&subnet))
        {
            return layer;
        }
        let reason = format!("expected a subnet that is part of the range {range}");
        self.reject_value(given, KEY, reason);
        layer.with(KEY, None)
    }

    /// Reads the password file, if any. It replaces both the password and the previous password.
    fn password_file(&mut self, given: &Settings, paths: &Paths) -> Layer {
        let layer = Layer::new(Source::File);
        match given
            .password_file
            .as_ref()
            .map(|file| password::read(file, paths))
        {
            None => layer,
            Some(Ok((password, old))) => layer
                .with(PASSWORD, Some(password.reveal()))
                .with(PASSWORD_OLD, old.as_ref().map(Secret::reveal)),
            Some(Err(reason)) => {
                self.reject_value(given, PASSWORD_FILE, reason);
                layer
            }
        }
    }

    /// Extracts the settings. The layers hold only valid values, so a failure is a bug; the
    /// password then fails closed.
    fn extract(&mut self, figment: &Figment) -> Settings {
        figment.extract().unwrap_or_else(|error| {
            self.reject(
                settings::by_key(PASSWORD),
                "settings",
                None,
                error.to_string(),
            );
            Settings::default()
        })
    }

    /// Records rejected input. `setting` is the setting whose effective value is reported with it.
    fn reject(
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
    fn reject_value(&mut self, settings: &Settings, key: &str, reason: impl Into<String>) {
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
    fn lost_password(&self) -> bool {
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
