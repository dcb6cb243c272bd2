//! The daemon's parser for flags and peers.
//!
//! Unlike clap, it never fails. It returns unknown and incomplete flags like any other, so that the
//! daemon can report them and still apply the rest.

use super::retired;
use super::settings::{self, PEERS, Setting, Shape};

/// A flag with its value, or a peer.
pub(super) struct Flag<'a> {
    /// The flag name, truncated at the first invalid character so that it cannot leak a password.
    pub(super) name: String,
    pub(super) setting: Option<&'static Setting>,
    pub(super) value: Option<&'a str>,
}

/// Parses arguments into flags. Positional arguments, and all arguments after `--`, are peers.
pub(super) fn parse(args: &[String]) -> Vec<Flag<'_>> {
    let mut flags = Vec::new();
    let mut args = args.iter().map(String::as_str).peekable();

    while let Some(arg) = args.next() {
        if arg == "--" {
            flags.extend(args.map(Flag::peer));
            break;
        }

        // As in Go, a long flag may have one dash or two.
        let flag = match arg.strip_prefix("--").or(arg.strip_prefix('-')) {
            None | Some("") => Flag::peer(arg),
            Some(text) => match text.split_once('=') {
                Some((name, value)) => Flag::new(&with_dashes(name), Some(value)),
                None => {
                    let name = with_dashes(text);
                    let value = args.next_if(|next| takes_as_value(&name, next));
                    Flag::new(&name, value)
                }
            },
        };
        flags.push(flag);
    }
    flags
}

/// Returns whether quotes or dashes have been mangled, as by an env file or a word processor. Any
/// of the arguments may then be a password, or part of one.
pub(super) fn is_garbled(args: &[String]) -> bool {
    parse(args).iter().any(|flag| {
        let (Some(setting), Some(value)) = (flag.setting, flag.value) else {
            return flag.value.is_some_and(hides_password);
        };

        let mut entries = setting.entries(value).into_iter();
        let is_no_host =
            setting.key == PEERS && entries.any(|host| setting.validate(host).is_err());
        is_no_host || (!setting.is_secret() && hides_password(value))
    })
}

/// Returns whether the value of another setting has swallowed a password's flag or variable.
pub(super) fn hides_password(value: &str) -> bool {
    value.split_whitespace().any(|word| {
        let name = word.split('=').next().unwrap_or_default();
        let stem = name.trim_start_matches(|c: char| !c.is_ascii_alphanumeric() && c != '/');

        // Without a dash or a value, this is an ordinary name.
        let names = [stem.to_owned(), format!("--{stem}")];
        let mut settings = names.iter().filter_map(|name| settings::by_name(name));
        stem != word && settings.any(Setting::guards_mesh)
    })
}

impl<'a> Flag<'a> {
    fn new(name: &str, mut value: Option<&'a str>) -> Self {
        let setting = settings::by_name(name);
        if value.is_none() && setting.is_some_and(|setting| setting.shape == Shape::Switch) {
            value = Some("true");
        }

        let is_name_char = |c: &char| c.is_ascii_alphanumeric() || "-_".contains(*c);
        Self {
            name: name.chars().take_while(is_name_char).collect(),
            setting,
            value,
        }
    }

    fn peer(address: &'a str) -> Self {
        Self {
            name: "peer".to_owned(),
            setting: settings::by_key(PEERS),
            value: Some(address),
        }
    }
}

/// Returns whether the argument `next` is the value of the flag `name`, which precedes it.
fn takes_as_value(name: &str, next: &str) -> bool {
    if let Some(setting) = settings::by_name(name) {
        return setting.shape != Shape::Switch;
    }
    if let Some((_, takes_value)) = retired::by_name(name) {
        return takes_value;
    }
    // The value of a misspelled `--password` must not be taken for a peer, which would reveal it.
    !next.starts_with('-')
}

/// Prefixes a flag name with one dash if it is a single letter, and with two otherwise.
fn with_dashes(name: &str) -> String {
    match name.len() {
        1 => format!("-{name}"),
        _ => format!("--{name}"),
    }
}
