//! Shell-style quoting of the arguments in `EXTRA_ARGS`.

use thiserror::Error;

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

/// Quotes and joins arguments. This is the inverse of [`split`].
pub(super) fn join(args: &[String]) -> String {
    let quoter = shlex::Quoter::new().allow_nul(true);
    let text = quoter.join(args.iter().map(String::as_str));
    text.expect("NUL is the only character that can be refused")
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
    fn an_unterminated_quote_is_an_error() {
        for text in [
            "--password 'a b",
            "--password \"a 'b",
            r"--password a\",
            r"--password 'a\",
            r#"--password "a\"#,
        ] {
            assert_eq!(split(text), Err(UnterminatedQuote), "{text}");
        }
    }
}
