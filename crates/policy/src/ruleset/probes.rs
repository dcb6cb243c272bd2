//! Recognises the packets of announced [probes](NeighbourProbe). No verdict depends on that.

use weave_linux::ip_version::IpVersion;
use weave_linux::nftables::{Batch, Element, Field, KeyType, Rule};

use super::packet::{ECHO_ID, IcmpTypes};
use crate::probe::{NeighbourProbe, PROBE_PORTS, TRACE_LIFETIME};
use crate::rule::Traffic;

/// The set of the client's MAC address, the client's port and the server's port. A ping has its
/// identifier and zero.
const PROBES: &str = "probes";

/// Bounds what other hosts can add. See [`Batch::add_dynamic_set`] for the choice of number.
const MAX_ELEMENTS: u32 = 65_536;

const REQUEST: [Field; 3] = [
    Field::SOURCE_MAC,
    Field::SOURCE_PORT,
    Field::DESTINATION_PORT,
];
const REPLY: [Field; 3] = [
    Field::DESTINATION_MAC,
    Field::DESTINATION_PORT,
    Field::SOURCE_PORT,
];

/// Makes the rules recognise a probe, and the ping that may follow it, for [`TRACE_LIFETIME`].
pub(crate) fn add_probe(batch: &mut Batch, probe: NeighbourProbe) {
    let mut server_ports = vec![0];
    if let Traffic::Port(_, port) = probe.traffic {
        server_ports.push(port);
    }

    for server_port in server_ports {
        // Each part of a key is padded to a multiple of four bytes.
        let mut key = Vec::from(probe.source.octets());
        key.extend([0, 0]);
        for port in [probe.source_port, server_port] {
            key.extend(port.to_be_bytes());
            key.extend([0, 0]);
        }
        batch.add_elements(PROBES, &[Element { key, data: None }]);
    }
}

pub(super) fn add_set(batch: &mut Batch) {
    batch.add_dynamic_set(
        PROBES,
        Field::key_type(&REQUEST),
        TRACE_LIFETIME,
        Some(MAX_ELEMENTS),
    );
}

/// Matches the TCP segments and UDP datagrams of probes, in both directions.
pub(super) fn with_ports() -> Vec<Rule> {
    let mut rules = Vec::new();
    for key in [REQUEST, REPLY] {
        // The comparison spares nearly all other packets the lookup.
        let [_, client_port, _] = &key;
        let is_candidate = Rule::new().at_least(client_port, PROBE_PORTS.start().to_be_bytes());
        rules.push(is_candidate.in_set(&key, PROBES));
    }
    rules
}

/// Matches the pings of probes, and their replies.
pub(super) fn pings() -> Vec<Rule> {
    let mut rules = Vec::new();
    for ip in IpVersion::BOTH {
        let types = IcmpTypes::of(ip);
        for (kind, client) in [
            (types.echo_request, Field::SOURCE_MAC),
            (types.echo_reply, Field::DESTINATION_MAC),
        ] {
            let key = [client, ECHO_ID, Field::zero(KeyType::Port)];
            rules.push(ip.icmp_type(kind).in_set(&key, PROBES));
        }
    }
    rules
}
