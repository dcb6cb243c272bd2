//! Fixtures for this crate's tests.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use weave_common::labels::LabelMap;
use weave_common::types::{Mac, PeerId, SegmentId};
use weave_mesh::Records;
use weave_network::record::{EndpointRecord, Record};

use crate::record::{Header, STOPPED};
use crate::{Entry, Listing, Network};

pub(crate) fn peer(number: u8) -> PeerId {
    PeerId::from_bytes([number; 16])
}

/// Returns the local network `web`, whose ID is `n1`.
pub(crate) fn network(prefixes: &str) -> Network {
    Network {
        id: "n1".parse().unwrap(),
        name: "web".to_owned(),
        scope: "local".to_owned(),
        is_internal: false,
        segment: SegmentId::of_name("web"),
        subnets: vec!["10.0.0.0/24".parse().unwrap()],
        prefixes: prefixes.parse().unwrap(),
    }
}

pub(crate) fn labels(pairs: &[(&str, &str)]) -> LabelMap {
    let pairs = pairs.iter();
    pairs.map(|&(k, v)| (k.to_owned(), v.to_owned())).collect()
}

pub(crate) fn entry(name: &str, pairs: &[(&str, &str)]) -> Entry {
    Entry {
        id: name.to_owned(),
        name: name.to_owned(),
        labels: labels(pairs),
        ..Entry::default()
    }
}

/// Returns the sorted names of the listed containers.
pub(crate) fn names(listing: &Listing) -> Vec<&str> {
    let mut names = Vec::from_iter(listing.containers.values().map(|c| c.entry.name.as_str()));
    names.sort_unstable();
    names
}

/// Returns the listing of containers that each run on another host, from 10.0.0.2 upwards.
pub(crate) fn listing_of(entries: &[Entry]) -> Listing {
    let mut listing = Listing::new(network("traefik."));
    for (entry, number) in entries.iter().zip(2..) {
        let host = Host::new("traefik.").with(entry.clone(), &format!("10.0.0.{number}"));
        listing.add_host(peer(number), &host.catalog(), &host.endpoints());
    }
    listing
}

/// Another host's records, which respect no bounds. Its ID for `web` is `n2`.
pub(crate) struct Host {
    header: Header,
    entries: Vec<Entry>,
    /// The segment and address of each endpoint, whose ID is the name of its container.
    pub endpoints: BTreeMap<String, (&'static str, Option<Ipv4Addr>)>,
    /// Whether its daemon has stopped on request.
    pub has_stopped: bool,
}

impl Host {
    pub(crate) fn new(prefixes: &str) -> Self {
        let Network {
            segment, prefixes, ..
        } = network(prefixes);
        Self {
            header: Header { segment, prefixes },
            entries: Vec::new(),
            endpoints: BTreeMap::new(),
            has_stopped: false,
        }
    }

    pub(crate) fn with(mut self, entry: Entry, address: &str) -> Self {
        let endpoint = ("name:web", address.parse().ok());
        self.endpoints.insert(entry.name.clone(), endpoint);
        self.entries.push(entry);
        self
    }

    pub(crate) fn catalog(&self) -> Records {
        let entries = self.entries.iter();
        let entries = entries.map(|entry| (format!("n2/{}", entry.name), entry.encode()));
        let header = ("n2".to_owned(), self.header.encode());
        let mut records = Vec::from_iter(entries.chain([header]));
        if self.has_stopped {
            records.push((STOPPED.to_owned(), Default::default()));
        }
        records.into_iter().collect()
    }

    pub(crate) fn endpoints(&self) -> Records {
        let endpoints = self.endpoints.iter().map(|(id, &(segment, ipv4))| {
            let record = EndpointRecord::anonymous(segment, Mac::new([2; 6]), ipv4);
            (id, record.encode())
        });
        endpoints.collect()
    }
}
