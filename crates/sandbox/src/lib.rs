//! Runs everything that the daemon maintains inside the network namespaces of containers.
//!
//! Docker calls such a namespace a *sandbox*. It names the sandbox's path in `Join`, but may mount
//! it there only later, and unmounts it without notice. `mounts.rs` follows the kernel's mount
//! events to know which sandboxes exist. `runner.rs` gives each [`Installation`] a task for each
//! sandbox, which starts with the mount, retries after failures, and cleans up in the end.
//!
//! Start reading at [`Installation`], which DNS and the load balancer implement.

mod mounts;
mod runner;

pub use self::mounts::Mounts;
pub use self::runner::{Installation, MountedSandbox, Outcomes, run};
