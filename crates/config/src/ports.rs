//! The ports used for traffic between hosts.

use weave_common::peer_address::port_number;

/// The mesh port (TCP and UDP). VXLAN uses the next port, so the valid range is 1 to 65534.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ControlPort(pub(super) u16);

impl ControlPort {
    /// Parses the mesh port.
    pub(super) fn parse(text: &str) -> Result<Self, &'static str> {
        let port = port_number(text).filter(|port| *port < u16::MAX);
        port.map(Self).ok_or("a port from 1 to 65534")
    }

    /// Returns the port for mesh sessions (TCP) and the tunnel (UDP).
    pub const fn control(self) -> u16 {
        self.0
    }

    /// Returns the UDP port for VXLAN.
    pub const fn vxlan(self) -> u16 {
        self.0 + 1
    }
}
