//! Container links, as created by `docker run --link`.
//!
//! A link is an alias for another container. Docker also sets environment variables for links on
//! the default bridge, but not on user-defined networks, and neither does the proxy. A container
//! that is only on the default bridge can only be linked there.

use serde_json::{Map, Value};
use weave_docker::engine::ContainerDetail;

use super::fields::{list_field, object_field};

/// Name of Docker's default bridge network.
pub(super) const BRIDGE: &str = "bridge";

/// The fields of an endpoint that a client sets, besides its links. Docker fills in the others.
const CONFIGURED_FIELDS: [&str; 3] = ["IPAMConfig", "Aliases", "DriverOpts"];

/// A link to another container.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Link {
    /// The name or ID of the target container.
    pub(super) target: String,
    /// The name by which the linking container reaches the target.
    pub(super) alias: String,
    /// The target's details from Docker, or `None` if it does not exist.
    pub(super) container: Option<ContainerDetail>,
}

impl Link {
    /// Parses `NAME:ALIAS`, `NAME`, or the `/NAME:/OWN-NAME/ALIAS` form of `docker inspect`.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (mut target, mut alias) = text.split_once(':').unwrap_or((text, text));
        if let Some(name) = target.strip_prefix('/') {
            target = name;
            alias = alias.rsplit('/').next()?;
        }

        if target.is_empty() || alias.is_empty() || alias.contains(':') {
            return None;
        }
        Some(Self {
            target: target.to_owned(),
            alias: alias.to_owned(),
            container: None,
        })
    }

    /// Returns the links in a `create` request.
    pub(super) fn all(body: &Map<String, Value>) -> Vec<Self> {
        let Some(host_config) = object_field(body, "HostConfig") else {
            return Vec::new();
        };
        list_field(host_config, "Links")
            .iter()
            .filter_map(Value::as_str)
            .filter_map(Self::parse)
            .collect()
    }

    /// Formats the link for Docker's API.
    pub(super) fn text(&self) -> String {
        format!("{}:{}", self.target, self.alias)
    }

    /// Returns whether the target is on the default bridge and on none of `others`.
    pub(super) fn is_only_on_bridge<'a>(&self, others: impl IntoIterator<Item = &'a str>) -> bool {
        let Some(container) = &self.container else {
            return false;
        };
        let networks = &container.network_settings.networks;
        networks.contains_key(BRIDGE) && !others.into_iter().any(|name| networks.contains_key(name))
    }
}

/// Returns the settings for recreating an inspected `endpoint` without the link `alias`, or `None`
/// if it has no such link.
pub(super) fn without_link(endpoint: &Value, alias: &str) -> Option<Value> {
    let has_alias = |link: &Value| {
        let link = link.as_str().and_then(Link::parse);
        link.is_some_and(|link| link.alias == alias)
    };
    let links = endpoint.get("Links")?.as_array()?;
    if !links.iter().any(has_alias) {
        return None;
    }

    let mut settings = Map::new();
    for name in CONFIGURED_FIELDS {
        if let Some(value) = endpoint.get(name) {
            settings.insert(name.to_owned(), value.clone());
        }
    }

    let other_links = links.iter().filter(|link| !has_alias(link)).cloned();
    settings.insert("Links".to_owned(), other_links.collect());
    Some(Value::Object(settings))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn link(text: &str, container: Value) -> Link {
        let container = serde_json::from_value(container).unwrap();
        Link {
            container,
            ..Link::parse(text).unwrap()
        }
    }

    #[test]
    fn links_are_parsed_as_in_docker() {
        let read = |text| Link::parse(text).map(|link| link.text());
        assert_eq!(read("db:sql").as_deref(), Some("db:sql"));
        assert_eq!(read("db").as_deref(), Some("db:db"));
        assert_eq!(read("/db:/shop/sql").as_deref(), Some("db:sql"));
        for nonsense in ["", ":", "db:", ":sql", "a:b:c"] {
            assert_eq!(read(nonsense), None, "{nonsense}");
        }
    }

    #[test]
    fn target_on_the_default_bridge_only_is_detected() {
        for (networks, expected) in [
            (json!({"bridge": {}}), true),
            (json!({"bridge": {}, "weave": {}}), false),
            (json!({"web": {}}), false),
        ] {
            let link = link("db", json!({"NetworkSettings": {"Networks": networks}}));
            assert_eq!(link.is_only_on_bridge(["weave"]), expected, "{networks}");
        }
    }

    #[test]
    fn one_link_is_removed_from_an_endpoint() {
        let endpoint = json!({
            "IPAMConfig": {"IPv4Address": "10.32.0.9"}, "IPAddress": "10.32.0.9", "Links": ["db:sql", "web"],
        });
        assert_eq!(
            without_link(&endpoint, "sql"),
            Some(json!({"IPAMConfig": {"IPv4Address": "10.32.0.9"}, "Links": ["web"]}))
        );
        assert_eq!(without_link(&endpoint, "db"), None);
        assert_eq!(without_link(&json!({"Links": null}), "db"), None);
    }
}
