//! Shares each host's services and faults, so that every host can report outages.
//!
//! The diagnostics pass this host's [`Observations`] to [`Health`], which publishes them as
//! records. [`Health::status`] combines them with those of the other hosts. Nothing but
//! the status depends on those records.

mod placement;
mod record;
mod service;
mod status;
mod table;
pub mod warnings;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use parking_lot::Mutex;
use weave_common::types::PeerId;
use weave_mesh::{Kind, Mesh};

pub use self::placement::{MAX_SERVICES, Origin, Placement};
pub use self::service::{Fault, FaultKind, ServiceNetwork, SwarmFault, SwarmFaultKind};
pub use self::status::FullNetwork;
pub use self::status::{
    AddressUsage, FaultyPath, HealthStatus, LostHost, ServiceHealth, ServiceHost,
};
pub use self::table::Observations;
use self::table::Table;

/// A cloneable handle to the observations of all hosts.
#[derive(Debug, Clone)]
pub struct Health {
    mesh: Mesh,
    table: Arc<Mutex<Table>>,
    revision: Arc<AtomicU64>,
}

impl Health {
    /// Creates a handle that shares through `mesh`.
    pub fn new(mesh: Mesh) -> Self {
        let table = Arc::new(Mutex::new(Table::new(mesh.id())));
        Self {
            mesh,
            table,
            revision: Arc::default(),
        }
    }

    /// Follows the other hosts until shutdown.
    pub async fn run(self) {
        // Every host has a `PEER` record, even one that has not been reachable since our start.
        let mut events =
            self.mesh
                .subscribe_to(&[Kind::PEER, Kind::PLACEMENT, Kind::CONDITION, Kind::WARNINGS]);
        while let Some(event) = events.recv().await {
            self.table.lock().handle_mesh_event(event, Instant::now());
            self.revision.fetch_add(1, Ordering::Release);
        }
    }

    /// Replaces this host's observations.
    pub fn set_observations(&self, observations: Observations) {
        self.update(|table| table.set_observations(observations));
    }

    /// Sets whether this host is leaving, so that the status of other hosts reports no outage.
    pub fn set_leaving(&self, is_leaving: bool) {
        self.update(|table| table.set_leaving(is_leaving));
    }

    /// Sets the former identities of rebuilt hosts, which are missed only for their services.
    pub fn set_replaced(&self, replaced: BTreeSet<PeerId>) {
        self.table.lock().set_replaced(replaced);
    }

    /// Replaces this host's services, which are given by name.
    pub fn set_services(&self, services: &BTreeMap<String, Placement>) {
        self.update(|table| table.set_services(services));
    }

    /// Returns the names of the services that have changed on any host since the previous call.
    pub fn take_changed_services(&self) -> BTreeSet<String> {
        self.table.lock().take_changed_services()
    }

    /// Tells the other hosts that the daemon is stopping on request, and whether this host has been
    /// accepting connections to published ports.
    pub fn set_stopping(&self, has_open_ports: bool) {
        self.update(|table| table.set_stopping(has_open_ports));
    }

    /// Returns the names of the services that a host runs for a Compose project.
    pub fn services_of(&self, peer: PeerId, project: &str) -> BTreeSet<String> {
        self.table.lock().services_of(peer, project)
    }

    /// Returns the services and faults of all hosts.
    pub fn status(&self) -> HealthStatus {
        self.table.lock().status(Instant::now())
    }

    /// Returns a number that changes whenever the services or faults of any host may have changed.
    pub fn revision(&self) -> u64 {
        self.revision.load(Ordering::Acquire)
    }

    fn update(&self, change: impl FnOnce(&mut Table)) {
        // Publishing under the lock keeps concurrent changes in order.
        let mut table = self.table.lock();
        let before = table.records();
        change(&mut table);

        let after = table.records();
        if after != before {
            self.revision.fetch_add(1, Ordering::Release);
        }
        for (kind, records) in after {
            self.mesh.set_records(kind, &records);
        }
    }
}
