//! Replaces a bind-mounted Unix socket in the mount namespace of another process.

#![allow(unsafe_code)]

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

use nix::NixPath;
use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::statvfs::{FsFlags, statvfs};

use super::netns::on_own_thread;

/// From `linux/mount.h`.
const OPEN_TREE_CLONE: libc::c_int = 0x1;
const MOVE_MOUNT_F_EMPTY_PATH: libc::c_int = 0x4;
const MOVE_MOUNT_T_SYMLINKS: libc::c_int = 0x10;

/// Mounts `socket` at `target` in the mount namespace of process `pid`, in place of the socket
/// that is mounted there. A read-only mount stays read-only.
///
/// Returns `false` and changes nothing if `target` is not a socket, or is already `socket`.
///
/// # Errors
/// On kernels before 5.2, without `CAP_SYS_CHROOT` or `CAP_SYS_PTRACE`, or if the process exited.
pub fn replace_socket(socket: &Path, pid: u32, target: &Path) -> io::Result<bool> {
    let namespace = File::open(format!("/proc/{pid}/ns/mnt"))?;
    let current = fs::metadata(socket)?;

    // The socket's path means nothing in the other namespace, so take a mount of it along.
    let tree = clone_mount(socket)?;

    on_own_thread(|| {
        // A thread that shares its root directory cannot change its mount namespace (setns(2)).
        unshare(CloneFlags::CLONE_FS)?;
        setns(namespace, CloneFlags::CLONE_NEWNS)?;

        if !is_other_socket(target, &current) {
            return Ok(false);
        }
        replace_mount(&tree, target)?;
        Ok(true)
    })?
}

/// Returns whether `path` is a socket, but not the one that `current` describes.
fn is_other_socket(path: &Path, current: &fs::Metadata) -> bool {
    let Ok(found) = fs::metadata(path) else {
        return false;
    };
    let is_current = found.dev() == current.dev() && found.ino() == current.ino();
    found.file_type().is_socket() && !is_current
}

/// Attaches `tree` in place of the mount at `target`.
fn replace_mount(tree: &OwnedFd, target: &Path) -> io::Result<()> {
    let is_read_only = statvfs(target)?.flags().contains(FsFlags::ST_RDONLY);

    // The kernel refuses to mount on top of a deleted file.
    umount2(target, MntFlags::MNT_DETACH)?;
    attach_mount(tree, target)?;

    // The clone has the propagation type and the flags of the host's mount.
    let set_flags = |flags| mount(None::<&str>, target, None::<&str>, flags, None::<&str>);
    set_flags(MsFlags::MS_PRIVATE)?;
    if is_read_only {
        set_flags(MsFlags::MS_REMOUNT | MsFlags::MS_BIND | MsFlags::MS_RDONLY)?;
    }
    Ok(())
}

/// Creates a detached bind mount of `path`, which can be attached in any mount namespace.
fn clone_mount(path: &Path) -> io::Result<OwnedFd> {
    let flags = OPEN_TREE_CLONE | libc::O_CLOEXEC;
    // SAFETY: `path` is NUL-terminated and outlives the call, which only reads it.
    let result = path.with_nix_path(|path| unsafe {
        libc::syscall(libc::SYS_open_tree, libc::AT_FDCWD, path.as_ptr(), flags)
    })?;
    let fd = Errno::result(result)? as RawFd;
    // SAFETY: the kernel has just returned this descriptor, so nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

fn attach_mount(tree: &OwnedFd, target: &Path) -> io::Result<()> {
    // SAFETY: both strings are NUL-terminated and outlive the call, which only reads them.
    let result = target.with_nix_path(|target| unsafe {
        libc::syscall(
            libc::SYS_move_mount,
            tree.as_raw_fd(),
            c"".as_ptr(),
            libc::AT_FDCWD,
            target.as_ptr(),
            MOVE_MOUNT_F_EMPTY_PATH | MOVE_MOUNT_T_SYMLINKS,
        )
    })?;
    Errno::result(result)?;
    Ok(())
}
