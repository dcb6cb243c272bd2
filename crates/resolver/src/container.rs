//! Reads a file of a container, which controls every part of the path and the file's type.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};

/// Maximum number of bytes to read. Hosts files that block advertisements have a few megabytes.
const MAX_FILE_LEN: u64 = 16 << 20;

/// Reads the start of a regular file, resolving its symbolic links as if `root` were `/`.
pub(super) fn read(root: &Path, file: &str) -> io::Result<Vec<u8>> {
    // `O_PATH` opens nothing yet. A FIFO would block, and a device would be the host's.
    let how = OpenHow::new()
        .flags(OFlag::O_PATH | OFlag::O_CLOEXEC)
        .resolve(ResolveFlag::RESOLVE_IN_ROOT | ResolveFlag::RESOLVE_NO_MAGICLINKS);
    let handle = File::from(openat2(File::open(root)?, file, how)?);
    let metadata = handle.metadata()?;
    if !metadata.is_file() {
        return Err(io::Error::other("not a regular file"));
    }

    // The file's owner could otherwise delay this with a lease.
    let opened = File::options()
        .read(true)
        .custom_flags(OFlag::O_NONBLOCK.bits())
        .open(format!("/proc/self/fd/{}", handle.as_raw_fd()))?;

    // The files in `/proc` have a length of zero, so they are not read with our privileges.
    let mut bytes = Vec::new();
    opened
        .take(metadata.len().min(MAX_FILE_LEN))
        .read_to_end(&mut bytes)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use nix::sys::stat::Mode;
    use nix::unistd::mkfifo;

    use super::*;

    #[test]
    fn links_stay_in_the_container() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path();
        fs::write(root.join("own"), "text").unwrap();
        symlink("/own", root.join("inside")).unwrap();
        symlink(root.join("own"), root.join("outside")).unwrap();

        assert_eq!(read(root, "/inside").unwrap(), b"text");
        assert!(read(root, "/outside").is_err());
    }

    #[test]
    fn only_the_start_of_a_regular_file_is_read() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path();
        mkfifo(&root.join("fifo"), Mode::S_IRWXU).unwrap();
        let large = File::create(root.join("large")).unwrap();
        large.set_len(2 * MAX_FILE_LEN).unwrap();

        assert!(read(root, "/fifo").is_err());
        assert!(read(Path::new("/dev"), "/null").is_err());
        assert_eq!(read(Path::new("/proc"), "/version").unwrap(), b"");
        assert_eq!(read(root, "/large").unwrap().len() as u64, MAX_FILE_LEN);
    }
}
