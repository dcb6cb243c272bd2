//! Docker's bridges, whose containers are clients of the published ports.

use serde::{Deserialize, Serialize};

/// The bridge of one of Docker's own networks.
///
/// The packets of published ports bypass Docker's rules, so ours must know what those would do.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct DockerBridge {
    /// The name of the device.
    pub name: String,
    /// Whether the network was created with `--internal`.
    pub is_internal: bool,
    /// Whether Docker masquerades the network's IPv4 traffic.
    pub is_masqueraded: bool,
}
