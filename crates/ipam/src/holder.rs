//! The users of allocated addresses.

use serde::{Deserialize, Serialize};

use super::AddressSpace;

/// The user of an allocated address.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Holder {
    /// An endpoint whose address Docker requested in this address space.
    Docker(AddressSpace),
    /// A container ID or another name given on the command line, and the subnet's prefix length.
    Container(String, u8),
    /// A network's gateway or auxiliary address. Several hosts may hold the same one.
    Gateway(AddressSpace),
}

impl Holder {
    /// Returns whether the address is managed by the swarm leader.
    pub(super) fn is_global(&self) -> bool {
        *self == Self::Docker(AddressSpace::Global)
    }

    /// Returns whether this is a gateway or auxiliary address.
    pub(super) fn is_gateway(&self) -> bool {
        matches!(self, Self::Gateway(_))
    }

    /// Returns the address space of the holder's network.
    pub(super) fn space(&self) -> AddressSpace {
        match self {
            Self::Docker(space) | Self::Gateway(space) => *space,
            Self::Container(..) => AddressSpace::Local,
        }
    }
}

impl std::fmt::Display for Holder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Docker(AddressSpace::Local) => f.write_str("a container"),
            Self::Docker(AddressSpace::Global) => f.write_str("a swarm service"),
            Self::Container(name, _) => write!(f, "container {name}"),
            Self::Gateway(_) => f.write_str("the network itself"),
        }
    }
}
