//! Rewrites the body of a legacy container `start` request. This module does no I/O.
//!
//! Before API version 1.24, clients could send a `HostConfig` with `start`. Docker then discards
//! the `HostConfig` from `create`, and disconnects the container from its networks if the network
//! mode string differs (moby 20.10, `daemon/start.go`).

use std::net::IpAddr;

use serde_json::{Map, Value, json};

use super::create::DEFAULT_NETWORK_MODES;
use super::fields::{field, key, value};

/// `HostConfig` fields that Docker omits from `inspect` when they are empty.
const OMITTED_IF_EMPTY: [&str; 9] = [
    "Annotations",
    "Init",
    "KernelMemory",
    "KernelMemoryTCP",
    "Mounts",
    "Runtime",
    "StorageOpt",
    "Sysctls",
    "Tmpfs",
];

/// `HostConfig` fields that the proxy sets in `create`, besides the network mode.
const DNS_FIELDS: [&str; 3] = ["Dns", "DnsSearch", "DnsOptions"];

/// Returns the part of `body` that Docker would use to replace `current`, the container's current
/// `HostConfig`. Returns `None` if the request replaces nothing.
pub(super) fn replacement<'a>(
    body: &'a mut Map<String, Value>,
    current: &Map<String, Value>,
) -> Option<&'a mut Map<String, Value>> {
    let inner = key(body, "HostConfig").filter(|key| !body[key].is_null());
    if let Some(inner) = inner {
        return body.get_mut(&inner)?.as_object_mut();
    }
    let mut known = current.keys().map(String::as_str).chain(OMITTED_IF_EMPTY);
    let has_known_field = known.any(|name| key(body, name).is_some());
    has_known_field.then_some(body)
}

/// Copies the network and DNS settings from `current` into `host`, unless `host` specifies another
/// network. Invalid values are left for Docker to reject.
///
/// Returns `false` if `host` has links. They belong to the endpoint, which `start` cannot change.
pub(super) fn preserve_network(
    host: &mut Map<String, Value>,
    current: &Map<String, Value>,
    nameserver: Option<IpAddr>,
) -> bool {
    let before = field(current, "NetworkMode").cloned().unwrap_or_default();
    let stays = match field(host, "NetworkMode") {
        None | Some(Value::Null) => true,
        Some(Value::String(mode)) => {
            DEFAULT_NETWORK_MODES.contains(&mode.as_str()) || *mode == before
        }
        Some(_) => false,
    };
    if !stays {
        return true;
    }
    if field(host, "Links").is_some_and(|links| !is_empty(links)) {
        return false;
    }
    *value(host, "NetworkMode") = before;
    let nameserver = nameserver.map(|nameserver| json!(nameserver));
    for name in DNS_FIELDS {
        let Some(Value::Array(given)) = field(current, name) else {
            continue;
        };
        match value(host, name) {
            own if is_empty(own) => *own = json!(given),
            Value::Array(own) => own.extend(
                nameserver
                    .clone()
                    .filter(|address| given.contains(address) && !own.contains(address)),
            ),
            _ => {}
        }
    }
    true
}

fn is_empty(list: &Value) -> bool {
    list.is_null() || list.as_array().is_some_and(Vec::is_empty)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn started(body: &Value) -> (Value, bool) {
        let current = json!({
            "Binds": null, "Dns": ["192.0.2.9", "172.17.0.1"], "DnsSearch": ["weave.local"],
            "DnsOptions": ["ndots:1"], "Links": null, "NetworkMode": "weave",
        });
        let current = current.as_object().unwrap();
        let nameserver = Some([172, 17, 0, 1].into());
        let mut body = body.as_object().unwrap().clone();
        let done = replacement(&mut body, current)
            .is_none_or(|host| preserve_network(host, current, nameserver));
        (Value::Object(body), done)
    }

    #[test]
    fn unset_fields_are_restored_from_create() {
        let kept = json!({
            "Dns": ["192.0.2.9", "172.17.0.1"], "DnsSearch": ["weave.local"], "DnsOptions": ["ndots:1"],
            "NetworkMode": "weave",
        });
        for nothing in [
            json!({}),
            json!({"NetworkMode": ""}),
            json!({"NetworkMode": "default", "DnsSearch": []}),
            json!({"NetworkMode": "bridge", "Dns": null}),
            json!({"NetworkMode": "weave"}),
        ] {
            let (body, done) = started(&json!({"HostConfig": nothing}));
            assert_eq!((&body["HostConfig"], done), (&kept, true), "{nothing}");
        }
        // The oldest clients send the fields at the top level.
        for name in ["Binds", "Mounts"] {
            let (body, _) = started(&json!({"HostConfig": null, name: []}));
            assert_eq!(body["NetworkMode"], "weave", "{name}");
        }
        let (body, _) = started(&json!({"networkmode": "bridge", "dns": ["192.0.2.1"]}));
        let expected = json!({
            "networkmode": "weave", "dns": ["192.0.2.1", "172.17.0.1"], "DnsSearch": ["weave.local"],
            "DnsOptions": ["ndots:1"],
        });
        assert_eq!(body, expected);
    }

    #[test]
    fn body_with_another_network_or_no_host_config_is_unchanged() {
        for body in [
            json!({}),
            json!({"HostConfig": null}),
            json!({"HostConfig": "nonsense"}),
            json!({"HostConfig": {"NetworkMode": 7}}),
            json!({"Nested": {"HostConfig": {"NetworkMode": "bridge"}}}),
            json!({"HostConfig": {"NetworkMode": "host"}}),
            json!({"NetworkMode": "container:c1", "Links": ["a:b"]}),
        ] {
            assert_eq!(started(&body), (body.clone(), true));
        }
    }

    #[test]
    fn links_are_rejected() {
        assert!(!started(&json!({"Links": ["db:db"], "Binds": []})).1);
        assert!(started(&json!({"Links": []})).1);
    }
}
