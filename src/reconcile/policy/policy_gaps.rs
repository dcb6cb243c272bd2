//! Finds the ways around network policy that a container's configuration leaves open.
//!
//! Policy filters at our bridge ports, so it never sees what arrives through another driver's
//! interface, or from within the container's own network namespace. Every such gap is listed in the
//! status. It also raises a warning, unless the configuration shows that the user intended it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use weave_common::text::shell_quote;
use weave_common::warnings::{Code, Warning};
use weave_docker::engine::Network;
use weave_docker::mirror::Container;
use weave_policy::{ALLOW, EGRESS, Gap, POLICY_LABELS};

/// The containers and networks of this host that are searched for policy gaps.
#[derive(Debug)]
pub(super) struct Host<'a> {
    pub containers: &'a [Arc<Container>],
    pub networks: &'a [Network],
    /// The IDs of our own networks.
    pub own_networks: BTreeSet<&'a str>,
    /// The IDs of the containers that have a bridge port, with whether the option of any of their
    /// networks protects them.
    pub connected: BTreeMap<&'a str, bool>,
    /// The IDs of the tasks whose service has the label [`ALLOW`].
    pub labelled_by_service: BTreeSet<&'a str>,
    /// The IDs of the containers whose gaps the user has accepted.
    pub trusted: BTreeSet<&'a str>,
}

/// The gaps of all containers.
#[derive(Debug, Default)]
pub(super) struct Gaps {
    pub all: Vec<Gap>,
    /// The warnings about the gaps that the user may be unaware of.
    pub warnings: Vec<Warning>,
}

impl Host<'_> {
    pub(super) fn find_gaps(&self) -> Gaps {
        let mut gaps = Gaps::default();
        for container in self.containers {
            if container.namespace_owner().is_some() {
                self.check_sidecar(container, &mut gaps);
            } else if self.has_rules(container) {
                self.check_interfaces(container, &mut gaps);
            }
        }

        // Linux does not confine these capabilities, whatever networks the container is on.
        if self.has_policy() {
            for container in self.containers.iter().filter(|one| one.is_privileged()) {
                let reason =
                    "it has NET_ADMIN or SYS_ADMIN, and can get around any container's policy";
                gaps.add(container, reason.to_owned());
            }
        }
        gaps
    }

    /// Returns whether any container has inbound or outbound policy.
    pub(super) fn has_policy(&self) -> bool {
        let mut containers = self.containers.iter();
        containers.any(|one| self.has_rules(one) || one.labels.has(EGRESS))
    }

    /// Checks a container that has joined the network namespace of another.
    fn check_sidecar(&self, sidecar: &Container, gaps: &mut Gaps) {
        const REMEDY: &str = "containers in one network namespace share one policy and can always \
                              reach each other; give them the same labels";

        let owner = self.owner_of(sidecar);
        let owner_name = owner.map_or("a stopped container", |owner| &owner.name);
        let differs = |key: &str| sidecar.labels.any(key) != owner.and_then(|o| o.labels.any(key));

        // Only the owner's labels take effect, so a sidecar's own must agree with them.
        let reason = format!("it uses the network namespace of {owner_name}");
        let mut own_labels = POLICY_LABELS.into_iter();
        if let Some(key) = own_labels.find(|key| sidecar.labels.has(key) && differs(key)) {
            gaps.warnings
                .push(ineffective(key, sidecar, &reason, REMEDY).outage());
            gaps.add(sidecar, reason);
        } else if self.has_rules(sidecar) {
            gaps.add(sidecar, reason);
        }

        // The sidecar reaches the owner without passing a bridge port.
        if let Some(owner) = owner
            && self.has_rules(owner)
        {
            let reason = format!("{} shares its network namespace", sidecar.name);
            if self.has_label(owner) && !sidecar.labels.has(ALLOW) {
                gaps.warnings.push(incomplete(owner, &reason, REMEDY));
            }
            gaps.add(owner, reason);
        }
    }

    /// Checks the interfaces of a container that has rules and a network namespace of its own.
    fn check_interfaces(&self, container: &Container, gaps: &mut Gaps) {
        const REMEDY: &str = "network policy applies only to Weave Net networks; connect the \
                              container to those, and to no others";

        let mut is_published = !container.host_ports.is_empty();
        let mut reasons = Vec::new();
        for attachment in &container.attachments {
            let id = attachment.network_id.as_str();
            if self.own_networks.contains(id) {
                continue;
            }

            match self.networks.iter().find(|network| network.id == id) {
                Some(network) if network.driver == "null" => {}
                // Docker admits only the published ports there.
                Some(network) if network.ingress => is_published = true,
                Some(network) if network.driver == "host" => {
                    let reason = "it uses the host's network namespace".to_owned();
                    reasons.push((reason, None));
                }
                Some(Network { name, driver, .. }) => {
                    let reason = format!("it is open on the {driver} network {name}");
                    reasons.push((reason, Some(name)));
                }
                None => reasons.push((format!("it is open on the network {id:.12}"), None)),
            }
        }

        let is_accepted = self.trusted.contains(container.id.as_str());
        for (reason, network) in reasons {
            // A network's option promises nothing about other networks, but a label does.
            if !self.connected.contains_key(container.id.as_str()) {
                gaps.warnings
                    .push(ineffective(ALLOW, container, &reason, REMEDY).outage());
            } else if self.has_label(container) && !is_accepted {
                let mut remedy = REMEDY.to_owned();
                if !container.is_task()
                    && let Some(network) = network
                {
                    let network = shell_quote(network);
                    let name = &container.name;
                    remedy = format!("run `docker network disconnect {network} {name}`; {REMEDY}");
                }
                let warning = incomplete(container, &reason, &remedy);
                gaps.warnings.push(warning.outage());
            }
            gaps.add(container, reason);
        }
        if is_published {
            gaps.add(container, "its published ports are open".to_owned());
        }
    }

    /// Returns whether a label or a network's option restricts who may connect to a container.
    fn has_rules(&self, container: &Container) -> bool {
        self.has_label(container) || self.connected.get(container.id.as_str()) == Some(&true)
    }

    /// Returns whether a container or its service has the label [`ALLOW`].
    fn has_label(&self, container: &Container) -> bool {
        container.labels.has(ALLOW) || self.labelled_by_service.contains(container.id.as_str())
    }

    /// Returns the container that created a sidecar's network namespace, if it is running.
    fn owner_of(&self, sidecar: &Container) -> Option<&Container> {
        let mut reference = sidecar.namespace_owner()?;

        // A sidecar can join another sidecar. The bound guards against a cycle of names.
        for _ in self.containers {
            let mut containers = self.containers.iter();
            let next = containers.find(|other| other.id == reference || other.name == reference)?;
            match next.namespace_owner() {
                Some(further) => reference = further,
                None => return Some(next),
            }
        }
        None
    }
}

impl Gaps {
    fn add(&mut self, container: &Container, reason: String) {
        let container = container.name.clone();
        self.all.push(Gap { container, reason });
    }
}

fn ineffective(label: &str, container: &Container, reason: &str, remedy: &str) -> Warning {
    let name = &container.name;
    let message = format!("the label {label} has no effect on container {name}: {reason}");
    Warning::new(Code::POLICY_GAP, message, remedy).about(name)
}

fn incomplete(container: &Container, reason: &str, remedy: &str) -> Warning {
    let name = &container.name;
    let message = format!("network policy only partly protects container {name}: {reason}");
    Warning::new(Code::POLICY_GAP, message, remedy).about(name)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use weave_docker::mirror::Containers;

    use super::*;

    /// Returns a list entry. The network `public` is ours and has the option, and `web` is ours.
    fn container(name: &str, allow: Option<&str>, networks: &[&str]) -> Value {
        let labels = BTreeMap::from_iter(allow.map(|allow| (ALLOW, allow)));
        let endpoints = networks.iter().map(|id| (*id, json!({"NetworkID": id})));
        json!({
            "Id": name, "Names": [name], "Labels": labels,
            "NetworkSettings": {"Networks": BTreeMap::from_iter(endpoints)},
        })
    }

    fn sidecar(name: &str, allow: Option<&str>, owner: &str) -> Value {
        let mut sidecar = container(name, allow, &[]);
        sidecar["HostConfig"] = json!({"NetworkMode": format!("container:{owner}")});
        sidecar
    }

    /// Returns the containers that have gaps, and the warning's message.
    fn find(list: &[Value]) -> (String, String) {
        let containers = Containers::of_list(&json!(list).to_string());
        let containers: Vec<_> = containers.running().cloned().collect();
        let networks: Vec<Network> = serde_json::from_value(json!([
            {"Id": "none", "Driver": "null"},
            {"Id": "host", "Driver": "host"},
            {"Id": "ingress", "Driver": "overlay", "Ingress": true},
            {"Id": "lan", "Name": "lan", "Driver": "macvlan"},
        ]))
        .unwrap();

        let mut connected = BTreeMap::new();
        for container in &containers {
            let is_on = |id| container.attachments.iter().any(|a| a.network_id == id);
            if is_on("web") || is_on("public") {
                connected.insert(container.id.as_str(), is_on("public"));
            }
        }
        let host = Host {
            containers: &containers,
            networks: &networks,
            own_networks: ["web", "public"].into(),
            connected,
            labelled_by_service: BTreeSet::new(),
            trusted: BTreeSet::new(),
        };

        let gaps = host.find_gaps();
        let names: BTreeSet<_> = gaps.all.iter().map(|gap| gap.container.as_str()).collect();
        let messages = Vec::from_iter(gaps.warnings.iter().map(|one| one.message.as_str()));
        (Vec::from_iter(names).join(" "), messages.join("; "))
    }

    #[track_caller]
    fn assert_gaps(list: &[Value], names: &str, warning: &str) {
        let (found, message) = find(list);
        assert_eq!(found, names);
        assert_eq!(message.is_empty(), warning.is_empty(), "{message}");
        assert!(message.contains(warning), "{message}");
    }

    #[test]
    fn every_interface_that_is_not_ours_is_a_gap() {
        let db = |networks| [container("db", Some("api"), networks)];
        assert_gaps(&db(&["web", "public"]), "", "");
        assert_gaps(&db(&["none"]), "", "");
        assert_gaps(&db(&["host"]), "db", "no effect on container db: it uses");
        assert_gaps(&db(&["lan"]), "db", "no effect on container db");
        assert_gaps(&db(&["web", "lan"]), "db", "on the macvlan network lan");
        assert_gaps(&db(&["web", "new"]), "db", "partly protects container db");
        assert_gaps(&[container("db", None, &["web", "lan"])], "", "");
    }

    #[test]
    fn intended_gaps_are_listed_without_a_warning() {
        assert_gaps(&[container("db", None, &["public", "lan"])], "db", "");
        assert_gaps(&[container("db", Some("a"), &["web", "ingress"])], "db", "");

        let mut published = container("db", Some("api"), &["web"]);
        published["Ports"] = json!([{"PrivatePort": 80}]);
        assert_gaps(std::slice::from_ref(&published), "", "");
        published["Ports"][0]["PublicPort"] = json!(8080);
        assert_gaps(&[published], "db", "");
    }

    #[test]
    fn a_shared_namespace_is_a_gap_in_both_directions() {
        let pair = |owner, own| {
            [
                container("vpn", owner, &["web"]),
                sidecar("app", own, "vpn"),
            ]
        };
        let ignored = "no effect on container app: it uses the network namespace of vpn";
        assert_gaps(&pair(None, None), "", "");
        assert_gaps(&pair(None, Some("a")), "app", ignored);
        assert_gaps(&pair(Some("b"), Some("a")), "app vpn", ignored);
        assert_gaps(&pair(Some("a"), None), "vpn", "vpn: app shares");
        assert_gaps(&pair(Some("a"), Some("a")), "app vpn", "");

        let chain = [
            container("vpn", None, &["web"]),
            sidecar("middle", None, "vpn"),
            sidecar("app", Some("a"), "middle"),
        ];
        assert_gaps(&chain, "app", ignored);
        assert_gaps(&chain[2..], "app", "a stopped container");
    }
}
