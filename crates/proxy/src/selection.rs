//! Decides which containers the proxy puts on Weave networks.

use serde_json::{Map, Value};
use weave_common::types::ParseError;
use weave_network::AddressSpec;

use super::create::{DEFAULT_NETWORK_MODES, endpoints};
use super::fields::{field, list_field, object_field, text_field};

/// Prefix of the environment variable that lists a container's addresses.
const CIDR_VARIABLE: &str = "WEAVE_CIDR=";

/// The value of `WEAVE_CIDR` that opts a container out.
const NO_CIDR: &str = "none";

/// Returns the addresses requested for a container, or `None` to leave the container unchanged.
///
/// A container is left unchanged if it specifies a network, disables networking or sets
/// `WEAVE_CIDR=none`. If `only_with_cidr` is true, only containers that set `WEAVE_CIDR` are
/// attached.
pub(super) fn wanted(
    body: &Map<String, Value>,
    only_with_cidr: bool,
) -> Result<Option<Vec<AddressSpec>>, ParseError> {
    if chooses_network(body) {
        return Ok(None);
    }

    // The last definition wins, as in Docker.
    let cidr = list_field(body, "Env")
        .iter()
        .rev()
        .find_map(|variable| variable.as_str()?.strip_prefix(CIDR_VARIABLE));

    match cidr.map(str::trim) {
        Some(NO_CIDR) => Ok(None),
        None if only_with_cidr => Ok(None),
        None | Some("") => Ok(Some(vec![AddressSpec::Default])),
        Some(cidr) => {
            let specs = cidr.split_whitespace().map(str::parse);
            specs.collect::<Result<Vec<_>, _>>().map(Some)
        }
    }
}

/// Returns whether the request disables networking or names a network other than the default.
fn chooses_network(body: &Map<String, Value>) -> bool {
    if field(body, "NetworkDisabled") == Some(&Value::Bool(true)) {
        return true;
    }

    let is_other = |network: &str| !DEFAULT_NETWORK_MODES.contains(&network);
    let mode =
        object_field(body, "HostConfig").and_then(|config| text_field(config, "NetworkMode"));
    if mode.is_some_and(is_other) {
        return true;
    }
    endpoints(body).is_some_and(|endpoints| endpoints.keys().any(|network| is_other(network)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn map(body: &Value) -> Map<String, Value> {
        body.as_object().unwrap().clone()
    }

    fn specs(body: &Value, only_with_cidr: bool) -> Option<String> {
        let specs = wanted(&map(body), only_with_cidr).unwrap();
        let text = |spec: &AddressSpec| spec.to_string();
        specs.map(|specs| specs.iter().map(text).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn only_containers_without_a_network_are_selected() {
        for joins in [
            json!({}),
            json!({"HostConfig": null}),
            json!({"HostConfig": {"NetworkMode": "default"}}),
            json!({"hostconfig": {"networkmode": "bridge"}}),
            json!({"NetworkingConfig": {"EndpointsConfig": {"default": {}}}}),
            json!({"NetworkingConfig": {"EndpointsConfig": null}}),
            json!({"Env": ["WEAVE_CIDR="]}),
            json!({"Env": ["WEAVE_CIDR=none", "WEAVE_CIDR=net:default"]}),
        ] {
            assert_eq!(
                specs(&joins, false).as_deref(),
                Some("net:default"),
                "{joins}"
            );
        }
        for left in [
            json!({"HostConfig": {"NetworkMode": "host"}}),
            json!({"HostConfig": {"NetworkMode": "none"}}),
            json!({"HostConfig": {"NetworkMode": "container:c1"}}),
            json!({"HostConfig": {"networkMode": "web"}}),
            json!({"NetworkDisabled": true}),
            json!({"NetworkingConfig": {"EndpointsConfig": {"web": {}}}}),
            json!({"Env": ["A=b", "WEAVE_CIDR=none"]}),
        ] {
            assert_eq!(specs(&left, false), None, "{left}");
        }
    }

    #[test]
    fn weave_cidr_is_parsed_as_address_specs() {
        let body = |cidr: &str| json!({"Env": [format!("WEAVE_CIDR={cidr}")]});
        let several = specs(&body("10.2.1.5/24 net:10.3.0.0/16  net:default"), true);
        assert_eq!(
            several.as_deref(),
            Some("ip:10.2.1.5/24 net:10.3.0.0/16 net:default")
        );
        let error = wanted(&map(&body("10.2.1.5")), false)
            .unwrap_err()
            .to_string();
        assert!(error.contains("prefix length"), "{error}");
        assert_eq!(specs(&json!({"Env": ["X=1"]}), true), None);
        assert_eq!(specs(&body(" "), true).as_deref(), Some("net:default"));
    }
}
