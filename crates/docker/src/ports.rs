//! The ports that Docker publishes for `-p`.

use std::collections::BTreeSet;
use std::net::IpAddr;

/// A port of the host that leads to a port of a container.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct PortMapping {
    /// Whether the protocol is UDP.
    pub is_udp: bool,
    /// The host's address, or `None` for all of them.
    pub host_address: Option<IpAddr>,
    /// The host's port, or zero if Docker is to choose one.
    pub host_port: u16,
    /// The container's port.
    pub port: u16,
}

impl PortMapping {
    /// Creates a mapping from the strings of Docker's API. The address may be empty.
    pub fn new(protocol: &str, host_address: &str, host_port: u16, port: u16) -> Self {
        let host_address = host_address.parse::<IpAddr>().ok();
        Self {
            is_udp: protocol == "udp",
            host_address: host_address.filter(|address| !address.is_unspecified()),
            host_port,
            port,
        }
    }

    /// Returns whether this mapping extends the range that ends with `previous`.
    fn follows(&self, previous: &Self) -> bool {
        (self.is_udp, self.host_address) == (previous.is_udp, previous.host_address)
            && previous.host_port != 0
            && self.host_port.checked_sub(1) == Some(previous.host_port)
            && self.port.checked_sub(1) == Some(previous.port)
    }
}

/// Returns the value of the label `works.weave.publish` that opens the same ports. The label has no
/// random ports, so the user must replace `PORT` in their entries.
pub fn as_label(mappings: &BTreeSet<PortMapping>) -> String {
    let mappings = Vec::from_iter(mappings);

    let mut entries = Vec::new();
    for run in mappings.chunk_by(|previous, next| next.follows(previous)) {
        let (first, last) = (run[0], run[run.len() - 1]);
        let range = |port: fn(&PortMapping) -> u16| match run.len() {
            1 => port(first).to_string(),
            _ => format!("{}-{}", port(first), port(last)),
        };

        let address = match first.host_address {
            Some(IpAddr::V4(address)) => format!("{address}:"),
            Some(IpAddr::V6(address)) => format!("[{address}]:"),
            None => String::new(),
        };
        let protocol = if first.is_udp { "/udp" } else { "" };
        let published = match first.host_port {
            0 => "PORT".to_owned(),
            _ => range(|one| one.host_port),
        };
        let target = range(|one| one.port);
        entries.push(format!("{address}{published}:{target}{protocol}"));
    }
    entries.join(",")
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
            PortMapping::new("tcp", "::1", 5432, 5432),
            PortMapping::new("udp", "", 5000, 6000),
            PortMapping::new("udp", "", 5001, 6001),
        ];
        assert_eq!(
            as_label(&mappings.into()),
            "PORT:80,2525:25,[::1]:5432:5432,5000-5001:6000-6001/udp"
        );
    }
}
