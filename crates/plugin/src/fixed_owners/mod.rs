//! Decides which service owns a [fixed address](weave_labels::fixed_ip), even while no task has it.
//!
//! Only managers can list services, so each of them publishes the claims of all services. Every
//! host consults those before it gives a task an address.

mod claims;
mod table;

use std::net::Ipv4Addr;
use std::sync::Arc;

use parking_lot::Mutex;
use weave_common::store::{Discard, Document, Saved, Store};
use weave_common::warnings::Warnings;
use weave_docker::mirror::Mirror;
use weave_mesh::{Kind, Mesh, MeshEvent, Presence, Records};

use self::claims::Claim;
pub use self::table::Ownership;
use self::table::Table;

/// A manager's claims. Swarm does not record since when a service has had a label.
static DOCUMENT: Document<Vec<Claim>, Discard> = Document::new("fixed-addresses").holding(
    "the order in which services have claimed fixed addresses",
    "check that no two services list the same address",
);

/// A cloneable handle to the claims that the managers have published.
#[derive(Debug, Clone, Default)]
pub struct FixedOwners {
    table: Arc<Mutex<Table>>,
}

impl FixedOwners {
    /// Returns whether the service with this name may use `address`.
    pub fn ownership(&self, service: &str, address: Ipv4Addr) -> Ownership {
        self.table.lock().ownership(service, address)
    }

    /// Follows the managers' claims until shutdown. On a manager, it also publishes them, and warns
    /// about those that conflict.
    pub async fn run(self, docker: Mirror, mesh: Mesh, store: Store, warnings: Warnings) {
        let mut events = mesh.subscribe_to(&[Kind::FIXED]);
        let source = warnings.source("owners of fixed addresses");
        let mut templates = docker.service_templates;
        let mut saved = Saved::load(&DOCUMENT, &store);

        loop {
            tokio::select! {
                Ok(()) = templates.changed() => {}
                Some(event) = events.recv() => {
                    let MeshEvent::Records { owner, records, presence, .. } = event else {
                        continue;
                    };
                    self.table.lock().set(owner, claims::decode(&records), presence);

                    // The previous daemon's record stays in use until the Engine has responded.
                    if templates.borrow().is_none() {
                        continue;
                    }
                }
                else => return,
            }

            let mut known = saved.content().clone();
            known.extend(self.table.lock().current_claims());
            let services = templates.borrow_and_update().clone();
            let own = services.map(|services| claims::derive(&services, &known));

            let records = own.as_deref().map_or_else(Records::default, claims::encode);
            mesh.set_records(Kind::FIXED, &records);
            self.table
                .lock()
                .set(mesh.id(), own.clone(), Presence::Reachable);

            let conflicts = own.as_deref().and_then(claims::conflicts);
            let overflow = own.as_deref().and_then(claims::overflow);
            source.replace(overflow.or(conflicts));
            if let Some(own) = own {
                saved.update(own);
            }
        }
    }
}
