//! Keeps a name that has led to data on one host from leading to any other.
//!
//! These invariants hold on every host that has heard of a claim. `tests/mesh_sim/owners.rs` checks
//! them.
//!
//! 1. A claimed name leads only to the containers that its claim admits. The others stand by.
//! 2. Only an operator moves a claim. Of two first claims, made by hosts that knew nothing of each
//!    other, the one that has existed for longer holds.
//! 3. Data that has stood by takes no name unasked, even a free one.
//!
//! Every host stores all claims (`register.rs`), and helps to spread them (`gossip.rs`). From them, it
//! decides which names its own containers get (`judge.rs`), and it checks the names of other hosts
//! too, in case those have not heard the news. All of that is sans-IO, and `settle.rs` drives it.
//! `shell.rs` adds the clock and the disk.

mod admission;
pub(crate) mod claim;
mod gossip;
mod judge;
mod moves;
mod own;
mod profile;
pub(crate) mod record;
pub(crate) mod register;
mod report;
mod settle;
mod shell;
mod sites;
mod state;
pub(crate) mod stored;
mod target;
#[cfg(test)]
mod tests;

pub use self::admission::{NameTaken, NewContainer};
pub use self::profile::{Duty, Profile};
pub use self::report::{Owner, Standby};
pub(crate) use self::shell::Storage;
pub(crate) use self::state::Owners;
pub use self::target::{Move, MoveError, Target};
