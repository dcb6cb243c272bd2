//! Rewrites the body of a container `create` request. This module does no I/O.
//!
//! Field names are matched case-insensitively, as in Docker. Unrelated fields are preserved.

use std::net::Ipv4Addr;

use serde_json::{Map, Value, json};
use weave_config::Settings;
use weave_dns::{SEARCH_FIRST, search_domains};
use weave_labels::keys::MULTICAST_OPTION;

use super::fields::{append, field_mut, key, list_field, object_field, object_mut, text_field};
use super::hostname::hostname;
use super::links::{BRIDGE, Link};

/// The network names that clients send when the user has specified no network.
pub(super) const DEFAULT_NETWORK_MODES: [&str; 3] = ["", "default", "bridge"];

/// An endpoint to create for a container.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Placement {
    /// The name of the network.
    pub(super) network: String,
    /// The requested address, or `None` for any free one.
    pub(super) address: Option<Ipv4Addr>,
    /// Whether to omit the multicast route, unless the container's own options ask for it.
    pub(super) without_multicast: bool,
    /// Links to other containers, in the form of Docker's API.
    pub(super) links: Vec<String>,
}

impl Placement {
    /// The container's endpoint settings in the form of Docker's API.
    pub(super) fn endpoint(&self) -> Value {
        let mut endpoint = Map::new();
        self.apply_to(&mut endpoint);
        Value::Object(endpoint)
    }

    fn apply_to(&self, endpoint: &mut Map<String, Value>) {
        if let Some(address) = self.address {
            let ipam = object_mut(endpoint, "IPAMConfig");
            *field_mut(ipam, "IPv4Address") = json!(address);
        }
        if self.without_multicast {
            let options = object_mut(endpoint, "DriverOpts");
            options.entry(MULTICAST_OPTION).or_insert(json!("false"));
        }
        for link in &self.links {
            append(endpoint, "Links", link.clone());
        }
    }
}

/// Puts a container on the first network in `placements` and sets its hostname and links.
///
/// Returns the networks to connect after the container is created, because Docker before version 25
/// accepts only one in `create`.
///
/// A container stays on the default bridge if the client has configured its endpoint there, or if
/// it links to a container that is only reachable there. All of `placements` is then returned.
pub(super) fn place(
    body: &mut Map<String, Value>,
    name: Option<&str>,
    mut placements: Vec<Placement>,
    links: &[Link],
    settings: &Settings,
) -> Vec<Placement> {
    if settings.resolves_names() {
        set_hostname(body, name, settings);

        // Short names in the domain itself resolve without a search list.
        let search = search_domains(full_hostname(body).as_deref(), &settings.dns_domain);
        if search.len() > 1 {
            set_search_domains(object_mut(body, "HostConfig"), &search);
        }
    }

    // On a user-defined network, links belong to the endpoint. Only those that need the default
    // bridge stay in `HostConfig`.
    let mut bridge_links = Vec::new();
    let mut endpoint_links = Vec::new();
    for link in links {
        let networks = placements
            .iter()
            .map(|placement| placement.network.as_str());
        if link.is_only_on_bridge(networks) {
            bridge_links.push(link.text());
        } else {
            endpoint_links.push(link.text());
        }
    }
    replace_links(object_mut(body, "HostConfig"), &bridge_links);

    let Some(primary) = placements.first_mut() else {
        return placements;
    };
    primary.links = endpoint_links;

    if bridge_links.is_empty() && !configures_bridge(body) {
        replace_default_network(body, placements.remove(0));
    }
    placements
}

/// Makes short names resolve in `domains`, unless the container has search domains of its own.
fn set_search_domains(host_config: &mut Map<String, Value>, domains: &[String]) {
    if !list_field(host_config, "DnsSearch").is_empty() {
        return;
    }
    *field_mut(host_config, "DnsSearch") = json!(domains);

    let has_ndots = list_field(host_config, "DnsOptions")
        .iter()
        .filter_map(Value::as_str)
        .any(|option| option.starts_with("ndots:"));
    if !has_ndots {
        append(host_config, "DnsOptions", SEARCH_FIRST.to_owned());
    }
}

/// Replaces the list of links, if the request has that field.
fn replace_links(host_config: &mut Map<String, Value>, links: &[String]) {
    if key(host_config, "Links").is_none() {
        return;
    }
    *field_mut(host_config, "Links") = match links {
        [] => Value::Null,
        links => json!(links),
    };
}

/// Makes `placement` the container's network instead of the default bridge.
fn replace_default_network(body: &mut Map<String, Value>, placement: Placement) {
    let host_config = object_mut(body, "HostConfig");
    *field_mut(host_config, "NetworkMode") = json!(placement.network);

    // Carry over what the client has set for the default network, such as aliases.
    let endpoints = object_mut(object_mut(body, "NetworkingConfig"), "EndpointsConfig");
    let mut given = None;
    for name in DEFAULT_NETWORK_MODES {
        if let Some(Value::Object(endpoint)) = endpoints.remove(name) {
            given.get_or_insert(endpoint);
        }
    }

    let mut endpoint = given.unwrap_or_default();
    placement.apply_to(&mut endpoint);
    endpoints.insert(placement.network, Value::Object(endpoint));
}

/// Returns the endpoint settings in a `create` request, by network name.
pub(super) fn endpoints(body: &Map<String, Value>) -> Option<&Map<String, Value>> {
    object_field(object_field(body, "NetworkingConfig")?, "EndpointsConfig")
}

/// Returns whether the request configures an endpoint on the default bridge. Newer clients always
/// send that endpoint, with every field empty.
fn configures_bridge(body: &Map<String, Value>) -> bool {
    let endpoint = endpoints(body).and_then(|endpoints| endpoints.get(BRIDGE));
    endpoint.is_some_and(is_non_zero)
}

/// Returns whether `value` holds anything other than Go's zero values.
fn is_non_zero(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::Bool(is_set) => *is_set,
        Value::Number(number) => number.as_f64() != Some(0.0),
        Value::String(text) => !text.is_empty(),
        Value::Array(list) => !list.is_empty(),
        Value::Object(fields) => fields.values().any(is_non_zero),
    }
}

/// Gives the container a hostname in the weaveDNS domain, unless the client has chosen one.
fn set_hostname(body: &mut Map<String, Value>, name: Option<&str>, settings: &Settings) {
    if text_field(body, "Hostname").is_some() || text_field(body, "Domainname").is_some() {
        return;
    }

    // With `--uts=host`, the container shares the host's name and Docker rejects any other.
    if let Some(host_config) = object_field(body, "HostConfig")
        && text_field(host_config, "UTSMode").is_some()
    {
        return;
    }

    let labels = object_field(body, "Labels");
    let label = |key: &str| Some(labels?.get(key)?.as_str()?.to_owned());
    if let Some(hostname) = hostname(settings, name, label) {
        *field_mut(body, "Hostname") = json!(hostname);
        *field_mut(body, "Domainname") = json!(settings.dns_domain.as_str());
    }
}

/// Moves the domain name into the hostname, because the kernel does not allow setting a domain name
/// in a user namespace (moby, `daemon/oci_linux.go`, `kernel.domainname`).
pub(super) fn join_hostname(body: &mut Map<String, Value>) {
    if let Some(hostname) = full_hostname(body) {
        *field_mut(body, "Hostname") = json!(hostname);
        *field_mut(body, "Domainname") = json!("");
    }
}

fn full_hostname(body: &Map<String, Value>) -> Option<String> {
    let hostname = text_field(body, "Hostname")?;
    match text_field(body, "Domainname") {
        Some(domain) => Some(format!("{hostname}.{domain}")),
        None => Some(hostname.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::selection;

    fn map(body: &Value) -> Map<String, Value> {
        body.as_object().unwrap().clone()
    }

    fn placed(body: &Value, name: Option<&str>, address: Option<Ipv4Addr>, dns: bool) -> Value {
        let placement = Placement {
            network: "weave".to_owned(),
            address,
            without_multicast: dns,
            ..Placement::default()
        };
        let mut body = map(body);
        let mut settings = Settings::default();
        settings.no_dns = !dns;
        let links = Link::all(&body);
        let remaining = place(&mut body, name, vec![placement], &links, &settings);
        assert_eq!(remaining, []);
        Value::Object(body)
    }

    #[test]
    fn sets_network_address_names_and_links() {
        let body = json!({
            "Image": "busybox",
            "Labels": {"a": "b"},
            "HostConfig": {"NetworkMode": "default", "Links": ["db:sql"], "Memory": 7},
            "NetworkingConfig": {"EndpointsConfig": {"default": {"Aliases": ["www"]}}},
        });
        let address = Some([10, 32, 0, 9].into());
        assert_eq!(
            placed(&body, Some("web"), address, true),
            json!({
                "Image": "busybox",
                "Labels": {"a": "b"},
                "Hostname": "web",
                "Domainname": "weave.local",
                "HostConfig": {
                    "NetworkMode": "weave",
                    "Links": null,
                    "Memory": 7,
                },
                "NetworkingConfig": {"EndpointsConfig": {"weave": {
                    "Aliases": ["www"],
                    "IPAMConfig": {"IPv4Address": "10.32.0.9"},
                    "DriverOpts": {"works.weave.multicast": "false"},
                    "Links": ["db:sql"],
                }}},
            })
        );
    }

    #[test]
    fn domain_name_is_joined_into_the_hostname() {
        let joined = |body: Value| {
            let mut body = body.as_object().unwrap().clone();
            join_hostname(&mut body);
            Value::Object(body)
        };
        let parts = json!({"Hostname": "web", "Domainname": "weave.local"});
        let whole = json!({"Hostname": "web.weave.local", "Domainname": ""});
        assert_eq!(joined(parts), whole);
        assert_eq!(joined(whole.clone()), whole);
        assert_eq!(joined(json!({})), json!({}));
    }

    #[test]
    fn container_that_needs_the_default_bridge_stays_on_it() {
        let on_bridge = |name: &str| Link {
            container: serde_json::from_value(
                json!({"NetworkSettings": {"Networks": {"bridge": {}}}}),
            )
            .unwrap(),
            ..Link::parse(name).unwrap()
        };
        let placed = |body: Value, links: &[Link]| {
            let placement = Placement {
                network: "weave".to_owned(),
                ..Placement::default()
            };
            let mut body = map(&body);
            let remaining = place(
                &mut body,
                None,
                vec![placement],
                links,
                &Settings::default(),
            );
            let remaining = remaining
                .iter()
                .map(|p| format!("{} {}", p.network, p.links.join(" ")));
            (Value::Object(body), remaining.collect::<String>())
        };
        // Newer clients send an empty endpoint when nothing is configured.
        let nothing = json!({"EndpointsConfig": {"bridge": {"IPAMConfig": null, "MacAddress": "", "GwPriority": 0}}});
        let (body, remaining) = placed(json!({"NetworkingConfig": nothing}), &[]);
        assert_eq!(
            (&body["HostConfig"]["NetworkMode"], remaining.as_str()),
            (&json!("weave"), "")
        );
        let own = json!({"EndpointsConfig": {"bridge": {"DriverOpts": {"a": "b"}}}});
        let (body, remaining) = placed(json!({"NetworkingConfig": own}), &[]);
        assert_eq!(
            (&body["NetworkingConfig"], remaining.as_str()),
            (&own, "weave ")
        );
        assert_eq!(body["HostConfig"].get("NetworkMode"), None);
        let links = [on_bridge("old"), Link::parse("db:sql").unwrap()];
        let (body, remaining) = placed(json!({"HostConfig": {"Links": ["old", "db:sql"]}}), &links);
        assert_eq!(body["HostConfig"], json!({"Links": ["old:old"]}));
        assert_eq!(remaining, "weave db:sql");
    }

    #[test]
    fn user_hostname_and_dns_settings_are_preserved() {
        let body = json!({
            "Hostname": "www.shop.weave.local",
            "HostConfig": {"Dns": ["192.0.2.1"], "DnsOptions": ["ndots:3"]},
        });
        let rewritten = placed(&body, Some("web"), None, true);
        assert_eq!(rewritten["Hostname"], "www.shop.weave.local");
        assert_eq!(rewritten.get("Domainname"), None);
        let host = &rewritten["HostConfig"];
        assert_eq!(host["Dns"], json!(["192.0.2.1"]));
        assert_eq!(
            host["DnsSearch"],
            json!(["shop.weave.local", "weave.local"])
        );
        assert_eq!(host["DnsOptions"], json!(["ndots:3"]));
        let body = json!({"HostConfig": {"DnsSearch": ["x.y"]}});
        let rewritten = placed(&body, None, None, true);
        assert_eq!(rewritten["HostConfig"]["DnsSearch"], json!(["x.y"]));
        assert_eq!(rewritten["HostConfig"].get("DnsOptions"), None);
        assert_eq!(rewritten.get("Hostname"), None);
        // Docker rejects a hostname for a container in the host's UTS namespace.
        let of_host = json!({"HostConfig": {"UTSMode": "host"}});
        let rewritten = placed(&of_host, Some("web"), None, true);
        assert_eq!(
            (rewritten.get("Hostname"), rewritten.get("Domainname")),
            (None, None)
        );
        let body = json!({"Hostname": "", "Domainname": "shop.example"});
        let rewritten = placed(&body, Some("web"), None, true);
        assert_eq!(rewritten["Hostname"], "");
        assert_eq!(rewritten["Domainname"], "shop.example");
        let without = placed(&json!({}), Some("web"), None, false);
        assert_eq!(without.get("Hostname"), None);
    }

    fn json_value() -> impl Strategy<Value = Value> {
        let leaf = prop_oneof![
            Just(Value::Null),
            any::<bool>().prop_map(Value::from),
            any::<i64>().prop_map(Value::from),
            "[a-z0-9:/.= ]{0,12}".prop_map(Value::from),
        ];
        leaf.prop_recursive(3, 24, 4, |inner| {
            let names = prop_oneof![
                Just("HostConfig".to_owned()),
                Just("NetworkingConfig".to_owned()),
                Just("EndpointsConfig".to_owned()),
                Just("Env".to_owned()),
                Just("Links".to_owned()),
                Just("Dns".to_owned()),
                "[A-Z][a-z]{0,5}",
            ];
            prop_oneof![
                prop::collection::vec(inner.clone(), 0..4).prop_map(Value::from),
                prop::collection::btree_map(names, inner, 0..4)
                    .prop_map(|map| Value::Object(map.into_iter().collect())),
            ]
        })
    }

    proptest! {
        #[test]
        fn unrelated_fields_are_preserved(body in json_value()) {
            let Some(before) = body.as_object() else { return Ok(()) };
            let _ = selection::wanted(before, false);
            let after = placed(&body, Some("web"), None, true);
            let ours = ["hostname", "domainname", "hostconfig", "networkingconfig"];
            for (name, value) in before {
                if !ours.contains(&name.to_ascii_lowercase().as_str()) {
                    prop_assert_eq!(&after[name], value);
                }
            }
            prop_assert_eq!(&after["HostConfig"]["NetworkMode"], "weave");
        }
    }
}
