//! Decides whether a password is fit for a mesh that does not have it yet.

use thiserror::Error;
use weave_common::text::{has_key, unquote};
use weave_common::types::Secret;
use weave_config::MAX_PASSWORD_LEN;
use weave_mesh::password::PasswordKey;

/// Minimum number of characters of a new password (NIST SP 800-63B, section 5.1.1.2).
const MIN_PASSWORD_LEN: usize = 8;

/// What examples have in place of a password, in lower case and with nothing but its letters.
const PLACEHOLDERS: [&str; 9] = [
    "choosealongone",
    "changeme",
    "changeit",
    "password",
    "mypassword",
    "mysecret",
    "yourpassword",
    "yoursecret",
    "weavepassword",
];

/// The brackets of the expressions that a shell, a template or a reader was meant to replace.
const EXPRESSIONS: [(&str, &str); 5] = [
    ("${", "}"),
    ("$(", ")"),
    ("`", "`"),
    ("{{", "}}"),
    ("<", ">"),
];

/// The reason why a mesh must not be given a password.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub(crate) enum Unfit {
    #[error("it has fewer than {MIN_PASSWORD_LEN} characters")]
    TooShort,
    #[error("it has more than {MAX_PASSWORD_LEN} bytes")]
    TooLong,
    #[error("it is a placeholder, or a variable that was not expanded")]
    Placeholder,
    #[error("its first line is a comment or a header, and only the first line is read")]
    Comment,
    #[error("it is not a whole key as `weave password` prints it")]
    MangledKey,
}

impl Unfit {
    /// Returns how to get a fit password for a new mesh, or the key that was meant.
    pub(crate) fn remedy(self) -> &'static str {
        match self {
            Self::MangledKey => "copy the key again, without quotes",
            _ => "generate one with `openssl rand -hex 16`",
        }
    }
}

/// Checks the password in the first line of `text`.
pub(crate) fn check_new(text: &Secret) -> Result<(), Unfit> {
    let mut lines = text.reveal().lines();
    let first = lines.next().unwrap_or_default();
    let normalised = Secret::new(first).normalised();
    let password = normalised.reveal();

    // A generated password can begin with `#` too, but it has no space and nothing below it.
    let has_more = lines.any(|line| !line.trim().is_empty());
    let is_remark = |sign: &str| {
        let rest = password.strip_prefix(sign);
        rest.is_some_and(|rest| has_more || rest.starts_with(' '))
    };

    if ["#", ";", "//"].into_iter().any(is_remark) || password.starts_with("-----BEGIN") {
        Err(Unfit::Comment)
    } else if has_key(password) && PasswordKey::from_token(password).is_none() {
        Err(Unfit::MangledKey)
    } else if password.chars().count() < MIN_PASSWORD_LEN {
        Err(Unfit::TooShort)
    } else if first.len() > MAX_PASSWORD_LEN {
        Err(Unfit::TooLong)
    } else if is_placeholder(unquote(password)) {
        Err(Unfit::Placeholder)
    } else {
        Ok(())
    }
}

fn is_placeholder(text: &str) -> bool {
    let word = text.replace(['-', '_', ' ', '.'], "").to_lowercase();
    let is_variable = text
        .strip_prefix('$')
        .is_some_and(|name| name.chars().all(|c| c.is_ascii_uppercase() || c == '_'));
    let mut expressions = EXPRESSIONS.iter();

    word.is_empty()
        || word == "secret"
        || PLACEHOLDERS.contains(&word.as_str())
        || is_variable
        || expressions.any(|(open, close)| text.starts_with(open) && text.ends_with(close))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_password_must_not_be_guessable() {
        let long = "x".repeat(5000);
        let key = PasswordKey([7; 32]).token();
        let key = key.reveal();
        for (text, expected) in [
            ("12345678", Ok(())),
            ("#k3Jd8a1Qz\r\n\n", Ok(())),
            ("$k3Jd8a1Qz", Ok(())),
            ("correct horse\n# rotated in May", Ok(())),
            (&format!(" {key}\r\n"), Ok(())),
            ("", Err(Unfit::TooShort)),
            (" ", Err(Unfit::TooShort)),
            ("...", Err(Unfit::TooShort)),
            ("SECRET", Err(Unfit::TooShort)),
            ("\u{feff}1234567  \r\n", Err(Unfit::TooShort)),
            (&long, Err(Unfit::TooLong)),
            ("'choose-a-long-one' ", Err(Unfit::Placeholder)),
            ("CHANGE_ME", Err(Unfit::Placeholder)),
            ("${SECRET:?}", Err(Unfit::Placeholder)),
            ("\"$SECRET\"", Err(Unfit::Placeholder)),
            ("$(weave password)", Err(Unfit::Placeholder)),
            ("{{ weave_password }}", Err(Unfit::Placeholder)),
            ("# weave password", Err(Unfit::Comment)),
            ("; weave password", Err(Unfit::Comment)),
            ("-----BEGIN SECRET-----\nk3Jd8a1Qz", Err(Unfit::Comment)),
            ("\u{feff}#password\nk3Jd8a1Qz", Err(Unfit::Comment)),
            ("WEAVEKEY-1-...", Err(Unfit::MangledKey)),
            (&key[..key.len() - 1], Err(Unfit::MangledKey)),
            (&key.to_lowercase(), Err(Unfit::MangledKey)),
            (&format!("WEAVE_PASSWORD={key}"), Err(Unfit::MangledKey)),
        ] {
            assert_eq!(check_new(&text.into()), expected, "{text:?}");
        }
    }
}
