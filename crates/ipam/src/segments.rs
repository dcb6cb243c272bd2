//! The queries that the allocator makes about segments and their endpoints.

use std::fmt::Debug;
use std::net::IpAddr;

use ipnet::IpNet;
use weave_common::types::SegmentId;

/// A view of the segments, with the endpoints of all hosts.
pub trait Segments: Debug + Send + Sync {
    /// Returns whether an endpoint has `address`, or had it when its host was last seen, on a segment
    /// that a new local container with that address would join. The prefix length is that of the
    /// subnet.
    fn is_used(&self, address: IpNet) -> bool;

    /// Like [`Self::is_used`], for an endpoint on `segment`.
    fn is_used_on(&self, segment: &SegmentId, address: IpAddr) -> bool;

    /// Returns the segment that `weave attach` joins for an address in `subnet`.
    fn segment_for_attachments(&self, subnet: IpNet) -> SegmentId;
}
