//! Detects a user namespace, as in an unprivileged LXC container.

use std::fs;
use std::sync::LazyLock;

/// Returns whether this process is in the initial user namespace. If that is unknown, it is assumed
/// to be.
pub fn is_initial() -> bool {
    static IS_INITIAL: LazyLock<bool> = LazyLock::new(|| {
        let map = fs::read_to_string("/proc/self/uid_map");
        map.map_or(true, |map| maps_all_ids(&map))
    });
    *IS_INITIAL
}

/// The initial namespace maps every ID to itself (`user_namespaces(7)`).
fn maps_all_ids(map: &str) -> bool {
    map.split_whitespace().eq(["0", "0", "4294967295"])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_maps_only_some_ids() {
        assert!(maps_all_ids("         0          0 4294967295\n"));
        assert!(!maps_all_ids("         0     100000      65536\n"));
    }
}
