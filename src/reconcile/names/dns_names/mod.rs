//! Derives the DNS names of local containers, and the source addresses of their DNS queries.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};
use weave_attach::{Attached, AttachedEndpoints};
use weave_common::changes::copy_changes;
use weave_common::lookup::short_id;
use weave_common::types::{DnsName, SegmentId};
use weave_dns::{
    Binding, Dns, LocalChanges, LocalContainer, Profile, SEARCH_FIRST, registered_name,
};
use weave_docker::engine::EndpointSettings;
use weave_docker::mirror::{Container, ContainerChanges, Containers, Detail, Gwbridge, Query};
use weave_gateway::OutsideAddresses;
use weave_network::JoinedEndpoints;

use super::dns_profiles::Profiles;
use super::dns_tasks;
use crate::subsystems::Subsystems;

/// How long the first update waits for the containers' aliases and swarm's tasks. Until that update,
/// other hosts keep the names from the daemon's previous run, and Docker is asked about local ones.
const INSPECTION_TIMEOUT: Duration = Duration::from_secs(3);

/// Publishes the names of local containers and of the host to weaveDNS, until shutdown.
///
/// The first update contains all containers, and later ones only those that have changed. Of the
/// endpoints that Docker lists on our networks, only those that have joined count.
pub(super) async fn watch(daemon: Arc<Subsystems>, mut names: Names, dns: Dns) {
    let (mut docker, networks) = (daemon.docker.clone(), &daemon.networks);
    let mut attached = daemon.attachments.endpoints();
    let mut outside = daemon.gateways.outside_addresses();
    let mut vips = daemon.services.assigned_vips();
    let mut profiles = Profiles::new(daemon.workloads.clone());
    if docker
        .containers
        .wait_for(Containers::is_known)
        .await
        .is_err()
    {
        return;
    }
    let mut joined = networks.joined();
    names.handle_attached(&attached.borrow_and_update());
    outside.mark_changed();

    let deadline = Instant::now() + INSPECTION_TIMEOUT;
    let mut is_publishing = false;
    let mut known = Containers::default();
    loop {
        // An endpoint joins and gets its outside address before Docker reports it, so read Docker's
        // changes first.
        let containers = docker.containers.borrow_and_update().clone();
        let changes = containers.changes_since(&known);
        names.handle_unready(unready(&containers));
        known = containers;

        let ours = networks.specs().into_iter();
        names.handle_networks(ours.map(|spec| spec.id.to_string()).collect());
        names.handle_joined(&joined.borrow_and_update());
        if outside.has_changed().unwrap_or(false) {
            copy_changes(&mut names.outside, &outside.borrow_and_update());
        }
        names.handle_containers(changes);
        names.handle_profiles(profiles.update(&known, |one| names.is_ours(&one.id, one)));

        is_publishing = is_publishing
            || Instant::now() >= deadline
            || (names.has_all_details()
                && known.knows_tasks()
                && !known.running().any(|one| profiles.is_new(&one.id)));
        if is_publishing {
            let vips = vips.borrow_and_update().clone();
            dns.set_tasks(dns_tasks::tasks(
                &known,
                &names.joined,
                &vips,
                &names.profiles,
            ));
            dns.update_containers(names.poll_changes(|id| profiles.is_new(id)));
        }
        docker.request(names.poll_queries());

        let changed = tokio::select! {
            () = sleep_until(deadline), if !is_publishing => Ok(()),
            changed = docker.containers.changed() => changed,
            changed = docker.gwbridge.changed() => {
                names.handle_gwbridge(&docker.gwbridge.borrow_and_update());
                changed
            }
            () = profiles.changed() => Ok(()),
            changed = joined.changed() => changed,
            changed = vips.changed() => changed,
            changed = attached.changed() => {
                names.handle_attached(&attached.borrow_and_update());
                changed
            }
        };
        if changed.is_err() {
            return;
        }
    }
}

/// Returns the IDs of the containers that should not get new clients.
fn unready(containers: &Containers) -> BTreeSet<String> {
    let all = containers.running();
    let unready = all.filter(|container| !containers.stage(container).is_ready());
    unready.map(|container| container.id.clone()).collect()
}

/// A sans-IO state machine that computes container names incrementally.
///
/// Only the containers that a change affects are computed again.
#[derive(Debug)]
pub(super) struct Names {
    domain: DnsName,
    /// Whether the server runs. Only its clients have source addresses.
    has_server: bool,
    containers: BTreeMap<String, Arc<Container>>,
    unready: BTreeSet<String>,
    /// The profiles of the containers on our networks that have been examined.
    profiles: BTreeMap<String, Profile>,
    /// Docker also lists the endpoint of a connect that has failed, whose address may by now belong
    /// to another container.
    joined: JoinedEndpoints,
    /// The IDs of our networks.
    networks: BTreeSet<String>,
    attached: AttachedEndpoints,
    gwbridge: Gwbridge,
    outside: OutsideAddresses,
    /// The containers that have changed since the last call to `poll_changes`.
    changed: BTreeSet<String>,
    queries: BTreeSet<Query>,
}

impl Names {
    pub(super) fn new(domain: DnsName, has_server: bool) -> Self {
        Self {
            domain,
            has_server,
            containers: BTreeMap::new(),
            unready: BTreeSet::new(),
            profiles: BTreeMap::new(),
            joined: JoinedEndpoints::new(),
            networks: BTreeSet::new(),
            attached: AttachedEndpoints::new(),
            gwbridge: Gwbridge::new(),
            outside: OutsideAddresses::new(),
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

    /// Replaces the IDs of the containers that are not ready.
    fn handle_unready(&mut self, unready: BTreeSet<String>) {
        self.changed.extend(&self.unready ^ &unready);
        self.unready = unready;
    }

    /// Replaces the profiles.
    fn handle_profiles(&mut self, profiles: &BTreeMap<String, Profile>) {
        let changes = copy_changes(&mut self.profiles, profiles);
        self.changed.extend(changes.into_iter().map(|(id, _)| id));
    }

    /// Replaces the IDs of our networks.
    fn handle_networks(&mut self, networks: BTreeSet<String>) {
        let changed = &self.networks ^ &networks;
        self.networks = networks;
        if !changed.is_empty() {
            self.mark_containers(|attachment| changed.contains(&attachment.network_id));
        }
    }

    /// Replaces the joined endpoints.
    fn handle_joined(&mut self, joined: &JoinedEndpoints) {
        let changes = copy_changes(&mut self.joined, joined);
        let changed: BTreeSet<_> = changes.into_iter().map(|(id, _)| id).collect();
        if !changed.is_empty() {
            self.mark_containers(|attachment| changed.contains(attachment.endpoint_id.as_str()));
        }
    }

    /// Replaces the endpoints created by `weave attach` and `weave expose`.
    fn handle_attached(&mut self, attached: &AttachedEndpoints) {
        for (endpoint, old) in copy_changes(&mut self.attached, attached) {
            for changed in old.iter().chain(attached.get(&endpoint)) {
                self.mark_changed(changed.owner().to_owned());
            }
        }
    }

    /// Replaces the containers' addresses on `docker_gwbridge`.
    fn handle_gwbridge(&mut self, gwbridge: &Gwbridge) {
        let changes = copy_changes(&mut self.gwbridge, gwbridge);
        self.changed.extend(changes.into_iter().map(|(id, _)| id));
    }

    /// Returns whether all containers on our networks have been inspected.
    fn has_all_details(&self) -> bool {
        let mut containers = self.containers.iter();
        containers.all(|(id, container)| container.detail.is_some() || !self.is_ours(id, container))
    }

    /// Takes the pending Engine queries.
    fn poll_queries(&mut self) -> BTreeSet<Query> {
        std::mem::take(&mut self.queries)
    }

    /// Returns the current state of the containers that have changed since the previous call, except
    /// those that `must_wait`.
    fn poll_changes(&mut self, must_wait: impl Fn(&str) -> bool) -> LocalChanges {
        let due = Vec::from_iter(self.changed.extract_if(.., |id| !must_wait(id)));

        let mut changes = LocalChanges::new();
        for id in due {
            let container = self.local_container(&id);
            changes.insert(id, container);
        }
        changes
    }

    /// Marks a container for publication, and queries the details that the container list omits.
    fn mark_changed(&mut self, id: String) {
        if let Some(container) = self.containers.get(&id)
            && self.is_ours(&id, container)
        {
            if self.has_server {
                self.queries.insert(Query::Gwbridge);
            }
            if container.detail.is_none() {
                self.queries.insert(Query::Container(id.clone()));
            }
        }
        self.changed.insert(id);
    }

    /// Marks the containers that have an endpoint for which `is_affected` holds.
    fn mark_containers(&mut self, is_affected: impl Fn(&EndpointSettings) -> bool) {
        let mut affected = Vec::new();
        for container in self.containers.values() {
            if container.attachments.iter().any(&is_affected) {
                affected.push(container.id.clone());
            }
        }
        for id in affected {
            self.mark_changed(id);
        }
    }

    /// Returns whether a container is on one of our segments, through Docker or `weave attach`.
    fn is_ours(&self, id: &str, container: &Container) -> bool {
        let mut attachments = container.attachments.iter();
        attachments.any(|attachment| self.joined.contains_key(attachment.endpoint_id.as_str()))
            || self.attached_to(id).next().is_some()
    }

    /// Computes the DNS state of a container or the host. Returns `None` if it no longer exists.
    fn local_container(&self, id: &str) -> Option<LocalContainer> {
        match self.containers.get(id) {
            Some(container) => Some(self.of_container(id, container)),
            None => self.of_host(id),
        }
    }

    /// Computes the DNS state of a running container.
    fn of_container(&self, id: &str, container: &Container) -> LocalContainer {
        let own_names = self.own_names(id, container);
        let mut local = LocalContainer {
            name: container.name.clone(),
            is_unready: self.unready.contains(id),
            ..LocalContainer::default()
        };

        // A container on none of our networks has no name to lose.
        if !self.is_ours(id, container) {
            local.profile = Some(Profile::default());
        }
        if let Some(detail) = &container.detail {
            local.profile = self.profiles.get(id).cloned().or(local.profile);
            local.nameservers.clone_from(&detail.nameservers);
            local.has_dns_args = detail.dns_options.iter().any(|one| one == SEARCH_FIRST);
        }

        // A query can come from any of the container's addresses, also those on other drivers'
        // networks and on `docker_gwbridge`.
        if let Some(addresses) = self.gwbridge.get(id) {
            local.source_addresses.extend(addresses);
        }
        for (endpoint, _) in container.endpoints() {
            let outside = self.outside.get(&endpoint).into_iter().flatten();
            local.source_addresses.extend(outside);
        }
        for attachment in &container.attachments {
            if !self.networks.contains(&attachment.network_id) {
                local.source_addresses.extend(attachment.addresses());
            }
        }

        // Names are bound only to its addresses on our own networks.
        for attachment in &container.attachments {
            let Some(joined) = self.joined.get(attachment.endpoint_id.as_str()) else {
                continue;
            };
            let segment = &joined.segment;
            local.segments.insert(segment.clone());
            if !joined.resolves_names {
                local.unresolved.insert(segment.clone());
            }
            local.source_addresses.extend(attachment.addresses());

            let mut names = self.aliases(id, container, &attachment.endpoint_id);
            names.extend_from_slice(&own_names);
            // In a swarm, Docker shares even a hostname that looks like a public name.
            if segment.is_swarm()
                && let Some(detail) = &container.detail
                && is_external(&detail.hostname, &self.domain)
            {
                names.extend(registered_name(&detail.hostname, &self.domain));
            }
            bind(&mut local, segment, attachment.addresses(), names);
        }

        // Docker does not list the addresses that `weave attach` has added.
        for attached in self.attached_to(id) {
            local.segments.insert(attached.segment.clone());
            local.source_addresses.insert(attached.address);

            let mut names: Vec<_> = attached.names.iter().cloned().collect();
            if !attached.without_dns {
                names.extend_from_slice(&own_names);
            }
            bind(&mut local, &attached.segment, vec![attached.address], names);
        }

        if !self.has_server {
            local.source_addresses.clear();
        }
        local
    }

    /// Computes the DNS state of the host, which has only the names given to `weave expose`.
    /// Returns `None` if `id` is that of a container, or if nothing is exposed.
    fn of_host(&self, id: &str) -> Option<LocalContainer> {
        let first = self.attached_to(id).next()?;
        if first.container.is_some() {
            return None;
        }

        let mut local = LocalContainer {
            name: first.name.clone(),
            ..LocalContainer::default()
        };
        for attached in self.attached_to(id) {
            let names = attached.names.iter().cloned().collect();
            bind(&mut local, &attached.segment, vec![attached.address], names);
        }
        Some(local)
    }

    /// Returns the names that a container has on all networks: its name and its hostname.
    fn own_names(&self, id: &str, container: &Container) -> Vec<DnsName> {
        let mut names = Vec::from_iter(registered_name(&container.name, &self.domain));
        let Some(detail) = &container.detail else {
            return names;
        };

        // Docker resolves the hostname without its domain. The default is the short ID, which is
        // the key of the record anyway.
        if detail.hostname != short_id(id) && !is_external(&detail.hostname, &self.domain) {
            names.extend(registered_name(&detail.hostname, &self.domain));
        }
        names.extend(hostname_in(detail, &self.domain));
        names
    }

    /// Returns the aliases of one endpoint, which are unknown until the container is inspected.
    fn aliases(&self, id: &str, container: &Container, endpoint: &str) -> Vec<DnsName> {
        let Some(detail) = &container.detail else {
            return Vec::new();
        };
        let Some(endpoint) = detail.endpoints.get(endpoint) else {
            return Vec::new();
        };

        // Before version 26, Docker adds the short container ID and the hostname as aliases.
        let short_id = short_id(id);
        let has_implicit = endpoint.aliases.iter().any(|alias| alias == short_id);
        let is_implicit = |alias: &str| alias == short_id || alias == detail.hostname;

        endpoint
            .aliases
            .iter()
            .filter(|alias| !(has_implicit && is_implicit(alias)))
            .filter_map(|alias| registered_name(alias, &self.domain))
            .collect()
    }

    /// Returns the endpoints attached to a container or to the host.
    fn attached_to(&self, id: &str) -> impl Iterator<Item = &Attached> {
        let all = self.attached.values();
        all.filter(move |attached| attached.owner() == id)
    }
}

/// Returns whether `hostname` has dots, but is not in `domain`. Containers often take a public name
/// as their hostname, which must not capture that name on other hosts. Docker resolves it locally.
fn is_external(hostname: &str, domain: &DnsName) -> bool {
    let name = hostname.parse::<DnsName>();
    name.is_ok_and(|name| name.labels().count() > 1 && !name.is_within(domain))
}

/// Returns the container's hostname with its `--domainname`, if that is within `domain`.
fn hostname_in(detail: &Detail, domain: &DnsName) -> Option<DnsName> {
    let own_domain: DnsName = detail.domain.parse().ok()?;
    if !own_domain.is_within(domain) {
        return None;
    }
    detail.hostname.parse::<DnsName>().ok()?.below(&own_domain)
}

/// Binds `names` to `addresses` on a segment, unless either is empty.
fn bind(
    local: &mut LocalContainer,
    segment: &SegmentId,
    addresses: Vec<IpAddr>,
    mut names: Vec<DnsName>,
) {
    if addresses.is_empty() || names.is_empty() {
        return;
    }

    names.sort();
    names.dedup();
    local.bindings.push(Binding {
        segment: Some(segment.clone()),
        addresses,
        names,
    });
}

#[cfg(test)]
mod tests;
