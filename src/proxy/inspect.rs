//! Adds details of Weave endpoints to Docker's container `inspect` and list responses.
//!
//! The JSON is edited as text, so that all other bytes are preserved.

use std::net::IpAddr;

use serde_json::{Deserializer, Map, Value};

use crate::ipam::pools::DEFAULT_NETWORK;
use crate::linux::interfaces::{self, GATEWAY_BRIDGE};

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

/// Returns the host's address on the gateway bridge, which containers on networks without a gateway
/// use to reach the host.
pub(super) fn host_address() -> Option<IpAddr> {
    let found = interfaces::addresses()
        .into_iter()
        .find(|a| a.interface == GATEWAY_BRIDGE && a.net.addr().is_ipv4())?;
    Some(found.net.addr())
}

/// Sets `gateway` on each endpoint of the proxy's networks that has none. Programs read that field
/// to find the host.
pub(super) fn with_gateway(response: &str, gateway: IpAddr) -> String {
    let (mut rewritten, mut rest) = (String::new(), response);
    while let Some((begin, networks, end)) = next_networks(rest) {
        let (before, mut endpoints) = (&rest[..begin], rest[begin..end].to_owned());
        let ours = networks.iter().filter(|(name, endpoint)| {
            let text = |field| endpoint.get(field).and_then(Value::as_str);
            let has_address = text("IPAddress").is_some_and(|address| !address.is_empty());
            is_ours(name) && has_address && text("Gateway") == Some("")
        });
        for (name, _) in ours {
            // The first match after the endpoint's name is its own field.
            let at = endpoints
                .find(&format!(r#""{name}":{{"#))
                .unwrap_or_default();
            let with =
                endpoints[at..].replacen(NO_GATEWAY, &format!(r#""Gateway":"{gateway}""#), 1);
            endpoints.replace_range(at.., &with);
        }
        rewritten += before;
        rewritten += &endpoints;
        rest = &rest[end..];
    }
    rewritten + rest
}

/// Copies the `weave` endpoint into the top-level fields that normally describe the default bridge.
///
/// Returns `None` if the container has no address on `weave`, or has one on the default bridge.
pub(super) fn with_address(response: &str) -> Option<String> {
    let (networks_at, networks, _) = next_networks(response)?;
    let address = |network| networks.get(network)?.get("IPAddress")?.as_str();
    let has_one = |network| address(network).is_some_and(|address| !address.is_empty());
    if !has_one(DEFAULT_NETWORK) || has_one("bridge") {
        return None;
    }
    let ours = networks.get(DEFAULT_NETWORK)?;
    let begin = response[..networks_at].rfind(SETTINGS)? + SETTINGS.len();
    let mut settings = response[begin..networks_at].to_owned();
    for (field, empty_value) in BRIDGE_FIELDS {
        let Some(value) = ours.get(field) else {
            continue;
        };
        let rewritten = format!(r#""{field}":{value}"#);
        let empty = format!(r#""{field}":{empty_value}"#);
        if settings.contains(&empty) {
            settings = settings.replacen(&empty, &rewritten, 1);
        } else {
            settings.insert_str(0, &format!("{rewritten},"));
        }
    }
    Some([&response[..begin], &settings, &response[networks_at..]].concat())
}

/// Returns whether `network` is named like a network that the proxy uses.
fn is_ours(network: &str) -> bool {
    let rest = network.strip_prefix(DEFAULT_NETWORK);
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('-'))
}

/// Finds the next `Networks` object in `text`. Returns its start offset, contents and end offset.
fn next_networks(text: &str) -> Option<(usize, Map<String, Value>, usize)> {
    let begin = text.find(NETWORKS)? + NETWORKS.len();
    let mut values = Deserializer::from_str(&text[begin..]).into_iter();
    let networks = values.next()?.ok()?;
    Some((begin, networks, begin + values.byte_offset()))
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
