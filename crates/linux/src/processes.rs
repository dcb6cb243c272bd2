//! Lists the processes that the daemon may inspect.

use std::fs;

/// Returns the IDs of all processes except init, which the daemon leaves alone.
pub(super) fn all() -> impl Iterator<Item = u32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .filter(|pid| *pid != 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn init_is_not_listed() {
        let processes: Vec<u32> = all().collect();
        assert!(processes.contains(&std::process::id()));
        assert!(!processes.contains(&1));
    }
}
