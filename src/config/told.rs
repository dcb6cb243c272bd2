//! What an operator has told a daemon, as text, so that it can be told again.

use std::collections::BTreeMap;

use super::settings::{self, EXTRA_ARGS, MAY_BE_EMPTY, Setting, Shape};
use super::{Paths, Rejected, Settings, retired, values, words};

/// The password, the file that it is in, and the password before it.
const PASSWORD: [&str; 3] = [
    "WEAVE_PASSWORD",
    "WEAVE_PASSWORD_FILE",
    "WEAVE_PASSWORD_OLD",
];

/// Settings as they were written, by the names of their variables; those that have none, by their flags.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Told(BTreeMap<String, String>);

impl Told {
    /// What variables say, and the words of a command line. Words win; lists are joined.
    pub fn new(
        variables: impl IntoIterator<Item = (String, String)>,
        arguments: &[String],
    ) -> Self {
        let mut told = Self::default();
        let mut extra = Vec::new();
        for (name, value) in variables {
            match settings::by_name(&name) {
                Some(setting) if !value.is_empty() || name == MAY_BE_EMPTY => {
                    told.set(setting, &value);
                }
                None if name == EXTRA_ARGS => extra = words::split(&value).0,
                _ => {}
            }
        }
        for words in [&extra, arguments] {
            told.add_words(words);
        }
        told
    }

    /// Adds what was told before, where this says nothing else. A new password takes the place of a file too, and of
    /// the password before it.
    #[must_use]
    pub fn or(mut self, mut former: Self) -> Self {
        if PASSWORD[..2].iter().any(|name| self.0.contains_key(*name)) {
            former
                .0
                .retain(|name, _| !PASSWORD.contains(&name.as_str()));
        }
        for (name, value) in former.0 {
            self.0.entry(name).or_insert(value);
        }
        self
    }

    /// Returns whether the setting with this name (its variable, or else its flag) was given.
    pub fn contains(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    /// Names the file with the password in place of the password itself.
    #[must_use]
    pub fn with_password_in(mut self, file: &str) -> Self {
        for (name, value) in PASSWORD.into_iter().zip(["", file, ""]) {
            self.0.insert(name.to_owned(), value.to_owned());
        }
        self
    }

    /// Switches these on, unless they were spoken of.
    #[must_use]
    pub fn with_on(mut self, variables: &[&str]) -> Self {
        for name in variables {
            let value = self.0.entry((*name).to_owned()).or_default();
            if value.is_empty() {
                "true".clone_into(value);
            }
        }
        self
    }

    /// The variables for a daemon that is told all this, `EXTRA_ARGS` with the flags among them.
    pub fn variables(&self) -> BTreeMap<String, String> {
        let (flags, mut variables): (BTreeMap<_, _>, BTreeMap<_, _>) = self
            .0
            .clone()
            .into_iter()
            .partition(|(name, _)| name.starts_with('-'));
        let flags = flags
            .into_iter()
            .map(|(flag, value)| format!("{flag}={value}"));
        let flags: Vec<String> = flags.collect();
        variables.insert(EXTRA_ARGS.to_owned(), words::join(&flags));
        variables
    }

    /// Parses these settings as the daemon will, and returns them with those that it will reject.
    pub fn load(&self, paths: &Paths) -> (Settings, Vec<Rejected>) {
        let variables = self.variables().into_iter();
        let environment = variables.map(|(name, value)| (name.into(), value.into()));
        Settings::load(environment, &[], paths)
    }

    fn add_words(&mut self, words: &[String]) {
        // `--` alone names no peer.
        let flags = words::flags(words).into_iter();
        for flag in flags.filter(|flag| flag.name != "peer" || flag.value != Some("")) {
            let value = flag.value.unwrap_or_default();
            match flag.setting {
                Some(setting) => self.set(setting, value),
                None if retired::by_name(&flag.name).is_some() => {}
                // The daemon says what is wrong with it.
                None => drop(self.0.insert(flag.name, value.to_owned())),
            }
        }
    }

    fn set(&mut self, setting: &Setting, value: &str) {
        if setting.key == "no_dns" {
            let is_on = values::switch(value) != Ok(true);
            self.0.insert("WEAVE_DNS".to_owned(), is_on.to_string());
            return;
        }
        let there = self.0.entry(setting.name().to_owned()).or_default();
        if setting.shape == Shape::List && !there.is_empty() {
            *there += &format!(" {value}");
        } else {
            value.clone_into(there);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn told(variables: &[(&str, &str)], line: &str) -> Told {
        let variables = variables
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        let words: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        Told::new(variables, &words)
    }

    fn shown(told: &Told) -> String {
        let variables = told.variables().into_iter();
        variables
            .map(|(name, value)| format!("{name}={value}\n"))
            .collect()
    }

    #[test]
    fn flags_become_variables_where_there_are_some() {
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
        let told = told(&environment, line);
        assert_eq!(shown(&told), expected);
        assert_eq!(Told::new(told.variables(), &[]), told);
    }

    #[test]
    fn what_is_not_said_again_stays_as_it_was() {
        let former = || {
            told(
                &[("WEAVE_PASSWORD_FILE", "/run/p"), ("WEAVE_PORT", "7000")],
                "h1 h2 -H=unix:///x",
            )
        };
        let kept = shown(&told(&[], "").or(former()));
        assert_eq!(kept, shown(&former()));
        let changed = shown(&told(&[("WEAVE_PASSWORD", "new")], "h3 --port=7001").or(former()));
        let expected = "\
EXTRA_ARGS='-H=unix:///x'
WEAVE_PASSWORD=new
WEAVE_PEERS=h3
WEAVE_PORT=7001
";
        assert_eq!(changed, expected);
    }

    #[test]
    fn a_password_is_named_by_its_file() {
        let told = told(&[("EXTRA_ARGS", "--password 'x y' h1")], "--password-old=z")
            .with_password_in("/run/p");
        assert_eq!(
            shown(&told),
            "EXTRA_ARGS=\nWEAVE_PASSWORD=\nWEAVE_PASSWORD_FILE=/run/p\nWEAVE_PASSWORD_OLD=\nWEAVE_PEERS=h1\n"
        );
    }

    #[test]
    fn what_was_switched_off_stays_off() {
        let told = told(&[("WEAVE_DEFAULT_NETWORK", "off")], "--without-dns");
        let told = told.with_on(&["WEAVE_DNS", "WEAVE_DEFAULT_NETWORK", "WEAVE_MULTICAST"]);
        assert_eq!(
            shown(&told),
            "EXTRA_ARGS=\nWEAVE_DEFAULT_NETWORK=off\nWEAVE_DNS=false\nWEAVE_MULTICAST=true\n"
        );
    }
}
