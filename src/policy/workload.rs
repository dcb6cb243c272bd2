//! A container's identity and inbound policy, parsed from its labels.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::rule::{Name, Rules};
use crate::common::types::{ParseError, parse_bool};

/// The container label and network option that lists the allowed sources.
pub const ALLOW: &str = "works.weave.allow";
/// The container label and network option that records denials instead of enforcing them.
pub const AUDIT: &str = "works.weave.audit";

const COMPOSE_PROJECT: &str = "com.docker.compose.project";
const COMPOSE_SERVICE: &str = "com.docker.compose.service";
/// Compose sets this label on containers, but not on the images that it builds.
const COMPOSE_CONFIG_HASH: &str = "com.docker.compose.config-hash";
const STACK: &str = "com.docker.stack.namespace";
const SWARM_SERVICE: &str = "com.docker.swarm.service.name";
const SWARM_TASK: &str = "com.docker.swarm.task.id";

/// The container behind an endpoint. The default has no name and no policy labels.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Workload {
    /// The container's names, once they are known.
    pub identity: Option<Identity>,
    /// The container's policy labels.
    pub labels: Labels,
}

/// The names by which rules refer to a container.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Identity {
    /// The container's name. In a flow, a party that is not a known container has its IP address
    /// here.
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
        /// The value of [`AUDIT`], unless the image has the same.
        audit: Option<bool>,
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
    };

    /// Returns whether [`Workload::new`] needs the labels of the container's image.
    pub fn depends_on_image(labels: &BTreeMap<String, String>) -> bool {
        let keys = [ALLOW, AUDIT, COMPOSE_SERVICE, SWARM_SERVICE];
        keys.iter().any(|key| labels.contains_key(*key))
    }

    /// Interprets a container's labels.
    ///
    /// Docker merges the image's labels into them, so a label is considered inherited if the image
    /// has the same value. The author of an image must not be able to choose an identity or open a
    /// container.
    pub fn new(
        name: &str,
        labels: &BTreeMap<String, String>,
        image: &BTreeMap<String, String>,
    ) -> Self {
        let any = |key: &str| labels.get(key).map(String::as_str);
        let own = |key: &str| any(key).filter(|_| image.get(key) != labels.get(key));
        // An orchestrator overrides all of its labels, even if the image has the same values.
        let is_compose = own(COMPOSE_CONFIG_HASH).is_some()
            || own(COMPOSE_PROJECT).and(own(COMPOSE_SERVICE)).is_some();
        let (project, service) = match (own(SWARM_TASK), any(SWARM_SERVICE)) {
            (Some(_), Some(service)) => own(STACK)
                .and_then(|stack| Some((stack, service.strip_prefix(stack)?.strip_prefix('_')?)))
                .map_or((None, Some(service)), |(stack, service)| {
                    (Some(stack), Some(service))
                }),
            _ if is_compose => any(COMPOSE_PROJECT).zip(any(COMPOSE_SERVICE)).unzip(),
            _ => (None, None),
        };
        let invalid = |key: &str, error: ParseError| {
            let origin = if own(key).is_some() {
                ""
            } else {
                " (from the image)"
            };
            Labels::Invalid(format!(
                "invalid label {key}{origin} on container {name}: {error}"
            ))
        };
        let allow = any(ALLOW).map(str::parse).transpose();
        let labels = match (allow, own(AUDIT).map(parse_bool).transpose()) {
            (Err(error), _) => invalid(ALLOW, error),
            (_, Err(error)) => invalid(AUDIT, error),
            (Ok(allow), Ok(audit)) => Labels::Valid {
                is_inherited: allow.is_some() && own(ALLOW).is_none(),
                allow,
                audit,
            },
        };
        let identity = Identity {
            name: name.into(),
            project: project.map(Arc::from),
            service: service.map(Arc::from),
        };
        Self {
            identity: Some(identity),
            labels,
        }
    }
}

impl Default for Labels {
    fn default() -> Self {
        Self::Valid {
            allow: None,
            is_inherited: false,
            audit: None,
        }
    }
}

impl Identity {
    /// Returns the stand-in for a party that is known only by its address.
    pub(super) fn of_address(address: IpAddr) -> Self {
        Self {
            name: address.to_string().into(),
            project: None,
            service: None,
        }
    }

    /// Returns every name that the container has.
    pub(super) fn names(&self) -> impl Iterator<Item = Name> + use<> {
        let project = self.project.clone().map(Name::Project);
        let service = Some(self.group()).filter(|group| *group != Name::Plain(self.name.clone()));
        [Some(Name::Plain(self.name.clone())), service, project]
            .into_iter()
            .flatten()
    }

    /// Returns the name of the container's service, or its own name if it has none.
    pub fn group(&self) -> Name {
        match (self.project.clone(), self.service.clone()) {
            (Some(project), Some(service)) => Name::Service(project, service),
            (None, Some(service)) => Name::Plain(service),
            (_, None) => Name::Plain(self.name.clone()),
        }
    }
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.group().fmt(f)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    type Pairs<'a> = &'a [(&'a str, &'a str)];

    /// Returns a container named `project/service` or `name`, with these labels.
    pub(in crate::policy) fn workload(name: &str, labels: Pairs<'_>) -> Workload {
        let compose = name
            .split_once('/')
            .map(|(project, service)| [(COMPOSE_PROJECT, project), (COMPOSE_SERVICE, service)]);
        let all = map(labels.iter().chain(compose.iter().flatten()));
        Workload::new(&name.replace('/', "-"), &all, &BTreeMap::new())
    }

    fn map<'a>(pairs: impl Iterator<Item = &'a (&'a str, &'a str)>) -> BTreeMap<String, String> {
        pairs
            .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
            .collect()
    }

    /// Merges the labels as Docker does.
    fn merged(own: Pairs<'_>, image: Pairs<'_>) -> Workload {
        Workload::new("c", &map(image.iter().chain(own)), &map(image.iter()))
    }

    #[test]
    fn only_labels_of_the_container_give_an_identity() {
        let compose = [(COMPOSE_PROJECT, "shop"), (COMPOSE_SERVICE, "api")];
        let committed = [compose[0], compose[1], (COMPOSE_CONFIG_HASH, "1")];
        let task = [
            (SWARM_TASK, "t1"),
            (SWARM_SERVICE, "shop_api"),
            (STACK, "shop"),
        ];
        let cases: [(Pairs<'_>, Pairs<'_>, &str); 10] = [
            (&[], &[], "c"),
            (&compose, &[], "shop/api"),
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
            let identity = merged(own, image).identity.unwrap();
            assert_eq!(identity.to_string(), expected, "{own:?} on {image:?}");
        }
    }

    #[test]
    fn an_image_cannot_switch_to_audit_mode() {
        let labels = merged(&[(ALLOW, "none")], &[(ALLOW, "*"), (AUDIT, "true")]).labels;
        assert_eq!(labels, merged(&[(ALLOW, "none")], &[]).labels);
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
