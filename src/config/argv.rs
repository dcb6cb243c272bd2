//! Shell-style splitting of `EXTRA_ARGS`, and the daemon's lenient parser for flags and peers.

use thiserror::Error;

use super::retired;
use super::settings::{self, PEERS, Setting, Shape};

/// Text that ends inside quotes or after a backslash.
#[derive(Debug, PartialEq, Eq, Error)]
#[error("unterminated quote or trailing backslash")]
pub(super) struct UnterminatedQuote;

/// Splits `text` into arguments as a POSIX shell does, except that there are no comments.
pub(super) fn split(text: &str) -> Result<Vec<String>, UnterminatedQuote> {
    // shlex does not split at a carriage return, which a file with DOS line endings leaves behind.
    let text = text.trim_end_matches('\r').replace("\r\n", "\n");
    // shlex would silently drop everything after `--nickname #1`, including a password. NUL stands
    // in for `#`, because it cannot occur in an environment variable.
    let args = shlex::split(&text.replace('#', "\0")).ok_or(UnterminatedQuote)?;
    Ok(args.iter().map(|arg| arg.replace('\0', "#")).collect())
}

/// Splits text that may have been stored by an earlier version, which let an unterminated quote
/// extend to the end.
pub(super) fn split_stored(text: &str) -> Vec<String> {
    // One of these endings completes any text.
    let mut endings = ["", "\\", "'", "\"", "\\\""].into_iter();
    let args = endings.find_map(|ending| split(&format!("{text}{ending}")).ok());
    args.unwrap_or_default()
}

/// Quotes and joins arguments. This is the inverse of [`split`].
pub(super) fn join(args: &[String]) -> String {
    let quoter = shlex::Quoter::new().allow_nul(true);
    let text = quoter.join(args.iter().map(String::as_str));
    text.expect("NUL is the only character that can be refused")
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
                Ok(args.iter().map(|w| (*w).to_owned()).collect())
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
        assert_eq!(split(&join(&args)), Ok(args.into()));
    }

    #[test]
    fn dos_line_endings_are_not_part_of_an_argument() {
        assert_eq!(split("a\r\nb c\r").unwrap(), ["a", "b", "c"]);
    }

    #[test]
    fn an_unterminated_quote_is_an_error_unless_it_was_stored() {
        for (text, last) in [
            ("--password 'a b", "a b"),
            ("--password \"a 'b", "a 'b"),
            (r"--password a\", r"a\"),
            (r"--password 'a\", r"a\"),
            (r#"--password "a\"#, r"a\"),
        ] {
            assert_eq!(split(text), Err(UnterminatedQuote), "{text}");
            assert_eq!(split_stored(text), ["--password", last], "{text}");
        }
    }

    #[test]
    fn the_quoting_of_earlier_versions_is_understood() {
        assert_eq!(
            split(r"'-H=a b' '--x=it'\''s'").unwrap(),
            ["-H=a b", "--x=it's"]
        );
    }
}
