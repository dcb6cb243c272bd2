//! Local names: those of this host's containers, and those added with `weave dns-add`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::record::{Binding, Registration};
use super::{DnsError, NameRequest, within};
use crate::common::lookup::{self, short_id};
use crate::common::types::{DnsName, SegmentId};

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
    /// The segments that the container is attached to.
    pub segments: BTreeSet<SegmentId>,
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

/// Changed registrations by origin. `None` means that the registration was removed.
pub(super) type Registrations = BTreeMap<String, Option<Registration>>;

/// The local containers and added names.
#[derive(Debug, Default)]
pub(super) struct Local {
    /// The running containers by identifier.
    containers: BTreeMap<String, Arc<LocalContainer>>,
    added: Vec<AddedName>,
}

impl Local {
    /// Returns the running container with this ID.
    pub(super) fn container(&self, id: &str) -> Option<&Arc<LocalContainer>> {
        self.containers.get(id)
    }

    /// Adds or updates a container, or removes it if `container` is `None`.
    pub(super) fn handle_container(
        &mut self,
        id: String,
        container: Option<Arc<LocalContainer>>,
    ) -> Registrations {
        let before = self.registrations_of(&id);
        match container {
            Some(container) => self.containers.insert(id.clone(), container),
            None => self.containers.remove(&id),
        };
        difference(before, self.registrations_of(&id))
    }

    /// Replaces the set of added names.
    pub(super) fn handle_added(&mut self, added: Vec<AddedName>) -> Registrations {
        let registrations = |local: &Self| {
            let added = local.added.iter();
            added
                .filter_map(|entry| local.registration(entry))
                .collect()
        };
        let before = registrations(self);
        self.added = added;
        difference(before, registrations(self))
    }

    /// Returns the IDs of containers that have added names but are not running.
    pub(super) fn absent(&self) -> BTreeSet<String> {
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
    pub(super) fn with(
        &self,
        domain: &DnsName,
        request: NameRequest,
    ) -> Result<Vec<AddedName>, DnsError> {
        let container = self.find(request.container.as_deref())?;
        let name = match (&request.name, &container) {
            (Some(name), _) => within(domain, name)?,
            (None, Some((_, container))) => of_container(domain, container)?,
            (None, None) => return Err(DnsError::Incomplete),
        };
        if name.as_str().len() > MAX_ADDED_NAME_LEN {
            return Err(DnsError::NameTooLong(name));
        }
        if request.addresses.is_empty() {
            match &container {
                None => return Err(DnsError::Incomplete),
                Some((_, container)) if container.bindings.is_empty() => {
                    return Err(DnsError::NoAddress(container.name.clone()));
                }
                Some(_) => {}
            }
        }
        let id = container.map(|(id, _)| id.to_owned());
        let mut added = self.added.clone();
        let known = added
            .iter_mut()
            .find(|entry| entry.name == name && entry.container == id);
        match known {
            Some(entry) if request.addresses.is_empty() => entry.addresses.clear(),
            Some(entry) => entry.addresses.extend(request.addresses),
            None => added.push(AddedName {
                name,
                container: id,
                addresses: request.addresses,
            }),
        }
        Ok(added)
    }

    /// Returns the added names as they would be after removing `request`.
    pub(super) fn without(
        &self,
        domain: &DnsName,
        request: NameRequest,
    ) -> Result<Vec<AddedName>, DnsError> {
        let container = self.find(request.container.as_deref())?;
        let id = container.map(|(id, _)| id.to_owned());
        if id.is_none() && request.name.is_none() {
            return Err(DnsError::Incomplete);
        }
        let name = request
            .name
            .as_ref()
            .map(|name| within(domain, name))
            .transpose()?;
        let mut kept = Vec::new();
        for entry in &self.added {
            let named = name.as_ref().is_none_or(|name| entry.name == *name);
            if !named || entry.container != id {
                kept.push(entry.clone());
                continue;
            }
            let mut rest = entry.clone();
            rest.addresses.retain(|a| !request.addresses.contains(a));
            let emptied = rest.addresses.is_empty() && !entry.addresses.is_empty();
            if !emptied && !request.addresses.is_empty() {
                kept.push(rest);
            }
        }
        if kept == self.added {
            return Err(DnsError::NothingToRemove);
        }
        Ok(kept)
    }

    /// Returns the registrations for a container's own and added names.
    fn registrations_of(&self, id: &str) -> Vec<(String, Registration)> {
        let Some(container) = self.containers.get(id) else {
            return Vec::new();
        };
        let own = Registration {
            container: Some(container.name.clone()),
            bindings: container.bindings.clone(),
        };
        let own = (!own.bindings.is_empty()).then(|| (short_id(id).to_owned(), own));
        let added = self
            .added
            .iter()
            .filter(|entry| entry.container.as_deref() == Some(id));
        own.into_iter()
            .chain(added.filter_map(|entry| self.registration(entry)))
            .collect()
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
        };
        let origin = format!("{}+{}", short_id(id.unwrap_or_default()), entry.name);
        Some((origin, registration))
    }

    /// Finds a running container by name, ID or ID prefix.
    fn find(&self, container: Option<&str>) -> Result<Option<(&str, &LocalContainer)>, DnsError> {
        let Some(wanted) = container else {
            return Ok(None);
        };

        let running = self.containers.iter();
        let running = running.map(|(id, container)| (id.as_str(), container.name.as_str()));
        match lookup::resolve(wanted, running)? {
            Some(id) => Ok(Some((id, self.containers[id].as_ref()))),
            None => Err(DnsError::UnknownContainer(wanted.to_owned())),
        }
    }
}

impl AddedName {
    fn bindings(&self, container: Option<&LocalContainer>) -> Vec<Binding> {
        let names = vec![self.name.clone()];
        let known = container.into_iter().flat_map(|c| &c.bindings);
        if self.addresses.is_empty() {
            let all = known.map(|binding| Binding {
                names: names.clone(),
                ..binding.clone()
            });
            return all.collect();
        }
        let known: Vec<_> = known.collect();
        let given = self.addresses.iter().map(|address| {
            let binding = known.iter().find(|b| b.addresses.contains(address));
            Binding {
                segment: binding.and_then(|binding| binding.segment.clone()),
                addresses: vec![*address],
                names: names.clone(),
            }
        });
        given.collect()
    }
}

fn difference(
    before: Vec<(String, Registration)>,
    after: Vec<(String, Registration)>,
) -> Registrations {
    let gone = before.into_iter().map(|(origin, _)| (origin, None));
    let there = after.into_iter().map(|(origin, new)| (origin, Some(new)));
    gone.chain(there).collect()
}

fn of_container(domain: &DnsName, container: &LocalContainer) -> Result<DnsName, DnsError> {
    let outside = |_| DnsError::OutsideDomain {
        domain: domain.clone(),
        got: container.name.clone(),
    };
    within(domain, &container.name.parse().map_err(outside)?)
}

#[cfg(test)]
mod tests;
