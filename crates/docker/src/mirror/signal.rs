//! Parses the signal names used in container configurations.

use nix::sys::signal::Signal;

/// `SIGRTMIN` in glibc (signal(7)). Real-time signals are specified as offsets from it.
const SIGRTMIN: i32 = 34;

/// Returns the number of a signal given as `SIGQUIT`, `QUIT`, `3` or `SIGRTMIN+3`.
pub(super) fn number(signal: &str) -> Option<i32> {
    if let Ok(number) = signal.parse() {
        return Some(number);
    }

    let uppercase = signal.to_ascii_uppercase();
    let name = uppercase.strip_prefix("SIG").unwrap_or(&uppercase);
    if let Some(offset) = name.strip_prefix("RTMIN+") {
        return Some(SIGRTMIN + offset.parse::<i32>().ok()?);
    }

    let signal: Signal = format!("SIG{name}").parse().ok()?;
    Some(signal as i32)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signals_have_numbers() {
        for (name, expected) in [
            ("SIGQUIT", Some(3)),
            ("quit", Some(3)),
            ("15", Some(15)),
            ("SIGRTMIN+3", Some(37)),
            ("", None),
        ] {
            assert_eq!(number(name), expected, "{name}");
        }
    }
}
