//! Subnets that are allocated from independently.

use std::ops::Deref;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use serde::{Deserialize, Serialize};
use weave_common::types::SegmentId;

/// A subnet, either on one named segment or shared by all other networks.
///
/// Named segments are isolated from each other, so each has all addresses of its subnets to itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "Encoded", into = "Encoded")]
pub struct ScopedSubnet {
    /// The subnet.
    pub net: IpNet,
    /// The [tag](SegmentId::tag) of the named segment. If two tags collide, their segments merely
    /// share the addresses.
    pub segment: Option<u32>,
}

impl ScopedSubnet {
    /// Returns the subnet from which `segment` gets its addresses in `net`.
    pub(super) fn new(net: IpNet, segment: Option<&SegmentId>) -> Self {
        let named = segment.filter(|segment| segment.is_named());
        Self {
            net,
            segment: named.map(SegmentId::tag),
        }
    }
}

impl From<IpNet> for ScopedSubnet {
    fn from(net: IpNet) -> Self {
        Self { net, segment: None }
    }
}

impl Deref for ScopedSubnet {
    type Target = IpNet;

    fn deref(&self) -> &IpNet {
        &self.net
    }
}

/// The serialised form, whose first two variants are those of an [`IpNet`].
#[derive(Serialize, Deserialize)]
enum Encoded {
    V4(Ipv4Net),
    V6(Ipv6Net),
    OnSegment(IpNet, u32),
}

impl From<ScopedSubnet> for Encoded {
    fn from(subnet: ScopedSubnet) -> Self {
        match (subnet.net, subnet.segment) {
            (IpNet::V4(net), None) => Self::V4(net),
            (IpNet::V6(net), None) => Self::V6(net),
            (net, Some(tag)) => Self::OnSegment(net, tag),
        }
    }
}

impl From<Encoded> for ScopedSubnet {
    fn from(encoded: Encoded) -> Self {
        match encoded {
            Encoded::V4(net) => IpNet::V4(net).into(),
            Encoded::V6(net) => IpNet::V6(net).into(),
            Encoded::OnSegment(net, tag) => Self {
                net,
                segment: Some(tag),
            },
        }
    }
}
