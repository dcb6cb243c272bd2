//! Tells weaveDNS in which containers to intercept queries, and warns where that does not work.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use weave_common::types::EndpointId;
use weave_common::warnings::{Warning, Warnings};
use weave_dns::{Dns, Interceptor, OtherNames, Sandbox, SandboxNetwork, Sandboxes, Subnets};
use weave_docker::engine::Network;
use weave_docker::mirror::{Container, Containers, EndpointDetail, Mirror, Query};
use weave_docker::runtime;
use weave_gateway::Egress;
use weave_network::{Joined, JoinedEndpoints, Networks};
use weave_sandbox::Outcomes;

use crate::attach::{AttachedEndpoints, Attachments};

/// Docker's default network, on which it resolves no names.
const DEFAULT_BRIDGE: &str = "bridge";

const TOPIC: &str = "dns interception";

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

    loop {
        // Copied one by one, so that no sender waits for another channel or for the file system.
        let state = State {
            joined: joined.borrow_and_update().clone(),
            attached: attached.borrow_and_update().clone(),
            containers: containers.borrow_and_update().clone(),
            networks: listed.borrow_and_update().clone().unwrap_or_default(),
        };
        let known_outcomes = outcomes.borrow_and_update().clone();

        // Outbound policy needs the queries even where Docker resolves the containers' names.
        let mut sandboxes = state.sandboxes();
        for path in restricted.borrow_and_update().keys() {
            sandboxes.entry(path.clone()).or_default().is_restricted = true;
        }
        dns.set_subnets(subnets(&networks));
        interceptor.set_sandboxes(sandboxes);
        docker.request(state.queries());
        let warning = state.warning(&known_outcomes, &dns);
        warnings.note(TOPIC, warning);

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
    for id in networks.endpoints_by_network().keys() {
        if let Some(spec) = networks.spec(id) {
            subnets
                .entry(spec.segment())
                .or_default()
                .extend(spec.subnets());
        }
    }
    subnets
}

/// The latest state of the local containers and their networks.
#[derive(Debug, Default)]
struct State {
    joined: JoinedEndpoints,
    attached: AttachedEndpoints,
    containers: Containers,
    networks: Vec<Network>,
}

/// The endpoints in one sandbox on whose networks weaveDNS resolves names.
#[derive(Debug, Default)]
struct Endpoints<'a> {
    /// The sandbox's container, once Docker has reported it.
    container: Option<&'a Container>,
    joined: Vec<(&'a EndpointId, &'a Joined)>,
}

/// The names on the networks that are left to Docker, by network ID.
type NamesByNetwork<'a> = BTreeMap<&'a str, Arc<BTreeSet<String>>>;

impl State {
    /// Returns the sandboxes whose queries must be intercepted.
    fn sandboxes(&self) -> Sandboxes {
        let mut sandboxes = Sandboxes::new();
        let all_endpoints = self.endpoints();
        if all_endpoints.is_empty() {
            return sandboxes;
        }

        let names = self.names_left_to_docker();
        for mut endpoints in all_endpoints {
            let container = endpoints.container;
            endpoints
                .joined
                .sort_by_cached_key(|(id, joined)| self.search_order(container, id, joined));

            let mut sandbox = Sandbox {
                container: container.map(|container| container.id.clone()),
                is_inspected: container.is_some_and(|container| container.detail.is_some())
                    && !self.networks.is_empty(),
                other_names: self.other_names(container, names.as_ref()),
                ..Sandbox::default()
            };
            for (id, joined) in &endpoints.joined {
                let network = self.network(joined.network.as_str());
                let detail = container.and_then(|c| endpoint_detail(c, id.as_str()));
                let of_scope = if joined.resolves_all_names() {
                    &mut sandbox.networks
                } else {
                    &mut sandbox.swarm_networks
                };
                of_scope.push(SandboxNetwork {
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
        if !self.joined.values().any(Joined::resolves_all_names) {
            return BTreeSet::new();
        }
        let listed = self.containers.running().filter(|c| c.detail.is_none());
        listed.map(|c| Query::Container(c.id.clone())).collect()
    }

    /// Returns the warning about the containers that cannot resolve names on other hosts.
    fn warning(&self, outcomes: &Outcomes, dns: &Dns) -> Option<Warning> {
        let server = dns.listening().ok().map(|address| address.ip());

        let mut names = Vec::new();
        let mut cause = None;
        for endpoints in self.endpoints() {
            let Some(container) = endpoints.container else {
                continue;
            };
            let Some(detail) = &container.detail else {
                continue;
            };
            if !endpoints.joined.iter().any(|(_, j)| j.resolves_all_names()) {
                continue;
            }
            // A container that queries the server does not depend on the interception.
            if server.is_some_and(|server| detail.nameservers.contains(&server)) {
                continue;
            }

            let (_, first) = endpoints.joined[0];
            if runtime::has_own_network_stack(&detail.runtime, detail.pid) {
                let runtime = &detail.runtime;
                cause = Some(format!("the runtime {runtime} has its own network stack"));
            } else if let Some(Err(error)) = outcomes.get(&first.sandbox) {
                cause = Some(error.clone());
            } else {
                continue;
            }
            names.push(container.name.as_str());
        }

        let message = format!(
            "these containers cannot resolve names on other hosts: {}; {}",
            names.join(" "),
            cause?
        );
        let remedy = "start them with the flags that `weave dns-args` prints; under gVisor or Kata, \
                      also mount an /etc/resolv.conf with that server";
        Some(
            Warning::new(message, remedy)
                .outage()
                .see("these-containers-cannot-resolve-names-on-other-hosts"),
        )
    }

    /// Groups the endpoints by sandbox. No group is empty.
    fn endpoints(&self) -> Vec<Endpoints<'_>> {
        let mut by_id = BTreeMap::new();
        let mut by_endpoint = BTreeMap::new();
        for container in self.containers.running() {
            by_id.insert(container.id.as_str(), container.as_ref());
            for attachment in &container.attachments {
                by_endpoint.insert(attachment.endpoint_id.as_str(), container.as_ref());
            }
        }

        let mut by_sandbox = BTreeMap::<_, Endpoints<'_>>::new();
        for (id, joined) in self.joined.iter().filter(|(_, j)| j.resolves_names) {
            let mut container = by_endpoint.get(id.as_str());
            if let Some(attached) = self.attached.get(id) {
                container = by_id.get(attached.owner());
                // Docker sends no `Leave` for this endpoint, and its interface lasts as long as
                // the namespace, which our sockets would keep alive.
                if container.is_none() && self.containers.is_known() {
                    continue;
                }
            }

            let endpoints = by_sandbox.entry(&joined.sandbox).or_default();
            endpoints.container = endpoints.container.or(container.copied());
            endpoints.joined.push((id, joined));
        }
        by_sandbox.into_values().collect()
    }

    /// Returns the key by which Docker would sort an endpoint if its network were a bridge (moby,
    /// `libnetwork`, `Endpoint.Less`). The endpoints of `weave attach` come last.
    fn search_order(
        &self,
        container: Option<&Container>,
        id: &EndpointId,
        joined: &Joined,
    ) -> impl Ord + use<> {
        let network = self.network(joined.network.as_str());
        let detail = container.and_then(|container| endpoint_detail(container, id.as_str()));
        let has_ipv6 = joined.subnets.iter().any(|subnet| subnet.addr().is_ipv6());

        (
            network.is_none(),
            std::cmp::Reverse(detail.map_or(0, |detail| detail.gateway_priority)),
            network.is_some_and(|network| network.internal),
            !has_ipv6,
            network.map(|network| network.name.clone()),
        )
    }

    /// Returns the names of the local containers on the networks that are left to Docker, or `None`
    /// while some are unknown.
    fn names_left_to_docker(&self) -> Option<NamesByNetwork<'_>> {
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
        Some(shared.map(|(id, names)| (id, Arc::new(names))).collect())
    }

    /// Returns the names that Docker may resolve on the other networks of a container. One that
    /// Docker has not reported yet may be on any of them.
    fn other_names(
        &self,
        container: Option<&Container>,
        names: Option<&NamesByNetwork<'_>>,
    ) -> OtherNames {
        let Some(names) = names else {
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
        for (id, attachment) in container.endpoints() {
            let is_ours = self.joined.get(&id).is_some_and(Joined::resolves_all_names);
            let network = self.network(&attachment.network_id);
            if !is_ours && network.is_none_or(|network| network.name != DEFAULT_BRIDGE) {
                others.push((
                    attachment.network_id.as_str(),
                    attachment.endpoint_id.as_str(),
                ));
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
    use std::path::{Path, PathBuf};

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
        let joined = ["a", "b", "c"].map(|network| {
            let joined = Joined {
                network: network.parse().unwrap(),
                segment: SegmentId::of_name(network),
                subnets: Vec::new(),
                sandbox: PathBuf::from("app"),
                resolves_names: true,
            };
            (format!("app{network}").parse().unwrap(), joined)
        });

        State {
            joined: joined.into(),
            attached: AttachedEndpoints::new(),
            containers: Containers::of_inspected(containers),
            networks: serde_json::from_value(networks).unwrap(),
        }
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
        let mut sandboxes = state(containers).sandboxes();
        sandboxes.remove(Path::new("app")).unwrap()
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
            let warning = state(std::slice::from_ref(container)).warning(&outcomes, &dns);
            warning.map(|warning| warning.to_string())
        };

        let mut app = container("app", &["a"]);
        assert_eq!(warning(&app, Ok(())), None);
        let failed = warning(&app, Err("no tproxy".to_owned())).unwrap();
        assert!(failed.contains("hosts: app; no tproxy; "), "{failed}");
        assert!(failed.contains("`weave dns-args`"), "{failed}");

        app["HostConfig"]["Runtime"] = json!("runsc");
        let gvisor = warning(&app, Ok(())).unwrap();
        assert!(gvisor.contains("runtime runsc"), "{gvisor}");
    }
}
