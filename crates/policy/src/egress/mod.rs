//! Outbound policy: the destinations outside its networks that a container may connect to.
//!
//! This module has the syntax and the meaning of the label, and derives labels from what containers
//! have used. The gateways enforce it.

mod allowlist;
mod reach;
pub(super) mod usage;

pub use self::allowlist::{AllowedPorts, Allowlist, Destination, ExtraHost, Names};
pub use self::reach::{NonPublic, Reach};
pub use self::usage::{Usage, Use};
pub use crate::workload::EGRESS;
