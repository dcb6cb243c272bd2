//! Gateways: ports that are published on many hosts, and containers with a single interface.
//!
//! A *gateway* is a router in a network namespace of its own, one for each network and host. It has
//! nothing to do with Docker's `docker_gwbridge`, which it replaces for its *routed* containers.
//!
//! ```text
//!  routed container -- segment's bridge --[segment]  gateway  [uplink]-- bridge weave-gw -- host
//!                                                  [transit] [hairpin]- bridge weave-gw-hp --'
//!                                                       |
//!                                  transit segment, to the network's gateways on other hosts
//! ```
//!
//! - **Outbound.** A routed container has its default route through the gateway, which translates
//!   it to an *outside address* of its own. Docker masquerades that, because the uplink bridge
//!   belongs to one of its networks. `egress` can restrict the destinations.
//! - **Inbound.** The host translates each published port to the address of a *frontend* on the
//!   gateway, and forwards the connection as it does for Docker's `-p`. The gateway picks a
//!   *backend* and translates the destination again, but not the source. The host's own connections
//!   and those of its containers take the *hairpin* link.
//! - **Between hosts.** If the backend is elsewhere, the packet goes to its *transit port*. The
//!   backend's own gateway translates that, and remembers where the packet came from. Replies follow
//!   the container's default route.
//!
//! Containers are not on the transit segment, so they can neither pose as another gateway nor read
//! its traffic. Everything that a gateway delivers passes the container's bridge port, and thus
//! network policy.
//!
//! `state` is the pure core, which derives a `layout` for each gateway. `kernel` applies
//! those, and [`Gateways`] is the entry point.

mod addresses;
mod applied;
mod egress;
mod findings;
#[cfg(test)]
mod golden;
mod holders;
mod kernel;
mod label;
mod layout;
mod record;
mod restriction;
mod shell;
mod sockets;
mod state;
mod status;
mod uplink;

use std::io;

use thiserror::Error;
use weave_linux::netlink::NetlinkError;
use weave_linux::nftables::NftError;
use weave_network::NetworkError;

pub use self::addresses::{loopback_client, uplink_address};
pub use self::egress::{Egress, Explanation, MIN_EGRESS_ENGINE, Probe, Restricted};
pub use self::holders::FindContainer;
pub use self::kernel::forwarding::{restore_forwarding, resume_forwarding};
pub use self::kernel::transit::{is_transit_endpoint, is_transit_network};
pub use self::kernel::uplink::MAX_MTU;
pub use self::kernel::{iptables, is_gateway_port, remove_all};
pub use self::label::{
    GATEWAY, GATEWAY_LABELS, LabelError, PUBLISH, Request, has_gateway_label, is_one_off,
};
pub use self::record::can_read_records;
pub use self::restriction::{RestrictedEndpoint, Restriction};
pub use self::shell::{Dependencies, Gateways, NoGateway};
pub use self::state::scope::Config;
pub use self::state::{OutsideAddresses, Running};
pub use self::status::{BackendStatus, DeclinedStatus, PortStatus};
pub use self::uplink::{UPLINK_NETWORK, UplinkNetwork};

/// The reason why a gateway does not work.
#[derive(Debug, Error)]
pub enum GatewayError {
    /// A namespace or one of its parameters is inaccessible.
    #[error("cannot configure a network namespace: {0}")]
    Namespace(#[from] io::Error),
    /// The kernel rejected a device, an address or a route.
    #[error("cannot configure its devices and routes: {0}")]
    Devices(#[from] NetlinkError),
    /// The kernel rejected the rules.
    #[error(transparent)]
    Rules(#[from] NftError),
    /// A device that another part of the daemon creates does not exist.
    #[error("device {0} does not exist")]
    Missing(String),
    /// The transit segment could not be joined.
    #[error("cannot connect it to other hosts: {0}")]
    Transit(#[from] NetworkError),
    /// All addresses of this kind are in use.
    #[error("this host has too many {0}")]
    Exhausted(&'static str),
}
