//! Recognises the errors that end once the host has memory, process IDs or descriptors again.

use std::io;

use nix::errno::Errno;

/// The reasons that say nothing about the request or the kernel's features.
const SHORTAGES: [Errno; 5] = [
    Errno::EAGAIN,
    Errno::EMFILE,
    Errno::ENFILE,
    Errno::ENOBUFS,
    Errno::ENOMEM,
];

/// Returns whether an error is caused by a shortage.
pub fn is_shortage(error: &io::Error) -> bool {
    let errno = error.raw_os_error().map(Errno::from_raw);
    errno.is_some_and(|errno| SHORTAGES.contains(&errno))
}
