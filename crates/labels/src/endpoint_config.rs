//! Recovers the settings with which a container was connected to a network, as the `EndpointConfig`
//! that connects it in the same way again.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};
use weave_common::types::Mac;

/// Endpoint option with a user-specified MAC address, in base64 (libnetwork `netlabel.MacAddress`).
pub const MAC_OPTION: &str = "com.docker.network.endpoint.macaddress";

/// The fields of Docker's `EndpointSettings` that the user chooses. The others are runtime state.
const CONFIGURED: [&str; 5] = ["IPAMConfig", "Links", "Aliases", "DriverOpts", "GwPriority"];

/// Returns the settings for `network`, given the response to `GET /containers/ID/json`.
pub fn of_inspected(container: &Value, network: &str) -> Value {
    let endpoint = &container["NetworkSettings"]["Networks"][network];
    if container["HostConfig"]["NetworkMode"] == network {
        return config(endpoint, &container["Config"]["MacAddress"]);
    }
    config(endpoint, &Value::Null)
}

/// Returns the settings of an endpoint in a container's configuration file.
pub(super) fn of_stored(endpoint: &Value) -> Value {
    let mut config = config(endpoint, &endpoint["DesiredMacAddress"]);

    // This is the address that swarm allocated for the last run.
    if endpoint["IPAMOperational"] == true {
        config["IPAMConfig"] = Value::Null;
    }
    config
}

fn config(endpoint: &Value, mac: &Value) -> Value {
    let mut config = json!({});
    for field in CONFIGURED {
        if !endpoint[field].is_null() {
            config[field] = endpoint[field].clone();
        }
    }

    // Before API 1.54, Docker ignores `MacAddress` in a connect request. It does pass driver options
    // on to us.
    if let Some(mac) = mac.as_str()
        && let Ok(mac) = mac.parse::<Mac>()
        && config.get("DriverOpts").is_none_or(Value::is_object)
    {
        config["DriverOpts"][MAC_OPTION] = json!(BASE64_STANDARD.encode(mac.octets()));
    }
    config
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_settings_are_kept_and_runtime_state_is_dropped() {
        let container = json!({
            "Config": {"MacAddress": "02:aa:bb:cc:dd:ee"},
            "HostConfig": {"NetworkMode": "web"},
            "NetworkSettings": {"Networks": {
                "web": {
                    "IPAMConfig": {"IPv4Address": "10.5.0.9"}, "Aliases": ["db"], "Links": null,
                    "NetworkID": "n1", "EndpointID": "e1", "IPAddress": "10.5.0.9",
                },
                "second": {"NetworkID": "n2", "MacAddress": "02:77:0a:06:00:02"},
            }},
        });
        let expected = json!({
            "IPAMConfig": {"IPv4Address": "10.5.0.9"}, "Aliases": ["db"],
            "DriverOpts": {MAC_OPTION: "Aqq7zN3u"},
        });
        assert_eq!(of_inspected(&container, "web"), expected);
        assert_eq!(of_inspected(&container, "second"), json!({}));
    }
}
