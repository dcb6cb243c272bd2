//! The flags of the commands that accept settings, generated for clap from the settings table.
//!
//! The plugin falls back to a default when a value is invalid, because it has no user to report
//! to. A command has one, so it validates its flags and environment before it changes anything.

use std::borrow::Cow;
use std::ffi::OsString;
use std::fmt::Display;
use std::{io, path};

use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};
use thiserror::Error;
use weave_common::text::hide_key;

use super::load::has_setting_prefix;
use super::password::MAX_PASSWORD_LEN;
use super::settings::{
    self, EXTRA_ARGS, LAUNCH_DEFAULTS, MAY_BE_EMPTY, PEERS, SETTINGS, Setting, Settings, Shape,
};
use super::{quoting, retired, values};

/// ID of the positional argument. The other arguments use their flag as their ID.
const POSITIONAL: &str = "PEER";

/// A setting that a command rejects. The message never contains a password.
#[derive(Debug, Error)]
#[error("{0}")]
pub struct InvalidSetting(String);

impl InvalidSetting {
    /// Creates an error in clap's format. `value` is `None` if it must not be shown.
    pub fn new(name: &str, value: Option<&str>, reason: impl Display) -> Self {
        let value = value.map(|value| format!(" '{}'", hide_key(value)));
        let value = value.unwrap_or_default();
        Self(format!("invalid value{value} for '{name}': {reason}"))
    }
}

/// The reason why a value is invalid.
#[derive(Debug, Error)]
enum ValueError {
    #[error("expected {0}")]
    Expected(Cow<'static, str>),
    #[error("must not be empty")]
    Empty,
    #[error("must be one line of at most {MAX_PASSWORD_LEN} bytes")]
    UnstorablePassword,
    #[error("to set a boolean flag, write --FLAG={0}")]
    DetachedBoolean(String),
    #[error(transparent)]
    Path(#[from] io::Error),
}

/// The settings and peers given on a command line.
#[derive(Debug, Clone, Default)]
pub struct SettingArgs {
    /// Settings with their values, in command-line order.
    values: Vec<(&'static Setting, String)>,
    /// Weave Net 2.x flags that have no effect.
    retired: Vec<&'static str>,
}

impl SettingArgs {
    /// Returns the settings as `--flag=value` arguments for [`Settings::load`].
    pub fn arguments(&self) -> Vec<String> {
        self.values
            .iter()
            .filter_map(|(setting, value)| Some(format!("{}={value}", setting.flag()?)))
            .collect()
    }

    /// Validates what clap does not: passwords, which its errors would echo, and the settings in
    /// `environment`. Returns a notice for each flag or variable that is ignored.
    ///
    /// # Errors
    /// Fails on the first invalid value, and on a variable that looks like a misspelled setting.
    pub fn validate(
        &self,
        environment: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> Result<Vec<String>, InvalidSetting> {
        for (setting, value) in &self.values {
            if setting.is_secret() {
                let flag = setting.flag().unwrap_or_default();
                check(setting, value).map_err(|reason| InvalidSetting::new(flag, None, reason))?;
            }
        }

        let mut notices: Vec<String> = self
            .retired
            .iter()
            .copied()
            .filter_map(retired_notice)
            .collect();
        for (name, value) in environment {
            notices.extend(check_variable(&name.to_string_lossy(), value)?);
        }
        Ok(notices)
    }

    /// Rewrites Go-style long flags (`-port`), which Weave Net 2.x accepted, to use two dashes.
    /// Otherwise clap would parse `-host` as `-h`.
    pub fn normalise(argument: OsString) -> OsString {
        let Some(text) = argument.to_str() else {
            return argument;
        };

        let long = format!("-{text}");
        let name = long.split('=').next().unwrap_or_default();
        let is_known = settings::by_name(name).is_some() || retired::by_name(name).is_some();
        if is_known && text.starts_with('-') {
            long.into()
        } else {
            argument
        }
    }
}

impl Args for SettingArgs {
    fn augment_args(command: Command) -> Command {
        let command = command
            .args_override_self(true)
            .arg(positional())
            .args(SETTINGS.iter().filter_map(setting_arg));

        // A command may define a retired flag itself, and clap defines `--version`.
        let is_defined = |flag: &str| {
            let long = flag.strip_prefix("--");
            flag == "--version" || command.get_arguments().any(|arg| arg.get_long() == long)
        };
        let retired: Vec<Arg> = retired::flags()
            .filter(|(flag, _)| !is_defined(flag))
            .map(|(flag, takes_value)| flag_arg(flag, takes_value).hide(true))
            .collect();
        command.args(retired)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for SettingArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        // clap groups values by flag, but their order matters: the last of `--dns` and `--no-dns`
        // wins.
        let mut indexed = Vec::new();
        for id in matches.ids().map(clap::Id::as_str) {
            let setting = match id {
                POSITIONAL => settings::by_key(PEERS),
                flag => settings::by_name(flag),
            };
            // The other arguments are retired flags, or belong to the command itself.
            let Some(setting) = setting else { continue };

            let indices = matches.indices_of(id).into_iter().flatten();
            let texts = matches.get_many::<String>(id).into_iter().flatten();
            for (index, text) in indices.zip(texts) {
                indexed.push((index, (setting, text.clone())));
            }
        }
        indexed.sort_by_key(|(index, _)| *index);
        let values = indexed.into_iter().map(|(_, value)| value).collect();

        let retired = retired::flags()
            .map(|(flag, _)| flag)
            .filter(|flag| matches.ids().any(|id| id == flag))
            .collect();
        Ok(Self { values, retired })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

fn positional() -> Arg {
    Arg::new(POSITIONAL)
        .action(ArgAction::Append)
        .value_parser(parse_peers)
        .value_name("HOST")
        .help("Hosts to connect to, as HOST[:PORT]; the others are discovered through them")
}

/// Builds a repeatable flag. Without `takes_value`, a value is optional and must follow `=`.
fn flag_arg(flag: &'static str, takes_value: bool) -> Arg {
    let arg = Arg::new(flag).action(ArgAction::Append);
    let arg = match flag.strip_prefix("--") {
        Some(long) => arg.long(long),
        None => arg.short(flag.chars().last()),
    };

    if takes_value {
        arg.allow_negative_numbers(true)
    } else {
        arg.num_args(0..=1)
            .require_equals(true)
            .default_missing_value("true")
            .value_name("BOOL")
    }
}

fn setting_arg(setting: &'static Setting) -> Option<Arg> {
    let flag = setting.flag()?;
    let takes_value = setting.shape != Shape::Switch;
    let aliases = setting
        .names
        .iter()
        .filter(|name| **name != flag)
        .filter_map(|name| name.strip_prefix("--"));

    let mut arg = flag_arg(flag, takes_value)
        .aliases(aliases)
        .value_parser(move |text: &str| parse_value(setting, text))
        .help(help(setting));
    if takes_value {
        arg = arg.value_name(setting.value_name);
    }
    Some(arg)
}

/// Appends the variable and the default to the help text. clap's `env` and `default_value` are
/// not used because they would make an omitted flag override the plugin's current setting.
fn help(setting: &Setting) -> String {
    let mut help = setting.help.to_owned();
    if let Some(variable) = setting.variable() {
        help += &format!(" [env: {variable}]");
    }

    let default = match LAUNCH_DEFAULTS
        .iter()
        .find(|(name, _)| *name == setting.name())
    {
        Some((_, default)) => (*default).to_owned(),
        None => Settings::default().display(setting),
    };
    // The default nickname is the hostname, which does not belong in a man page.
    if setting.key != "nickname" && !["none", "not set", "off"].contains(&default.as_str()) {
        help += &format!(" [default: {default}]");
    }
    help
}

fn parse_peers(text: &str) -> Result<String, ValueError> {
    // `--proxy false` would otherwise enable the proxy and add a peer named `false`.
    if values::switch(text).is_ok() {
        return Err(ValueError::DetachedBoolean(text.to_owned()));
    }

    let peers = settings::by_key(PEERS).expect("the settings table has peers");
    check(peers, text)?;
    Ok(text.to_owned())
}

/// Validates the value of a flag, and returns it in the form to pass to the daemon.
fn parse_value(setting: &Setting, text: &str) -> Result<String, ValueError> {
    // clap's error would echo a password, so `SettingArgs::validate` checks those.
    if setting.is_secret() {
        return Ok(text.to_owned());
    }

    check(setting, text)?;

    if setting.value_name == "FILE" {
        // The daemon has a different working directory.
        return Ok(path::absolute(text)?.display().to_string());
    }
    Ok(text.to_owned())
}

/// Checks that `text` is a valid value for `setting`.
fn check(setting: &Setting, text: &str) -> Result<(), ValueError> {
    // An empty value is usually an unset shell variable.
    let may_be_empty = setting.name() == MAY_BE_EMPTY || setting.key == "hostname_replacement";
    for entry in setting.entries(text) {
        setting.validate(entry).map_err(ValueError::Expected)?;
        if entry.is_empty() && !may_be_empty {
            return Err(ValueError::Empty);
        }
    }

    // Every password must also work as a line of a password file.
    let is_one_line = !text.trim_end().contains(['\n', '\r']);
    if setting.is_secret() && (!is_one_line || text.len() > MAX_PASSWORD_LEN) {
        return Err(ValueError::UnstorablePassword);
    }
    Ok(())
}

/// Validates one environment variable, and returns notices about what is ignored.
fn check_variable(name: &str, value: OsString) -> Result<Vec<String>, InvalidSetting> {
    let setting = settings::by_name(name);
    if setting.is_none() && name != EXTRA_ARGS {
        let notice = check_unknown_variable(name)?;
        return Ok(notice.into_iter().collect());
    }

    let Ok(value) = value.into_string() else {
        return Err(InvalidSetting::new(name, None, "must be valid UTF-8"));
    };
    // An empty variable counts as unset.
    if value.is_empty() {
        return Ok(Vec::new());
    }

    let Some(setting) = setting else {
        return parse_extra_args(&value)?.validate([]);
    };
    if let Err(reason) = check(setting, &value) {
        let shown = if setting.is_secret() {
            None
        } else {
            Some(value.as_str())
        };
        return Err(InvalidSetting::new(name, shown, reason));
    }
    Ok(Vec::new())
}

/// Returns the notice for a variable that is not a setting, or fails if it looks like a typo.
fn check_unknown_variable(name: &str) -> Result<Option<String>, InvalidSetting> {
    if let Some(notice) = retired_notice(name) {
        return Ok(Some(notice));
    }
    if !has_setting_prefix(name) {
        return Ok(None);
    }

    match settings::closest(name).and_then(Setting::variable) {
        Some(similar) => Err(InvalidSetting(format!(
            "unexpected environment variable '{name}' found\n\n  \
             tip: a similar variable exists: '{similar}'"
        ))),
        // The variable may belong to another program.
        None => Ok(Some(format!("ignoring unknown variable {name}"))),
    }
}

/// Parses `EXTRA_ARGS`. An error does not quote the variable, which may contain a password.
fn parse_extra_args(text: &str) -> Result<SettingArgs, InvalidSetting> {
    let arguments =
        quoting::split(text).map_err(|error| InvalidSetting::new(EXTRA_ARGS, None, error))?;
    parse(arguments).map_err(|error| InvalidSetting::new(EXTRA_ARGS, None, without_usage(&error)))
}

/// Returns clap's message and tip. The usage line that follows them does not apply to a variable.
fn without_usage(error: &clap::Error) -> String {
    let rendered = error.to_string();
    let message = rendered.trim_start_matches("error: ");
    let end = message.find("\n\nUsage:").or(message.find("\n\nFor more"));
    message[..end.unwrap_or(message.len())].to_owned()
}

fn parse(arguments: Vec<String>) -> Result<SettingArgs, clap::Error> {
    let arguments = arguments.into_iter().map(OsString::from);
    let matches = SettingArgs::augment_args(Command::new("weave"))
        .no_binary_name(true)
        .disable_help_flag(true)
        .disable_version_flag(true)
        .try_get_matches_from(arguments.map(SettingArgs::normalise))?;
    SettingArgs::from_arg_matches(&matches)
}

fn retired_notice(name: &str) -> Option<String> {
    let (replacement, _) = retired::by_name(name)?;
    Some(format!("ignoring obsolete {name}: {replacement}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn args(line: &str) -> Result<SettingArgs, String> {
        parse(quoting::split(line).unwrap()).map_err(|error| error.to_string())
    }

    fn validate(line: &str, environment: &[(&str, &str)]) -> Result<Vec<String>, String> {
        let environment = environment
            .iter()
            .map(|(name, value)| (name.into(), value.into()));
        args(line)?
            .validate(environment)
            .map_err(|error| error.to_string())
    }

    #[test]
    fn arguments_are_canonical_and_ordered() {
        let line = "h1 --dns -port 7000 --connlimit=3 --without-dns -H unix:///x --name n h2 \
                    --status-addr= --password ' a b' -- h3";
        let expected = [
            "--peers=h1",
            "--dns=true",
            "--port=7000",
            "--conn-limit=3",
            "--no-dns=true",
            "-H=unix:///x",
            "--peers=h2",
            "--status-addr=",
            "--password= a b",
            "--peers=h3",
        ];
        assert_eq!(args(line).unwrap().arguments(), expected);
        let absolute = path::absolute("pw").unwrap();
        assert_eq!(
            args("--password-file pw").unwrap().arguments(),
            [format!("--password-file={}", absolute.display())]
        );
    }

    #[test]
    fn invalid_arguments_are_rejected() {
        for (line, expected) in [
            ("--port 70000", "invalid value '70000' for '--port <PORT>'"),
            ("--mtu -1", "invalid value '-1'"),
            ("--host ''", "invalid value ''"),
            ("--password-file=", "must not be empty"),
            ("--password=", "must not be empty"),
            ("--password --port 7000", "a value is required"),
            ("--pasword x", "a similar argument exists: '--password'"),
            ("--verbose h1", "unexpected argument '--verbose'"),
            ("--multicast=flase", "expected `true` or `false`"),
            ("--dns false", "write --FLAG=false"),
            ("h1,h2:x", "invalid value 'h1,h2:x'"),
        ] {
            let error = validate(line, &[]).unwrap_err();
            assert!(error.contains(expected), "{line}: {error}");
        }
    }

    #[test]
    fn invalid_variables_are_rejected() {
        for (name, value, expected) in [
            (
                "WEAVE_PORT",
                "70000",
                "invalid value '70000' for 'WEAVE_PORT'",
            ),
            (
                "WEAVE_PEER",
                "h1",
                "a similar variable exists: 'WEAVE_PEERS'",
            ),
            ("WEAVE_PASWORD", "hunter2", "'WEAVE_PASSWORD'"),
            ("WEAVE_PASSWORD", "hunter2\nx", "must be one line"),
            (
                "EXTRA_ARGS",
                "--password hunter2 --mtu 1",
                "'--mtu <BYTES>'",
            ),
            ("EXTRA_ARGS", "--help", "unexpected argument"),
            ("EXTRA_ARGS", "--password 'hunter2", "unterminated quote"),
        ] {
            let error = validate("", &[(name, value)]).unwrap_err();
            assert!(error.contains(expected), "{name}: {error}");
            assert!(!error.contains("hunter2"), "{name}: {error}");
        }
    }

    #[test]
    fn retired_and_unrelated_names_produce_notices() {
        let environment = [
            ("WEAVE_DEBUG", "1"),
            ("WEAVE_XYZZY", "1"),
            ("WEAVE_PORT", ""),
            ("HOME", "/"),
            ("EXTRA_ARGS", "--iface eth0"),
        ];
        let notices = validate("--no-restart h1", &environment).unwrap();
        let names = ["--no-restart", "WEAVE_DEBUG", "WEAVE_XYZZY", "--iface"];
        assert_eq!(notices.len(), names.len(), "{notices:?}");
        for (notice, name) in notices.iter().zip(names) {
            assert!(notice.contains(name), "{notice}");
        }
    }
}
