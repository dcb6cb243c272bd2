//! Local names: those of this host's containers, and those added with `weave dns-add`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use weave_common::lookup::{self, short_id};
use weave_common::types::{DnsName, SegmentId};
use weave_mesh::Records;

use super::claims::record::Subject;
use super::record::{Binding, Registration};
use super::{DnsError, NameRequest, qualify};

/// Maximum length of an added name in bytes. The name has to fit in a record key.
pub(super) const MAX_ADDED_NAME_LEN: usize = 230;

/// A running local container, or the host itself.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LocalContainer {
    /// The container's name in Docker.
    pub name: String,
    /// The container's names and addresses on the networks of this driver.
    pub bindings: Vec<Binding>,
    /// The source addresses of the container's queries: its addresses on all networks.
    pub source_addresses: BTreeSet<IpAddr>,
    /// The DNS servers that the container was given with `--dns`.
    pub nameservers: Vec<IpAddr>,
    /// Whether it has [`SEARCH_FIRST`](crate::SEARCH_FIRST), which `weave dns-args` always prints.
    pub has_dns_args: bool,
    /// The segments that the container is attached to.
    pub segments: BTreeSet<SegmentId>,
    /// Whether it is starting, unhealthy, paused or stopping. A name that it shares then leads to
    /// the others.
    pub is_unready: bool,
}

/// Changed containers by ID. `None` means that the container has stopped.
pub type LocalChanges = BTreeMap<String, Option<LocalContainer>>;

/// A name added with `weave dns-add`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct AddedName {
    name: DnsName,
    /// The ID of the owning container. The name only resolves while that container runs.
    container: Option<String>,
    /// The name's addresses. If empty, all the container's addresses on our networks are used.
    addresses: BTreeSet<IpAddr>,
}

/// How this host serves one name of one container.
#[derive(Debug, Default)]
pub(super) struct Served {
    /// The container's name.
    pub(super) container: String,
    /// Whether it is the container's name, hostname or alias.
    pub(super) is_own: bool,
    /// Whether it was added with `weave dns-add`.
    pub(super) is_added: bool,
    /// Its addresses, if they are on no segment.
    pub(super) addresses: BTreeSet<IpAddr>,
}

/// The local containers and added names.
#[derive(Debug, Default)]
pub(super) struct Local {
    /// The running containers by identifier.
    containers: BTreeMap<String, Arc<LocalContainer>>,
    /// The encoded registrations of those that have names, by the same key.
    encoded: BTreeMap<String, Bytes>,
    added: Vec<AddedName>,
}

impl Local {
    /// Returns the running container with this ID.
    pub(super) fn container(&self, id: &str) -> Option<&Arc<LocalContainer>> {
        self.containers.get(id)
    }

    /// Adds or updates a container, or removes it if `container` is `None`.
    pub(super) fn handle_container(&mut self, id: String, container: Option<Arc<LocalContainer>>) {
        self.encoded.remove(&id);
        if let Some(container) = container.as_ref().filter(|one| !one.bindings.is_empty()) {
            let own = Registration {
                container: Some(container.name.clone()),
                bindings: container.bindings.clone(),
                is_unready: container.is_unready,
            };
            self.encoded.insert(id.clone(), own.encode());
        }

        match container {
            Some(container) => self.containers.insert(id, container),
            None => self.containers.remove(&id),
        };
    }

    /// Replaces the set of added names.
    pub(super) fn handle_added(&mut self, added: Vec<AddedName>) {
        self.added = added;
    }

    /// Returns the [`Registration`]s of the containers' own names, and of the added names that resolve.
    pub(super) fn records(&self) -> Records {
        let added = self
            .added
            .iter()
            .filter_map(|entry| self.registration(entry));
        let added: Vec<_> = added
            .map(|(origin, added)| (origin, added.encode()))
            .collect();

        let own = self.encoded.iter().map(|(id, value)| (short_id(id), value));
        let added = added.iter().map(|(origin, value)| (origin.as_str(), value));
        own.chain(added).collect()
    }

    /// Returns the names that belong to no container, and those of the running containers whose
    /// short ID `is_wanted`.
    pub(super) fn served(&self, is_wanted: impl Fn(&str) -> bool) -> BTreeMap<Subject, Served> {
        let mut all = BTreeMap::<_, Served>::new();
        let mut add = |holder: &str, container: &str, binding: &Binding, is_added: bool| {
            for name in &binding.names {
                let subject = Subject {
                    holder: holder.to_owned(),
                    segment: binding.segment.clone(),
                    name: name.clone(),
                };
                let served = all.entry(subject).or_default();
                container.clone_into(&mut served.container);
                served.is_own |= !is_added;
                served.is_added |= is_added;
                if binding.segment.is_none() {
                    served.addresses.extend(&binding.addresses);
                }
            }
        };

        for (id, container) in &self.containers {
            if is_wanted(short_id(id)) {
                for binding in &container.bindings {
                    add(short_id(id), &container.name, binding, false);
                }
            }
        }
        for entry in &self.added {
            let holder = short_id(entry.container.as_deref().unwrap_or_default());
            if (holder.is_empty() || is_wanted(holder))
                && let Some((_, registration)) = self.registration(entry)
            {
                let container = registration.container.unwrap_or_default();
                for binding in &registration.bindings {
                    add(holder, &container, binding, true);
                }
            }
        }
        all
    }

    /// Returns the ID of the container in a request, which is empty if there is none.
    pub(super) fn id_in(&self, request: &NameRequest) -> Result<String, DnsError> {
        let found = self.find(request.container.as_deref())?;
        Ok(found.map(|(id, _)| id.to_owned()).unwrap_or_default())
    }

    /// Returns the [ID](Self::id_in) in a request, and the name that it adds.
    pub(super) fn target(
        &self,
        domain: &DnsName,
        request: &NameRequest,
    ) -> Result<(String, DnsName), DnsError> {
        let name = match (&request.name, self.find(request.container.as_deref())?) {
            (Some(name), _) => qualify(domain, name)?,
            (None, Some((_, container))) => default_name(domain, container)?,
            (None, None) => return Err(DnsError::Incomplete),
        };
        Ok((self.id_in(request)?, name))
    }

    /// Returns the IDs of containers that have added names but are not running.
    pub(super) fn absent_containers(&self) -> BTreeSet<String> {
        self.added
            .iter()
            .filter_map(|entry| entry.container.as_ref())
            .filter(|id| !self.containers.contains_key(*id))
            .cloned()
            .collect()
    }

    /// Returns the added names, excluding those of container `id`.
    pub(super) fn without_container(&self, id: &str) -> Vec<AddedName> {
        self.added
            .iter()
            .filter(|entry| entry.container.as_deref() != Some(id))
            .cloned()
            .collect()
    }

    /// Returns the added names as they would be after adding `request`.
    pub(super) fn with_name(
        &self,
        domain: &DnsName,
        request: NameRequest,
    ) -> Result<Vec<AddedName>, DnsError> {
        let (id, container) = self.find(request.container.as_deref())?.unzip();

        let (_, name) = self.target(domain, &request)?;
        if name.as_str().len() > MAX_ADDED_NAME_LEN {
            return Err(DnsError::NameTooLong(name));
        }

        // A name without explicit addresses resolves to its container's current addresses.
        let follows_container = request.addresses.is_empty();
        if follows_container {
            let container = container.ok_or(DnsError::Incomplete)?;
            if container.bindings.is_empty() {
                return Err(DnsError::NoAddress(container.name.clone()));
            }
        }

        let mut added = self.added.clone();
        let existing = added
            .iter_mut()
            .find(|entry| entry.name == name && entry.container.as_deref() == id);
        match existing {
            Some(entry) if follows_container => entry.addresses.clear(),
            Some(entry) => entry.addresses.extend(request.addresses),
            None => added.push(AddedName {
                name,
                container: id.map(str::to_owned),
                addresses: request.addresses,
            }),
        }
        Ok(added)
    }

    /// Returns the added names as they would be after removing `request`.
    pub(super) fn without_name(
        &self,
        domain: &DnsName,
        request: NameRequest,
    ) -> Result<Vec<AddedName>, DnsError> {
        let id = self.find(request.container.as_deref())?.map(|(id, _)| id);
        let name = match &request.name {
            Some(name) => Some(qualify(domain, name)?),
            None if id.is_some() => None,
            None => return Err(DnsError::Incomplete),
        };

        let mut kept = Vec::new();
        for entry in &self.added {
            let has_name = name.as_ref().is_none_or(|name| entry.name == *name);
            if !has_name || entry.container.as_deref() != id {
                kept.push(entry.clone());
            } else if let Some(rest) = entry.without_addresses(&request.addresses) {
                kept.push(rest);
            }
        }
        Ok(kept)
    }

    /// Returns the registration for an added name, or `None` if its container is not running.
    fn registration(&self, entry: &AddedName) -> Option<(String, Registration)> {
        let id = entry.container.as_deref();
        let container = match id {
            Some(id) => Some(self.containers.get(id)?.as_ref()),
            None => None,
        };

        let registration = Registration {
            container: container.map(|container| container.name.clone()),
            bindings: entry.bindings(container),
            is_unready: container.is_some_and(|container| container.is_unready),
        };
        let origin = format!("{}+{}", short_id(id.unwrap_or_default()), entry.name);
        Some((origin, registration))
    }

    /// Finds a running container by name, ID or ID prefix.
    fn find(&self, container: Option<&str>) -> Result<Option<(&str, &LocalContainer)>, DnsError> {
        let Some(wanted) = container else {
            return Ok(None);
        };

        let running = self
            .containers
            .iter()
            .map(|(id, container)| (id.as_str(), container.name.as_str()));
        match lookup::resolve(wanted, running)? {
            Some(id) => Ok(Some((id, self.containers[id].as_ref()))),
            None => Err(DnsError::UnknownContainer(wanted.to_owned())),
        }
    }
}

impl AddedName {
    /// Returns this entry with `addresses` removed. An empty set removes the whole entry.
    fn without_addresses(&self, addresses: &BTreeSet<IpAddr>) -> Option<Self> {
        if addresses.is_empty() {
            return None;
        }

        let mut rest = self.clone();
        rest.addresses
            .retain(|address| !addresses.contains(address));

        // Remove an entry that loses its last address, or it would resolve to its container's
        // addresses.
        if rest.addresses.is_empty() && !self.addresses.is_empty() {
            return None;
        }
        Some(rest)
    }

    fn bindings(&self, container: Option<&LocalContainer>) -> Vec<Binding> {
        let container_bindings = container.map_or(&[][..], |container| &container.bindings);

        if self.addresses.is_empty() {
            return container_bindings
                .iter()
                .map(|binding| Binding {
                    names: vec![self.name.clone()],
                    ..binding.clone()
                })
                .collect();
        }

        // An address of the container is only visible on its segment. Any other is visible to all.
        let segment_of = |address| {
            let binding = container_bindings
                .iter()
                .find(|binding| binding.addresses.contains(address))?;
            binding.segment.clone()
        };
        self.addresses
            .iter()
            .map(|address| Binding {
                segment: segment_of(address),
                addresses: vec![*address],
                names: vec![self.name.clone()],
            })
            .collect()
    }
}

/// Returns the container's name in `domain`.
fn default_name(domain: &DnsName, container: &LocalContainer) -> Result<DnsName, DnsError> {
    let name = container
        .name
        .parse()
        .map_err(|_| DnsError::OutsideDomain {
            domain: domain.clone(),
            got: container.name.clone(),
        })?;
    qualify(domain, &name)
}

#[cfg(test)]
mod tests;
