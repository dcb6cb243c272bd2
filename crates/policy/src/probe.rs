//! The connections that `weave trace` opens between containers.

use std::ops::RangeInclusive;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use weave_common::types::Mac;

use super::rule::Traffic;

/// The source ports of probes. They are above Linux's default `ip_local_port_range`, so that no
/// connection of the container is mistaken for a probe.
pub const PROBE_PORTS: RangeInclusive<u16> = 61000..=u16::MAX;

/// How long the announcements of a trace last. A probe's closed socket can linger for as long
/// (`tcp_fin_timeout`).
pub const TRACE_LIFETIME: Duration = Duration::from_secs(60);

/// A connection with which `weave trace` is about to test another container of its network.
///
/// It gets the same verdict as any other, but is not counted. In audit mode, a trace would otherwise
/// add its own connection to the suggested labels.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct NeighbourProbe {
    /// The MAC address of the source.
    pub source: Mac,
    /// The source port, and the identifier of a ping. It is one of [`PROBE_PORTS`].
    pub source_port: u16,
    /// The protocol and the destination port.
    pub traffic: Traffic,
}
