//! Changes the body of `create`, by rules without a side effect.
//!
//! Docker reads names of fields without regard to case, and so does this. What is not spoken of here
//! stays as it is.

use std::net::{IpAddr, Ipv4Addr};

use serde_json::{Map, Value, json};

use super::hostname::hostname;
use super::links::{BRIDGE, Link};
use crate::config::Settings;
use crate::dns::{SEARCH_FIRST, search_domains};
use crate::docker::plugin::network_spec::MULTICAST_OPTION;

/// What clients call the network of containers that name none.
pub(super) const NO_NETWORK: [&str; 3] = ["", "default", "bridge"];

/// An endpoint that a container is to have.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Placement {
    /// The name of the network.
    pub(super) network: String,
    /// The address, where it is not any.
    pub(super) address: Option<Ipv4Addr>,
    /// Whether the container's multicast does not use this network, unless the container says so.
    pub(super) without_multicast: bool,
    /// Links to other containers, in the form of Docker's API.
    pub(super) links: Vec<String>,
}

impl Placement {
    /// The container's endpoint settings in the form of Docker's API.
    pub(super) fn endpoint(&self) -> Value {
        let mut endpoint = Map::new();
        self.describe(&mut endpoint);
        Value::Object(endpoint)
    }

    fn describe(&self, endpoint: &mut Map<String, Value>) {
        if let Some(address) = self.address {
            let ipam = object(endpoint, "IPAMConfig");
            *value(ipam, "IPv4Address") = json!(address);
        }
        if self.without_multicast {
            let options = object(endpoint, "DriverOpts");
            let option = options.entry(MULTICAST_OPTION);
            option.or_insert_with(|| json!(false.to_string()));
        }
        for link in &self.links {
            append(endpoint, "Links", link.clone());
        }
    }
}

/// Puts a container on the first of these networks, with what belongs to it there. Returns the networks that it is
/// to be connected to once it is created: Engines before 25 take only one.
///
/// What a client says of its endpoint on Docker's own bridge can only be had there, and so can links to containers that
/// are nowhere else. Such a container stays on the bridge, and has all of these networks beside it.
///
/// `nameservers` is weaveDNS followed by its fallbacks, or empty if weaveDNS is off.
pub(super) fn place(
    body: &mut Map<String, Value>,
    name: Option<&str>,
    mut placements: Vec<Placement>,
    links: &[Link],
    nameservers: &[IpAddr],
    settings: &Settings,
) -> Vec<Placement> {
    if !nameservers.is_empty() {
        set_hostname(body, name, settings);
    }
    let hostname = full_hostname(body);
    let is_bridge_described = describes_bridge(body);
    let (on_bridge, elsewhere): (Vec<&Link>, Vec<&Link>) = links
        .iter()
        .partition(|link| link.is_on_bridge_alone(&placements));
    if let Some(first) = placements.first_mut() {
        first.links = elsewhere.into_iter().map(Link::text).collect();
    }
    let host = object(body, "HostConfig");
    if let Some((weave_dns, fallbacks)) = nameservers.split_first() {
        // A container with servers of its own does not depend on weaveDNS for external names.
        let own = field(host, "Dns").and_then(Value::as_array);
        let needs_fallbacks = own.is_none_or(Vec::is_empty);
        append(host, "Dns", weave_dns.to_string());
        if needs_fallbacks {
            for fallback in fallbacks {
                append(host, "Dns", fallback.to_string());
            }
        }
        let search = value(host, "DnsSearch");
        if search.as_array().is_none_or(Vec::is_empty) {
            *search = json!(search_domains(hostname.as_deref(), &settings.dns_domain));
            let given = field(host, "DnsOptions").and_then(Value::as_array);
            let mut given = given.into_iter().flatten().filter_map(Value::as_str);
            if !given.any(|option| option.starts_with("ndots:")) {
                append(host, "DnsOptions", SEARCH_FIRST.to_owned());
            }
        }
    }
    // On a network with a name, links belong to the endpoint.
    if key(host, "Links").is_some() {
        let left: Vec<String> = on_bridge.iter().map(|link| link.text()).collect();
        *value(host, "Links") = match left.is_empty() {
            true => Value::Null,
            false => json!(left),
        };
    }
    if is_bridge_described || !on_bridge.is_empty() || placements.is_empty() {
        return placements;
    }
    let placement = placements.remove(0);
    *value(host, "NetworkMode") = json!(placement.network);
    let config = object(body, "NetworkingConfig");
    let endpoints = object(config, "EndpointsConfig");
    let given = NO_NETWORK.iter().filter_map(|name| endpoints.remove(*name));
    let given: Vec<Value> = given.filter(Value::is_object).collect();
    let mut endpoint = given.into_iter().next().unwrap_or_else(|| json!({}));
    if let Some(endpoint) = endpoint.as_object_mut() {
        placement.describe(endpoint);
    }
    endpoints.insert(placement.network.clone(), endpoint);
    placements
}

/// Whether the client says anything of an endpoint on Docker's own bridge. Newer clients name it with all its fields,
/// and nothing in them.
fn describes_bridge(body: &Map<String, Value>) -> bool {
    fn says_something(value: &Value) -> bool {
        match value {
            Value::Null => false,
            Value::Bool(is_set) => *is_set,
            Value::Number(number) => number.as_f64() != Some(0.0),
            Value::String(text) => !text.is_empty(),
            Value::Array(list) => !list.is_empty(),
            Value::Object(fields) => fields.values().any(says_something),
        }
    }
    let config = field(body, "NetworkingConfig").and_then(Value::as_object);
    let endpoints = config.and_then(|config| field(config, "EndpointsConfig"));
    endpoints.is_some_and(|endpoints| endpoints.get(BRIDGE).is_some_and(says_something))
}

fn set_hostname(body: &mut Map<String, Value>, name: Option<&str>, settings: &Settings) {
    let labels = field(body, "Labels").and_then(Value::as_object);
    let label = |wanted: &str| Some(labels?.get(wanted)?.as_str()?.to_owned());
    let made = hostname(settings, name, label);
    let says = |object: &Map<String, Value>, name| {
        let text = field(object, name).and_then(Value::as_str);
        text.is_some_and(|text| !text.is_empty())
    };
    let host = field(body, "HostConfig").and_then(Value::as_object);
    // With `--uts=host` it has the host's name, and Docker takes no other.
    let is_named = says(body, "Hostname")
        || says(body, "Domainname")
        || host.is_some_and(|host| says(host, "UTSMode"));
    if let Some(made) = made
        && !is_named
    {
        *value(body, "Hostname") = json!(made);
        *value(body, "Domainname") = json!(settings.dns_domain.as_str());
    }
}

/// Leaves the host name whole, without a domain beside it: in a user namespace the kernel takes none (moby,
/// `daemon/oci_linux.go`, `kernel.domainname`).
pub(super) fn join_hostname(body: &mut Map<String, Value>) {
    if let Some(hostname) = full_hostname(body) {
        *value(body, "Hostname") = json!(hostname);
        *value(body, "Domainname") = json!("");
    }
}

fn full_hostname(body: &Map<String, Value>) -> Option<String> {
    let text = |name| field(body, name).and_then(Value::as_str);
    let hostname = text("Hostname").filter(|name| !name.is_empty())?;
    match text("Domainname").filter(|name| !name.is_empty()) {
        Some(domain) => Some(format!("{hostname}.{domain}")),
        None => Some(hostname.to_owned()),
    }
}

/// The name by which a field goes in this object.
pub(super) fn key(object: &Map<String, Value>, name: &str) -> Option<String> {
    if object.contains_key(name) {
        return Some(name.to_owned());
    }
    let mut keys = object.keys();
    keys.find(|key| key.eq_ignore_ascii_case(name)).cloned()
}

pub(super) fn field<'a>(object: &'a Map<String, Value>, name: &str) -> Option<&'a Value> {
    object.get(&key(object, name)?)
}

/// The value of a field, which is there then.
pub(super) fn value<'a>(object: &'a mut Map<String, Value>, name: &str) -> &'a mut Value {
    let key = key(object, name).unwrap_or_else(|| name.to_owned());
    object.entry(key).or_insert(Value::Null)
}

/// The object that a field holds, which it does then.
fn object<'a>(parent: &'a mut Map<String, Value>, name: &str) -> &'a mut Map<String, Value> {
    let value = value(parent, name);
    if !value.is_object() {
        *value = json!({});
    }
    match value {
        Value::Object(object) => object,
        _ => unreachable!("it was made an object"),
    }
}

fn append(object: &mut Map<String, Value>, name: &str, text: String) {
    let list = value(object, name);
    match list {
        Value::Array(list) => list.push(json!(text)),
        other => *other = json!([text]),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::docker::proxy::selection;

    fn map(body: &Value) -> Map<String, Value> {
        body.as_object().unwrap().clone()
    }

    fn placed(body: &Value, name: Option<&str>, address: Option<Ipv4Addr>, dns: bool) -> Value {
        let servers = [[172, 17, 0, 1], [192, 0, 2, 53]].map(IpAddr::from);
        let servers = if dns { &servers[..] } else { &[] };
        let placement = Placement {
            network: "weave".to_owned(),
            address,
            without_multicast: dns,
            ..Placement::default()
        };
        let mut body = map(body);
        let rule = Settings::default();
        let links = Link::all(&body);
        let further = place(&mut body, name, vec![placement], &links, servers, &rule);
        assert_eq!(further, []);
        Value::Object(body)
    }

    #[test]
    fn docker_is_told_network_address_names_and_links() {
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
                    "Dns": ["172.17.0.1", "192.0.2.53"],
                    "DnsSearch": ["weave.local"],
                    "DnsOptions": ["ndots:1"],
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
    fn a_host_name_is_whole_where_the_kernel_takes_no_domain() {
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
    fn what_only_dockers_bridge_can_give_is_left_there() {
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
            let further = place(
                &mut body,
                None,
                vec![placement],
                links,
                &[],
                &Settings::default(),
            );
            let further = further
                .iter()
                .map(|p| format!("{} {}", p.network, p.links.join(" ")));
            (Value::Object(body), further.collect::<String>())
        };
        // As newer clients say that they want nothing in particular.
        let nothing = json!({"EndpointsConfig": {"bridge": {"IPAMConfig": null, "MacAddress": "", "GwPriority": 0}}});
        let (body, further) = placed(json!({"NetworkingConfig": nothing}), &[]);
        assert_eq!(
            (&body["HostConfig"]["NetworkMode"], further.as_str()),
            (&json!("weave"), "")
        );
        let own = json!({"EndpointsConfig": {"bridge": {"DriverOpts": {"a": "b"}}}});
        let (body, further) = placed(json!({"NetworkingConfig": own}), &[]);
        assert_eq!(
            (&body["NetworkingConfig"], further.as_str()),
            (&own, "weave ")
        );
        assert_eq!(body["HostConfig"].get("NetworkMode"), None);
        let links = [on_bridge("old"), Link::parse("db:sql").unwrap()];
        let (body, further) = placed(json!({"HostConfig": {"Links": ["old", "db:sql"]}}), &links);
        assert_eq!(body["HostConfig"], json!({"Links": ["old:old"]}));
        assert_eq!(further, "weave db:sql");
    }

    #[test]
    fn what_users_say_of_names_stays() {
        let body = json!({
            "Hostname": "www.shop.weave.local",
            "HostConfig": {"Dns": ["192.0.2.1"], "DnsOptions": ["ndots:3"]},
        });
        let told = placed(&body, Some("web"), None, true);
        assert_eq!(told["Hostname"], "www.shop.weave.local");
        assert_eq!(told.get("Domainname"), None);
        let host = &told["HostConfig"];
        assert_eq!(host["Dns"], json!(["192.0.2.1", "172.17.0.1"]));
        assert_eq!(
            host["DnsSearch"],
            json!(["shop.weave.local", "weave.local"])
        );
        assert_eq!(host["DnsOptions"], json!(["ndots:3"]));
        let body = json!({"HostConfig": {"DnsSearch": ["x.y"]}});
        let told = placed(&body, None, None, true);
        assert_eq!(told["HostConfig"]["DnsSearch"], json!(["x.y"]));
        assert_eq!(told["HostConfig"].get("DnsOptions"), None);
        assert_eq!(told.get("Hostname"), None);
        // Docker takes no host name for a container that has the host's.
        let of_host = json!({"HostConfig": {"UTSMode": "host"}});
        let told = placed(&of_host, Some("web"), None, true);
        assert_eq!((told.get("Hostname"), told.get("Domainname")), (None, None));
        let body = json!({"Hostname": "", "Domainname": "shop.example"});
        let told = placed(&body, Some("web"), None, true);
        assert_eq!(told["Hostname"], "");
        assert_eq!(told["Domainname"], "shop.example");
        let without = placed(&json!({}), Some("web"), None, false);
        assert_eq!(without.get("Hostname"), None);
        assert_eq!(without["HostConfig"].get("Dns"), None);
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
        fn whatever_a_client_sends_what_is_not_ours_survives(body in json_value()) {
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
