//! Offers the plugin's executable as the `weave` command, for hosts that have only the plugin.

use std::os::unix::fs::{DirBuilderExt, MetadataExt, symlink};
use std::path::Path;
use std::{fs, io};

use weave_common::paths::{COMMAND, Paths};
use weave_common::store;

const OWN_PROGRAM: &str = "/proc/self/exe";

/// Makes [`COMMAND`] lead to this executable.
///
/// A link takes no memory, works where `/run` is mounted with `noexec`, and ends with the plugin.
/// The executable is copied only if it has no path on the host.
pub(super) fn offer(paths: &Paths) -> io::Result<()> {
    let command = paths.resolve(Path::new(COMMAND));
    if let Some(directory) = command.parent() {
        let mut builder = fs::DirBuilder::new();
        builder.recursive(true).mode(0o755).create(directory)?;
    }

    let program = fs::read_link(OWN_PROGRAM)?;
    let file_id = |metadata: fs::Metadata| (metadata.dev(), metadata.ino());
    if fs::metadata(&program).map(file_id).ok() != Some(file_id(fs::metadata(OWN_PROGRAM)?)) {
        return store::replace_with_mode(&command, &fs::read(OWN_PROGRAM)?, 0o755).map(drop);
    }

    // The command must not be missing while a daemon restarts.
    let temporary = command.with_extension("link");
    // Only a daemon that was killed here leaves one behind.
    let _ = fs::remove_file(&temporary);
    symlink(program, &temporary)?;
    fs::rename(temporary, command)
}
