//! Derives the DNS names of local containers, and the source addresses of their DNS queries.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use tokio::sync::watch;

use crate::attach::{Attached, AttachedEndpoints};
use crate::common::lookup::short_id;
use crate::common::types::{DnsName, SegmentId};
use crate::dns::{Binding, Dns, LocalChanges, LocalContainer};
use crate::docker::mirror::{
    Container, ContainerChanges, Containers, Detail, Gateway, Mirror, Query,
};
use crate::network::JoinedEndpoints;

/// Publishes the names of local containers and of the host to weaveDNS, until shutdown.
///
/// The first update contains all containers, and later ones only those that have changed. `joined`
/// holds Docker's endpoints, which map network IDs to segments.
pub(super) async fn watch(
    mut docker: Mirror,
    mut joined: watch::Receiver<JoinedEndpoints>,
    mut attached: watch::Receiver<AttachedEndpoints>,
    domain: DnsName,
    dns: Dns,
) {
    let mut names = Names::new(domain);
    let containers = &mut docker.containers;
    let mut is_open = containers.wait_for(Containers::is_known).await.is_ok();
    names.handle_joined(&joined.borrow_and_update());
    names.handle_attached(&attached.borrow_and_update());
    while is_open {
        names.handle_containers(docker.take_changes());
        // Publish what is already known without waiting for the Engine.
        dns.update_containers(names.poll_changes());
        docker.request(names.poll_queries());
        let changed = tokio::select! {
            changed = docker.containers.changed() => changed,
            changed = docker.gateway.changed() => {
                names.handle_gateway(&docker.gateway.borrow_and_update());
                changed
            }
            changed = joined.changed() => {
                names.handle_joined(&joined.borrow_and_update());
                changed
            }
            changed = attached.changed() => {
                names.handle_attached(&attached.borrow_and_update());
                changed
            }
        };
        is_open = changed.is_ok();
    }
}

/// A sans-IO state machine that computes container names incrementally.
///
/// The cost of an update is proportional to the size of the change.
#[derive(Debug)]
struct Names {
    domain: DnsName,
    containers: BTreeMap<String, Arc<Container>>,
    /// The segments of our networks, by network ID. A network never changes its segment.
    segments: BTreeMap<String, SegmentId>,
    attached: AttachedEndpoints,
    gateway: Gateway,
    /// The containers that have changed since the last call to `poll_changes`.
    changed: BTreeSet<String>,
    queries: BTreeSet<Query>,
}

impl Names {
    fn new(domain: DnsName) -> Self {
        Self {
            domain,
            containers: BTreeMap::new(),
            segments: BTreeMap::new(),
            attached: AttachedEndpoints::new(),
            gateway: Gateway::new(),
            changed: BTreeSet::new(),
            queries: BTreeSet::new(),
        }
    }

    /// Applies container changes.
    fn handle_containers(&mut self, changes: ContainerChanges) {
        for (id, container) in changes {
            match container {
                Some(container) => self.containers.insert(id.clone(), container),
                None => self.containers.remove(&id),
            };
            self.mark_changed(id);
        }
    }

    /// Learns our networks and their segments from the joined endpoints.
    fn handle_joined(&mut self, joined: &JoinedEndpoints) {
        let known = self.segments.len();
        for joined in joined.values() {
            let network = joined.network.as_str();
            if self.segments.contains_key(network) {
                continue;
            }
            let segment = joined.segment.clone();
            self.segments.insert(network.to_owned(), segment);
            let is_on_it =
                |c: &&Arc<Container>| c.attachments.iter().any(|a| a.network_id == network);
            let containers = self.containers.values().filter(is_on_it);
            let ids: Vec<_> = containers.map(|container| container.id.clone()).collect();
            for id in ids {
                self.mark_changed(id);
            }
        }
        // This visits every container, so it is done only when the map has grown.
        if self.segments.len() > known {
            self.forget_unused_networks(joined);
        }
    }

    /// Forgets the networks that have neither a joined endpoint nor a container.
    fn forget_unused_networks(&mut self, joined: &JoinedEndpoints) {
        let attachments = self.containers.values().flat_map(|c| &c.attachments);
        let used: BTreeSet<&str> = attachments
            .map(|attachment| attachment.network_id.as_str())
            .chain(joined.values().map(|joined| joined.network.as_str()))
            .collect();
        self.segments.retain(|id, _| used.contains(id.as_str()));
    }

    /// Replaces the endpoints created by `weave attach` and `weave expose`.
    fn handle_attached(&mut self, attached: &AttachedEndpoints) {
        let old = std::mem::replace(&mut self.attached, attached.clone());
        for endpoint in changed_keys(&old, attached) {
            for attached in [&old, attached]
                .into_iter()
                .filter_map(|all| all.get(&endpoint))
            {
                self.mark_changed(attached.owner().to_owned());
            }
        }
    }

    /// Replaces the containers' addresses on the gateway bridge.
    fn handle_gateway(&mut self, gateway: &Gateway) {
        self.changed.extend(changed_keys(&self.gateway, gateway));
        self.gateway.clone_from(gateway);
    }

    /// Takes the pending Engine queries.
    fn poll_queries(&mut self) -> BTreeSet<Query> {
        std::mem::take(&mut self.queries)
    }

    /// Returns the current state of the containers that have changed since the previous call.
    fn poll_changes(&mut self) -> LocalChanges {
        let changed = std::mem::take(&mut self.changed);
        let now = |id: String| {
            let container = self.local_container(&id);
            (id, container)
        };
        changed.into_iter().map(now).collect()
    }

    fn mark_changed(&mut self, id: String) {
        let container = self.containers.get(&id);
        let mut networks = container.iter().flat_map(|c| &c.attachments);
        let is_ours = networks.any(|a| self.segments.contains_key(&a.network_id))
            || self.attached_to(&id).next().is_some();
        if let Some(container) = container
            && is_ours
        {
            self.queries.insert(Query::Gateway);
            if container.detail.is_none() {
                self.queries.insert(Query::Container(id.clone()));
            }
        }
        self.changed.insert(id);
    }

    /// Computes the DNS state of a container or the host. Returns `None` if it no longer exists.
    fn local_container(&self, id: &str) -> Option<LocalContainer> {
        let mut attached = self.attached_to(id).peekable();
        let container = self.containers.get(id);
        let name = match container {
            Some(container) => &container.name,
            None => &attached.peek().filter(|a| a.container.is_none())?.name,
        };
        let detail = container.and_then(|container| container.detail.as_ref());
        let mut local = LocalContainer {
            name: name.clone(),
            ..LocalContainer::default()
        };
        let mut own_names = Vec::new();
        if container.is_some() {
            own_names.extend(qualify(name, &self.domain));
            own_names.extend(detail.and_then(|detail| hostname_in(detail, &self.domain)));
            local
                .source_addresses
                .extend(self.gateway.get(id).into_iter().flatten());
        }
        for attachment in container.iter().flat_map(|c| &c.attachments) {
            local.source_addresses.extend(attachment.addresses());
            let Some(segment) = self.segments.get(&attachment.network_id) else {
                continue;
            };
            local.segments.insert(segment.clone());
            let mut names = own_names.clone();
            let aliases = detail
                .and_then(|detail| detail.aliases.get(&attachment.endpoint_id))
                .into_iter()
                .flatten()
                // Docker adds the short container ID as an alias.
                .filter(|alias| alias.as_str() != short_id(id));
            names.extend(aliases.filter_map(|alias| qualify(alias, &self.domain)));
            let binding = binding(segment, attachment.addresses(), names);
            local.bindings.extend(binding);
        }
        for attached in attached {
            let mut names: Vec<_> = attached.names.iter().cloned().collect();
            if container.is_some() {
                local.segments.insert(attached.segment.clone());
                local.source_addresses.insert(attached.address);
                if !attached.without_dns {
                    names.extend(own_names.iter().cloned());
                }
            }
            let address = vec![attached.address];
            local
                .bindings
                .extend(binding(&attached.segment, address, names));
        }
        Some(local)
    }

    /// Returns the endpoints attached to a container or to the host.
    fn attached_to(&self, id: &str) -> impl Iterator<Item = &Attached> {
        let all = self.attached.values();
        all.filter(move |attached| attached.owner() == id)
    }
}

/// Returns the keys that are missing from one map or have different values in the two.
fn changed_keys<K: Ord + Clone, V: Ord>(
    one: &BTreeMap<K, V>,
    other: &BTreeMap<K, V>,
) -> BTreeSet<K> {
    let [one, other] = [one, other].map(|map| map.iter().collect::<BTreeSet<_>>());
    let changed_keys = one.symmetric_difference(&other);
    changed_keys.map(|(key, _)| (*key).clone()).collect()
}

/// Returns the container's hostname if it is a subdomain of `domain`.
fn hostname_in(detail: &Detail, domain: &DnsName) -> Option<DnsName> {
    let hostname: DnsName = detail.hostname.parse().ok()?;
    (hostname.is_within(domain) && hostname != *domain).then_some(hostname)
}

/// Binds `names` to `addresses`. Returns `None` if either is empty.
fn binding(
    segment: &SegmentId,
    addresses: Vec<IpAddr>,
    mut names: Vec<DnsName>,
) -> Option<Binding> {
    names.sort();
    names.dedup();
    let segment = Some(segment.clone());
    (!addresses.is_empty() && !names.is_empty()).then_some(Binding {
        segment,
        addresses,
        names,
    })
}

/// Qualifies a container name with `domain`, unless it already ends in it.
fn qualify(name: &str, domain: &DnsName) -> Option<DnsName> {
    let name: DnsName = name.parse().ok()?;
    if name.is_within(domain) {
        (name != *domain).then_some(name)
    } else {
        name.below(domain)
    }
}

#[cfg(test)]
mod tests;
