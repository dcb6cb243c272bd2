//! Turns observed ports into the entries of an inbound or outbound label, and guesses which ports
//! change from one connection to the next.
//!
//! Passive FTP, TFTP and RPC negotiate a new port for each transfer. A label that lists the ports
//! seen so far would deny the next one.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use super::rule::{MAX_ENTRIES, PortRange, Protocol, Traffic};

/// Linux's default `ip_local_port_range`, from which a socket gets a port if it asks for any.
const EPHEMERAL: RangeInclusive<u16> = 32768..=60999;

/// Ports below this are assigned to services (RFC 6335, section 6), and never change.
const FIRST_USER_PORT: u16 = 1024;

/// This many ports, each at most [`MAX_DISTANCE`] from the next, are taken for a configured range.
const MIN_CLUSTER: usize = 5;
const MAX_DISTANCE: u16 = 1024;

/// A client that needs more ranges than this probably uses ports that are scattered widely.
const MAX_FIXED_RANGES: usize = 8;

/// The control ports of FTP and of FTP over implicit TLS.
const FTP_PORTS: [u16; 2] = [21, 990];

/// Returns whether `traffic` is for a fixed port, on which two parties could negotiate another.
pub(super) fn is_control_flow(traffic: Traffic) -> bool {
    matches!(traffic, Traffic::Port(_, port) if port < *EPHEMERAL.start())
}

/// Returns the ranges that allow the TCP and UDP ports in the `traffic` between two parties.
/// Adds to `notes` what the user should check, in sentences with this `subject`.
pub(super) fn cover(
    traffic: &[Traffic],
    has_control_flow: bool,
    subject: &str,
    notes: &mut Vec<String>,
) -> Vec<PortRange> {
    let mut by_protocol = BTreeMap::<Protocol, BTreeSet<u16>>::new();
    for traffic in traffic {
        if let Traffic::Port(protocol, port @ 1..) = *traffic {
            by_protocol.entry(protocol).or_default().insert(port);
        }
    }

    let mut ranges = Vec::new();
    for (protocol, ports) in by_protocol {
        let guess = Guess::new(&ports, has_control_flow);
        for range in guess.ranges {
            let (first, last) = range.into_inner();
            ranges.push(PortRange {
                protocol,
                first,
                last,
            });
        }

        let protocol = match protocol {
            Protocol::Tcp => "TCP",
            Protocol::Udp => "UDP",
        };
        for note in guess.notes {
            notes.push(format!("Over {protocol}, {subject} {note}"));
        }
    }
    ranges
}

/// Sorts the entries of a label, and makes them fit by joining the ranges that are closest together.
/// Returns `false` if entries had to be dropped nevertheless.
pub(super) fn fit<T: Ord>(
    entries: &mut Vec<(T, Option<PortRange>)>,
    notes: &mut Vec<String>,
) -> bool {
    entries.sort();
    entries.dedup();
    let excess = entries.len().saturating_sub(MAX_ENTRIES);

    let mut joints = Vec::new();
    for (index, pair) in entries.windows(2).enumerate() {
        if let [(party, Some(lower)), (other, Some(higher))] = pair
            && party == other
            && lower.protocol == higher.protocol
        {
            joints.push((higher.first.saturating_sub(lower.last), index));
        }
    }
    joints.sort_unstable();
    let joints: BTreeSet<_> = joints.iter().take(excess).map(|joint| joint.1).collect();

    // Merge from the end, so that removals do not shift the remaining indexes.
    for &index in joints.iter().rev() {
        let (_, next) = entries.remove(index + 1);
        if let (Some(range), Some(next)) = (&mut entries[index].1, next) {
            range.last = range.last.max(next.last);
        }
    }
    if !joints.is_empty() {
        notes.push(format!(
            "Some ranges include unused ports, because a label has at most {MAX_ENTRIES} entries"
        ));
    }

    let fits = entries.len() <= MAX_ENTRIES;
    entries.truncate(MAX_ENTRIES);
    fits
}

/// The ports to allow for one client and protocol.
#[derive(Debug, Default, PartialEq, Eq)]
struct Guess {
    /// In ascending order.
    ranges: Vec<RangeInclusive<u16>>,
    /// Notes for the user to check. Each note continues a sentence whose subject is the client.
    notes: Vec<String>,
}

impl Guess {
    /// `has_control_flow` tells whether the two parties also talk on a fixed port, on which they
    /// could have negotiated another.
    fn new(ports: &BTreeSet<u16>, has_control_flow: bool) -> Self {
        let (fixed, ephemeral): (Vec<u16>, Vec<u16>) =
            ports.iter().partition(|port| *port < EPHEMERAL.start());

        let mut guess = Self::default();
        let is_near =
            |a: &u16, b: &u16| b - a == 1 || (*a >= FIRST_USER_PORT && b - a <= MAX_DISTANCE);

        // Unless its ports reveal a configured range, an FTP server may pick any unprivileged one.
        let (system, user): (Vec<u16>, Vec<u16>) =
            ports.iter().partition(|port| **port < FIRST_USER_PORT);
        let is_ftp = FTP_PORTS.iter().any(|port| ports.contains(port));
        let is_cluster = user.len() >= MIN_CLUSTER && user.chunk_by(is_near).count() == 1;
        if is_ftp && !user.is_empty() && !is_cluster {
            for cluster in system.chunk_by(is_near) {
                guess.add_cluster(cluster);
            }
            guess.ranges.push(FIRST_USER_PORT..=u16::MAX);
            let note = "probably used passive FTP, so all unprivileged ports are allowed; narrow \
                        the range if the server has a fixed one";
            guess.notes.push(note.to_owned());
            return guess;
        }

        for cluster in fixed.chunk_by(is_near) {
            guess.add_cluster(cluster);
        }
        if guess.ranges.len() > MAX_FIXED_RANGES {
            let note = "used many separate ports; if they change, replace them with a range";
            guess.notes.push(note.to_owned());
        }

        guess.add_ephemeral(&ephemeral, has_control_flow);
        guess
    }

    fn add_cluster(&mut self, ports: &[u16]) {
        if let [first, .., last] = *ports
            && ports.len() >= MIN_CLUSTER
        {
            self.ranges.push(first..=last);
            self.notes.push(format!(
                "used {} ports from {first} to {last}; if they change, allow the whole range \
                 that the server is configured with",
                ports.len()
            ));
            return;
        }

        for adjacent in ports.chunk_by(|a, b| b - a == 1) {
            self.ranges.push(adjacent[0]..=adjacent[adjacent.len() - 1]);
        }
    }

    fn add_ephemeral(&mut self, ports: &[u16], has_control_flow: bool) {
        let (observed, highest) = match *ports {
            [] => return,
            // Some services have a fixed port in the ephemeral range, such as gRPC's 50051.
            [port] if !has_control_flow => {
                self.ranges.push(port..=port);
                self.notes.push(format!(
                    "used port {port}, which may be chosen at random; if so, allow {}-{}",
                    EPHEMERAL.start(),
                    EPHEMERAL.end()
                ));
                return;
            }
            [port] => (format!("port {port}"), port),
            [first, .., last] => {
                let count = ports.len();
                (format!("{count} ports from {first} to {last}"), last)
            }
        };

        // A higher port shows that the server does not use Linux's default.
        if EPHEMERAL.contains(&highest) {
            self.ranges.push(EPHEMERAL);
        } else {
            self.ranges.push(*EPHEMERAL.start()..=u16::MAX);
        }
        self.notes.push(format!(
            "used {observed}, probably chosen at random, so all ephemeral ports are allowed; \
             narrow the range if the server has a fixed one"
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changing_ports_become_ranges_with_a_note() {
        let passive_ftp = [21, 21100, 21102, 21103, 21107, 21110];
        let cases: [(&[u16], bool, &str, usize); 8] = [
            (
                &[21, 22, 25, 80, 443],
                true,
                "21..=22 25..=25 80..=80 443..=443",
                0,
            ),
            (&[8080, 8081, 8443], true, "8080..=8081 8443..=8443", 0),
            (&passive_ftp, true, "21..=21 21100..=21110", 1),
            (&[21, 7659, 13721, 43430], true, "21..=21 1024..=65535", 1),
            (&[50051], false, "50051..=50051", 1),
            (&[43210], true, "32768..=60999", 1),
            (&[40000, 40003], false, "32768..=60999", 1),
            (&[50000, 65535], false, "32768..=65535", 1),
        ];

        for (ports, has_control_flow, expected, notes) in cases {
            let guess = Guess::new(&ports.iter().copied().collect(), has_control_flow);
            let ranges: Vec<_> = guess
                .ranges
                .iter()
                .map(|range| format!("{range:?}"))
                .collect();
            assert_eq!(ranges.join(" "), expected);
            assert_eq!(guess.notes.len(), notes, "{ports:?}");
        }
    }
}
