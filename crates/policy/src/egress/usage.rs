//! The external destinations that containers have used, and the label that allows exactly these.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::allowlist::{Allowlist, Destination, Entry};
use crate::rule::{MAX_ENTRIES, PortRange, Traffic};
use crate::workload::Identity;

/// One observed activity of a service with outbound policy.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Usage {
    /// The service, or the container if it belongs to none.
    pub client: Identity,
    /// The observed activity.
    pub used: Use,
}

/// Something that the label of a container has allowed.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Use {
    /// The container has run. A container without any other use gets a label too.
    Nothing,
    /// Activity whose record has been lost.
    Lost,
    /// The container has looked up a name that exists.
    Lookup(Destination),
    /// The container has sent packets to a name or an address.
    Connection(Destination, Traffic),
}

/// The label for one client.
#[derive(Debug, Default)]
pub(crate) struct Label {
    pub allowlist: Allowlist,
    /// Comments for the user who reviews the label.
    pub notes: Vec<String>,
    /// Why the label may not allow everything that got through.
    pub problems: Vec<String>,
}

impl Label {
    pub(crate) fn new(client: &Identity, uses: &[&Use]) -> Self {
        let mut label = Self::default();
        let mut entries = BTreeSet::new();
        let mut connected = BTreeSet::new();
        for used in uses {
            if let Use::Connection(destination, traffic) = used {
                let ports = PortRange::of(*traffic);
                if ports.is_none() {
                    label
                        .notes
                        .push(format!("{destination} has no port, because of {traffic}"));
                }
                entries.insert((destination, ports));
                connected.insert(destination);
            }
        }

        // Clients need such names to find their servers, as with SRV and TXT records.
        for used in uses {
            if let Use::Lookup(name) = used
                && !connected.contains(name)
            {
                label
                    .notes
                    .push(format!("{name} has no port, because it was only looked up"));
                entries.insert((name, None));
            }
        }

        for &(destination, ports) in &entries {
            if ports.is_none() || !entries.contains(&(destination, None)) {
                let destination = destination.clone();
                label.allowlist.0.push(Entry { destination, ports });
            }
        }

        if label.allowlist.0.len() > MAX_ENTRIES {
            label.allowlist.0.truncate(MAX_ENTRIES);
            label.problems.push(format!(
                "the destinations of {client} need more than the {MAX_ENTRIES} entries of a label; \
                 allow them with a wildcard, a subnet or `internet`"
            ));
        }
        if uses.contains(&&Use::Lost) {
            label.problems.push(format!(
                "outbound flows of {client} were lost, because there were too many or the daemon \
                 has restarted; restart its containers to observe them afresh"
            ));
        }
        label
    }
}
