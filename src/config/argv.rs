//! Shell-style splitting of `EXTRA_ARGS`, and the daemon's lenient parser for flags and peers.

use super::retired;
use super::settings::{self, PEERS, Setting, Shape};

/// Splits `text` into arguments at whitespace, honouring quotes and backslash escapes.
///
/// Also returns whether a quote was unterminated, in which case it extends to the end of `text`.
pub(super) fn split(text: &str) -> (Vec<String>, bool) {
    let mut args = Vec::new();
    let mut arg: Option<String> = None;
    let mut quote = None;
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        match (quote, c) {
            (Some(open), c) if c == open => quote = None,
            (None, '\'' | '"') => {
                quote = Some(c);
                arg.get_or_insert_default();
            }
            (None | Some('"'), '\\') => {
                let arg = arg.get_or_insert_default();
                match chars.next() {
                    // Inside double quotes, a backslash escapes only these characters (POSIX shell,
                    // section 2.2.3).
                    Some(next) if quote.is_some() && !matches!(next, '"' | '\\' | '$' | '`') => {
                        arg.extend(['\\', next]);
                    }
                    Some(next) => arg.push(next),
                    None => arg.push('\\'),
                }
            }
            (None, c) if c.is_whitespace() => args.extend(arg.take()),
            (_, c) => arg.get_or_insert_default().push(c),
        }
    }
    args.extend(arg);
    (args, quote.is_some())
}

/// Quotes and joins arguments. This is the inverse of [`split`].
pub(super) fn join(args: &[String]) -> String {
    let quoted = args
        .iter()
        .map(|arg| format!("'{}'", arg.replace('\'', r"'\''")));
    quoted.collect::<Vec<_>>().join(" ")
}

/// A flag with its value, or a peer.
pub(super) struct Flag<'a> {
    /// The flag name, truncated at the first invalid character so that it cannot leak a password.
    pub(super) name: String,
    pub(super) setting: Option<&'static Setting>,
    pub(super) value: Option<&'a str>,
    /// The arguments that this flag consumed.
    args: &'a [String],
}

/// Parses arguments into flags. Positional arguments are peers.
pub(super) fn flags(mut args: &[String]) -> Vec<Flag<'_>> {
    let mut flags = Vec::new();
    let mut only_peers = false;
    while let Some(arg) = args.first() {
        let flag = arg.strip_prefix('-').filter(|flag| !flag.is_empty());
        let flag = match flag.filter(|_| !only_peers) {
            Some("-") => {
                only_peers = true;
                Flag::peer("", args)
            }
            Some(flag) => Flag::new(flag.strip_prefix('-').unwrap_or(flag), args),
            None => Flag::peer(arg, args),
        };
        args = &args[flag.args.len()..];
        flags.push(flag);
    }
    flags
}

impl<'a> Flag<'a> {
    /// Parses the flag at the start of `args`. `flag` is `args[0]` without its leading dashes.
    fn new(flag: &'a str, args: &'a [String]) -> Self {
        let (name, joined) = match flag.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (flag, None),
        };
        let name = dashed(name);
        let setting = settings::by_name(&name);
        let is_switch = setting.is_some_and(|setting| setting.shape == Shape::Switch);
        let next = args.get(1).filter(|_| joined.is_none()).filter(|next| {
            match (setting, retired::by_name(&name)) {
                (Some(_), _) => !is_switch,
                (None, Some((_, takes_value))) => takes_value,
                (None, None) => !next.starts_with('-'),
            }
        });
        let value = joined.or(next.map(String::as_str));
        let is_name_char = |c: &char| c.is_ascii_alphanumeric() || "-_".contains(*c);
        Self {
            name: name.chars().take_while(is_name_char).collect(),
            setting,
            value: value.or(is_switch.then_some("true")),
            args: &args[..1 + usize::from(next.is_some())],
        }
    }

    /// Creates the entry for a positional peer at the start of `args`.
    fn peer(name: &'a str, args: &'a [String]) -> Self {
        Self {
            name: "peer".to_owned(),
            setting: settings::by_key(PEERS),
            value: Some(name),
            args: &args[..1],
        }
    }
}

/// Prefixes a flag name with one dash if it is a single letter, and with two otherwise.
fn dashed(flag: &str) -> String {
    match flag.len() {
        1 => format!("-{flag}"),
        _ => format!("--{flag}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_are_split_as_in_a_shell() {
        let check = |text: &str, args: &[&str]| {
            assert_eq!(
                split(text),
                (args.iter().map(|w| (*w).to_owned()).collect(), false)
            );
        };
        check("", &[]);
        check("  a\tb\n c ", &["a", "b", "c"]);
        check("--password='a b' c", &["--password=a b", "c"]);
        check(
            r#"--password "a \"b\" \n" ''"#,
            &["--password", r#"a "b" \n"#, ""],
        );
        check(r"a\ b #c", &["a b", "#c"]);
        check("'it'\"'\"'s'", &["it's"]);
        let args = ["it's", "", "a \"b\" \\"].map(str::to_owned);
        assert_eq!(split(&join(&args)), (args.into(), false));
    }

    #[test]
    fn an_unterminated_quote_extends_to_the_end() {
        assert_eq!(
            split("--password 'a b"),
            (vec!["--password".into(), "a b".into()], true)
        );
    }
}
