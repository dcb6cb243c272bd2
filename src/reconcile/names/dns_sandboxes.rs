//! Tells weaveDNS in which containers to intercept queries, and warns where that does not work.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use weave_attach::{AttachedEndpoints, Attachments};
use weave_common::changes::copy_changes;
use weave_common::types::EndpointId;
use weave_common::warnings::{Code, Warning, Warnings};
use weave_dns::{Dns, Interceptor, OtherNames, Sandbox, SandboxNetwork, Sandboxes, Subnets};
use weave_docker::engine::Network;
use weave_docker::mirror::{Container, Containers, EndpointDetail, Mirror, Query};
use weave_docker::runtime;
use weave_gateway::Egress;
use weave_network::{Joined, JoinedEndpoints, Networks};
use weave_sandbox::Outcomes;

/// Docker's default network. It resolves no names there, nor on a swarm's ingress network.
const DEFAULT_BRIDGE: &str = "bridge";

/// Keeps the interceptor and the warning up to date, until shutdown.
///
/// A container's entry point runs before Docker reports the container, so this must not wait for
/// the mirror.
pub(super) async fn watch(
    docker: Mirror,
    networks: Networks,
    attachments: Attachments,
    warnings: Warnings,
    dns: Dns,
    interceptor: Interceptor,
    egress: Egress,
) {
    let mut restricted = egress.subscribe();
    let mut joined = networks.joined();
    let mut attached = attachments.endpoints();
    let mut containers = docker.containers.clone();
    let mut listed = docker.networks.clone();
    let mut outcomes = interceptor.outcomes();
    let mut state = State::default();
    let source = warnings.source("");
    loop {
        // Copied one by one, so that no sender waits for another channel or for the file system.
        state.handle_joined(&joined.borrow_and_update());
        state.handle_attached(&attached.borrow_and_update());
        state.handle_containers(containers.borrow_and_update().clone());
        state.handle_networks(listed.borrow_and_update().as_deref().unwrap_or_default());
        state.handle_restricted(restricted.borrow_and_update().keys());
        let mut failures = Outcomes::new();
        for (path, outcome) in outcomes.borrow_and_update().iter() {
            if outcome.is_err() {
                failures.insert(path.clone(), outcome.clone());
            }
        }

        dns.set_subnets(subnets(&networks));
        interceptor.set_sandboxes(state.refresh());
        docker.request(state.queries());
        source.replace(state.warnings(&failures, &dns));

        let changed = tokio::select! {
            changed = joined.changed() => changed,
            changed = attached.changed() => changed,
            changed = containers.changed() => changed,
            changed = listed.changed() => changed,
            changed = outcomes.changed() => changed,
            changed = restricted.changed() => changed,
        };
        if changed.is_err() {
            return;
        }
    }
}

/// Returns the subnets of our networks, including those that only the host has joined.
fn subnets(networks: &Networks) -> Subnets {
    let mut subnets = Subnets::new();
    for spec in networks.specs() {
        subnets
            .entry(spec.segment())
            .or_default()
            .extend(spec.subnets());
    }
    subnets
}

/// The latest state of the local containers and their networks, and the sandboxes derived from it.
#[derive(Debug, Default)]
struct State {
    joined: JoinedEndpoints,
    attached: AttachedEndpoints,
    containers: Containers,
    networks: Vec<Network>,
    /// The sandboxes of the containers with outbound policy.
    restricted: BTreeMap<PathBuf, ()>,

    /// The result of [`names_left_to_docker`](Self::names_left_to_docker) at the last refresh.
    names: Option<NamesByNetwork>,
    sandboxes: Sandboxes,
    /// The sandboxes that must be derived again.
    outdated: BTreeSet<PathBuf>,
}

/// The endpoints in one sandbox on whose networks weaveDNS resolves names.
#[derive(Debug, Default)]
struct Endpoints<'a> {
    /// The sandbox's container, once Docker has reported it.
    container: Option<&'a Container>,
    joined: Vec<(&'a EndpointId, &'a Joined)>,
}

/// The names on the networks that are left to Docker, by network ID.
type NamesByNetwork = BTreeMap<String, Arc<BTreeSet<String>>>;

impl State {
    fn handle_joined(&mut self, joined: &JoinedEndpoints) {
        for (id, old) in copy_changes(&mut self.joined, joined) {
            self.outdated.extend(old.map(|old| old.sandbox));
            self.mark_endpoint(id.as_str());
        }
    }

    fn handle_attached(&mut self, attached: &AttachedEndpoints) {
        for (id, _) in copy_changes(&mut self.attached, attached) {
            self.mark_endpoint(id.as_str());
        }
    }

    fn handle_containers(&mut self, containers: Containers) {
        let old = std::mem::replace(&mut self.containers, containers);
        if old.is_known() != self.containers.is_known() {
            self.mark_all();
        }

        for (id, new) in self.containers.changes_since(&old) {
            let versions = old.get(&id).into_iter().chain(&new);
            for attachment in versions.flat_map(|container| &container.attachments) {
                self.mark_endpoint(&attachment.endpoint_id);
            }

            let attached = self.attached.iter().filter(|(_, one)| one.owner() == id);
            for endpoint in Vec::from_iter(attached.map(|(endpoint, _)| endpoint.clone())) {
                self.mark_endpoint(endpoint.as_str());
            }
        }
    }

    fn handle_networks(&mut self, networks: &[Network]) {
        if self.networks != networks {
            self.networks = networks.to_vec();
            self.mark_all();
        }
    }

    fn handle_restricted<'a>(&mut self, paths: impl Iterator<Item = &'a PathBuf> + Clone) {
        if !paths.clone().eq(self.restricted.keys()) {
            let restricted = paths.map(|path| (path.clone(), ())).collect();
            let changes = copy_changes(&mut self.restricted, &restricted);
            self.outdated
                .extend(changes.into_iter().map(|(path, _)| path));
        }
    }

    fn mark_endpoint(&mut self, id: &str) {
        let joined = self.joined.get(id);
        self.outdated.extend(joined.map(|one| one.sandbox.clone()));
    }

    fn mark_all(&mut self) {
        let all = self.joined.values().map(|joined| joined.sandbox.clone());
        self.outdated.extend(all);
    }

    /// Returns the sandboxes whose queries must be intercepted.
    fn refresh(&mut self) -> &Sandboxes {
        self.refresh_names();

        let outdated = std::mem::take(&mut self.outdated);
        let mut current = self.derive(&outdated);
        for path in outdated {
            // Outbound policy needs the queries even where Docker resolves the containers' names.
            if self.restricted.contains_key(&path) {
                current.entry(path.clone()).or_default().is_restricted = true;
            }
            self.sandboxes.remove(&path);
        }
        self.sandboxes.extend(current);
        &self.sandboxes
    }

    /// Updates the names that are left to Docker, and marks the sandboxes that depend on them.
    fn refresh_names(&mut self) {
        let mut names = None;
        if self.joined.values().any(|joined| joined.resolves_names) {
            names = self.names_left_to_docker();
        }
        if names == self.names {
            return;
        }

        if names.is_none() {
            self.mark_all();
        }
        for (path, sandbox) in &self.sandboxes {
            if sandbox.container.is_none() || sandbox.other_names != OtherNames::Within(Vec::new())
            {
                self.outdated.insert(path.clone());
            }
        }
        self.names = names;
    }

    /// Returns those of the sandboxes at `paths` that have networks for weaveDNS.
    fn derive(&self, paths: &BTreeSet<PathBuf>) -> Sandboxes {
        let mut sandboxes = Sandboxes::new();
        if paths.is_empty() {
            return sandboxes;
        }

        // Ordering paths is slow.
        let paths: BTreeSet<_> = paths.iter().map(|path| path.as_os_str()).collect();
        for mut endpoints in self.endpoints(|path| paths.contains(path.as_os_str())) {
            let container = endpoints.container;
            endpoints
                .joined
                .sort_by_cached_key(|(id, joined)| self.search_order(container, id, joined));

            let mut sandbox = Sandbox {
                container: container.map(|container| container.id.clone()),
                is_inspected: container.is_some_and(|container| container.detail.is_some())
                    && !self.networks.is_empty(),
                other_names: self.other_names(container),
                ..Sandbox::default()
            };
            for (id, joined) in &endpoints.joined {
                let network = self.network(joined.network.as_str());
                let detail = container.and_then(|c| endpoint_detail(c, id.as_str()));
                sandbox.networks.push(SandboxNetwork {
                    endpoint: (*id).clone(),
                    segment: joined.segment.clone(),
                    name: network.map(|network| network.name.clone()),
                    links: detail.map(|d| d.links.clone()).unwrap_or_default(),
                });
            }

            let (_, first) = endpoints.joined[0];
            sandboxes.insert(first.sandbox.clone(), sandbox);
        }
        sandboxes
    }

    /// Returns the queries for the aliases that the container list omits.
    fn queries(&self) -> BTreeSet<Query> {
        if !self.joined.values().any(|joined| joined.resolves_names) {
            return BTreeSet::new();
        }
        let listed = self.containers.running().filter(|c| c.detail.is_none());
        listed.map(|c| Query::Container(c.id.clone())).collect()
    }

    /// Returns the warning about the containers that cannot resolve names on other hosts.
    fn warnings(&self, outcomes: &Outcomes, dns: &Dns) -> Vec<Warning> {
        let mut details = self.containers.running().flat_map(|one| &one.detail);
        if outcomes.values().all(Result::is_ok)
            && !details.any(|detail| runtime::has_own_network_stack(&detail.runtime, detail.pid))
        {
            return Vec::new();
        }
        let server = dns.listening().ok().map(|address| address.ip());

        let mut warnings = Vec::new();
        for endpoints in self.endpoints(|_| true) {
            let Some(container) = endpoints.container else {
                continue;
            };
            let Some(detail) = &container.detail else {
                continue;
            };
            // Docker has its own copy of the names on swarm networks.
            if endpoints.joined.iter().all(|(_, j)| j.segment.is_swarm()) {
                continue;
            }
            // A container that queries the server does not depend on the interception.
            if server.is_some_and(|server| detail.nameservers.contains(&server)) {
                continue;
            }

            let (_, first) = endpoints.joined[0];
            let cause = if runtime::has_own_network_stack(&detail.runtime, detail.pid) {
                format!("the runtime {} has its own network stack", detail.runtime)
            } else if let Some(Err(error)) = outcomes.get(&first.sandbox) {
                error.clone()
            } else {
                continue;
            };

            let name = &container.name;
            let message = format!("container {name} cannot resolve names on other hosts: {cause}");
            let remedy = "start it with the flags that `weave dns-args` prints; under gVisor or \
                          Kata, also mount an /etc/resolv.conf with that server";
            let warning = Warning::new(Code::DNS_NOT_INTERCEPTED, message, remedy);
            warnings.push(warning.about(name).outage());
        }
        warnings
    }

    /// Groups the endpoints in the selected sandboxes by sandbox. No group is empty.
    fn endpoints(&self, is_selected: impl Fn(&Path) -> bool) -> Vec<Endpoints<'_>> {
        let mut selected = BTreeMap::new();
        for (id, joined) in &self.joined {
            if joined.resolves_names && is_selected(&joined.sandbox) {
                selected.insert(id.as_str(), (id, joined, None));
            }
        }
        for container in self.containers.running() {
            for attachment in &container.attachments {
                if let Some((_, _, owner)) = selected.get_mut(attachment.endpoint_id.as_str()) {
                    *owner = Some(container);
                }
            }
        }

        let mut by_sandbox = BTreeMap::<_, Endpoints<'_>>::new();
        for (id, joined, mut container) in selected.into_values() {
            if let Some(attached) = self.attached.get(id) {
                container = self.containers.get(attached.owner());
                // Docker sends no `Leave` for this endpoint, and its interface lasts as long as
                // the namespace, which our sockets would keep alive.
                if container.is_none() && self.containers.is_known() {
                    continue;
                }
            }

            let endpoints = by_sandbox.entry(&joined.sandbox).or_default();
            endpoints.container = endpoints.container.or(container.map(Arc::as_ref));
            endpoints.joined.push((id, joined));
        }
        by_sandbox.into_values().collect()
    }

    /// Returns the key by which Docker would sort an endpoint if its network were a bridge (moby,
    /// `libnetwork`, `Endpoint.Less`). Swarm networks come first, and the endpoints of `weave attach`
    /// last.
    fn search_order(
        &self,
        container: Option<&Container>,
        id: &EndpointId,
        joined: &Joined,
    ) -> impl Ord + use<> {
        let network = self.network(joined.network.as_str());
        let detail = container.and_then(|container| endpoint_detail(container, id.as_str()));
        let has_ipv6 = joined.subnets.iter().any(|subnet| subnet.addr().is_ipv6());
        let is_swarm = joined.segment.is_swarm();

        (
            !is_swarm,
            network.is_none(),
            std::cmp::Reverse(detail.map_or(0, |detail| detail.gateway_priority)),
            network.is_some_and(|network| network.internal),
            // An overlay has no gateway of either family.
            !has_ipv6 && !is_swarm,
            network.map(|network| network.name.clone()),
        )
    }

    /// Returns the names of the local containers on the networks that are left to Docker, or `None`
    /// while some are unknown.
    fn names_left_to_docker(&self) -> Option<NamesByNetwork> {
        if !self.containers.is_known() {
            return None;
        }

        let mut by_network = BTreeMap::<_, BTreeSet<_>>::new();
        for container in self.containers.running() {
            for (network, endpoint) in self.other_networks(container) {
                let detail = container.detail.as_ref()?;
                let mut names = vec![&container.name, &detail.hostname];
                if let Some(endpoint) = detail.endpoints.get(endpoint) {
                    names.extend(endpoint.aliases.iter().chain(endpoint.links.keys()));
                }

                let lower_case = names.into_iter().map(|name| name.to_ascii_lowercase());
                by_network.entry(network).or_default().extend(lower_case);
            }
        }

        let shared = by_network.into_iter();
        Some(
            shared
                .map(|(id, names)| (id.to_owned(), Arc::new(names)))
                .collect(),
        )
    }

    /// Returns the names that Docker may resolve on the other networks of a container. One that
    /// Docker has not reported yet may be on any of them.
    fn other_names(&self, container: Option<&Container>) -> OtherNames {
        let Some(names) = &self.names else {
            return OtherNames::Unknown;
        };
        let Some(container) = container else {
            return OtherNames::Within(names.values().cloned().collect());
        };

        let mut sets = Vec::new();
        for (network, _) in self.other_networks(container) {
            if self.network(network).is_some_and(|n| n.scope != "local") {
                return OtherNames::Unknown;
            }
            sets.extend(names.get(network).cloned());
        }
        OtherNames::Within(sets)
    }

    /// Returns the network ID and the endpoint ID wherever Docker resolves a container's names.
    fn other_networks<'a>(&self, container: &'a Container) -> Vec<(&'a str, &'a str)> {
        let mut others = Vec::new();
        for attachment in &container.attachments {
            let (network, endpoint) = (&*attachment.network_id, &*attachment.endpoint_id);
            let is_ours = self
                .joined
                .get(endpoint)
                .is_some_and(|joined| joined.resolves_names);
            if !is_ours
                && !endpoint.is_empty()
                && self
                    .network(network)
                    .is_none_or(|one| one.name != DEFAULT_BRIDGE && !one.ingress)
            {
                others.push((network, endpoint));
            }
        }
        others
    }

    fn network(&self, id: &str) -> Option<&Network> {
        self.networks.iter().find(|network| network.id == id)
    }
}

fn endpoint_detail<'a>(container: &'a Container, endpoint: &str) -> Option<&'a EndpointDetail> {
    container.detail.as_ref()?.endpoints.get(endpoint)
}

#[cfg(test)]
mod tests {
    use proptest::collection::{btree_set, vec};
    use proptest::prelude::*;
    use serde_json::{Value, json};
    use weave_common::store::Store;
    use weave_common::types::SegmentId;
    use weave_dns::DnsConfig;

    use super::*;

    /// Returns a state in which the sandbox `app` has an endpoint on each of our networks.
    fn state(containers: &[Value]) -> State {
        let networks = json!([
            {"Id": "a", "Name": "a", "Scope": "local", "Internal": true},
            {"Id": "b", "Name": "b", "Scope": "local"},
            {"Id": "c", "Name": "c", "Scope": "local"},
            {"Id": "local", "Name": "local", "Scope": "local"},
            {"Id": "bridge", "Name": "bridge", "Scope": "local"},
            {"Id": "overlay", "Name": "overlay", "Scope": "swarm"},
        ]);
        let joined = ["a", "b", "c"].map(|network| endpoint("app", network));

        let mut state = State::default();
        state.handle_joined(&joined.into());
        state.handle_containers(Containers::of_inspected(containers));
        state.handle_networks(&serde_json::from_value::<Vec<_>>(networks).unwrap());
        state
    }

    fn endpoint(container: &str, network: &str) -> (EndpointId, Joined) {
        let joined = Joined {
            network: network.parse().unwrap(),
            segment: SegmentId::of_name(network),
            subnets: Vec::new(),
            sandbox: PathBuf::from(container),
            resolves_names: true,
        };
        (format!("{container}{network}").parse().unwrap(), joined)
    }

    fn container(name: &str, networks: &[&str]) -> Value {
        let mut container = json!({"Id": name, "Name": name, "State": {"Running": true}});
        for network in networks {
            container["NetworkSettings"]["Networks"][network] = json!({
                "NetworkID": network,
                "EndpointID": format!("{name}{network}"),
                "Aliases": [format!("{name}-Alias")],
            });
        }
        container
    }

    fn sandbox(containers: &[Value]) -> Sandbox {
        state(containers).refresh()[Path::new("app")].clone()
    }

    #[test]
    fn networks_are_searched_in_the_order_of_docker() {
        let order = |sandbox: Sandbox| -> String {
            let networks = sandbox.networks.into_iter();
            networks.filter_map(|network| network.name).collect()
        };
        assert_eq!(order(sandbox(&[])), "bca");

        let mut app = container("app", &["a", "b", "c"]);
        app["NetworkSettings"]["Networks"]["c"]["GwPriority"] = json!(1);
        assert_eq!(order(sandbox(&[app])), "cba");
    }

    #[test]
    fn only_names_on_the_other_networks_of_the_container_need_a_probe() {
        let others = [container("db", &["local"]), container("old", &["bridge"])];
        let contested = |networks: Option<&[&str]>| {
            let mut containers = others.to_vec();
            containers.extend(networks.map(|networks| container("app", networks)));

            let names = sandbox(&containers).other_names;
            ["db", "db-alias", "old"].map(|name| names.may_contain(name))
        };

        assert_eq!(contested(None), [true, true, false]);
        assert_eq!(contested(Some(&["a", "bridge"])), [false; 3]);
        assert_eq!(contested(Some(&["a", "local"])), [true, true, false]);
        assert_eq!(contested(Some(&["a", "overlay"])), [true; 3]);
    }

    #[test]
    fn the_warning_names_the_containers_and_the_cause() {
        let dir = tempfile::tempdir().unwrap();
        let config = DnsConfig::for_test(dir.path());
        let dns = Dns::start(&config, Store::at(dir.path()), |_, _| ());
        let warning = |container: &Value, outcome| {
            let outcomes = [(PathBuf::from("app"), outcome)].into();
            let warning = state(std::slice::from_ref(container))
                .warnings(&outcomes, &dns)
                .pop();
            warning.map(|warning| warning.to_string())
        };

        let mut app = container("app", &["a"]);
        assert_eq!(warning(&app, Ok(())), None);
        let failed = warning(&app, Err("no tproxy".to_owned())).unwrap();
        assert!(
            failed.contains("app cannot resolve names on other hosts: no tproxy; "),
            "{failed}"
        );
        assert!(failed.contains("`weave dns-args`"), "{failed}");

        app["HostConfig"]["Runtime"] = json!("runsc");
        let gvisor = warning(&app, Ok(())).unwrap();
        assert!(gvisor.contains("runtime runsc"), "{gvisor}");
    }

    proptest! {
        /// The driver, the mirror and outbound policy report the same containers in any order.
        #[test]
        fn incremental_updates_equal_a_full_derivation(
            steps in vec((0..3, btree_set((0..3_usize, 0..4_usize), 0..8)), 1..12),
        ) {
            const CONTAINERS: [&str; 3] = ["app", "db", "web"];
            const NETWORKS: [&str; 4] = ["a", "b", "local", "overlay"];

            let mut incremental = state(&[]);
            for (source, pairs) in steps {
                let pairs = || pairs.iter().map(|&(c, n)| (CONTAINERS[c], NETWORKS[n]));
                if source == 0 {
                    let ours = pairs().filter(|(_, network)| NETWORKS[..2].contains(network));
                    incremental.handle_joined(&ours.map(|(c, n)| endpoint(c, n)).collect());
                } else if source == 1 {
                    let mut networks = BTreeMap::<_, Vec<_>>::new();
                    for (name, network) in pairs() {
                        networks.entry(name).or_default().push(network);
                    }
                    let all = Vec::from_iter(networks.iter().map(|(c, n)| container(c, n)));
                    incremental.handle_containers(Containers::of_inspected(&all));
                } else {
                    let paths = BTreeSet::from_iter(pairs().map(|(name, _)| PathBuf::from(name)));
                    incremental.handle_restricted(paths.iter());
                }

                let mut full = State::default();
                full.handle_joined(&incremental.joined);
                full.handle_containers(incremental.containers.clone());
                full.handle_networks(&incremental.networks);
                full.handle_restricted(incremental.restricted.keys());
                prop_assert_eq!(incremental.refresh(), full.refresh());
            }
        }
    }
}
