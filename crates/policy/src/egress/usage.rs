//! The external destinations that containers have used, and the label that allows these.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::allowlist::{Allowlist, Destination, Entry, Names};
use crate::port_ranges::{self, is_control_flow};
use crate::rule::{MAX_ENTRIES, PortRange, Traffic};
use crate::workload::Identity;

/// This many names directly below one domain suggest that the next run will use another.
const MIN_SIBLINGS: usize = 3;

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
    /// The container has looked up the name of an address that it has not got from DNS.
    ReverseLookup,
    /// Packets have gone from the container to one of its own DNS servers.
    NameServer(IpAddr),
}

impl Use {}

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
        let destinations = by_destination(uses);

        let mut entries = Vec::new();
        for (destination, traffic) in &destinations {
            for ports in label.ports_for(destination, traffic) {
                entries.push((destination.clone(), ports));
            }
        }
        let fits = port_ranges::fit(&mut entries, &mut label.notes);
        for (destination, ports) in entries {
            label.allowlist.0.push(Entry { destination, ports });
        }

        label.note_siblings(destinations.keys());
        label.note_omissions(uses);
        if !fits {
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

    /// Returns the ports of the entries for one destination.
    fn ports_for(&mut self, to: &Destination, traffic: &[Traffic]) -> Vec<Option<PortRange>> {
        // Clients need such names to find their servers, as with SRV and TXT records.
        if traffic.is_empty() {
            self.notes
                .push(format!("{to} has no port, because it was only looked up"));
            return vec![None];
        }
        if let Some(other) = traffic.iter().find(|one| PortRange::of(**one).is_none()) {
            self.notes
                .push(format!("{to} has no port, because of {other}"));
            return vec![None];
        }

        let has_control_flow = traffic.iter().copied().any(is_control_flow);
        let subject = format!("connections to {to}");
        let ranges = port_ranges::cover(traffic, has_control_flow, &subject, &mut self.notes);
        ranges.into_iter().map(Some).collect()
    }

    fn note_siblings<'a>(&mut self, destinations: impl Iterator<Item = &'a Destination>) {
        let mut counts = BTreeMap::<_, usize>::new();
        for destination in destinations {
            if let Destination::Names(names) = destination
                && let Some((_, parent)) = names.name.as_str().split_once('.')
                && let Ok(mut wildcard) = format!("*.{parent}").parse::<Names>()
            {
                wildcard.is_private = names.is_private;
                *counts.entry(Destination::Names(wildcard)).or_default() += 1;
            }
        }

        for (wildcard, count) in counts {
            if count >= MIN_SIBLINGS {
                self.notes.push(format!(
                    "{count} names have one parent; if they change, write {wildcard}"
                ));
            }
        }
    }

    fn note_omissions(&mut self, uses: &[&Use]) {
        for used in uses {
            self.notes.push(match used {
                Use::ReverseLookup => {
                    "Not included: reverse lookups of addresses that the label does not open; if \
                     they are needed, add *.in-addr.arpa or *.ip6.arpa"
                        .to_owned()
                }
                Use::NameServer(address) => format!(
                    "Not included: the DNS server {address}, which would let all names out; add it \
                     only if the program queries it directly"
                ),
                _ => continue,
            });
        }
    }
}

/// Returns the traffic to each destination, which is none if it was only looked up. A name is
/// private if any of its addresses was.
fn by_destination(uses: &[&Use]) -> BTreeMap<Destination, Vec<Traffic>> {
    let mut observed = Vec::new();
    let mut private = BTreeSet::new();
    for used in uses {
        let (destination, traffic) = match used {
            Use::Lookup(destination) => (destination, None),
            Use::Connection(destination, traffic) => (destination, Some(*traffic)),
            _ => continue,
        };
        if let Destination::Names(names) = destination
            && names.is_private
        {
            private.insert(&names.name);
        }
        observed.push((destination.clone(), traffic));
    }

    let mut destinations = BTreeMap::<_, Vec<_>>::new();
    for (mut destination, traffic) in observed {
        if let Destination::Names(names) = &mut destination {
            names.is_private = private.contains(&names.name);
        }
        destinations.entry(destination).or_default().extend(traffic);
    }
    destinations
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_label_anticipates_the_next_run() {
        let mut uses = vec![
            Use::Lookup("ftp.example".parse().unwrap()),
            Use::ReverseLookup,
        ];
        for (to, port) in [
            ("private ftp.example", "21"),
            ("private ftp.example", "7659"),
            ("a.s3.example", "443"),
            ("b.s3.example", "443"),
            ("c.s3.example", "443"),
        ] {
            uses.push(Use::Connection(to.parse().unwrap(), port.parse().unwrap()));
        }

        let label = Label::new(&Identity::stand_in("job"), &Vec::from_iter(&uses));
        assert_eq!(
            label.allowlist.to_string(),
            "a.s3.example:443, b.s3.example:443, c.s3.example:443, private ftp.example:21, \
             private ftp.example:1024-65535"
        );
        for expected in ["passive FTP", "write *.s3.example", "add *.in-addr.arpa"] {
            assert!(label.notes.concat().contains(expected), "{expected}");
        }
    }
}
