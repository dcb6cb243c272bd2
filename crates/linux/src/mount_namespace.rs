//! Leaves the plugin's file system for the one that Docker sees.
//!
//! The manifest declares no mounts, because a mount whose source is missing would prevent Docker
//! from starting.

use std::fs::File;
use std::io;

use nix::errno::Errno;
use nix::sched::{CloneFlags, setns};
use nix::unistd::{chroot, fchdir, getppid};
use thiserror::Error;

/// An error from [`enter_parent`].
#[derive(Debug, Error)]
pub enum EnterError {
    /// The parent is init, or is outside this PID namespace.
    #[error(
        "cannot find Docker's mount namespace: the containerd shim that started the plugin is not \
         its parent; check that the plugin's config.json sets `pidhost`, and start the plugin again"
    )]
    NoParent,
    /// The kernel refused an operation.
    #[error(
        "cannot {operation} of the plugin's containerd shim ({path}): {source}; the plugin needs \
         CAP_SYS_ADMIN, CAP_SYS_CHROOT and CAP_SYS_PTRACE, so check that no security module or \
         outer container denies them"
    )]
    Refused {
        /// The operation that was refused.
        operation: &'static str,
        /// The link in `/proc` that it was attempted on.
        path: String,
        /// The kernel's error.
        source: io::Error,
    },
}

/// Moves the process into the mount namespace and root directory of its parent.
///
/// A plugin's parent is its containerd shim. The shim must see every directory that dockerd
/// prepares for a container, so it has Docker's view of the files, whatever dockerd is called and
/// however many are running. Init is of no use here: it can be inaccessible, or have another root,
/// as in WSL and in nested containers.
///
/// The process must be single-threaded (setns(2)). Its mounts then outlive it.
///
/// # Errors
/// Fails without the privileges requested in the plugin's manifest.
pub fn enter_parent() -> Result<(), EnterError> {
    let parent = getppid().as_raw();
    if parent <= 1 {
        return Err(EnterError::NoParent);
    }

    let namespace_path = format!("/proc/{parent}/ns/mnt");
    let root_path = format!("/proc/{parent}/root");
    let namespace = File::open(&namespace_path)
        .map_err(|error| refused("open the mount namespace", &namespace_path, error))?;
    let root = File::open(&root_path)
        .map_err(|error| refused("open the root directory", &root_path, error))?;

    setns(namespace, CloneFlags::CLONE_NEWNS)
        .map_err(|errno| refused("enter the mount namespace", &namespace_path, errno.into()))?;

    // `setns` selects the root of the namespace, which is not Docker's if it runs in a chroot.
    change_root(&root)
        .map_err(|errno| refused("change to the root directory", &root_path, errno.into()))
}

fn change_root(root: &File) -> Result<(), Errno> {
    fchdir(root)?;
    chroot(".")
}

fn refused(operation: &'static str, path: &str, source: io::Error) -> EnterError {
    EnterError::Refused {
        operation,
        path: path.to_owned(),
        source,
    }
}
