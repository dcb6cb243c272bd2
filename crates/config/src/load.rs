//! Loads settings from environment variables, `EXTRA_ARGS` and the command line.

use std::ffi::{OsStr, OsString};
use std::fmt;

use figment::Figment;
use serde::{Deserialize, Serialize};
use weave_common::text::{has_key, hide_key};

use super::layer::{self, Layer};
use super::settings::{self, EXTRA_ARGS, MAY_BE_EMPTY, PASSWORD, Setting, Settings, Shape};
use super::{Source, daemon_flags, quoting, retired};

/// Maximum number of list entries per setting and source.
const MAX_LIST: usize = 256;

/// Maximum number of rejected settings that are reported.
const MAX_REJECTED: usize = 100;

/// Maximum displayed length of a rejected name or value, in characters.
const MAX_DISPLAY_LEN: usize = 128;

/// `WEAVE_` variables that are not settings. They configure the process itself or its clients.
const NOT_SETTINGS: [&str; 2] = [weave_common::paths::HOST_ROOT_VARIABLE, "WEAVE_CIDR"];

const NOT_UTF8: &str = "must be valid UTF-8";

const GARBLED: &str = "it cannot be split into settings and hosts; check its quotes and dashes, \
                       and that it has no key in place of a host";

/// The settings in effect, and the input that was rejected when they were loaded.
#[derive(Debug, Clone)]
pub struct LoadedSettings {
    /// The effective settings.
    pub settings: Settings,
    /// The invalid values that were ignored.
    pub rejected: Vec<Rejected>,
}

/// A setting that was ignored because it is invalid, unknown or obsolete.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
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
    ) -> (Self, Vec<Rejected>) {
        let mut loader = Loader::default();
        let (variables, extra_args) = loader.read_variables(environment);
        let figment = Figment::from(Layer::defaults())
            .admerge(variables)
            .admerge(loader.read_flags(Source::ExtraArgs, &extra_args))
            .admerge(loader.read_flags(Source::CommandLine, arguments));

        // This layer depends on the merged values of the others.
        let given = loader.extract(&figment);
        let figment = figment.merge(loader.check_default_subnet(&given));

        let mut settings = loader.extract(&figment);
        settings.sources = layer::sources(&figment);
        settings.lost_password = loader.lost_password();

        // A mistyped restriction must not open the published ports at all addresses.
        let mut rejected_settings = loader.rejected.iter().filter_map(|(setting, _)| *setting);
        if loader.has_unknown_settings
            || rejected_settings.any(|setting| setting.key == "publish_addresses")
        {
            settings.publish_addresses.clear();
        }

        let rejected = loader.finish(&settings);
        (settings, rejected)
    }
}

/// Turns each source into a layer of valid values, and collects the rejections.
#[derive(Default)]
struct Loader {
    /// Each rejection, with the setting whose effective value is reported alongside it.
    rejected: Vec<(Option<&'static Setting>, Rejected)>,
    /// Whether rejected input may have held any setting.
    has_unknown_settings: bool,
}

impl Loader {
    /// Reads environment variables, and also returns the arguments in `EXTRA_ARGS`.
    fn read_variables(
        &mut self,
        variables: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> (Layer, Vec<String>) {
        let mut layer = Layer::new(Source::Environment);
        let mut extra_args = Vec::new();

        for (name, value) in variables {
            let Some(name) = name.to_str() else { continue };
            if name == EXTRA_ARGS {
                extra_args = self.split_extra_args(&value);
                continue;
            }

            let Some(setting) = settings::by_name(name) else {
                if has_setting_prefix(name) {
                    self.reject_unknown(name);
                }
                continue;
            };

            match value.to_str() {
                // The plugin manifest lists every variable, so empty ones count as unset.
                Some("") if name != MAY_BE_EMPTY => {}
                Some(text) if !setting.is_secret() && daemon_flags::hides_password(text) => {
                    self.reject_whole(name, GARBLED);
                }
                Some(text) => self.read_value(&mut layer, setting, name, text),
                None => self.reject(Some(setting), name, None, NOT_UTF8),
            }
        }
        (layer, extra_args)
    }

    fn split_extra_args(&mut self, value: &OsStr) -> Vec<String> {
        let reason = match value.to_str().map(quoting::split) {
            Some(Ok(args)) => return args,
            Some(Err(error)) => error.to_string(),
            None => NOT_UTF8.to_owned(),
        };

        self.reject_whole(EXTRA_ARGS, reason);
        Vec::new()
    }

    /// Rejects input that may hold any setting. The password and the published ports fail closed.
    fn reject_whole(&mut self, name: &str, reason: impl Into<String>) {
        self.has_unknown_settings = true;
        self.reject(settings::by_key(PASSWORD), name, None, reason);
    }

    fn read_flags(&mut self, source: Source, args: &[String]) -> Layer {
        let mut layer = Layer::new(source);
        if daemon_flags::is_garbled(args) {
            self.reject_whole(source.name(), GARBLED);
            return layer;
        }

        for flag in daemon_flags::parse(args) {
            let Some(setting) = flag.setting else {
                self.reject_unknown(&flag.name);
                continue;
            };

            match flag.value {
                // This is probably an unset shell variable, not a wish to run without a password.
                Some("") if setting.guards_mesh() => {
                    self.reject(Some(setting), &flag.name, None, "must not be empty");
                }
                Some(text) => self.read_value(&mut layer, setting, &flag.name, text),
                None => self.reject(Some(setting), &flag.name, None, "a value is required"),
            }
        }
        layer
    }

    /// Validates `text` as a value of `setting`, and adds it to the layer or rejects it.
    fn read_value(&mut self, layer: &mut Layer, setting: &'static Setting, name: &str, text: &str) {
        let fallback = match setting.shape {
            // An invalid list entry is skipped, so there is no fallback value to report.
            Shape::List => None,
            Shape::One | Shape::Switch => Some(setting),
        };

        for entry in setting.entries(text) {
            if layer.list_len(setting) == MAX_LIST {
                let reason =
                    format!("the list is limited to {MAX_LIST} entries; the rest are skipped");
                self.reject(None, name, Some(entry), reason);
                break;
            }
            if !setting.is_secret() && has_key(entry) {
                self.reject(fallback, name, None, "a key belongs in WEAVE_PASSWORD");
            } else if let Err(expected) = layer.add(setting, entry) {
                self.reject(fallback, name, Some(entry), format!("expected {expected}"));
            }
        }
    }

    /// Returns a layer that resets the default subnet if it is outside the allocation range.
    fn check_default_subnet(&mut self, given: &Settings) -> Layer {
        const KEY: &str = "ipalloc_default_subnet";

        let mut layer = Layer::new(Source::Default);
        let range = given.ipalloc_range;
        if let Some(subnet) = given.ipalloc_default_subnet
            && !range.contains(&subnet)
        {
            let reason = format!("expected a subnet that is part of the range {range}");
            self.reject_value(given, KEY, reason);
            layer = layer.with(KEY, None);
        }
        layer
    }

    /// Extracts the settings. The layers hold only valid values, so a failure is a bug; the
    /// password then fails closed.
    fn extract(&mut self, figment: &Figment) -> Settings {
        match figment.extract() {
            Ok(settings) => settings,
            Err(error) => {
                let password = settings::by_key(PASSWORD);
                self.reject(password, "settings", None, error.to_string());
                Settings::default()
            }
        }
    }

    /// Records rejected input. `setting` is the setting whose effective value is reported with it.
    fn reject(
        &mut self,
        setting: Option<&'static Setting>,
        name: &str,
        value: Option<&str>,
        reason: impl Into<String>,
    ) {
        let shown_value = match setting {
            Some(setting) if setting.is_secret() => None,
            _ => value.map(sanitise),
        };
        let rejected = Rejected {
            setting: sanitise(name),
            value: shown_value,
            reason: reason.into(),
            effective: None,
        };
        self.rejected.push((setting, rejected));
    }

    /// Rejects a well-formed value that conflicts with other settings or is unusable on this host.
    fn reject_value(&mut self, settings: &Settings, key: &str, reason: impl Into<String>) {
        let setting = settings::by_key(key).expect("the key is in the settings table");
        let value = settings.display(setting);
        self.reject(Some(setting), setting.name(), Some(&value), reason);
    }

    fn reject_unknown(&mut self, name: &str) {
        if let Some((hint, _)) = retired::by_name(name) {
            self.reject(None, name, None, format!("obsolete setting; {hint}"));
            return;
        }

        let closest = settings::closest(name);
        let suggestion = if name.starts_with('-') {
            closest.and_then(Setting::flag)
        } else {
            closest.and_then(Setting::variable)
        };
        let reason = match suggestion {
            Some(suggestion) => format!("unknown setting; did you mean {suggestion}?"),
            None => "unknown setting; see `weave daemon --help`".to_owned(),
        };

        // A misspelled password setting must fail closed, like an unreadable one.
        let password = closest.filter(|setting| setting.guards_mesh());
        self.reject(password, name, None, reason);
    }

    fn lost_password(&self) -> Option<String> {
        let mut all = self.rejected.iter();
        let (_, first) = all.find(|(setting, _)| loses_password(*setting))?;
        Some(format!("{} is invalid: {}", first.setting, first.reason))
    }

    /// Returns all rejections, each with the effective value of its setting.
    fn finish(mut self, settings: &Settings) -> Vec<Rejected> {
        self.rejected.truncate(MAX_REJECTED);

        let mut all = Vec::new();
        for (setting, mut rejected) in self.rejected {
            // The password in effect is the one in the host's state.
            let setting = setting.filter(|setting| !setting.guards_mesh());
            rejected.effective = setting.map(|setting| settings.display(setting));
            all.push(rejected);
        }
        all
    }
}

/// Returns whether rejecting input for `setting` leaves the intended password unknown.
fn loses_password(setting: Option<&Setting>) -> bool {
    setting.is_some_and(Setting::guards_mesh)
}

/// Returns whether the name of an environment variable looks like the name of a setting.
pub(super) fn has_setting_prefix(name: &str) -> bool {
    (name.starts_with("WEAVE_") || name.starts_with("IPALLOC_")) && !NOT_SETTINGS.contains(&name)
}

/// Makes rejected input safe to print on one line.
fn sanitise(text: &str) -> String {
    hide_key(text)
        .chars()
        .map(|c| if c.is_control() { '\u{fffd}' } else { c })
        .take(MAX_DISPLAY_LEN)
        .collect()
}
