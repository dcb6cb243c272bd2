//! The names of swarm services.
//!
//! Each node registers the names that Docker derives from its own tasks (moby,
//! `libnetwork/service_common.go`), so no manager is involved:
//!
//! | Name | Leads to |
//! |---|---|
//! | `SERVICE` and its aliases | The virtual IP or, in endpoint mode `dnsrr`, the tasks |
//! | `tasks.SERVICE`, also with an alias | The tasks |
//!
//! A node that registers them says so. The tasks of any other node are known only to Docker.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use bytes::Bytes;
use weave_common::lookup::short_id;
use weave_common::stage::Stage;
use weave_common::types::{DnsName, PeerId, SegmentId};
use weave_mesh::{Kind, MeshEvent, Presence};

use super::name::registered_name;
use super::record::{Binding, Registration, Role};

/// The ID of the empty record with which a host says that it registers the names of its tasks.
const MARKER: &str = "swarm";

/// How the ID of a task's record begins. The short ID of its container follows.
pub(super) const TASK_PREFIX: &str = "task/";

/// The same for a task that is [withdrawn](Stage::Withdrawn).
pub(super) const WITHDRAWN_PREFIX: &str = "withdrawn/";

/// How the ID of the record with a service's virtual IPs begins. The service's ID follows.
const SERVICE_PREFIX: &str = "service/";

/// A local task that has started and, if it has a health check, passed it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalTask {
    /// The ID of its container.
    pub container: String,
    /// The name of its container.
    pub name: String,
    /// The ID of its service.
    pub service_id: String,
    /// The name of its service.
    pub service: String,
    /// The same as `STACK/SERVICE`, if it belongs to a stack.
    pub identity: Option<String>,
    /// Decides which of its names lead to it. That of its virtual IP exists in every stage.
    pub stage: Stage,
    /// Its endpoints on our networks.
    pub endpoints: Vec<TaskEndpoint>,
}

/// An endpoint of a [`LocalTask`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskEndpoint {
    /// The segment of the network.
    pub segment: SegmentId,
    /// The task's address.
    pub address: Ipv4Addr,
    /// The service's virtual IP; `None` in endpoint mode `dnsrr`.
    pub vip: Option<Ipv4Addr>,
    /// The service's aliases.
    pub aliases: Vec<String>,
}

/// This host's records for its tasks, and which other hosts have such records.
#[derive(Debug, Default)]
pub(super) struct SwarmNames {
    /// `None` while the local tasks are unknown.
    tasks: Option<Vec<LocalTask>>,
    records: BTreeMap<String, Bytes>,
    /// The other hosts that have not failed.
    hosts: BTreeSet<PeerId>,
    /// The hosts that have the [`MARKER`].
    registering: BTreeSet<PeerId>,
    has_silent_host: bool,
}

impl SwarmNames {
    /// Returns the local tasks, if they are known.
    pub(super) fn tasks(&self) -> Option<&[LocalTask]> {
        self.tasks.as_deref()
    }

    /// Replaces the local tasks.
    pub(super) fn handle_tasks(&mut self, tasks: Option<Vec<LocalTask>>, domain: &DnsName) {
        self.records.clear();
        for (id, registration) in tasks.iter().flat_map(|all| registrations(all, domain)) {
            self.records.insert(id, registration.encode());
        }
        self.tasks = tasks;
    }

    /// Applies a mesh event.
    pub(super) fn handle_mesh_event(&mut self, event: &MeshEvent) {
        let MeshEvent::Records {
            owner,
            kind,
            records,
            presence,
        } = event
        else {
            return;
        };

        let (set, is_member) = match *kind {
            Kind::PEER => {
                let is_alive = !records.is_empty() && *presence != Presence::Failed;
                (&mut self.hosts, is_alive)
            }
            Kind::NAME => (&mut self.registering, records.get(MARKER).is_some()),
            _ => return,
        };
        let has_changed = if is_member {
            set.insert(*owner)
        } else {
            set.remove(owner)
        };
        if has_changed {
            self.has_silent_host = !self.hosts.is_subset(&self.registering);
        }
    }

    /// Returns this host's records by ID.
    pub(super) fn records(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        let records = self.records.iter();
        records.map(|(id, value)| (id.as_bytes(), &value[..]))
    }

    /// Returns whether every host registers the names of its tasks. One does not if it has weaveDNS
    /// turned off, or cannot read its tasks.
    pub(super) fn is_complete(&self) -> bool {
        self.tasks.is_some() && !self.has_silent_host
    }
}

/// Returns the records of a host that runs these tasks.
fn registrations(tasks: &[LocalTask], domain: &DnsName) -> BTreeMap<String, Registration> {
    let mut all = BTreeMap::from([(MARKER.to_owned(), Registration::default())]);
    for task in tasks {
        let prefix = match task.stage {
            Stage::Withdrawn => Some(WITHDRAWN_PREFIX),
            stage if stage.is_ending() => None,
            _ => Some(TASK_PREFIX),
        };
        if let Some(prefix) = prefix {
            let id = format!("{prefix}{}", short_id(&task.container));
            all.insert(id, task_registration(task, domain));
        }

        // The tasks of a service on this host share one record for its virtual IPs.
        for endpoint in &task.endpoints {
            let Some(vip) = endpoint.vip else {
                continue;
            };
            let id = format!("{SERVICE_PREFIX}{}", task.service_id);
            let service = all.entry(id).or_insert_with(|| Registration {
                container: Some(task.service.clone()),
                is_unready: true,
                origin: Some((task.identity.clone(), Role::Task)),
                ..Registration::default()
            });

            service.is_unready &= !task.stage.is_ready();
            let binding = bind(endpoint, vip, service_names(task, endpoint, "", domain));
            if !service.bindings.contains(&binding) {
                service.bindings.push(binding);
            }
        }
    }
    all
}

fn task_registration(task: &LocalTask, domain: &DnsName) -> Registration {
    let mut registration = Registration {
        container: Some(task.name.clone()),
        is_unready: !task.stage.is_ready(),
        origin: Some((task.identity.clone(), Role::Task)),
        ..Registration::default()
    };
    for endpoint in &task.endpoints {
        let mut names = service_names(task, endpoint, "tasks.", domain);
        if endpoint.vip.is_none() {
            names.extend(service_names(task, endpoint, "", domain));
        }
        let binding = bind(endpoint, endpoint.address, names);
        registration.bindings.push(binding);
    }
    registration
}

/// Returns the name and the aliases of a task's service in `domain`, each after `prefix`.
fn service_names(
    task: &LocalTask,
    endpoint: &TaskEndpoint,
    prefix: &str,
    domain: &DnsName,
) -> BTreeSet<DnsName> {
    let names = endpoint.aliases.iter().chain([&task.service]);
    let names = names.filter_map(|name| registered_name(&format!("{prefix}{name}"), domain));
    names.collect()
}

fn bind(endpoint: &TaskEndpoint, address: Ipv4Addr, names: BTreeSet<DnsName>) -> Binding {
    Binding {
        segment: Some(endpoint.segment.clone()),
        addresses: vec![address.into()],
        names: names.into_iter().collect(),
    }
}
