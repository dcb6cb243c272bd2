//! Foresees which running containers the driver would refuse at their next start.
//!
//! An upgrade or a change to daemon.json stops no container, so the refusal would otherwise first show
//! after a reboot. The status and `weave launch` both judge by this module.

use std::collections::BTreeSet;

use weave_common::labels::ContainerLabels;
use weave_common::swarm::SWARM_TASK;
use weave_docker::engine::dockerd::BridgeDefaults;
use weave_docker::engine::{Network, Service};
use weave_docker::mirror::{Container, Detail};
use weave_docker::task_store::Tasks;
use weave_gateway::Request;
use weave_labels::keys::{self, Place, TRUSTED, UnknownKey};
use weave_labels::service_labels::{self, Assigned};
use weave_linux::interfaces::GWBRIDGE;
use weave_policy::ALLOW;

use super::gwbridge::{self, OpenPorts, has_ipv6};
use super::open_networks;

/// What the driver's decision depends on, apart from the container.
#[derive(Debug)]
pub struct Host<'a> {
    /// All of Docker's networks.
    pub networks: &'a [Network],
    /// The IDs of those that have one of our drivers.
    pub own_networks: BTreeSet<&'a str>,
    /// Swarm's tasks on this node, as far as they are known.
    pub tasks: &'a Tasks,
    /// Docker's settings for bridges, or why they are unreadable.
    pub defaults: Result<&'a BridgeDefaults, &'a str>,
}

/// The reason why a container cannot start again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    /// What the driver objects to.
    pub cause: String,
    /// What to change.
    pub remedy: String,
}

impl Host<'_> {
    /// Returns whether a container is on one of our networks, and so needs the driver to start.
    pub fn is_asked_about(&self, container: &Container) -> bool {
        self.networks_of(container).any(|one| self.is_ours(one))
    }

    /// Judges an inspected container, whose `labels` have been resolved against its image.
    ///
    /// # Errors
    /// Fails if the driver would refuse to connect it.
    pub fn check(&self, container: &Container, labels: &ContainerLabels) -> Result<(), Refusal> {
        if !self.is_asked_about(container) {
            return Ok(());
        }

        keys::check_container(labels).map_err(Refusal::of_key)?;
        if let Some(task) = labels.any(SWARM_TASK).and_then(|id| self.tasks.get(id)) {
            service_labels::check_keys(&task.service_labels, |key| labels.any(key))
                .map_err(|key| Refusal::of_service_label(&task.service, key))?;
        }
        if let Err(error) = Request::new(&container.name, labels) {
            return Err(Refusal::new(error, "recreate it with a correct label"));
        }

        for network in self.networks_of(container) {
            self.check_network(network, labels)?;
        }
        let Some(detail) = &container.detail else {
            return Ok(());
        };
        keys::check(Place::EndpointOption, &detail.endpoint_options).map_err(Refusal::of_key)?;
        self.check_ports(container, detail)
    }

    /// Judges the future tasks of a service, whose labels change without replacing the running ones.
    ///
    /// # Errors
    /// Fails if the driver would refuse to connect them.
    pub fn check_service(&self, service: &Service) -> Result<(), Refusal> {
        let spec = &service.spec;
        let template = &spec.task_template;
        let mut networks = spec.networks.iter().chain(&template.networks);
        if !networks.any(|one| self.own_networks.contains(one.target.as_str())) {
            return Ok(());
        }

        let of_tasks = &template.container_spec.labels;
        service_labels::check_keys(&spec.labels, |key| of_tasks.get(key).map(String::as_str))
            .map_err(|key| Refusal::of_service_label(&spec.name, key))
    }

    fn check_network(&self, network: &Network, labels: &ContainerLabels) -> Result<(), Refusal> {
        let Network { name, driver, .. } = network;
        if !self.is_ours(network) {
            if open_networks::expects_protection(labels, &Assigned::default())
                && open_networks::check_foreign(network).is_err()
            {
                return Err(Refusal::new(
                    format!("its label {ALLOW} has no effect on the {driver} network {name}"),
                    format!(
                        "disconnect it from {name}, or recreate it with the label {TRUSTED}=true"
                    ),
                ));
            }
        } else if network.scope == "swarm"
            && let Err(key) = keys::check(Place::NetworkOption, network.options.keys())
        {
            // A node creates a swarm network again whenever it gets its first container there.
            return Err(Refusal::new(
                format!("network {name} has the unknown option {}", key.key),
                format!("recreate the network; {}", key.hint),
            ));
        }
        Ok(())
    }

    fn check_ports(&self, container: &Container, detail: &Detail) -> Result<(), Refusal> {
        let ports = &detail.requested_ports;
        let joined = Vec::from_iter(self.networks_of(container));
        let mut external = joined.clone();
        external.retain(|one| self.is_ours(one) && !one.internal && one.scope == "local");
        if external.is_empty() {
            return Ok(());
        }

        let unknown = BridgeDefaults::default();
        let defaults = match self.defaults {
            Ok(defaults) => defaults,
            Err(cause) if ports.iter().any(|one| one.host_address.is_none()) => {
                return Err(Refusal::of_ports(OpenPorts::UnknownDefault(
                    cause.to_owned(),
                )));
            }
            Err(_) => &unknown,
        };

        let bridge = self.networks.iter().filter(|one| one.name == GWBRIDGE);
        let loses_ipv6 = external.iter().any(|one| has_ipv6(one.subnets()))
            && !has_ipv6(bridge.flat_map(Network::subnets));
        for fault in gwbridge::faults(ports, defaults, loses_ipv6) {
            let prevents = |network: &Network| {
                let is_joined = joined.iter().any(|one| one.id == network.id);
                fault.is_prevented_by(network, self.is_ours(network), is_joined, defaults)
            };
            if !self.networks.iter().any(prevents) {
                return Err(Refusal::of_ports(fault));
            }
        }
        Ok(())
    }

    fn networks_of(&self, container: &Container) -> impl Iterator<Item = &Network> {
        let attachments = container.attachments.iter();
        attachments
            .filter_map(|joined| self.networks.iter().find(|one| one.id == joined.network_id))
    }

    fn is_ours(&self, network: &Network) -> bool {
        self.own_networks.contains(network.id.as_str())
    }
}

impl Refusal {
    fn new(cause: impl ToString, remedy: impl ToString) -> Self {
        Self {
            cause: cause.to_string(),
            remedy: remedy.to_string(),
        }
    }

    fn of_key(UnknownKey { place, key, hint }: UnknownKey) -> Self {
        Self::new(
            format!("it has the unknown {place} {key}"),
            format!("recreate it without that key; {hint}"),
        )
    }

    fn of_service_label(service: &str, UnknownKey { key, hint, .. }: UnknownKey) -> Self {
        Self::new(
            format!("the label {key} has no effect on service {service}"),
            format!("remove it there; {hint}"),
        )
    }

    fn of_ports(fault: OpenPorts) -> Self {
        let (cause, remedy) = fault.explain();
        Self { cause, remedy }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::bridge_options::HOST_BINDING;

    fn networks() -> Vec<Network> {
        let ipv6 = json!({"Config": [{"Subnet": "fd00::/64"}]});
        serde_json::from_value(json!([
            {"Id": "our-web", "Scope": "local"},
            {"Id": "our-dual", "Scope": "local", "IPAM": ipv6},
            {"Id": "our-internal", "Scope": "local", "Internal": true},
            {"Id": "our-swarm", "Scope": "swarm"},
            {"Id": "our-mistyped", "Scope": "swarm", "Options": {"encrypt": ""}},
            {"Id": "bridge", "Scope": "local", "Driver": "bridge"},
            {"Id": "bridge6", "Scope": "local", "Driver": "bridge", "IPAM": ipv6},
        ]))
        .unwrap()
    }

    fn judge(
        defaults: Result<&BridgeDefaults, &str>,
        check: impl Fn(&Host<'_>) -> Result<(), Refusal>,
    ) -> bool {
        let networks = networks();
        let ids = networks.iter().map(|one| one.id.as_str());
        let host = Host {
            networks: &networks,
            own_networks: ids.filter(|id| id.starts_with("our-")).collect(),
            tasks: &Tasks::new(),
            defaults,
        };
        check(&host).is_ok()
    }

    fn container(networks: &str, labels: &Value, host_config: &Value) -> Container {
        let networks = networks
            .split(' ')
            .map(|id| (id.to_owned(), json!({"NetworkID": id})));
        let detail = json!({
            "Config": {"Labels": labels, "ExposedPorts": {"80/tcp": {}}},
            "HostConfig": host_config,
            "NetworkSettings": {"Networks": serde_json::Map::from_iter(networks)},
        });
        Container::inspected(serde_json::from_value(detail).unwrap())
    }

    #[test]
    fn labels_are_judged_with_the_containers_networks() {
        for (networks, labels, starts) in [
            ("our-web", json!({}), true),
            ("our-web", json!({"works.weave.owner": "a"}), false),
            ("bridge", json!({"works.weave.owner": "a"}), true),
            ("our-web", json!({"works.weave.publish": "eighty"}), false),
            ("our-web our-swarm", json!({ALLOW: "api"}), true),
            ("our-web bridge", json!({ALLOW: "api"}), false),
            (
                "our-web bridge",
                json!({ALLOW: "api", TRUSTED: "true"}),
                true,
            ),
            ("our-mistyped", json!({}), false),
        ] {
            let container = container(networks, &labels, &json!({}));
            let check = |host: &Host<'_>| host.check(&container, &container.labels.assume_own());
            let verdict = judge(Ok(&BridgeDefaults::default()), check);
            assert_eq!(verdict, starts, "{networks} {labels}");
        }
    }

    #[test]
    fn ports_are_judged_with_dockers_defaults() {
        let plain = BridgeDefaults::default();
        let unreadable = Err("");
        let bound = BridgeDefaults {
            options: [(HOST_BINDING.to_owned(), "127.0.0.1".to_owned())].into(),
            lacks_proxy: false,
        };
        let at = |ip| json!({"PortBindings": {"80/tcp": [{"HostIp": ip, "HostPort": "80"}]}});

        for (networks, defaults, ports, starts) in [
            ("our-web", Ok(&plain), at(""), true),
            ("our-web", Ok(&bound), json!({"PortBindings": null}), true),
            ("our-web", Ok(&bound), at(""), false),
            (
                "our-web",
                Ok(&bound),
                json!({"PublishAllPorts": true}),
                false,
            ),
            ("our-web", Ok(&bound), at("0.0.0.0"), true),
            ("our-web bridge", Ok(&bound), at(""), true),
            ("our-swarm", Ok(&bound), at(""), true),
            ("our-internal", Ok(&bound), at(""), true),
            ("our-web", unreadable, at(""), false),
            ("our-web", unreadable, at("0.0.0.0"), true),
            ("our-dual", Ok(&plain), at(""), false),
            ("our-dual", Ok(&plain), at("0.0.0.0"), true),
            ("our-dual bridge", Ok(&plain), at(""), false),
            ("our-dual bridge6", Ok(&plain), at(""), true),
        ] {
            let container = container(networks, &json!({}), &ports);
            let verdict = judge(defaults, |host| host.check(&container, &container.labels));
            assert_eq!(verdict, starts, "{networks} {defaults:?} {ports}");
        }
    }

    #[test]
    fn a_service_needs_our_labels_on_its_tasks_except_for_inbound_policy() {
        for (network, of_tasks, starts) in [
            ("our-swarm", json!({}), false),
            ("our-swarm", json!({TRUSTED: "false"}), false),
            ("our-swarm", json!({TRUSTED: "true"}), true),
            ("overlay", json!({}), true),
        ] {
            let template =
                json!({"ContainerSpec": {"Labels": of_tasks}, "Networks": [{"Target": network}]});
            let labels = json!({ALLOW: "api", TRUSTED: "true"});
            let service = json!({"Spec": {"Labels": labels, "TaskTemplate": template}});
            let service = serde_json::from_value(service).unwrap();
            let verdict = judge(Err(""), |host| host.check_service(&service));
            assert_eq!(verdict, starts, "{network} {of_tasks}");
        }
    }
}
