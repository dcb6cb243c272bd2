//! Recovers the settings with which a container was connected to a network.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};
use weave_common::types::Mac;

use crate::plugin::driver::MAC_OPTION;

/// The fields of Docker's `EndpointSettings` that the user chooses. The others are runtime state.
const CONFIGURED: [&str; 5] = ["IPAMConfig", "Links", "Aliases", "DriverOpts", "GwPriority"];

/// Returns the `EndpointConfig` that connects a container to `network` as it was connected before.
///
/// `container` is the response to `GET /containers/ID/json`.
pub(super) fn config(container: &Value, network: &str) -> Value {
    let endpoint = &container["NetworkSettings"]["Networks"][network];
    let mut config = json!({});
    for field in CONFIGURED {
        if !endpoint[field].is_null() {
            config[field] = endpoint[field].clone();
        }
    }

    // Engine 28 ignores `MacAddress` in a connect request, but passes driver options on to us.
    if container["HostConfig"]["NetworkMode"] == network
        && let Some(mac) = container["Config"]["MacAddress"].as_str()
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
        assert_eq!(config(&container, "web"), expected);
        assert_eq!(config(&container, "second"), json!({}));
    }
}
