//! Adds details of Weave endpoints to Docker's container `inspect` and list responses.
//!
//! The JSON is edited as text, so that all other bytes are preserved.

use std::net::IpAddr;
use std::ops::Range;

use serde_json::{Deserializer, Map, Value};
use weave_ipam::pools::DEFAULT_NETWORK;
use weave_linux::interfaces::{self, GWBRIDGE};

use super::links::BRIDGE;

/// The top-level fields that describe the default bridge's endpoint, with their empty values.
/// Docker 29 and later omit them when there is no such endpoint.
const BRIDGE_FIELDS: [(&str, &str); 4] = [
    ("IPAddress", r#""""#),
    ("IPPrefixLen", "0"),
    ("MacAddress", r#""""#),
    ("Gateway", r#""""#),
];

/// Markers that precede a container's endpoints. They cannot match inside a JSON string, where
/// quotation marks are escaped.
const SETTINGS: &str = r#""NetworkSettings":{"#;
const NETWORKS: &str = r#""Networks":"#;
const NO_GATEWAY: &str = r#""Gateway":"""#;

/// Returns the host's address on `docker_gwbridge`, which containers on networks without a gateway
/// use to reach the host.
pub(super) fn host_address() -> Option<IpAddr> {
    let addresses = interfaces::addresses().inspect_err(|error| { tracing::warn!(%error, "failed to list the addresses; passing the response on without a gateway"); });
    let found = addresses
        .ok()?
        .into_iter()
        .find(|address| address.interface == GWBRIDGE && address.net.addr().is_ipv4())?;
    Some(found.net.addr())
}

/// Sets `gateway` on each endpoint of the proxy's networks that has none. Programs read that field
/// to find the host.
pub(super) fn with_gateway(response: &str, gateway: IpAddr) -> String {
    let gateway_field = format!(r#""Gateway":"{gateway}""#);
    let mut rewritten = String::new();
    let mut rest = response;

    // A list has one `Networks` object for each container.
    while let Some((span, networks)) = next_networks(rest) {
        let mut endpoints = rest[span.clone()].to_owned();
        for (name, endpoint) in &networks {
            if !is_ours(name) || !has_address(endpoint) || endpoint["Gateway"] != "" {
                continue;
            }

            // The first match after the endpoint's name is its own field.
            let start = endpoints
                .find(&format!(r#""{name}":{{"#))
                .unwrap_or_default();
            let tail = endpoints[start..].replacen(NO_GATEWAY, &gateway_field, 1);
            endpoints.replace_range(start.., &tail);
        }

        rewritten += &rest[..span.start];
        rewritten += &endpoints;
        rest = &rest[span.end..];
    }
    rewritten + rest
}

/// Copies the `weave` endpoint into the top-level fields that normally describe the default bridge.
///
/// Returns `None` if the container has no address on `weave`, or has one on the default bridge.
pub(super) fn with_address(response: &str) -> Option<String> {
    let (span, networks) = next_networks(response)?;
    let endpoint = networks.get(DEFAULT_NETWORK)?;
    if !has_address(endpoint) || networks.get(BRIDGE).is_some_and(has_address) {
        return None;
    }

    // The top-level fields lie between the start of `NetworkSettings` and its `Networks`.
    let start = response[..span.start].rfind(SETTINGS)? + SETTINGS.len();
    let mut settings = response[start..span.start].to_owned();
    for (name, empty_value) in BRIDGE_FIELDS {
        let Some(value) = endpoint.get(name) else {
            continue;
        };

        let filled = format!(r#""{name}":{value}"#);
        let empty = format!(r#""{name}":{empty_value}"#);
        if settings.contains(&empty) {
            settings = settings.replacen(&empty, &filled, 1);
        } else {
            settings.insert_str(0, &format!("{filled},"));
        }
    }

    Some([&response[..start], &settings, &response[span.start..]].concat())
}

fn has_address(endpoint: &Value) -> bool {
    let address = endpoint["IPAddress"].as_str();
    address.is_some_and(|address| !address.is_empty())
}

/// Returns whether `network` is named like a network that the proxy uses.
fn is_ours(network: &str) -> bool {
    let rest = network.strip_prefix(DEFAULT_NETWORK);
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('-'))
}

/// Finds the next `Networks` object in `text`, and returns its position and contents.
fn next_networks(text: &str) -> Option<(Range<usize>, Map<String, Value>)> {
    let start = text.find(NETWORKS)? + NETWORKS.len();
    let mut values = Deserializer::from_str(&text[start..]).into_iter();
    let networks = values.next()?.ok()?;
    Some((start..start + values.byte_offset(), networks))
}

#[cfg(test)]
mod tests {
    use super::*;

    const OURS: &str =
        r#""weave":{"IPAddress":"10.32.0.1","IPPrefixLen":12,"MacAddress":"02:00","Gateway":""}"#;

    fn detail(settings: &str, networks: &str) -> String {
        format!(
            r#"{{"Id":"c1","NetworkSettings":{{{settings}"Ports":{{}},"Networks":{{{networks}}}}},"A":7}}"#
        )
    }

    #[test]
    fn address_is_copied_to_the_top_level_fields() {
        let until_28 = r#""IPAddress":"","IPPrefixLen":0,"MacAddress":"","Gateway":"","#;
        let from_29 = "";
        for settings in [until_28, from_29] {
            let rewritten = with_address(&detail(settings, OURS)).unwrap();
            let rewritten: Value = serde_json::from_str(&rewritten).unwrap();
            let settings = &rewritten["NetworkSettings"];
            assert_eq!(settings["IPAddress"], "10.32.0.1");
            assert_eq!(settings["IPPrefixLen"], 12);
            assert_eq!(settings["MacAddress"], "02:00");
            assert_eq!(settings["Networks"]["weave"]["IPAddress"], "10.32.0.1");
            assert_eq!(
                (&rewritten["Id"], &rewritten["A"]),
                (&"c1".into(), &7.into())
            );
        }
        let both = format!(r#"{OURS},"bridge":{{"IPAddress":"172.17.0.2"}}"#);
        for unchanged in [
            detail(r#""IPAddress":"172.17.0.2","#, &both),
            detail(from_29, &both),
            detail(from_29, r#""weave":{"IPAddress":""}"#),
            detail(from_29, ""),
            r#"{"message":"no such container"}"#.to_owned(),
            r#"{"NetworkSettings":{"Networks":null}}"#.to_owned(),
            "no JSON".to_owned(),
        ] {
            assert_eq!(with_address(&unchanged), None, "{unchanged}");
        }
    }

    #[test]
    fn weave_endpoints_report_the_host_as_gateway() {
        let host = IpAddr::from([172, 18, 0, 1]);
        let other = r#""web":{"Gateway":"","IPAddress":"10.5.0.1"}"#;
        let stopped = r#""weave-10.2.1.0-24":{"Gateway":"","IPAddress":""}"#;
        let list = [
            detail("", &format!("{OURS},{other}")),
            detail("", &format!("{stopped},{other}")),
            detail("", &OURS.replace("weave", "weave-10.2.1.0-24")),
            detail("", ""),
        ];
        let list_text = format!("[{}]", list.join(","));
        let rewritten = with_gateway(&list_text, host);
        assert_eq!(
            rewritten.replace("172.18.0.1", ""),
            list_text,
            "all else stays"
        );
        let rewritten: Vec<Value> = serde_json::from_str(&rewritten).unwrap();
        let gateway = |container: usize, network: &str| {
            rewritten[container]["NetworkSettings"]["Networks"][network]["Gateway"].clone()
        };
        assert_eq!(gateway(0, "weave"), "172.18.0.1");
        assert_eq!(gateway(2, "weave-10.2.1.0-24"), "172.18.0.1");
        assert_eq!(
            (gateway(0, "web"), gateway(1, "web")),
            ("".into(), "".into())
        );
        assert_eq!(gateway(1, "weave-10.2.1.0-24"), "");
        for unchanged in [list[1].as_str(), "[]", "no JSON", r#"{"Networks":"#] {
            assert_eq!(with_gateway(unchanged, host), unchanged);
        }
    }
}
