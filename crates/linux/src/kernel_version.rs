//! The version of the running kernel, for the features that cannot be probed.

use std::fs;
use std::sync::LazyLock;

/// The major and minor version. An unreadable one counts as the oldest.
static VERSION: LazyLock<(u32, u32)> = LazyLock::new(|| {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    parse(&release).unwrap_or_default()
});

/// Returns whether the kernel has at least this version.
pub fn is_at_least(major: u32, minor: u32) -> bool {
    *VERSION >= (major, minor)
}

fn parse(release: &str) -> Option<(u32, u32)> {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit());
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suffixes_are_ignored() {
        assert_eq!(parse("6.12.48+deb13-amd64\n"), Some((6, 12)));
        assert_eq!(parse("6.9-rc1"), Some((6, 9)));
        assert_eq!(parse(""), None);
    }
}
