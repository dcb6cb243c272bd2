//! What this host contributes to the catalogs.

use std::collections::BTreeMap;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use thiserror::Error;
use weave_common::labels::{ContainerLabels, LabelMap};
use weave_common::types::{EndpointId, NetworkId, SegmentId};
use weave_mesh::Records;
use weave_network::EndpointPorts;
use weave_network::record::Record;

use crate::prefixes::Prefixes;
use crate::record::{Entry, Header, MAX_ENTRY_BYTES, MAX_HOST_BYTES, SEPARATOR, STOPPED};

/// Maximum number of characters of a label's key in a warning.
const MAX_QUOTED_KEY: usize = 100;

/// A Docker network on this host that has the option.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Network {
    /// The network's ID on this host.
    pub id: NetworkId,
    /// The network's name on this host.
    pub name: String,
    /// `local` or `swarm`.
    pub scope: String,
    /// Whether the network was created with `--internal`.
    pub is_internal: bool,
    /// The segment, which identifies the network on all hosts.
    pub segment: SegmentId,
    /// The network's subnets.
    pub subnets: Vec<IpNet>,
    /// The value of the option.
    pub prefixes: Prefixes,
}

/// This host's networks with the option, and the containers that it lists on them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Publication {
    pub(crate) networks: Vec<Network>,
    /// The entries by their record's key.
    entries: BTreeMap<String, Entry>,
    /// The size of their records.
    bytes: usize,
}

/// The reason why a container with a matching label is not listed.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum Withheld {
    /// The image has the same label.
    #[error("its label {0:?} comes from its image")]
    Inherited(String),
    /// The labels of the image could not be read.
    #[error("its image was removed or is unreadable, so its labels may come from that")]
    UnknownImage,
    /// The entry is too large.
    #[error("its labels and ports take more than {} KiB", MAX_ENTRY_BYTES >> 10)]
    TooLarge,
    /// The host's entries are too large together.
    #[error("the labels of this host's containers take more than {} KiB", MAX_HOST_BYTES >> 10)]
    HostFull,
    /// Prometheus would scrape its own host instead.
    #[error("it has no IPv4 address")]
    NoAddress,
    /// Docker has not responded.
    #[error("Docker has not described it or its image yet")]
    Pending,
}

/// Returns all labels that match `prefixes`.
///
/// # Errors
/// Fails if any of them may be inherited. Publishing it would let an image take another site's
/// route, and omitting it could remove a route's authentication.
pub fn select_labels(prefixes: &Prefixes, labels: &ContainerLabels) -> Result<LabelMap, Withheld> {
    if !labels.is_image_known() {
        return Err(Withheld::UnknownImage);
    }

    let mut selected = LabelMap::new();
    for key in labels.keys().filter(|key| prefixes.matches(key)) {
        let Some(value) = labels.own(key) else {
            // The warning reaches every host, so the image must not write a sentence into it.
            let is_plain = |c: &char| c.is_ascii_alphanumeric() || "._-".contains(*c);
            let key = key.chars().take_while(is_plain);
            let key = key.take(MAX_QUOTED_KEY).collect();
            return Err(Withheld::Inherited(key));
        };
        selected.insert(key.clone(), value.to_owned());
    }
    Ok(selected)
}

impl Network {
    /// Returns whether `text` is the network's name, or its full or short ID.
    pub(crate) fn is_called(&self, text: &str) -> bool {
        [&self.name, self.id.as_str(), self.id.short()].contains(&text)
    }
}

impl Publication {
    /// Creates a publication without containers.
    pub fn new(networks: Vec<Network>) -> Self {
        Self {
            networks,
            ..Self::default()
        }
    }

    /// Returns whether it lists no container.
    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns whether it lists containers, but none of them still has its port.
    pub(crate) fn has_lost_all(&self, ports: &EndpointPorts) -> bool {
        let is_listed = |id: &EndpointId| self.entries.keys().any(|key| key.ends_with(id.short()));
        !self.is_empty() && !ports.keys().any(is_listed)
    }

    /// Lists the container that has `endpoint` on `network`.
    ///
    /// # Errors
    /// Fails, and lists nothing of the container, if it or the whole publication would be too large.
    pub fn add(
        &mut self,
        network: &NetworkId,
        endpoint: &EndpointId,
        entry: Entry,
    ) -> Result<(), Withheld> {
        let key = key(network, endpoint);
        let size = entry.encode().len();
        if size > MAX_ENTRY_BYTES {
            return Err(Withheld::TooLarge);
        }
        if self.bytes + key.len() + size > MAX_HOST_BYTES {
            return Err(Withheld::HostFull);
        }

        self.bytes += key.len() + size;
        self.entries.insert(key, entry);
        Ok(())
    }

    /// Returns whether any network has a catalog.
    pub fn has_networks(&self) -> bool {
        !self.networks.is_empty()
    }

    /// Returns the entry of the container that has `endpoint` on `network`.
    pub fn get(&self, network: &NetworkId, endpoint: &EndpointId) -> Option<&Entry> {
        self.entries.get(&key(network, endpoint))
    }

    /// Returns the records to gossip. There is at least one, because the mesh reports no empty set
    /// to a new daemon, which would keep waiting for this host.
    pub fn records(&self) -> Records {
        if self.networks.is_empty() {
            return Records::from_iter([("", "")]);
        }

        let headers = self.networks.iter().map(|network| {
            let header = Header {
                segment: network.segment.clone(),
                prefixes: network.prefixes.clone(),
            };
            (network.id.short(), header.encode())
        });
        let entries = self.entries.iter();
        let entries = entries.map(|(key, entry)| (key.as_str(), entry.encode()));
        headers.chain(entries).collect()
    }

    /// Returns the last records of a daemon that stops on request.
    pub(crate) fn final_records(&self) -> Records {
        self.records_with([STOPPED])
    }

    /// Returns the records, and an empty one for each of `keys`.
    pub(crate) fn records_with<'a>(&self, keys: impl IntoIterator<Item = &'a str>) -> Records {
        let records = self.records();
        let empty = keys.into_iter().map(|key| (key.as_bytes(), &[][..]));
        records.iter().chain(empty).collect()
    }
}

fn key(network: &NetworkId, endpoint: &EndpointId) -> String {
    format!("{}{SEPARATOR}{}", network.short(), endpoint.short())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{entry, labels, network};

    #[test]
    fn labels_are_selected_completely_or_not_at_all() {
        let prefixes = "traefik.".parse().unwrap();
        let own = [
            ("traefik.rule", "r"),
            ("Traefik.auth", "a"),
            ("secret", "s"),
        ];
        let select = |image| select_labels(&prefixes, &ContainerLabels::merged(&own, image));

        let overridden = select(&[("traefik.rule", "other"), ("maintainer", "m")]);
        assert_eq!(overridden, Ok(labels(&own[..2])));
        let inherited = select(&[("traefik.more", "m")]);
        assert_eq!(inherited, Err(Withheld::Inherited("traefik.more".into())));

        let unknown = ContainerLabels::merged(&own, &[]).with_image(None);
        let unknown = select_labels(&prefixes, &unknown);
        assert_eq!(unknown, Err(Withheld::UnknownImage));
    }

    #[test]
    fn a_daemon_that_stops_adds_a_record_to_its_last_ones() {
        let publication = Publication::new(vec![network("traefik.")]);
        let records = publication.final_records();
        assert_eq!(records.len(), publication.records().len() + 1);
        assert!(records.get(STOPPED).is_some());
    }

    #[test]
    fn a_container_that_exceeds_a_bound_is_withheld() {
        let network = network("traefik.");
        let mut publication = Publication::new(vec![network.clone()]);
        let mut add = |number: usize, size| {
            let entry = entry("app", &[("traefik.x", &"x".repeat(size))]);
            publication.add(&network.id, &number.to_string().parse().unwrap(), entry)
        };

        assert_eq!(add(0, MAX_ENTRY_BYTES), Err(Withheld::TooLarge));
        for number in 0..32 {
            assert_eq!(add(number, 16_000), Ok(()));
        }
        assert_eq!(add(32, 16_000), Err(Withheld::HostFull));
        assert_eq!(add(33, 10), Ok(()));
        assert_eq!(publication.records().len(), 1 + 33);
    }
}
