//! Unparsed settings, which `weave launch` merges, saves and passes to the plugin.

use std::collections::{BTreeMap, BTreeSet};

use super::settings::{self, EXTRA_ARGS, MAY_BE_EMPTY, Setting, Shape};
use super::{Rejected, Settings, daemon_flags, quoting, retired, values};

const PASSWORD: &str = "WEAVE_PASSWORD";
const PASSWORD_FILE: &str = "WEAVE_PASSWORD_FILE";

/// Settings as strings, keyed by environment variable, or by flag if a setting has no variable.
///
/// `EXTRA_ARGS` is a key only if its quoting is invalid. It may hold a password, so it is kept for
/// `Settings::load` to reject, which then fails closed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RawSettings(BTreeMap<String, String>);

impl RawSettings {
    /// Collects settings from environment variables and arguments. Arguments take precedence,
    /// except that lists are concatenated.
    pub fn new(
        variables: impl IntoIterator<Item = (String, String)>,
        arguments: &[String],
    ) -> Self {
        let mut raw = Self::default();
        let mut extra_args = String::new();
        for (name, value) in variables {
            if name == EXTRA_ARGS {
                extra_args = value;
            } else if let Some(setting) = settings::by_name(&name)
                && (!value.is_empty() || name == MAY_BE_EMPTY)
            {
                raw.set(setting, &value);
            }
        }

        if let Ok(args) = quoting::split(&extra_args)
            && !daemon_flags::is_garbled(&args)
        {
            raw.add_args(&args);
        } else {
            raw.0.insert(EXTRA_ARGS.to_owned(), extra_args);
        }
        raw.add_args(arguments);
        raw
    }

    /// Fills in unspecified settings from `previous`. A new password or password file replaces the
    /// previous password, and garbled arguments that may have held one.
    #[must_use]
    pub fn or(mut self, mut previous: Self) -> Self {
        if self.contains(PASSWORD) || self.contains(PASSWORD_FILE) {
            for name in [PASSWORD, EXTRA_ARGS] {
                previous.0.remove(name);
            }
        }

        for (name, value) in previous.0 {
            self.0.entry(name).or_insert(value);
        }
        self
    }

    /// Returns the name of the setting whose default is to be restored. `text` is its variable, or
    /// a flag with or without the dashes.
    pub fn parse_unset(text: &str) -> Result<&'static str, &'static str> {
        let names = [text.to_owned(), format!("--{text}"), format!("-{text}")];
        let Some(setting) = names.iter().find_map(|name| settings::by_name(name)) else {
            return Err("expected the flag or variable of a setting, like mtu or WEAVE_MTU");
        };

        if setting.key == "no_dns" {
            return Ok("WEAVE_DNS");
        }
        Ok(setting.name())
    }

    /// Removes the settings with these names, so that they have their defaults.
    #[must_use]
    pub fn without(mut self, names: &[&str]) -> Self {
        self.0.retain(|name, _| !names.contains(&name.as_str()));
        self
    }

    /// Returns whether the setting with this name (its variable, or else its flag) was given.
    pub fn contains(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    /// Returns the flags that have no variable and whose values differ from those in `other`.
    pub fn differing_flags(&self, other: &Self) -> BTreeSet<String> {
        let mut flags = BTreeSet::new();
        for name in self.0.keys().chain(other.0.keys()) {
            if name.starts_with('-') && self.0.get(name) != other.0.get(name) {
                flags.insert(name.clone());
            }
        }
        flags
    }

    /// Gives each variable that is unset or empty its value in `defaults`.
    #[must_use]
    pub fn with_defaults(mut self, defaults: &[(&str, &str)]) -> Self {
        for (name, default) in defaults {
            let value = self.0.entry((*name).to_owned()).or_default();
            if value.is_empty() {
                (*default).clone_into(value);
            }
        }
        self
    }

    /// Returns the daemon's environment. Settings that have only a flag are passed in `EXTRA_ARGS`.
    pub fn variables(&self) -> BTreeMap<String, String> {
        let mut variables = BTreeMap::new();
        let mut flags = Vec::new();
        for (name, value) in &self.0 {
            if name.starts_with('-') {
                flags.push(format!("{name}={value}"));
            } else {
                variables.insert(name.clone(), value.clone());
            }
        }

        // An invalid `EXTRA_ARGS` takes the place of the flags, so that it is still rejected.
        variables
            .entry(EXTRA_ARGS.to_owned())
            .or_insert_with(|| quoting::join(&flags));
        variables
    }

    /// Parses these settings as the daemon will, and returns them with those that it will reject.
    pub fn load(&self) -> (Settings, Vec<Rejected>) {
        let variables = self.variables().into_iter();
        let environment = variables.map(|(name, value)| (name.into(), value.into()));
        Settings::load(environment, &[])
    }

    fn add_args(&mut self, args: &[String]) {
        for flag in daemon_flags::parse(args) {
            let value = flag.value.unwrap_or_default();
            match flag.setting {
                // An empty argument names no peer, and must not replace the previous list.
                Some(_) if flag.name == "peer" && value.is_empty() => {}
                Some(setting) => self.set(setting, value),
                None if retired::by_name(&flag.name).is_some() => {}
                // Pass unknown flags through, so that the daemon reports them.
                None => {
                    self.0.insert(flag.name, value.to_owned());
                }
            }
        }
    }

    fn set(&mut self, setting: &Setting, value: &str) {
        // Keep one key for both `--dns` and `--no-dns`, so that the later one wins.
        if setting.key == "no_dns" {
            let is_off = values::switch(value) == Ok(true);
            let mode = if is_off { "false" } else { "auto" };
            self.0.insert("WEAVE_DNS".to_owned(), mode.to_owned());
            return;
        }

        let current = self.0.entry(setting.name().to_owned()).or_default();
        if setting.shape == Shape::List && !current.is_empty() {
            *current += &format!(" {value}");
        } else {
            value.clone_into(current);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn raw(variables: &[(&str, &str)], line: &str) -> RawSettings {
        let variables = variables
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        let args: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        RawSettings::new(variables, &args)
    }

    fn display(raw: &RawSettings) -> String {
        let variables = raw.variables().into_iter();
        variables
            .map(|(name, value)| format!("{name}={value}\n"))
            .collect()
    }

    #[test]
    fn flags_are_converted_to_variables() {
        let environment = [
            ("WEAVE_MTU", "1000"),
            ("WEAVE_PEERS", "a"),
            ("WEAVE_HOST", ""),
            ("WEAVE_STATUS_ADDR", ""),
            ("PATH", "/bin"),
            ("EXTRA_ARGS", "--port 7000 b"),
        ];
        let line = "--mtu 1400 c -H unix:///x --no-dns --no-discovery -H=unix:///y --no-rewrite-hosts d \
                    --name x --ipalloc-init=observer -- e";
        let expected = "\
EXTRA_ARGS='--ipalloc-init=observer' '-H=unix:///x unix:///y'
WEAVE_DNS=false
WEAVE_MTU=1400
WEAVE_NO_DISCOVERY=true
WEAVE_PEERS=a b c d e
WEAVE_PORT=7000
WEAVE_STATUS_ADDR=
";
        let raw = raw(&environment, line);
        assert_eq!(display(&raw), expected);
        assert_eq!(RawSettings::new(raw.variables(), &[]), raw);
    }

    #[test]
    fn unspecified_settings_keep_their_previous_values() {
        let previous = || {
            raw(
                &[("WEAVE_PASSWORD_FILE", "/run/p"), ("WEAVE_PORT", "7000")],
                "h1 h2 -H=unix:///x",
            )
        };
        let kept = display(&raw(&[], "").or(previous()));
        assert_eq!(kept, display(&previous()));
        let changed = display(&raw(&[("WEAVE_PASSWORD", "new")], "h3 --port=7001").or(previous()));
        let expected = "\
EXTRA_ARGS='-H=unix:///x'
WEAVE_PASSWORD=new
WEAVE_PASSWORD_FILE=/run/p
WEAVE_PEERS=h3
WEAVE_PORT=7001
";
        assert_eq!(changed, expected);
    }

    #[test]
    fn invalid_quoting_fails_closed_until_a_new_password_is_given() {
        let previous = raw(&[("EXTRA_ARGS", "--password 'x")], "");
        let state = |line| {
            let merged = raw(&[], line).or(previous.clone());
            merged.load().0.lost_password
        };
        assert!(state("-H=unix:///x").is_some());
        assert_eq!(state("--password=y"), None);
    }

    #[test]
    fn any_setting_can_be_unset() {
        let names = ["mtu", "WEAVE_PORT", "--no-dns", "H"];
        let names = names.map(|name| RawSettings::parse_unset(name).unwrap());
        let previous = raw(&[], "--mtu=1400 --port=7000 --no-dns -H=unix:///x h1");
        assert_eq!(previous.without(&names), raw(&[], "h1"));

        for name in ["mut", ""] {
            assert!(RawSettings::parse_unset(name).is_err(), "{name}");
        }
    }

    #[test]
    fn disabled_settings_stay_disabled() {
        let raw = raw(&[("WEAVE_DEFAULT_NETWORK", "off")], "--without-dns");
        let raw = raw.with_defaults(
            &["WEAVE_DNS", "WEAVE_DEFAULT_NETWORK", "WEAVE_MULTICAST"].map(|name| (name, "true")),
        );
        assert_eq!(
            display(&raw),
            "EXTRA_ARGS=\nWEAVE_DEFAULT_NETWORK=off\nWEAVE_DNS=false\nWEAVE_MULTICAST=true\n"
        );
    }
}
