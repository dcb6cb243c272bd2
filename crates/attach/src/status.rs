//! Status types for attachments.

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use weave_common::types::{EndpointId, Mac};

/// An address added by `weave attach` or `weave expose`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct AttachmentReport {
    /// The container's identifier; `weave:expose` for this host.
    pub container: String,
    /// The container's name.
    pub name: String,
    /// The container's endpoint.
    pub endpoint: EndpointId,
    /// The name of the interface that has the address.
    pub interface: String,
    /// The address in CIDR notation.
    #[cfg_attr(feature = "schema", schemars(with = "String"))]
    pub address: IpNet,
    /// The endpoint's MAC address.
    pub mac: Mac,
    /// Whether traffic between the subnet and other networks is masqueraded. Applies only to
    /// `weave expose`.
    pub masquerade: bool,
}
