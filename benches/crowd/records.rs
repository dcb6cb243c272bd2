//! The records of the simulated containers (`docs/development/protocol.md`).

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use bytes::Bytes;
use ipnet::IpNet;
use serde::Serialize;
use sha2::{Digest, Sha256};
use weave_common::types::{Mac, SegmentId};
use weave_mesh::{Kind, Records, codec};
use weave_network::Listeners;

/// The format version of the records.
const RECORD_VERSION: u8 = 1;

/// Number of services. Each has five replicas among 100,000 containers, on different hosts.
const SERVICES: u32 = 20_000;

/// Number of consecutive services that are on the same network.
const SERVICES_PER_GROUP: u32 = 4;

/// The optional records that the hosts publish.
#[derive(Clone, Copy)]
pub(crate) struct Options {
    pub names: bool,
    pub policy: bool,
}

/// A simulated container. Its addresses and names are derived from its global index.
#[derive(Clone, Copy)]
pub(crate) struct Container {
    pub index: u32,
    pub network: u32,
    /// Whether the engine has reported it. Until then, it has only an endpoint.
    pub is_named: bool,
}

/// Returns all records of a host with these containers.
pub(crate) fn records(
    host: &str,
    containers: impl Iterator<Item = Container>,
    options: Options,
) -> BTreeMap<Kind, Records> {
    let mut all = BTreeMap::<_, Vec<(String, Bytes)>>::new();
    let mut add = |kind, id: &str, value| all.entry(kind).or_default().push((id.to_owned(), value));

    let everywhere = vec![IpNet::default()];
    add(Kind::TRUST, "subnets", encode(&everywhere));
    if options.policy {
        add(Kind::POLICY, "", encode(&None::<String>));
    }
    for container in containers {
        let (segment, id) = (container.segment(), container.id());
        let (underlay_mtu, mtu, encrypted) = (1500_u16, 1450_u16, false);
        add(
            Kind::SEGMENT,
            segment.as_str(),
            encode(&(underlay_mtu, mtu, host, encrypted)),
        );
        add(
            Kind::LISTENERS,
            segment.as_str(),
            encode(&Listeners::Groups([].into())),
        );
        add(Kind::ENDPOINT, &id, container.endpoint());
        if !container.is_named {
            continue;
        }

        let (running, ready, crashing) = (1_u32, 1_u32, 0_u32);
        let service = format!("{}/{}", container.project(), container.service());
        add(
            Kind::PLACEMENT,
            &service,
            encode(&(running, ready, crashing)),
        );
        if options.names {
            add(Kind::NAME, &id, container.names());
        }
        if options.policy {
            add(Kind::POLICY, segment.as_str(), encode(&true));
            add(Kind::PARTY, &id, container.party());
        }
    }

    all.into_iter()
        .map(|(kind, records)| (kind, Records::from_iter(records)))
        .collect()
}

impl Container {
    /// Creates a running container in a mesh with this number of networks.
    pub(crate) fn new(index: u32, networks: u32) -> Self {
        Self {
            index,
            network: index % SERVICES / SERVICES_PER_GROUP % networks,
            is_named: true,
        }
    }

    pub(crate) fn mac(self) -> Mac {
        Mac::of_ip(self.address().into())
    }

    /// Returns an ID that looks random, as Docker's do.
    fn id(self) -> String {
        let hash = Sha256::digest(self.index.to_be_bytes());
        hash[..6].iter().map(|byte| format!("{byte:02x}")).collect()
    }

    fn address(self) -> Ipv4Addr {
        (u32::from(Ipv4Addr::new(10, 0, 0, 2)) + self.index).into()
    }

    fn segment(self) -> SegmentId {
        match self.network {
            0 => SegmentId::of_subnets(["10.0.0.0/8".parse().expect("a subnet")]),
            _ => SegmentId::of_name(&format!("{}_default", self.project())),
        }
    }

    fn project(self) -> String {
        match self.network {
            0 => "crowd".to_owned(),
            number => format!("crowd{number}"),
        }
    }

    fn service(self) -> String {
        format!("api{}", self.index % SERVICES)
    }

    fn name(self) -> String {
        format!(
            "{}-{}-{}",
            self.project(),
            self.service(),
            1 + self.index / SERVICES
        )
    }

    fn endpoint(self) -> Bytes {
        let name = self.is_named.then(|| self.name());
        let (ipv4, ipv6) = (Some(self.address()), None::<Ipv6Addr>);
        encode(&(self.segment(), self.mac(), ipv4, ipv6, name, 1_u64))
    }

    /// Returns the DNS record, with the container's name, its service and a hostname.
    fn names(self) -> Bytes {
        let names = [self.name(), self.service(), format!("node{}", self.index)];
        let names = Vec::from(names.map(|name| format!("{name}.weave.local")));
        let addresses = vec![IpAddr::from(self.address())];
        encode(&(
            Some(self.name()),
            vec![(Some(self.segment()), addresses, names)],
            false,
        ))
    }

    /// Returns the record for network policy.
    fn party(self) -> Bytes {
        let identity = Some((self.name(), Some(self.project()), Some(self.service())));
        let label = format!("api{}:8080/tcp", (self.index % SERVICES) ^ 1);
        let (enforce, option) = (0_u8, None::<String>);
        let guard = Some((enforce, Some(label), option));
        let addresses = vec![IpAddr::from(self.address())];
        let (has_ranges, siblings) = (false, Vec::<IpAddr>::new());
        encode(&(
            self.segment(),
            self.mac(),
            addresses,
            identity,
            guard,
            has_ranges,
            siblings,
        ))
    }
}

fn encode(record: &impl Serialize) -> Bytes {
    codec::encode(RECORD_VERSION, record)
}
