//! Notifications about writes to a file (inotify(7)).

#![allow(unsafe_code)]

use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use nix::unistd::read;
use tokio::io::unix::AsyncFd;

/// A subscription to the writes to one file. It keeps neither the file nor its mount alive.
#[derive(Debug)]
pub struct FileWrites(AsyncFd<OwnedFd>);

impl FileWrites {
    /// Subscribes to the file that is now at `path`. This must be called within the async runtime.
    ///
    /// # Errors
    /// Fails if there is no such file, or a limit in `fs.inotify` has been reached.
    pub fn watch(path: &Path) -> io::Result<Self> {
        let inotify = Inotify::init(InitFlags::IN_NONBLOCK | InitFlags::IN_CLOEXEC)?;
        inotify.add_watch(path, AddWatchFlags::IN_MODIFY)?;

        // SAFETY: an `OwnedFd` keeps the same descriptor open until it is dropped.
        Ok(Self(unsafe { AsyncFd::register(OwnedFd::from(inotify)) }?))
    }

    /// Waits for a write or the file's deletion, and discards any further notifications that are
    /// queued. This is cancel safe.
    ///
    /// # Errors
    /// Fails if the notifications cannot be read.
    pub async fn changed(&self) -> io::Result<()> {
        let mut buffer = [0; 1024];
        loop {
            let mut ready = self.0.readable().await?;
            let mut has_changed = false;
            while let Ok(result) = ready.try_io(|fd| Ok(read(fd.get_ref(), &mut buffer)?)) {
                result?;
                has_changed = true;
            }
            if has_changed {
                return Ok(());
            }
        }
    }
}
