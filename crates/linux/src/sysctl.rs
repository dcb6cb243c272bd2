//! Per-namespace kernel parameters (sysctls).

use std::path::Path;
use std::{fs, io};

use super::netns::NetNs;

/// Sets each sysctl in `names` to `value` within `namespace`.
///
/// Names are paths relative to `/proc/sys`. Missing sysctls are skipped, such as those for IPv6 on
/// a kernel without it.
///
/// # Errors
/// Fails if a sysctl cannot be written.
pub fn set(namespace: &NetNs, names: &[String], value: &str) -> io::Result<()> {
    namespace.run(|| names.iter().try_for_each(|name| write(name, value)))?
}

/// Returns the value of a numeric sysctl in the calling thread's namespace, or `None` if it cannot
/// be read.
pub fn number(name: &str) -> Option<u32> {
    try_number(name).ok().flatten()
}

/// Like [`number`], but returns `None` only if the sysctl does not exist or is not a number.
///
/// # Errors
/// Fails if the sysctl exists but cannot be read.
pub fn try_number(name: &str) -> io::Result<Option<u32>> {
    match fs::read_to_string(Path::new("/proc/sys").join(name)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        text => Ok(text?.trim_end().parse().ok()),
    }
}

/// Like [`set`], for one sysctl in the calling thread's namespace.
pub fn write(name: &str, value: &str) -> io::Result<()> {
    let path = Path::new("/proc/sys").join(name);
    match fs::read_to_string(&path) {
        Ok(current) if current.trim_end() == value => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        _ => fs::write(&path, value),
    }
}
