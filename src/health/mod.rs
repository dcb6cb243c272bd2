//! Shares each host's services and faults, so that every host can report outages.
//!
//! The diagnostics pass this host's [`Observations`] to [`Health`], which publishes them as
//! [records](record). [`Health::status`] combines them with those of the other hosts. Nothing but
//! the status depends on those records.

mod record;
mod status;
mod table;

use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use weave_mesh::{Kind, Mesh};

pub(crate) use self::record::Placement;
pub(crate) use self::status::{AddressUsage, FaultyPath, HealthStatus, ServiceHealth, ServiceHost};
#[cfg(test)]
pub(crate) use self::status::{FullNetwork, LostHost};
pub(crate) use self::table::Observations;
use self::table::Table;

/// A cloneable handle to the observations of all hosts.
#[derive(Debug, Clone)]
pub(crate) struct Health {
    mesh: Mesh,
    table: Arc<Mutex<Table>>,
}

impl Health {
    pub(crate) fn new(mesh: Mesh) -> Self {
        let table = Arc::new(Mutex::new(Table::new(mesh.id())));
        Self { mesh, table }
    }

    /// Follows the other hosts until shutdown.
    pub(crate) async fn run(self) {
        // Every host has a `PEER` record, even one that has not been reachable since our start.
        let mut events = self
            .mesh
            .subscribe_to(&[Kind::PEER, Kind::PLACEMENT, Kind::CONDITION]);
        while let Some(event) = events.recv().await {
            self.table.lock().handle_mesh_event(event, Instant::now());
        }
    }

    /// Replaces this host's observations.
    pub(crate) fn set_observations(&self, observations: Observations) {
        self.update(|table| table.set_observations(observations));
    }

    /// Sets whether this host is leaving, so that the status of other hosts reports no outage.
    pub(crate) fn set_leaving(&self, is_leaving: bool) {
        self.update(|table| table.set_leaving(is_leaving));
    }

    /// Returns the services and faults of all hosts.
    pub(crate) fn status(&self) -> HealthStatus {
        self.table.lock().status(Instant::now())
    }

    fn update(&self, change: impl FnOnce(&mut Table)) {
        // Publishing under the lock keeps concurrent changes in order.
        let mut table = self.table.lock();
        change(&mut table);
        for (kind, records) in table.records() {
            self.mesh.set_records(kind, &records);
        }
    }
}
