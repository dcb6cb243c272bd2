//! The gossip records of [`Kind::CATALOG`](weave_mesh::Kind::CATALOG).
//!
//! A host has a [`Header`] for each of its networks with the option, keyed by the network's short
//! ID. Each container has an [`Entry`], keyed by that ID, a slash and its short endpoint ID. The
//! address is not part of it: receivers take that from the owner's record of the endpoint.
//!
//! A host that has had such networks, and has none left, publishes a single empty record. A daemon
//! that stops on request adds the record [`STOPPED`].

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use weave_common::labels::LabelMap;
use weave_common::types::{ParseError, SegmentId};

use crate::prefixes::Prefixes;

/// Maximum size of an entry's value in bytes. A Traefik route takes about 300.
pub(crate) const MAX_ENTRY_BYTES: usize = 16 << 10;

/// Maximum size of the keys and values of all of a host's entries, in bytes. This is an eighth of
/// the mesh's quota for one host.
pub(crate) const MAX_HOST_BYTES: usize = 512 << 10;

/// Separates the network from the endpoint in the key of an entry.
pub(crate) const SEPARATOR: char = '/';

/// The key of an empty record, which says that the owner's containers have outlived its daemon.
pub(crate) const STOPPED: &str = "stop";

/// Begins the key of an empty record, which says that the owner withholds one of its own containers
/// in favour of another project. The container's ID in the catalog follows.
pub(crate) const JUNIOR: &str = "junior:";

/// Announces that a host has a network with the option.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Header {
    pub segment: SegmentId,
    pub prefixes: Prefixes,
}

/// Everything that the catalog reveals about a container, apart from its address.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The container's ID on its host.
    pub id: String,
    /// The container's name, without a leading slash.
    pub name: String,
    /// When the container started, in seconds since 1970 by its host's clock.
    pub started: u32,
    /// The result of the health check, if the container has one.
    pub health: Option<Health>,
    /// Whether the container is paused.
    pub is_paused: bool,
    /// The exposed ports.
    pub ports: BTreeSet<Port>,
    /// All labels that match the prefixes.
    pub labels: LabelMap,
    /// The Compose project and service, unless they are inherited from the image.
    pub compose: Option<(String, String)>,
    /// What replicas have in common besides their labels: a service, a network alias or the name. A
    /// proxy may route by the name, so equal labels alone do not make a replica.
    pub group: String,
}

/// The result of a container's health check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Health {
    /// The check has not succeeded yet.
    Starting,
    /// The check succeeds.
    Healthy,
    /// The check is failing.
    Unhealthy,
}

/// An exposed port, written as `80/tcp`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Port {
    pub(crate) number: u16,
    pub(crate) protocol: Protocol,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Protocol {
    Tcp,
    Udp,
    Sctp,
}

/// Returns whether Docker would accept `name` for a container (moby, `daemon/names`). Such a name
/// is also safe as a file name.
pub(crate) fn is_valid_name(name: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "_.-".contains(c);
    name.starts_with(|c: char| c.is_ascii_alphanumeric()) && name.chars().all(is_allowed)
}

impl Entry {
    /// Returns whether a proxy sends requests to the container.
    pub(crate) fn is_ready(&self) -> bool {
        !self.is_paused && matches!(self.health, None | Some(Health::Healthy))
    }

    /// Returns the Compose project or the stack.
    pub(crate) fn project(&self) -> Option<&str> {
        match &self.compose {
            Some((project, _)) => Some(project),
            None => self.group.split_once('/').map(|(stack, _)| stack),
        }
    }

    /// Returns what replicas have in common.
    pub(crate) fn replica_key(&self) -> (String, LabelMap) {
        // Traefik balances among all containers that define the same service, whatever their names.
        let defines_service =
            |key: &String| key.starts_with("traefik.") && key.split('.').nth(2) == Some("services");
        if self.labels.keys().any(defines_service) {
            return (String::new(), self.labels.clone());
        }
        (self.group.clone(), self.labels.clone())
    }

    /// Returns Docker's word for the container's state.
    pub(crate) fn status(&self) -> &'static str {
        if self.is_paused { "paused" } else { "running" }
    }
}

impl fmt::Display for Health {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl fmt::Display for Port {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/", self.number)?;
        self.protocol.serialize(f)
    }
}

impl FromStr for Port {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let error = || ParseError::new("a port like 80/tcp", text);
        let (number, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
        let protocol = match protocol {
            "tcp" => Protocol::Tcp,
            "udp" => Protocol::Udp,
            "sctp" => Protocol::Sctp,
            _ => return Err(error()),
        };
        let number = number.parse().map_err(|_| error())?;
        Ok(Self { number, protocol })
    }
}
