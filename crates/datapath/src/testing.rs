//! An in-memory fake of `HostDatapath` for testing higher layers.

use std::collections::BTreeMap;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use weave_common::forwarding::Forwarding;
use weave_common::types::SegmentId;

use super::{
    Datapath, DatapathError, DesiredState, Inventory, Learned, PortSpec, SegmentSpec, port_name,
};

/// Simulated device state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Devices {
    /// The segments, by tag.
    pub segments: BTreeMap<u32, SegmentSpec>,
    /// The forwarding table of each segment.
    pub forwarding: BTreeMap<SegmentId, Forwarding>,
    /// The ports, by name.
    pub ports: BTreeMap<String, PortSpec>,
    /// Simulates a VXLAN failure: segments get a bridge, but setting them up returns an error.
    pub lacks_transports: bool,
    /// Pending result for the next call to `Datapath::learned`.
    learned: Option<Learned>,
}

/// A datapath that only records the state applied to it.
#[derive(Debug, Default)]
pub struct MemoryDatapath {
    devices: Mutex<Devices>,
    updates: Notify,
}

impl MemoryDatapath {
    /// Returns the devices, so that a test can inspect them or simulate an external change.
    pub fn devices(&self) -> MutexGuard<'_, Devices> {
        self.devices.lock()
    }

    /// Simulates the bridges learning these addresses.
    pub fn learn(&self, learned: Learned) {
        self.devices().learned = Some(learned);
        self.updates.notify_one();
    }
}

impl Datapath for MemoryDatapath {
    async fn inventory(&self) -> Result<Inventory, DatapathError> {
        let devices = self.devices();
        Ok(Inventory {
            segments: devices.segments.keys().copied().collect(),
            ports: devices.ports.keys().cloned().collect(),
        })
    }

    async fn apply(&self, desired: DesiredState) -> Result<(), DatapathError> {
        let mut devices = self.devices();
        match desired {
            DesiredState::Segment(spec) => {
                devices.segments.insert(spec.id.tag(), spec);
                if devices.lacks_transports {
                    return Err(DatapathError::Step {
                        step: "set up VXLAN".to_owned(),
                        reason: "Address already in use".to_owned(),
                    });
                }
            }
            DesiredState::NoSegment(tag) => {
                devices.segments.remove(&tag);
                devices.forwarding.retain(|segment, _| segment.tag() != tag);
            }
            DesiredState::Forwarding(segment, _)
                if !devices.segments.contains_key(&segment.tag()) =>
            {
                return Err(DatapathError::UnknownSegment(segment));
            }
            DesiredState::Forwarding(segment, forwarding) => {
                devices.forwarding.insert(segment, forwarding);
            }
            DesiredState::Announced(..) => {}
            DesiredState::Port(port) => {
                let segment = &port.segment;
                let known = devices.segments.get(&segment.id.tag());
                if known.is_none_or(|known| known.vxlan && !segment.vxlan) {
                    return Err(DatapathError::UnknownSegment(segment.id.clone()));
                }
                devices.ports.insert(port_name(&port.endpoint), port);
            }
            DesiredState::NoPort(port) => {
                devices.ports.remove(&port);
            }
        }
        Ok(())
    }

    async fn learned(&self) -> Result<Learned, DatapathError> {
        loop {
            let updates = self.devices().learned.take();
            if let Some(learned) = updates {
                return Ok(learned);
            }
            self.updates.notified().await;
        }
    }
}
