//! Size-limited reading of files that are named in settings.

use std::fs::File;
use std::io::{Error, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// Reads a regular file of at most `limit` bytes.
///
/// # Errors
/// Fails if the file is unreadable, too large or not a regular file. The message omits the path.
pub fn read_small(path: &Path, limit: u64) -> Result<Vec<u8>, String> {
    let read_error = |error: Error| format!("cannot read the file: {error}");
    // Without `O_NONBLOCK`, opening a FIFO that has no writer would block indefinitely.
    let file = File::options()
        .read(true)
        .custom_flags(nix::libc::O_NONBLOCK)
        .open(path)
        .map_err(read_error)?;
    if !file.metadata().map_err(read_error)?.is_file() {
        return Err("not a regular file".to_owned());
    }
    let mut bytes = Vec::new();
    file.take(limit + 1)
        .read_to_end(&mut bytes)
        .map_err(read_error)?;
    if bytes.len() as u64 > limit {
        return Err(format!("the file has more than {limit} bytes"));
    }
    Ok(bytes)
}
