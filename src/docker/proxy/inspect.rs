//! What the Engine tells of containers, with more of their endpoints on our networks.

use std::net::IpAddr;

use serde_json::{Deserializer, Map, Value};

use crate::ipam::pools::DEFAULT_NETWORK;
use crate::linux::interfaces::{self, GATEWAY_BRIDGE};

/// The fields that tell of an endpoint on Docker's own bridge, with what they hold where there is none. Engines from 29
/// on leave them out then.
const FIELDS: [(&str, &str); 4] = [
    ("IPAddress", r#""""#),
    ("IPPrefixLen", "0"),
    ("MacAddress", r#""""#),
    ("Gateway", r#""""#),
];

/// What comes before a container's endpoints in an answer. Within a text, quotation marks are escaped, so these are
/// names of fields.
const SETTINGS: &str = r#""NetworkSettings":{"#;
const NETWORKS: &str = r#""Networks":"#;
const NO_GATEWAY: &str = r#""Gateway":"""#;

/// The host's address as containers reach it whose networks have no gateway.
pub(super) fn host_address() -> Option<IpAddr> {
    let mut addresses = interfaces::addresses().into_iter();
    let found = addresses.find(|a| a.interface == GATEWAY_BRIDGE && a.net.addr().is_ipv4())?;
    Some(found.net.addr())
}

/// Tells this address of the host as the gateway of endpoints on the networks of the proxy, which have none: programs
/// look there for the host. All other bytes stay as they are.
pub(super) fn with_gateway(answer: &str, gateway: IpAddr) -> String {
    let (mut told, mut rest) = (String::new(), answer);
    while let Some((begin, networks, end)) = next_networks(rest) {
        let (before, mut endpoints) = (&rest[..begin], rest[begin..end].to_owned());
        let ours = networks.iter().filter(|(name, endpoint)| {
            let text = |field| endpoint.get(field).and_then(Value::as_str);
            let has_address = text("IPAddress").is_some_and(|address| !address.is_empty());
            is_ours(name) && has_address && text("Gateway") == Some("")
        });
        for (name, _) in ours {
            // The field of this endpoint is the next one after its name.
            let at = endpoints
                .find(&format!(r#""{name}":{{"#))
                .unwrap_or_default();
            let with =
                endpoints[at..].replacen(NO_GATEWAY, &format!(r#""Gateway":"{gateway}""#), 1);
            endpoints.replace_range(at.., &with);
        }
        told += before;
        told += &endpoints;
        rest = &rest[end..];
    }
    told + rest
}

/// Tells of a container's endpoint on the network `weave` as of one on Docker's own bridge, where the container has none
/// there. All other bytes stay as they are. `None` where nothing is to be changed.
pub(super) fn with_address(answer: &str) -> Option<String> {
    let (networks_at, networks, _) = next_networks(answer)?;
    let address = |network| networks.get(network)?.get("IPAddress")?.as_str();
    let has_one = |network| address(network).is_some_and(|address| !address.is_empty());
    if !has_one(DEFAULT_NETWORK) || has_one("bridge") {
        return None;
    }
    let ours = networks.get(DEFAULT_NETWORK)?;
    let begin = answer[..networks_at].rfind(SETTINGS)? + SETTINGS.len();
    let mut settings = answer[begin..networks_at].to_owned();
    for (field, nothing) in FIELDS {
        let Some(value) = ours.get(field) else {
            continue;
        };
        let told = format!(r#""{field}":{value}"#);
        let empty = format!(r#""{field}":{nothing}"#);
        match settings.contains(&empty) {
            true => settings = settings.replacen(&empty, &told, 1),
            false => settings.insert_str(0, &format!("{told},")),
        }
    }
    Some([&answer[..begin], &settings, &answer[networks_at..]].concat())
}

/// Whether the proxy puts containers on networks of this name.
fn is_ours(network: &str) -> bool {
    let rest = network.strip_prefix(DEFAULT_NETWORK);
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('-'))
}

/// The next container's endpoints by their networks, with where they begin and end in the text.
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
    fn the_address_is_told_where_docker_tells_its_own() {
        let until_28 = r#""IPAddress":"","IPPrefixLen":0,"MacAddress":"","Gateway":"","#;
        let from_29 = "";
        for settings in [until_28, from_29] {
            let told = with_address(&detail(settings, OURS)).unwrap();
            let told: Value = serde_json::from_str(&told).unwrap();
            let settings = &told["NetworkSettings"];
            assert_eq!(settings["IPAddress"], "10.32.0.1");
            assert_eq!(settings["IPPrefixLen"], 12);
            assert_eq!(settings["MacAddress"], "02:00");
            assert_eq!(settings["Networks"]["weave"]["IPAddress"], "10.32.0.1");
            assert_eq!((&told["Id"], &told["A"]), (&"c1".into(), &7.into()));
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
    fn endpoints_on_our_networks_have_the_host_as_their_gateway() {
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
        let told = with_gateway(&list_text, host);
        assert_eq!(told.replace("172.18.0.1", ""), list_text, "all else stays");
        let told: Vec<Value> = serde_json::from_str(&told).unwrap();
        let gateway = |container: usize, network: &str| {
            told[container]["NetworkSettings"]["Networks"][network]["Gateway"].clone()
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
