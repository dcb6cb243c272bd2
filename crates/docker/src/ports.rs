//! The ports that Docker publishes for `-p`.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use weave_common::labels::keys::PUBLISH;
use weave_common::port_range::{MAX_PUBLISHED_ENTRIES, MAX_PUBLISHED_PORTS};

/// A port of the host that leads to a port of a container.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct PortMapping {
    /// `tcp`, `udp` or `sctp`.
    pub protocol: String,
    /// The host's address, or `None` for all of them. An unspecified one stands for all addresses
    /// of its IP version.
    pub host_address: Option<IpAddr>,
    /// The host's port, or zero if Docker is to choose one.
    pub host_port: u16,
    /// The container's port.
    pub port: u16,
}

impl PortMapping {
    /// Creates a mapping from the strings of Docker's API. The address may be empty.
    pub fn new(protocol: &str, host_address: &str, host_port: u16, port: u16) -> Self {
        Self {
            protocol: protocol.to_owned(),
            host_address: host_address.parse().ok(),
            host_port,
            port,
        }
    }

    /// Returns the same mapping at another address of the host.
    #[must_use]
    pub fn at(&self, host_address: Option<IpAddr>) -> Self {
        Self {
            host_address,
            ..self.clone()
        }
    }

    /// Returns whether this mapping extends the range that ends with `previous`.
    fn follows(&self, previous: &Self) -> bool {
        (&self.protocol, self.host_address) == (&previous.protocol, previous.host_address)
            && previous.host_port != 0
            && self.host_port.checked_sub(1) == Some(previous.host_port)
            && self.port.checked_sub(1) == Some(previous.port)
    }
}

/// Returns how to publish these ports without `docker_gwbridge`.
pub fn remedy(mappings: &BTreeSet<PortMapping>) -> String {
    match as_label(mappings) {
        Some(label) => format!("replace `ports` with the label {PUBLISH}={label}"),
        None => {
            "connect the container to a bridge network too, with IPv6 if its other network has \
                 that"
                .to_owned()
        }
    }
}

/// Returns the value of the label [`PUBLISH`] that opens the same ports, if there is one. The label
/// has no random ports, so the user must replace `PORT` in their entries.
pub fn as_label(mappings: &BTreeSet<PortMapping>) -> Option<String> {
    let mappings = Vec::from_iter(join_ip_versions(mappings));
    let is_possible = |one: &PortMapping| {
        one.protocol != "sctp" && one.host_address != Some(Ipv6Addr::LOCALHOST.into())
    };
    if mappings.len() > MAX_PUBLISHED_PORTS || !mappings.iter().all(is_possible) {
        return None;
    }

    let mut entries = Vec::new();
    for run in mappings.chunk_by(|previous, next| next.follows(previous)) {
        let (first, last) = (&run[0], &run[run.len() - 1]);
        let range = |port: fn(&PortMapping) -> u16| match run.len() {
            1 => port(first).to_string(),
            _ => format!("{}-{}", port(first), port(last)),
        };

        let address = match first.host_address {
            Some(IpAddr::V4(address)) => format!("{address}:"),
            Some(IpAddr::V6(address)) => format!("[{address}]:"),
            None => String::new(),
        };
        let protocol = if first.protocol == "udp" { "/udp" } else { "" };
        let published = match first.host_port {
            0 => "PORT".to_owned(),
            _ => range(|one| one.host_port),
        };
        let target = range(|one| one.port);
        entries.push(format!("{address}{published}:{target}{protocol}"));
    }
    (entries.len() <= MAX_PUBLISHED_ENTRIES).then(|| entries.join(","))
}

/// Merges the two mappings that Docker reports for a port that names no address.
fn join_ip_versions(mappings: &BTreeSet<PortMapping>) -> BTreeSet<PortMapping> {
    let wildcards = [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()].map(Some);

    let mut joined = BTreeSet::new();
    for one in mappings {
        let is_half = wildcards.contains(&one.host_address)
            && wildcards.iter().all(|all| mappings.contains(&one.at(*all)));
        joined.insert(if is_half { one.at(None) } else { one.clone() });
    }
    joined
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_label_has_an_entry_for_each_range() {
        let mappings = [
            PortMapping::new("tcp", "0.0.0.0", 2525, 25),
            PortMapping::new("tcp", "::", 2525, 25),
            PortMapping::new("tcp", "", 0, 80),
            PortMapping::new("tcp", "0.0.0.0", 443, 443),
            PortMapping::new("tcp", "fd00::1", 5432, 5432),
            PortMapping::new("udp", "", 5000, 6000),
            PortMapping::new("udp", "", 5001, 6001),
        ];
        assert_eq!(
            as_label(&mappings.into()).unwrap(),
            "PORT:80,2525:25,0.0.0.0:443:443,[fd00::1]:5432:5432,5000-5001:6000-6001/udp"
        );
    }

    #[test]
    fn no_label_is_suggested_that_would_not_work() {
        let udp = |port| PortMapping::new("udp", "", port, port);
        for mappings in [
            BTreeSet::from([PortMapping::new("sctp", "", 80, 80)]),
            BTreeSet::from([PortMapping::new("tcp", "::1", 80, 80)]),
            (1..=1025).map(udp).collect(),
            (1..=202).step_by(2).map(udp).collect(),
        ] {
            assert!(remedy(&mappings).contains("a bridge network"));
        }
    }
}
