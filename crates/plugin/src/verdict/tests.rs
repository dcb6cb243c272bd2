use serde_json::{Value, json};
use weave_docker::engine::dockerd::BridgeDefaults;

use super::*;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Starts,
    Refused,
    Waits,
}
use Verdict::{Refused, Starts, Waits};

/// Labels, networks, circumstances and the verdict. `?` marks a network that cannot be inspected.
#[rustfmt::skip]
const TABLE: &[(&str, &str, &str, Verdict)] = &[
    ("", "web", "", Starts),
    ("", "web bridge?", "no-files no-defaults no-engine", Starts),
    ("owner=a", "web", "", Refused),
    ("publish=eighty", "web", "", Refused),
    ("", "swarm", "service-egress", Refused),
    ("egress=none", "internal", "service-egress", Starts),

    ("allow=api", "web swarm ingress", "", Starts),
    ("allow=api", "web bridge", "", Refused),
    ("allow=api", "web bridge?", "", Waits),
    ("allow=api", "swarm absent", "", Starts),
    ("allow=api audit=true", "web bridge", "", Starts),
    ("allow=api trusted=true", "web bridge", "", Starts),
    ("allow=api", "web bridge", "image-trusted", Refused),
    ("", "swarm bridge", "service-allow", Refused),

    ("egress=none", "internal", "", Starts),
    ("egress=none", "internal web", "", Refused),
    ("egress=none", "web", "running", Starts),
    ("egress=none", "internal foreign-internal", "", Refused),
    ("egress=none", "internal absent", "", Refused),
    ("egress=none", "internal internal?", "", Waits),
    ("egress=none", "internal ingress", "", Refused),
    ("egress=none", "internal", "port", Refused),
    ("egress=none", "internal", "privileged", Refused),
    ("egress=none trusted=true", "internal", "privileged", Starts),
    ("egress=none", "internal", "privileged image-trusted", Refused),
    ("egress=none", "internal", "old-engine", Refused),
    ("egress=none", "internal", "no-engine", Waits),
    ("egress=none", "internal", "no-engine started", Starts),
    ("egress=none", "internal", "no-files", Waits),
    ("egress=none", "internal", "no-defaults", Waits),
    ("egress=none", "internal", "no-dns", Starts),
    ("egress=example.com", "internal", "no-dns", Refused),
    ("egress=example.com", "internal", "no-dns add-host", Starts),
    ("egress=example.com", "internal", "inner-dns", Refused),

    ("", "web", "port", Starts),
    ("", "web", "bound", Starts),
    ("", "web", "port bound", Refused),
    ("", "web", "port bound started", Refused),
    ("", "web", "port bound no-gwbridge", Waits),
    ("", "web", "port bound gwbridge-bound", Starts),
    ("", "web", "ipv4-port bound", Starts),
    ("", "unbound", "port bound", Starts),
    ("", "web bridge", "port bound", Starts),
    ("", "web bridge?", "port bound", Waits),
    ("", "swarm", "port bound", Starts),
    ("", "internal", "port bound", Starts),
    ("", "web", "port no-defaults", Waits),
    ("", "web", "ipv4-port no-defaults", Starts),
    ("", "dual", "port", Refused),
    ("", "dual", "port no-proxy", Starts),
    ("", "dual", "port gwbridge-ipv6", Starts),
    ("", "dual", "ipv4-port", Starts),
    ("", "dual bridge", "port", Refused),
    ("", "dual bridge6", "port", Starts),
    ("", "dual bridge6?", "port", Waits),
];

fn attachment(name: &str) -> Attachment {
    let ipam = |subnet| json!({"Config": [{"Subnet": subnet}]});
    let definition = match name {
        "web" => json!({"Scope": "local"}),
        "unbound" => json!({"Scope": "local", "Options": {HOST_BINDING: "0.0.0.0"}}),
        "dual" => json!({"Scope": "local", "IPAM": ipam("fd00::/64")}),
        "internal" => json!({"Scope": "local", "Internal": true, "IPAM": ipam("10.0.0.0/24")}),
        "swarm" => json!({"Scope": "swarm"}),
        "ingress" => json!({"Scope": "swarm", "Driver": "overlay", "Ingress": true}),
        "bridge" => json!({"Scope": "local", "Driver": "bridge"}),
        "bridge6" => json!({"Scope": "local", "Driver": "bridge", "IPAM": ipam("fd01::/64")}),
        "foreign-internal" => json!({"Scope": "local", "Driver": "bridge", "Internal": true}),
        _ => Value::Null,
    };
    let network: Option<Network> = serde_json::from_value(definition).unwrap();
    let definition = network.map(|one| Definition::of_docker(&one, one.driver.is_empty()));
    Attachment {
        name: name.to_owned(),
        definition: known(!name.ends_with('?'), definition),
    }
}

fn known<T>(is_known: bool, fact: T) -> Known<T> {
    is_known.then_some(fact).ok_or_else(String::new)
}

fn verdict(labels: &str, networks: &str, circumstances: &str) -> Verdict {
    let has = |word| circumstances.split(' ').any(|one| one == word);
    let loopback = |word| has(word).then(|| "127.0.0.1".to_owned());

    let labels = labels.split_whitespace();
    let labels = Vec::from_iter(labels.map(|one| format!("works.weave.{one}")));
    let own = Vec::from_iter(labels.iter().filter_map(|one| one.split_once('=')));
    let image = Vec::from_iter(has("image-trusted").then_some((TRUSTED, "true")));
    let task = Task {
        service_labels: [(weave_policy::EGRESS.to_owned(), "none".to_owned())].into(),
        ..Task::default()
    };

    let port = |word, address| has(word).then(|| PortMapping::new("tcp", address, 80, 80));
    let ports = [port("port", ""), port("ipv4-port", "0.0.0.0")];
    let binding = loopback("bound").map(|address| (HOST_BINDING.to_owned(), address));
    let defaults = Defaults {
        bridge: BridgeDefaults {
            options: binding.into_iter().collect(),
            lacks_proxy: has("no-proxy"),
        },
        ..Defaults::default()
    };
    let options = RunOptions {
        is_privileged: has("privileged"),
        name_servers: &Vec::from_iter(has("inner-dns").then_some([10, 0, 0, 53].into())),
        extra_hosts: &Vec::from_iter(has("add-host").then(|| "example.com:192.0.2.1".to_owned())),
    };
    let engine = if has("old-engine") { "20.10" } else { "29.0" };

    let facts = Facts {
        name: "app",
        labels: &ContainerLabels::merged(&own, &image),
        task: has("service-egress").then_some(&task),
        is_protected_by_service: has("service-allow"),
        is_running: has("running"),
        has_started: has("started"),
        networks: networks.split(' ').map(attachment).collect(),
        ports: &ports.into_iter().flatten().collect(),
        options: known(!has("no-files"), options),
        defaults: &known(!has("no-defaults"), defaults),
        gwbridge: Gwbridge {
            has_ipv6: has("gwbridge-ipv6"),
            binding: known(!has("no-gwbridge"), loopback("gwbridge-bound")),
        },
        engine: known(!has("no-engine"), format!("{engine}.0")),
        has_dns: !has("no-dns"),
    };
    match judge(&facts) {
        Ok(_) => Starts,
        Err(refusal) if refusal.lacks_facts() => Waits,
        Err(_) => Refused,
    }
}

#[test]
fn each_container_gets_its_verdict() {
    for &(labels, networks, circumstances, expected) in TABLE {
        let actual = verdict(labels, networks, circumstances);
        assert_eq!(actual, expected, "{labels} on {networks}, {circumstances}");
    }
}

#[test]
fn missing_facts_never_admit_a_refused_container_or_condemn_a_good_one() {
    let sources = ["no-files", "no-defaults", "no-engine", "no-gwbridge"];
    for &(labels, networks, circumstances, expected) in TABLE {
        for missing in 0..1 << (sources.len() + 1) {
            let mut circumstances = circumstances.to_owned();
            for (index, source) in sources.iter().enumerate() {
                if missing & (2 << index) != 0 {
                    circumstances += &format!(" {source}");
                }
            }
            // The network that the container is joining is always known.
            let is_hidden = missing & 1 != 0 && networks.contains(' ');
            let networks = format!("{networks}{}", if is_hidden { "?" } else { "" });

            let actual = verdict(labels, &networks, &circumstances);
            assert!(
                actual == expected || actual == Waits,
                "{labels} on {networks}, {circumstances}: {actual:?}"
            );
        }
    }
}
