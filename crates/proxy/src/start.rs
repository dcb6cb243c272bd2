//! Rewrites the body of a legacy container `start` request. This module does no I/O.
//!
//! Before API version 1.24, clients could send a `HostConfig` with `start`. Docker then discards
//! the `HostConfig` from `create`, and disconnects the container from its networks if the network
//! mode string differs (moby 20.10, `daemon/start.go`).

use serde_json::{Map, Value};
use thiserror::Error;

use super::create::DEFAULT_NETWORK_MODES;
use super::fields::{field, field_mut, key};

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

/// `HostConfig` fields that the proxy may set in `create`, besides the network mode.
const DNS_FIELDS: [&str; 2] = ["DnsSearch", "DnsOptions"];

/// A `start` request has links. They belong to the endpoint, which `start` cannot change.
#[derive(Debug, Error)]
#[error("links on a user-defined network must be set when the container is created")]
pub(super) struct LinksAtStart;

/// Returns the part of `body` that Docker would use to replace `current`, the container's current
/// `HostConfig`. Returns `None` if the request replaces nothing.
pub(super) fn replacement<'a>(
    body: &'a mut Map<String, Value>,
    current: &Map<String, Value>,
) -> Option<&'a mut Map<String, Value>> {
    if let Some(nested) = key(body, "HostConfig")
        && !body[&nested].is_null()
    {
        return body.get_mut(&nested)?.as_object_mut();
    }

    // The oldest clients send the fields at the top level.
    let mut known_fields = current.keys().map(String::as_str).chain(OMITTED_IF_EMPTY);
    if known_fields.any(|name| key(body, name).is_some()) {
        Some(body)
    } else {
        None
    }
}

/// Copies the network and DNS settings from `current` into `requested`, unless that specifies
/// another network. Invalid values are left for Docker to reject.
pub(super) fn preserve_network(
    requested: &mut Map<String, Value>,
    current: &Map<String, Value>,
) -> Result<(), LinksAtStart> {
    let current_mode = field(current, "NetworkMode").cloned().unwrap_or_default();
    let keeps_network = match field(requested, "NetworkMode") {
        None | Some(Value::Null) => true,
        Some(Value::String(mode)) => {
            DEFAULT_NETWORK_MODES.contains(&mode.as_str()) || *mode == current_mode
        }
        Some(_) => false,
    };
    if !keeps_network {
        return Ok(());
    }

    if field(requested, "Links").is_some_and(|links| !is_empty(links)) {
        return Err(LinksAtStart);
    }

    *field_mut(requested, "NetworkMode") = current_mode;
    preserve_dns(requested, current);
    Ok(())
}

/// Restores the DNS fields that `requested` leaves empty.
fn preserve_dns(requested: &mut Map<String, Value>, current: &Map<String, Value>) {
    for name in DNS_FIELDS {
        if let Some(list) = field(current, name)
            && !is_empty(list)
            && field(requested, name).is_none_or(is_empty)
        {
            *field_mut(requested, name) = list.clone();
        }
    }
}

fn is_empty(list: &Value) -> bool {
    list.is_null() || list.as_array().is_some_and(Vec::is_empty)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn started(body: &Value) -> (Value, bool) {
        let current = json!({
            "Binds": null, "DnsSearch": ["weave.local"],
            "DnsOptions": ["ndots:1"], "Links": null, "NetworkMode": "weave",
        });
        let current = current.as_object().unwrap();
        let mut body = body.as_object().unwrap().clone();
        let done = replacement(&mut body, current)
            .is_none_or(|host| preserve_network(host, current).is_ok());
        (Value::Object(body), done)
    }

    #[test]
    fn unset_fields_are_restored_from_create() {
        let kept = json!({
            "DnsSearch": ["weave.local"], "DnsOptions": ["ndots:1"],
            "NetworkMode": "weave",
        });
        for nothing in [
            json!({}),
            json!({"NetworkMode": ""}),
            json!({"NetworkMode": "default", "DnsSearch": []}),
            json!({"NetworkMode": "bridge", "DnsOptions": null}),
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
            "networkmode": "weave", "dns": ["192.0.2.1"], "DnsSearch": ["weave.local"],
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
