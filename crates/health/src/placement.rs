//! The gossip record about one service on one host (`docs/development/protocol.md`).

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::record;
use super::service::{Fault, ServiceNetwork, SwarmFault};

/// The most services that a host publishes. Every other host stores a record for each.
pub const MAX_SERVICES: usize = 256;

/// The most elements of each list in a record.
const MAX_ELEMENTS: usize = 8;

/// The longest name, which is that of DNS.
const MAX_NAME_CHARS: usize = 253;

/// The longest description of a failure.
const MAX_ERROR_CHARS: usize = 100;

/// The containers of one service on one host. The record's key is the name of the service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    /// The number of containers that run, or should. A swarm manager may have none.
    pub containers: u32,
    /// How many of them are running, and not starting, unhealthy, paused or crashing.
    pub ready: u32,
    /// How many of the containers keep crashing.
    pub crashing: u32,
    /// The first of the containers' faults.
    pub fault: Option<Fault>,
    /// The fault of the whole service, if this host manages its swarm.
    pub swarm: Option<SwarmFault>,
    /// The networks that the service is on.
    pub networks: Vec<ServiceNetwork>,
    /// The containers' hostnames that have dots, which other hosts do not resolve.
    pub hostnames: BTreeSet<String>,
    /// Where Compose has taken the service from.
    pub origin: Option<Origin>,
}

/// Fingerprints that tell a service from its namesake in an unrelated project.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// Of the project's directory.
    pub directory: u32,
    /// Of the service's definition.
    pub definition: u32,
}

impl Placement {
    pub(super) fn decode(value: &[u8]) -> Option<Self> {
        record::decode(value).map(Self::sanitised)
    }

    /// Bounds the lists and texts, and makes them safe to print.
    pub(super) fn sanitised(mut self) -> Self {
        if let Some(fault) = &mut self.fault {
            fault.container = name(&fault.container);
            fault.cause = error(&fault.cause);
        }
        if let Some(fault) = &mut self.swarm {
            fault.service = name(&fault.service);
            fault.error = error(&fault.error);
        }

        self.networks.truncate(MAX_ELEMENTS);
        for network in &mut self.networks {
            network.name = name(&network.name);
            network.aliases = names(&network.aliases);
        }
        self.hostnames = names(&self.hostnames);
        self
    }
}

fn names(texts: &BTreeSet<String>) -> BTreeSet<String> {
    texts
        .iter()
        .take(MAX_ELEMENTS)
        .map(|text| name(text))
        .collect()
}

/// Keeps the characters of Docker's names. Remedies put names into commands that users paste.
fn name(text: &str) -> String {
    let is_valid = |c: &char| c.is_ascii_alphanumeric() || "_.-".contains(*c);
    text.chars().filter(is_valid).take(MAX_NAME_CHARS).collect()
}

fn error(text: &str) -> String {
    let printable = text.chars().map(|c| if c.is_control() { ' ' } else { c });
    printable.take(MAX_ERROR_CHARS).collect()
}

#[cfg(test)]
mod tests {
    use weave_common::golden::assert_format;

    use super::*;
    use crate::{FaultKind, SwarmFaultKind};

    #[test]
    fn record_matches_the_golden_file() {
        let placement = Placement {
            containers: 3,
            ready: 2,
            crashing: 1,
            fault: Some(Fault::new(FaultKind::Unhealthy, "db-1", "cause")),
            swarm: Some(SwarmFault {
                kind: SwarmFaultKind::UpdatePaused,
                service: "shop_db".to_owned(),
                running: 4,
                desired: 5,
                error: "error".to_owned(),
            }),
            networks: vec![ServiceNetwork {
                segment: 6,
                name: "web".to_owned(),
                aliases: ["db".to_owned()].into(),
            }],
            hostnames: ["db.example".to_owned()].into(),
            origin: Some(Origin {
                directory: 7,
                definition: 8,
            }),
        };
        assert_format(
            "record/placement",
            &placement,
            record::encode,
            Placement::decode,
        );
    }

    #[test]
    fn the_texts_of_another_host_are_bounded_and_printable() {
        let placement = Placement {
            fault: Some(Fault::new(FaultKind::Exited, "a; b", &"\n".repeat(9999))),
            ..Placement::default()
        };

        let fault = Placement::decode(&record::encode(&placement))
            .unwrap()
            .fault
            .unwrap();
        assert_eq!(fault.container, "ab");
        assert_eq!(fault.cause, " ".repeat(MAX_ERROR_CHARS));
    }
}
