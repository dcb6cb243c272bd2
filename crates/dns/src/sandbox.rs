//! The networks and names that a container can resolve from inside its network namespace.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use weave_common::types::{DnsName, EndpointId, SegmentId};

/// The sandboxes whose queries are intercepted, by the path of their network namespace.
pub type Sandboxes = BTreeMap<PathBuf, Sandbox>;

/// A network namespace, with the networks on which weaveDNS resolves names for it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Sandbox {
    /// The container's ID, once Docker has reported it. Its entry point runs before that.
    pub container: Option<String>,
    /// Whether Docker has reported the container's links and the names of its networks.
    pub is_inspected: bool,
    /// Whether the container has outbound policy.
    pub is_restricted: bool,
    /// The networks, in the order in which Docker would search them.
    pub networks: Vec<SandboxNetwork>,
    /// The names that Docker may resolve on the container's other networks.
    pub other_names: OtherNames,
}

/// One of the networks of a [`Sandbox`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SandboxNetwork {
    /// The container's endpoint on the network.
    pub endpoint: EndpointId,
    /// The segment that the network belongs to.
    pub segment: SegmentId,
    /// The network's name in Docker. The networks of `weave attach` have none.
    pub name: Option<String>,
    /// The targets of `--link`, by alias.
    pub links: BTreeMap<String, String>,
}

/// The names on networks that are left to Docker.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum OtherNames {
    /// Any name may exist there. Only Docker knows the names on an overlay network, for example.
    #[default]
    Unknown,
    /// At most the names in these sets exist there. They are in lower case.
    Within(Vec<Arc<BTreeSet<String>>>),
}

impl Sandbox {
    /// Returns whether Docker can answer in place of an absent daemon. It has its own copy of the
    /// names on swarm networks, but not of those on other networks, and no outbound policy.
    pub(super) fn has_fallback(&self) -> bool {
        !self.is_restricted && self.networks.iter().all(|one| one.segment.is_swarm())
    }

    /// Returns whether one of the networks is a swarm's.
    pub(super) fn is_in_swarm(&self) -> bool {
        self.networks.iter().any(|one| one.segment.is_swarm())
    }

    /// Returns whether one of the networks belongs to `segment`.
    pub(super) fn is_on(&self, segment: &str) -> bool {
        let mut networks = self.networks.iter();
        networks.any(|network| network.segment.as_str() == segment)
    }

    /// Returns whether Docker may resolve a name that weaveDNS does not.
    pub(super) fn docker_may_know(&self, name: &DnsName) -> bool {
        let name = name.as_str();
        // Any part after a dot can be the name of a network.
        let mut starts = name.match_indices('.').map(|(dot, _)| &name[..dot]);
        let mut networks = self
            .networks
            .iter()
            .filter_map(|network| network.name.as_deref());

        self.container.is_none()
            || self.is_in_swarm()
            || self.other_names.may_contain(name)
            || starts.any(|start| self.other_names.may_contain(start))
            || networks.any(|network| name.ends_with(network))
    }

    /// Returns whether `endpoint` is on one of the networks.
    pub(super) fn has_endpoint(&self, endpoint: &EndpointId) -> bool {
        let mut networks = self.networks.iter();
        networks.any(|network| network.endpoint == *endpoint)
    }
}

impl SandboxNetwork {
    /// Returns whether the network has the name that Compose or a stack gives those of `project`.
    pub(super) fn belongs_to(&self, project: &str) -> bool {
        let rest = self
            .name
            .as_deref()
            .and_then(|own| own.strip_prefix(project));
        rest.is_some_and(|rest| rest.starts_with('_'))
    }

    /// Returns whether `name` is the network's name, either exactly, as Docker requires, or in the
    /// lower case that a reverse lookup returns.
    pub(super) fn is_called(&self, name: &str) -> bool {
        let own = self.name.as_deref();
        own.is_some_and(|own| own == name || own.to_ascii_lowercase() == name)
    }
}

impl OtherNames {
    /// Returns whether `name` may be among the names, in any case.
    pub fn may_contain(&self, name: &str) -> bool {
        let Self::Within(sets) = self else {
            return true;
        };
        let name = name.to_ascii_lowercase();
        sets.iter().any(|names| names.contains(&name))
    }
}
