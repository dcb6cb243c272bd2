//! The claim to a name, and the order among competing claims.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use weave_common::nicknames::short_list;
use weave_common::types::{DnsName, PeerId, SegmentId};

/// The least by which an operator's command raises an epoch. Automatic changes raise it by one, so
/// those of a host that was cut off meanwhile do not undo the command.
pub(super) const MOVE_STEP: u64 = 1000;

/// A name on one segment.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct Key {
    pub(crate) name: DnsName,
    /// `None` for the addresses of `weave dns-add`, which are visible on all segments.
    pub(crate) segment: Option<SegmentId>,
    /// The project, if the name is that of one of its services.
    pub(crate) project: Option<String>,
}

/// Says where a name leads.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Claim {
    pub(crate) key: Key,
    /// Raised whenever the name is freed, claimed again or moved.
    pub(crate) epoch: u64,
    /// For at least how many milliseconds the claim has existed. It is measured with monotonic clocks.
    pub(crate) age: u64,
    /// The owner or, if the name is free, the last one.
    pub(crate) host: PeerId,
    pub(crate) tenure: Tenure,
    /// The service or, for a container without one, its name.
    pub(crate) holder: String,
    /// The container's name. Empty for addresses.
    pub(crate) container: String,
    /// Where the data is, for messages. Empty after a move, until a container with data has run.
    pub(crate) data: String,
    /// After a move, the host whose data clients used before it.
    pub(crate) former: Option<PeerId>,
    /// The addresses, if they are on no segment. Other hosts may add the name for the same ones.
    pub(crate) addresses: BTreeSet<IpAddr>,
}

/// Which containers a [`Claim`] admits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Tenure {
    /// The name is free. The claim remains only to outrank earlier ones.
    Free,
    /// Those on the owner's host. It is the name, hostname or alias of one of them.
    Host,
    /// The same, for a name that `weave dns-add` has added to one container or to addresses.
    Added,
    /// Those of the holder on the owner's host, which get the name without having it in Docker.
    Given,
    /// The same on any host, for a service that has no data or belongs to a swarm.
    GivenAnywhere,
}

impl Key {
    /// Returns the key of a name that a container of `service` has.
    pub(crate) fn new(name: DnsName, segment: Option<SegmentId>, service: Option<&str>) -> Self {
        let project = project_of_name(name.as_str(), service).map(str::to_owned);
        Self {
            name,
            segment,
            project,
        }
    }

    /// Returns whether clients would take the two for the same name.
    pub(crate) fn overlaps(&self, other: &Self) -> bool {
        self.name == other.name
            && self.segment == other.segment
            && self.is_open_to(other.project.as_deref())
    }

    /// Returns `false` for the service name of another project.
    pub(crate) fn is_open_to(&self, project: Option<&str>) -> bool {
        self.project.is_none() || project.is_none() || self.project.as_deref() == project
    }

    /// Returns whether this is the name of the container `container`.
    pub(super) fn is_name_of(&self, container: &str) -> bool {
        starts_with_label(self.name.as_str(), container)
    }
}

impl Claim {
    pub(crate) fn is_free(&self) -> bool {
        self.tenure == Tenure::Free
    }

    pub(crate) fn is_given(&self) -> bool {
        matches!(self.tenure, Tenure::Given | Tenure::GivenAnywhere)
    }

    /// Returns whether the name belongs to `host`.
    pub(super) fn is_owned_by(&self, host: PeerId) -> bool {
        self.host == host && !matches!(self.tenure, Tenure::Free | Tenure::GivenAnywhere)
    }

    /// Returns whether the name may lead to a container of `holder` on `host`.
    pub(crate) fn admits(&self, host: PeerId, holder: &str) -> bool {
        match self.tenure {
            Tenure::Free => false,
            Tenure::Host | Tenure::Added => self.host == host,
            Tenure::Given => self.host == host && self.holder == holder,
            Tenure::GivenAnywhere => self.holder == holder,
        }
    }

    /// Returns whether at most one of the two can hold.
    pub(super) fn competes_with(&self, other: &Self) -> bool {
        let is_contested = self.host != other.host && !self.is_free() && !other.is_free();
        self.key == other.key || (is_contested && self.key.overlaps(&other.key))
    }

    /// Returns the order among competing claims: the latest decision, and then the earliest claim.
    pub(super) fn rank(&self) -> impl Ord + use<'_> {
        (self.epoch, !self.is_free(), self.age, self.identity())
    }

    /// Returns whether the two differ only in their age and their description.
    pub(super) fn is_same_as(&self, other: &Self) -> bool {
        self.epoch == other.epoch && self.identity() == other.identity()
    }

    fn identity(&self) -> (PeerId, Tenure, Option<&str>, &Key) {
        let holder = self.is_given().then_some(self.holder.as_str());
        (self.host, self.tenure, holder, &self.key)
    }

    /// Returns the claim that frees this name.
    pub(super) fn freed(&self) -> Self {
        Self {
            epoch: self.epoch.saturating_add(1),
            age: 0,
            tenure: Tenure::Free,
            ..self.clone()
        }
    }

    /// Returns the host whose data clients have used last.
    pub(super) fn last_used(&self) -> Option<PeerId> {
        if self.data.is_empty() {
            return self.former;
        }
        Some(self.host)
    }

    /// Describes what the name leads to, as in `container db (volume data)`.
    pub(super) fn describe(&self) -> String {
        if self.data.is_empty() && !self.holder.is_empty() {
            return self.holder.clone();
        }
        describe(&self.container, &self.data)
    }
}

/// Describes a container with its data. Without a container, `data` describes addresses.
pub(super) fn describe(container: &str, data: &str) -> String {
    match (container, data) {
        ("", _) => data.to_owned(),
        (_, "") => format!("container {container}"),
        _ => format!("container {container} ({data})"),
    }
}

/// Describes the addresses of a name that belongs to no container.
pub(super) fn describe_addresses(addresses: &BTreeSet<IpAddr>) -> String {
    let addresses = addresses.iter().map(IpAddr::to_string);
    format!("address {}", short_list(addresses))
}

/// Returns the project in `PROJECT/SERVICE`.
pub(crate) fn project_of(service: Option<&str>) -> Option<&str> {
    Some(service?.split_once('/')?.0)
}

/// Returns the project of `service`, if `name` is the name of that service in the domain.
pub(crate) fn project_of_name<'a>(name: &str, service: Option<&'a str>) -> Option<&'a str> {
    let (project, service) = service?.split_once('/')?;
    starts_with_label(name, service).then_some(project)
}

fn starts_with_label(name: &str, start: &str) -> bool {
    let parts = name.split_at_checked(start.len());
    parts.is_some_and(|(head, rest)| head.eq_ignore_ascii_case(start) && rest.starts_with('.'))
}
