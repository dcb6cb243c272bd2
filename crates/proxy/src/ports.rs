//! Keeps dockerd's setting `ip` in effect for a container that the proxy takes off the default bridge,
//! which is the only network to which Docker applies it. This module does no I/O.

use std::net::IpAddr;

use serde_json::{Map, Value, json};
use thiserror::Error;

use super::fields::{field, field_mut, key, text_field};

/// A container has `-P`, which takes no address.
#[derive(Debug, Error)]
#[error(
    "-P would open the container's ports at all addresses instead of Docker's default {0}; publish \
     each port with -p"
)]
pub(super) struct PublishesAll(IpAddr);

/// Returns whether a `HostConfig` publishes any port without naming an address.
pub(super) fn needs_address(host_config: &mut Map<String, Value>) -> bool {
    publishes_all(host_config) || !unbound(host_config).is_empty()
}

/// Publishes the ports that name no address at `address`.
pub(super) fn bind(
    host_config: &mut Map<String, Value>,
    address: IpAddr,
) -> Result<(), PublishesAll> {
    if publishes_all(host_config) {
        return Err(PublishesAll(address));
    }
    for binding in unbound(host_config) {
        *field_mut(binding, "HostIp") = json!(address);
    }
    Ok(())
}

fn publishes_all(host_config: &Map<String, Value>) -> bool {
    field(host_config, "PublishAllPorts") == Some(&Value::Bool(true))
}

/// Returns the bindings without an address.
fn unbound(host_config: &mut Map<String, Value>) -> Vec<&mut Map<String, Value>> {
    let ports = key(host_config, "PortBindings").and_then(|key| host_config.get_mut(&key));
    let Some(Value::Object(ports)) = ports else {
        return Vec::new();
    };

    ports
        .values_mut()
        .filter_map(Value::as_array_mut)
        .flatten()
        .filter_map(Value::as_object_mut)
        .filter(|binding| text_field(binding, "HostIp").is_none())
        .collect()
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn only_ports_without_an_address_get_the_default() {
        let bindings = |address| {
            json!({"portbindings": {"80/tcp": [
                {"HostIp": address, "HostPort": "80"},
                {"HostIp": "0.0.0.0", "HostPort": "81"},
            ]}})
        };
        let mut config = bindings("");
        let fields = config.as_object_mut().unwrap();
        assert!(needs_address(fields));

        bind(fields, Ipv4Addr::LOCALHOST.into()).unwrap();
        assert!(!needs_address(fields));
        assert_eq!(config, bindings("127.0.0.1"));
    }
}
