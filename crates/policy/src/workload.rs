//! A container's identity and inbound policy, parsed from its labels.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
pub use weave_common::labels::keys::{ADDRESSES, ALLOW, AUDIT, EGRESS};
use weave_common::labels::{
    COMPOSE_PROJECT, COMPOSE_SERVICE, ContainerLabels, LabelMap, MAX_LABEL_BYTES, OVERSIZED,
};
use weave_common::types::{ParseError, parse_bool};

use super::address_ranges::AddressRanges;
use super::rule::{Name, Rules};

/// The labels that make up a container's policy.
pub const POLICY_LABELS: [&str; 3] = [ALLOW, AUDIT, ADDRESSES];

/// Compose sets this label on containers, but not on the images that it builds.
const COMPOSE_CONFIG_HASH: &str = "com.docker.compose.config-hash";
const STACK: &str = "com.docker.stack.namespace";
const SWARM_SERVICE: &str = "com.docker.swarm.service.name";

/// The name of [`Identity::outside`], which no container can have.
const OUTSIDE: &str = "(outside)";

/// The container behind an endpoint. The default has no name and no policy labels.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Workload {
    /// The container's names, once they are known.
    pub identity: Option<Identity>,
    /// The container's policy labels.
    pub labels: Labels,
    /// Whether the container has the label [`EGRESS`], even if that is inherited.
    pub has_egress: bool,
}

/// The names by which rules refer to a container.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Identity {
    /// The container's name. In a flow, a party that is not a known container has its IP address
    /// here, and the clients of a published port have `(outside)`. A destination of outbound policy
    /// is written as in its label, and a denied query ends with ` (lookup)` or ` (reverse lookup)`.
    pub name: Arc<str>,
    /// The Compose project or swarm stack. Only set together with `service`.
    pub project: Option<Arc<str>>,
    /// The service, without the stack's prefix.
    pub service: Option<Arc<str>>,
}

/// The policy labels of a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Labels {
    /// The labels are absent or well-formed.
    Valid {
        /// The value of [`ALLOW`].
        allow: Option<Rules>,
        /// Whether the image has the same value of [`ALLOW`].
        is_inherited: bool,
        /// The value of [`AUDIT`], unless it is true and the image has the same.
        audit: Option<bool>,
        /// The value of [`ADDRESSES`], unless the image has the same.
        addresses: Option<AddressRanges>,
    },
    /// A label is malformed, for this reason.
    Invalid(String),
    /// Docker has not reported the labels yet.
    Unknown,
}

impl Workload {
    /// A container about which nothing is known, so that it may have policy labels.
    pub const UNKNOWN: Self = Self {
        identity: None,
        labels: Labels::Unknown,
        has_egress: false,
    };

    /// Returns whether [`Workload::new`] needs the labels of the container's image.
    pub fn depends_on_image(labels: &ContainerLabels) -> bool {
        let mut keys = POLICY_LABELS
            .iter()
            .chain(&[COMPOSE_SERVICE, SWARM_SERVICE]);
        keys.any(|key| labels.has(key))
    }

    /// Interprets the labels of the container `name`.
    pub fn new(name: &str, labels: &ContainerLabels) -> Self {
        Self {
            identity: Some(Identity::new(name, labels)),
            labels: Labels::new(name, labels),
            has_egress: labels.has(EGRESS),
        }
    }

    /// Returns whether the container is known to have a label [`ADDRESSES`] of its own.
    pub(super) fn is_router(&self) -> bool {
        matches!(&self.labels, Labels::Valid { addresses, .. } if addresses.is_some())
    }

    /// Returns the policy labels that would grant something if they were not inherited.
    /// `has_option` is whether one of the container's networks has the option [`ALLOW`].
    pub fn ignored_labels(labels: &ContainerLabels, has_option: bool) -> Vec<&'static str> {
        let mut ignored = Vec::new();
        for key in POLICY_LABELS {
            let (Some(value), None) = (labels.any(key), labels.own(key)) else {
                continue;
            };
            let would_grant = match key {
                ALLOW => has_option && value.parse() != Ok(Rules::default()),
                AUDIT => parse_bool(value) != Ok(false),
                _ => true,
            };
            if would_grant {
                ignored.push(key);
            }
        }
        ignored
    }
}

impl Labels {
    fn new(name: &str, labels: &ContainerLabels) -> Self {
        if labels.has(OVERSIZED) {
            return Self::Invalid(format!(
                "the labels of container {name} exceed {} MiB; shorten them, also in its image",
                MAX_LABEL_BYTES >> 20
            ));
        }

        let allow = match labels.any(ALLOW).map(str::parse::<Rules>).transpose() {
            Ok(allow) => allow,
            Err(error) => return Self::invalid(name, labels, ALLOW, &error),
        };

        let audit = match labels.any(AUDIT).map(parse_bool) {
            // An inherited `false` can only restrict access, and the user may have repeated it.
            Some(Ok(false)) => Some(false),
            _ if labels.own(AUDIT).is_none() => None,
            Some(Err(error)) => return Self::invalid(name, labels, AUDIT, &error),
            _ => Some(true),
        };

        let addresses = match labels.own(ADDRESSES).map(str::parse).transpose() {
            Ok(addresses) => addresses,
            Err(error) => return Self::invalid(name, labels, ADDRESSES, &error),
        };

        Self::Valid {
            is_inherited: allow.is_some() && labels.own(ALLOW).is_none(),
            allow,
            audit,
            addresses,
        }
    }

    fn invalid(name: &str, labels: &ContainerLabels, key: &str, error: &ParseError) -> Self {
        let origin = match labels.own(key) {
            Some(_) => "",
            None => " (from the image)",
        };
        Self::Invalid(format!(
            "invalid label {key}{origin} on container {name}: {error}"
        ))
    }
}

impl Default for Labels {
    fn default() -> Self {
        Self::Valid {
            allow: None,
            is_inherited: false,
            audit: None,
            addresses: None,
        }
    }
}

impl Identity {
    /// Returns the identity of the container `name`.
    pub fn new(name: &str, labels: &ContainerLabels) -> Self {
        let mut identity = Self {
            name: name.into(),
            project: None,
            service: None,
        };

        // Hand-written labels can hold any text, such as `*`, which would read as another rule.
        if let Some((project, service)) = service_of(name, labels)
            && project.is_none_or(Name::is_valid_part)
            && Name::is_valid_part(service)
        {
            identity.project = project.map(Arc::from);
            identity.service = Some(service.into());
        }
        identity
    }

    /// Returns the stand-in for a party that is known only by its address.
    pub(super) fn of_address(address: IpAddr) -> Self {
        Self::stand_in(&address.to_string())
    }

    /// Returns the stand-in for the clients in a subnet.
    pub(super) fn of_subnet(subnet: IpNet) -> Self {
        Self::stand_in(&subnet.to_string())
    }

    /// Returns the stand-in for all clients that come through a published port.
    pub(super) fn outside() -> Self {
        Self::stand_in(OUTSIDE)
    }

    /// Returns the stand-in for a party that is not a container.
    pub fn stand_in(name: &str) -> Self {
        Self {
            name: name.into(),
            project: None,
            service: None,
        }
    }

    pub(super) fn is_outside(&self) -> bool {
        &*self.name == OUTSIDE
    }

    /// Returns the addresses of a stand-in for an address or a subnet.
    pub(super) fn subnet(&self) -> Option<IpNet> {
        if self.service.is_some() {
            return None;
        }
        let address = self.name.parse::<IpAddr>().map(IpNet::from);
        address.ok().or_else(|| self.name.parse().ok())
    }

    /// Returns every name that the container has.
    pub(super) fn names(&self) -> impl Iterator<Item = Name> + use<> {
        let mut names = vec![Name::Plain(self.name.clone())];

        let group = self.group();
        if !names.contains(&group) {
            names.push(group);
        }
        if let Some(project) = &self.project {
            names.push(Name::Project(project.clone()));

            // `docker service ls` shows the service of a stack by this name.
            let service = self.service.as_deref().unwrap_or_default();
            let joined = Name::Plain(format!("{project}_{service}").into());
            if !names.contains(&joined) {
                names.push(joined);
            }
        }
        names.into_iter()
    }

    /// Returns the identity of the swarm service `name`, whose containers get these labels.
    pub fn of_swarm_service(name: &str, labels: &LabelMap) -> Self {
        let (project, service) = split_stack(name, labels.get(STACK).map(String::as_str));
        Self {
            name: name.into(),
            project: project.map(Arc::from),
            service: Some(service.into()),
        }
    }

    /// Returns the identity that all replicas of the container's service have in common.
    pub fn without_replica(&self) -> Self {
        Self {
            name: self.service.as_ref().unwrap_or(&self.name).clone(),
            ..self.clone()
        }
    }

    /// Returns whether `name` is the container's `SERVICE`, `PROJECT/SERVICE` or, as in a swarm,
    /// `PROJECT_SERVICE`.
    pub fn is_of_service(&self, name: &str) -> bool {
        let Some(service) = self.service.as_deref() else {
            return false;
        };
        let qualified = self.project.as_deref().and_then(|project| {
            let rest = name.strip_prefix(project)?;
            rest.strip_prefix(['/', '_'])
        });
        name == service || qualified == Some(service)
    }

    /// Returns the name of the container's service, or its own name if it has none.
    pub(crate) fn group(&self) -> Name {
        match (self.project.clone(), self.service.clone()) {
            (Some(project), Some(service)) => Name::Service(project, service),
            (None, Some(service)) => Name::Plain(service),
            (_, None) => Name::Plain(self.name.clone()),
        }
    }
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.project, &self.service) {
            (Some(project), Some(service)) => write!(f, "{project}/{service}"),
            (None, Some(service)) => f.write_str(service),
            (_, None) => f.write_str(&self.name),
        }
    }
}

/// Returns a container's project and service.
///
/// An orchestrator overrides all of its labels, even if the image has the same values. The name of
/// a task, or one label of Compose that is not inherited, therefore vouches for the others.
fn service_of<'a>(name: &str, labels: &'a ContainerLabels) -> Option<(Option<&'a str>, &'a str)> {
    if labels.is_task(name)
        && let Some(full_name) = labels.any(SWARM_SERVICE)
    {
        // Swarm itself does not set the stack's label.
        return Some(split_stack(full_name, labels.own(STACK)));
    }

    let is_compose = labels.own(COMPOSE_CONFIG_HASH).is_some()
        || (labels.own(COMPOSE_PROJECT).is_some() && labels.own(COMPOSE_SERVICE).is_some());
    if !is_compose {
        return None;
    }
    Some((
        Some(labels.any(COMPOSE_PROJECT)?),
        labels.any(COMPOSE_SERVICE)?,
    ))
}

/// Splits the name of a swarm service into its stack and the rest.
fn split_stack<'a>(name: &'a str, stack: Option<&'a str>) -> (Option<&'a str>, &'a str) {
    match stack.and_then(|stack| name.strip_prefix(&format!("{stack}_"))) {
        Some(service) => (stack, service),
        None => (None, name),
    }
}

#[cfg(test)]
pub(super) mod tests {
    use weave_common::swarm::SWARM_TASK;

    use super::*;

    type Pairs<'a> = &'a [(&'a str, &'a str)];

    /// Returns a container named `project/service` or `name`, with these labels.
    pub(crate) fn workload(name: &str, labels: Pairs<'_>) -> Workload {
        let compose = name
            .split_once('/')
            .map(|(project, service)| [(COMPOSE_PROJECT, project), (COMPOSE_SERVICE, service)]);
        let all = Vec::from_iter(labels.iter().chain(compose.iter().flatten()).copied());
        Workload::new(&name.replace('/', "-"), &ContainerLabels::merged(&all, &[]))
    }

    fn merged(own: Pairs<'_>, image: Pairs<'_>) -> Workload {
        Workload::new("c", &ContainerLabels::merged(own, image))
    }

    #[test]
    fn only_labels_of_the_container_give_an_identity() {
        let compose = [(COMPOSE_PROJECT, "shop"), (COMPOSE_SERVICE, "api")];
        let committed = [compose[0], compose[1], (COMPOSE_CONFIG_HASH, "1")];
        let task = [
            (SWARM_TASK, "qj3u7w0fm2k9x5c1v8b4n6z0a"),
            (SWARM_SERVICE, "shop_api"),
            (STACK, "shop"),
        ];
        let cases: [(Pairs<'_>, Pairs<'_>, &str); 11] = [
            (&[], &[], "c"),
            (&compose, &[], "shop/api"),
            (&[compose[0], (COMPOSE_SERVICE, "*")], &[], "c"),
            (&[], &compose, "c"),
            (&compose[1..], &compose[..1], "c"),
            (&committed, &compose, "shop/api"),
            (&[], &committed, "c"),
            (&task, &committed, "shop/api"),
            (&[], &task, "c"),
            (&task[..2], &[], "shop_api"),
            (&task[..2], &[(STACK, "shop")], "shop_api"),
        ];
        for (own, image, expected) in cases {
            let name = match own.first() {
                Some(&(SWARM_TASK, id)) => format!("shop_api.1.{id}"),
                _ => "c".to_owned(),
            };
            let identity = Identity::new(&name, &ContainerLabels::merged(own, image));
            assert_eq!(identity.to_string(), expected, "{own:?} on {image:?}");
        }
    }

    #[test]
    fn an_image_cannot_switch_to_audit_mode() {
        let labels = merged(&[(ALLOW, "none")], &[(ALLOW, "*"), (AUDIT, "true")]).labels;
        assert_eq!(labels, merged(&[(ALLOW, "none")], &[]).labels);
    }

    #[test]
    fn an_image_cannot_cancel_the_request_to_enforce() {
        let enforce = [(AUDIT, "false")];
        assert_eq!(merged(&enforce, &enforce), merged(&enforce, &[]));
    }

    #[test]
    fn inherited_labels_are_reported_if_they_would_grant_something() {
        let ignored = |image: Pairs<'_>, has_option| {
            Workload::ignored_labels(&ContainerLabels::merged(&[], image), has_option)
        };
        let granting = [(ALLOW, "*"), (AUDIT, "true"), (ADDRESSES, "10.0.0.1")];
        assert_eq!(ignored(&granting, true), POLICY_LABELS);
        assert_eq!(ignored(&granting[..2], false), [AUDIT]);
        assert!(ignored(&[(ALLOW, "none"), (AUDIT, "false")], true).is_empty());
    }

    #[test]
    fn malformed_labels_are_explained() {
        let error = |own, image| match merged(own, image).labels {
            Labels::Invalid(error) => error,
            other => panic!("{other:?}"),
        };
        assert_eq!(
            error(&[(AUDIT, "maybe")], &[]),
            r#"invalid label works.weave.audit on container c: expected true or false, got "maybe""#
        );
        assert!(error(&[], &[(ALLOW, "api:")]).contains("(from the image)"));
    }
}
