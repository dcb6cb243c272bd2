//! Feeds the [registers](super::register) from Docker and the mesh, and stores and publishes them.

use std::collections::{BTreeMap, BTreeSet};

use tokio::sync::watch;
use weave_common::store::{Discard, Document, Saved, Store};
use weave_common::types::PeerId;
use weave_docker::engine::Service;
use weave_docker::mirror::{Containers, Mirror};
use weave_docker::task_store::Task;
use weave_mesh::{Kind, Mesh, MeshEvent, Presence, Records, codec};

use super::register::{Assigned, Register, Registers, Table};

const FORMAT_VERSION: u8 = 1;

static DOCUMENT: Document<Registers, Discard> = Document::new("service-policies").holding(
    "the latest policies of swarm services",
    "make sure that this node can reach a manager",
);

/// A cloneable handle to the policies of the swarm's services.
#[derive(Debug, Clone)]
pub struct ServicePolicies {
    table: watch::Sender<Table>,
    store: Store,
}

/// Notifies of changes to [`ServicePolicies`].
#[derive(Debug)]
pub struct Changes(watch::Receiver<Table>);

impl Changes {
    /// Waits until a service has changed.
    pub async fn next(&mut self) -> Option<()> {
        self.0.changed().await.ok()
    }
}

impl ServicePolicies {
    /// Loads the policies that the previous daemon knew.
    pub(crate) fn load(store: &Store) -> Self {
        Self {
            table: watch::Sender::new(Table::new(DOCUMENT.load(store))),
            store: store.clone(),
        }
    }

    /// Returns what a task of the service with this ID gets from it, or `None` if that is unknown.
    pub fn assigned(&self, service: &str, task: Option<&Task>) -> Option<Assigned> {
        self.table.borrow().assigned(service, task)
    }

    /// Returns the names of all known services.
    pub fn names(&self) -> BTreeSet<String> {
        let table = self.table.borrow();
        let registers = table.registers().values();
        registers.map(|one| one.name.clone()).collect()
    }

    /// Subscribes to changes.
    pub fn changes(&self) -> Changes {
        Changes(self.table.subscribe())
    }

    /// Follows the managers' registers until shutdown. On a manager, it also publishes them.
    pub async fn run(self, docker: Mirror, mesh: Mesh) {
        let mut events = mesh.subscribe_to(&[Kind::SERVICE_POLICY]);
        let mut list = docker.service_list;
        let mut saved = Saved::load(&DOCUMENT, &self.store);
        let mut managers = BTreeMap::<PeerId, (Records, Presence)>::new();
        let mut versions = BTreeMap::new();

        list.mark_changed();
        loop {
            tokio::select! {
                Ok(()) = list.changed() => {
                    let services = list.borrow_and_update().clone().unwrap_or_default();
                    self.handle_list(&services, &mut versions);
                }
                Some(event) = events.recv() => {
                    let MeshEvent::Records { owner, records, presence, .. } = event else {
                        continue;
                    };
                    let (previous, _) = managers.remove(&owner).unwrap_or_default();
                    self.handle_records(&records, &previous);
                    if !records.is_empty() {
                        managers.insert(owner, (records, presence));
                    }
                }
                else => return,
            }

            // The previous daemon's records stay in use until the Engine has responded.
            if list.borrow().is_some() {
                mesh.set_records(Kind::SERVICE_POLICY, &self.records(&versions));
            }

            let containers = docker.containers.borrow().clone();
            self.forget_removed(&versions, &managers, &containers);
            if let Some(tasks) = containers.tasks() {
                let registers = self.table.borrow().to_store(tasks.values());
                saved.update(registers);
            }
        }
    }

    /// Merges the services whose version differs from the previous list's. Only those are sure to be
    /// recent, because the list stays as it is while the Engine has no quorum.
    fn handle_list(&self, services: &[Service], versions: &mut BTreeMap<String, u64>) {
        let previous = std::mem::take(versions);
        self.table.send_if_modified(|table| {
            let mut is_changed = false;
            for service in services {
                if previous.get(&service.id) != Some(&service.version.index) {
                    is_changed |= table.handle_listed(service);
                }
                versions.insert(service.id.clone(), service.version.index);
            }
            is_changed
        });
    }

    fn handle_records(&self, records: &Records, previous: &Records) {
        self.table.send_if_modified(|table| {
            let mut is_changed = false;
            for (id, value) in records.iter() {
                if previous.get(id) != Some(value)
                    && let Ok(id) = str::from_utf8(id)
                    && let Some(register) = decode(value)
                {
                    is_changed |= table.handle_register(id, register);
                }
            }
            is_changed
        });
    }

    /// Returns the records of the services that this host's Engine lists.
    fn records(&self, listed: &BTreeMap<String, u64>) -> Records {
        let table = self.table.borrow();
        let registers = table.registers().iter();
        registers
            .filter(|(id, _)| listed.contains_key(*id))
            .map(|(id, register)| (id.as_str(), codec::encode(FORMAT_VERSION, register)))
            .collect()
    }

    /// Forgets the services that no manager lists and that have no task here. That needs a current
    /// list, which a host lacks just after a reboot.
    fn forget_removed(
        &self,
        listed: &BTreeMap<String, u64>,
        managers: &BTreeMap<PeerId, (Records, Presence)>,
        containers: &Containers,
    ) {
        let is_reachable = |(_, presence): &(Records, Presence)| *presence == Presence::Reachable;
        let has_list = !listed.is_empty() || managers.values().any(is_reachable);
        let Some(tasks) = containers.tasks().filter(|_| has_list) else {
            return;
        };

        let mut ids = BTreeSet::from_iter(listed.keys().map(String::as_str));
        ids.extend(tasks.values().map(|task| task.service_id.as_str()));
        for (records, _) in managers.values() {
            ids.extend(records.iter().filter_map(|(id, _)| str::from_utf8(id).ok()));
        }

        // No task is affected, so nobody needs to be notified.
        self.table.send_if_modified(|table| {
            table.retain(&ids);
            false
        });
    }
}

fn decode(value: &[u8]) -> Option<Register> {
    codec::decode(FORMAT_VERSION, value).ok()
}

#[cfg(test)]
mod tests {
    use weave_common::golden::{assert_bytes, assert_format};
    use weave_policy::ServicePolicy;

    use super::super::register::Revision;
    use super::*;

    #[test]
    fn the_record_matches_the_golden_file() {
        let policy = ServicePolicy {
            allow: Some("./api:5432".parse().unwrap()),
            audit: Some(false),
        };
        let register = Register {
            name: "shop_db".to_owned(),
            latest: Revision { stamp: 9, index: 5 },
            valid: Some((7, policy)),
            was_open: true,
        };

        assert_bytes("record/kind-of-service-policy", [Kind::SERVICE_POLICY.0]);
        let encode = |register: &Register| codec::encode(FORMAT_VERSION, register);
        assert_format("record/service-policy", &register, encode, decode);
    }
}
