//! Local names: those of this host's containers, and those added with `weave dns-add`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use weave_common::lookup::{self, short_id};
use weave_common::types::{DnsName, SegmentId};
use weave_mesh::Records;

use super::owners::Profile;
use super::record::{Binding, Registration, Role};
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
    /// Its service and its data, which are unknown until Docker has described it.
    pub profile: Option<Profile>,
    /// Those of its segments on which weaveDNS resolves no names.
    pub unresolved: BTreeSet<SegmentId>,
}

/// Changed containers by ID. `None` means that the container has stopped.
pub type LocalChanges = BTreeMap<String, Option<LocalContainer>>;

/// Whether each local container stands by, by its ID. One that has not been judged yet is missing.
pub type Verdicts = BTreeMap<String, bool>;

/// A name added with `weave dns-add`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct AddedName {
    name: DnsName,
    /// The ID of the owning container. The name only resolves while that container runs.
    container: Option<String>,
    /// The name's addresses. If empty, all the container's addresses on our networks are used.
    addresses: BTreeSet<IpAddr>,
}

/// A name on a segment, or on all.
pub(super) type Place = (Option<SegmentId>, DnsName);

/// The names that one container asks for, or those that were added for addresses.
pub(super) type Names = BTreeMap<Place, Served>;

/// Why a container has a name.
#[derive(Debug, Default)]
pub(super) struct Served {
    /// Whether it is the container's name, hostname or alias.
    pub(super) is_own: bool,
    /// Whether it was added with `weave dns-add`.
    pub(super) is_added: bool,
    /// Its addresses, if they are on no segment.
    pub(super) addresses: BTreeSet<IpAddr>,
}

/// How the [owners of names](crate::owners) change the [`Names`] of a container.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Verdict {
    pub(super) withheld: BTreeSet<Place>,
    /// Whether one of those is its own.
    pub(super) is_standby: bool,
    /// The names that it gets from its service.
    pub(super) given: BTreeSet<Place>,
    /// The name for addresses that would be left without one. Reverse lookups need that.
    pub(super) stand_in: Option<DnsName>,
}

/// The local containers and added names.
#[derive(Debug, Default)]
pub(super) struct Local {
    /// The running containers by identifier.
    containers: BTreeMap<String, Arc<LocalContainer>>,
    /// The encoded registrations of those that have names, by the same key.
    encoded: BTreeMap<String, Bytes>,
    /// The verdicts on them, by the same key. That on the names of addresses has the empty key.
    verdicts: BTreeMap<String, Verdict>,
    added: Vec<AddedName>,
    has_changed: bool,
}

impl LocalContainer {
    pub(crate) fn service(&self) -> Option<&str> {
        self.profile.as_ref()?.service.as_deref()
    }

    /// Returns its service or, if it has none, its name.
    pub(crate) fn holder(&self) -> &str {
        self.service().unwrap_or(&self.name)
    }
}

impl Local {
    /// Returns the running container with this ID.
    pub(super) fn container(&self, id: &str) -> Option<&Arc<LocalContainer>> {
        self.containers.get(id)
    }

    /// Adds or updates a container, or removes it if `container` is `None`.
    pub(super) fn handle_container(&mut self, id: String, container: Option<Arc<LocalContainer>>) {
        match container {
            Some(container) => _ = self.containers.insert(id.clone(), container),
            None => {
                self.containers.remove(&id);
                self.verdicts.remove(&id);
            }
        }
        self.encode(&id);
    }

    /// Replaces the set of added names.
    pub(super) fn handle_added(&mut self, added: Vec<AddedName>) {
        self.added = added;
        self.has_changed = true;
    }

    /// Replaces the verdict on the container with this ID or, for the empty ID, on addresses.
    pub(super) fn set_verdict(&mut self, id: &str, verdict: Verdict) {
        if self.verdicts.get(id).unwrap_or(&Verdict::default()) != &verdict {
            self.verdicts.insert(id.to_owned(), verdict);
            self.encode(id);
        }
    }

    /// Returns whether each of the containers that Docker has described stands by.
    pub(super) fn verdicts(&self) -> Verdicts {
        let mut verdicts = Verdicts::new();
        for (id, container) in &self.containers {
            if container.profile.is_some() {
                let is_standby = self.verdicts.get(id).is_some_and(|one| one.is_standby);
                verdicts.insert(id.clone(), is_standby);
            }
        }
        verdicts
    }

    /// Returns the IDs of the containers that have names.
    pub(super) fn ids(&self) -> impl Iterator<Item = String> {
        self.encoded.keys().cloned()
    }

    /// Returns whether the [`records`](Self::records) may have changed since the last call.
    pub(super) fn poll_changed(&mut self) -> bool {
        std::mem::take(&mut self.has_changed)
    }

    fn encode(&mut self, id: &str) {
        self.has_changed = true;
        self.encoded.remove(id);
        let container = self.containers.get(id);
        let Some(container) = container.filter(|one| !one.bindings.is_empty()) else {
            return;
        };

        let mut own = self.describe(Some(id), container.bindings.clone());
        if let Some(verdict) = self.verdicts.get(id) {
            for Binding { segment, names, .. } in &mut own.bindings {
                let given = verdict.given.iter().filter(|(on, _)| on == segment);
                names.extend(given.map(|(_, name)| name.clone()));
                names.sort();
                names.dedup();
                if names.is_empty() {
                    names.extend(verdict.stand_in.clone());
                }
            }
        }
        self.encoded.insert(id.to_owned(), own.encode());
    }

    /// Returns the registration of a container or of addresses, without the names that are withheld.
    fn describe(&self, id: Option<&str>, mut bindings: Vec<Binding>) -> Registration {
        let verdict = self.verdicts.get(id.unwrap_or_default());
        if let Some(verdict) = verdict {
            for Binding { segment, names, .. } in &mut bindings {
                names.retain(|name| !verdict.withheld.contains(&(segment.clone(), name.clone())));
            }
        }

        let container = id.and_then(|id| self.containers.get(id));
        let origin = container
            .and_then(|one| one.profile.as_ref())
            .map(|profile| {
                let is_standby = verdict.is_some_and(|verdict| verdict.is_standby);
                let role = if is_standby {
                    Role::Standby
                } else {
                    profile.role()
                };
                (profile.service.clone(), role)
            });
        Registration {
            container: container.map(|container| container.name.clone()),
            bindings,
            is_unready: container.is_some_and(|container| container.is_unready),
            origin,
        }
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

    /// Returns the names of the running container with this ID or, for the empty ID, of addresses.
    pub(super) fn names(&self, id: &str) -> Names {
        let container = self.containers.get(id).map(Arc::as_ref);
        let mut names = container.map(own_names).unwrap_or_default();
        for entry in &self.added {
            if entry.container.as_deref().unwrap_or_default() != id {
                continue;
            }
            for binding in entry.bindings(container) {
                let place = (binding.segment, entry.name.clone());
                let is_everywhere = place.0.is_none();
                let served = names.entry(place).or_default();
                served.is_added = true;
                if is_everywhere {
                    served.addresses.extend(binding.addresses);
                }
            }
        }
        names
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

        let registration = self.describe(id, entry.bindings(container));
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

/// Returns a container's name, hostname and aliases.
pub(super) fn own_names(container: &LocalContainer) -> Names {
    let mut names = Names::new();
    for binding in &container.bindings {
        for name in &binding.names {
            let place = (binding.segment.clone(), name.clone());
            names.entry(place).or_default().is_own = true;
        }
    }
    names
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
