//! Text as people write it, and names as they must be shown.

use std::borrow::Cow;

/// Decodes a text file as UTF-8, or as UTF-16 if its byte order mark says so. The mark is removed,
/// and invalid bytes, such as those of a comment in Latin-1, become U+FFFD.
pub fn decode(bytes: &[u8]) -> Cow<'_, str> {
    encoding_rs::UTF_8.decode(bytes).0
}

/// Returns the value of a label or an option without the white space and the quotes around it. The
/// list syntax of Compose and `--label-file` both keep quotes.
pub fn unquote(text: &str) -> &str {
    let text = text.trim();
    for quote in ['"', '\''] {
        if let Some(inner) = text
            .strip_prefix(quote)
            .and_then(|rest| rest.strip_suffix(quote))
        {
            return inner.trim();
        }
    }
    text
}

/// Splits a list at commas and line breaks. Its entries may contain spaces.
pub fn entries(list: &str) -> impl Iterator<Item = &str> + Clone {
    unquote(list)
        .split([',', '\n'])
        .map(str::trim)
        .filter(|entry| !entry.is_empty())
}

/// Splits a list at commas and any white space.
pub fn words(list: &str) -> impl Iterator<Item = &str> + Clone {
    entries(list).flat_map(str::split_whitespace)
}

/// Quotes `text` as a single POSIX shell word. Docker allows any text as the name of a network.
pub fn shell_quote(text: &str) -> Cow<'_, str> {
    let quoted = shlex::Quoter::new().allow_nul(true).quote(text);
    quoted.expect("NUL is the only character that can be refused")
}

/// Returns whether `text` contains a key as `weave password` prints it, even a mangled one.
pub fn has_key(text: &str) -> bool {
    text.to_ascii_lowercase().contains("weavekey-")
}

/// Returns rejected input for a message, or a stand-in if it contains a key.
pub fn hide_key(text: &str) -> &str {
    if has_key(text) { "***" } else { text }
}

/// Replaces control characters, with which a name could command a terminal or pose as another line.
pub fn printable(text: impl ToString) -> String {
    let text = text.to_string();
    if text.contains(char::is_control) {
        text.replace(char::is_control, "\u{fffd}")
    } else {
        text
    }
}
