//! Turns the kernel's counters and probe results for published ports into warnings.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use weave_common::warnings::{Code, Warning, WarningSource, Warnings};
use weave_linux::interfaces::{InterfaceAddress, UPLINK_BRIDGE};
use weave_linux::ip_version::IpVersion;

use super::addresses::{Link, gateway_range};
use super::kernel::probe::Path;
use super::label::PublishedPort;
use super::layout::Layout;

/// How long a port is reported after it has last been at its limit.
const LIMIT_WARNING_TIMEOUT: Duration = Duration::from_secs(60);

/// The owners of the gateways' warnings, one for each step that finds problems.
#[derive(Debug)]
pub(super) struct Sources {
    pub failures: WarningSource,
    pub unserved_ports: WarningSource,
    pub overlap: WarningSource,
    pub taken_ports: WarningSource,
    pub conflicts: WarningSource,
    pub forwarding: WarningSource,
    pub findings: WarningSource,
}

impl Sources {
    pub(super) fn new(warnings: &Warnings) -> Self {
        Self {
            failures: warnings.source("gateways"),
            unserved_ports: warnings.source("unserved ports"),
            overlap: warnings.source("gateway range"),
            taken_ports: warnings.source("taken ports"),
            conflicts: warnings.source("port conflicts"),
            forwarding: warnings.source("ipv6 forwarding"),
            findings: warnings.source(""),
        }
    }
}

/// The result of one inspection.
#[derive(Debug, Clone, Default)]
pub(super) struct Findings {
    /// The packets that each port's limit has dropped.
    pub over_limit: BTreeMap<PublishedPort, u64>,
    /// The ports whose connections another program's NAT rule has recently diverted, each with one
    /// affected address.
    pub diverted: BTreeMap<PublishedPort, IpAddr>,
    /// The ports to which another program's NAT rule has recently redirected connections, each with
    /// one affected address.
    pub redirected: BTreeMap<PublishedPort, IpAddr>,
    /// The paths on which the host's firewall cuts the gateways off.
    pub blocked: BTreeSet<Path>,
}

/// The latest findings.
#[derive(Debug, Default)]
pub(super) struct Monitor {
    /// `None` before the first inspection, whose counts may date from a previous daemon.
    latest: Option<Findings>,
    /// The ports that have been at their limit, each with the end of its warning.
    full: BTreeMap<PublishedPort, Instant>,
}

impl Monitor {
    pub(super) fn update(&mut self, findings: Findings, now: Instant) {
        for (port, count) in &findings.over_limit {
            if self.latest.is_some() && *count > self.over_limit(port) {
                self.full.insert(*port, now + LIMIT_WARNING_TIMEOUT);
            }
        }
        let is_current = |port: &PublishedPort| findings.over_limit.contains_key(port);
        self.full
            .retain(|port, until| now < *until && is_current(port));
        self.latest = Some(findings);
    }

    /// Returns the number of packets that a port's limit has dropped.
    pub(super) fn over_limit(&self, port: &PublishedPort) -> u64 {
        let latest = self.latest.as_ref();
        latest
            .and_then(|f| f.over_limit.get(port).copied())
            .unwrap_or(0)
    }

    /// Returns the ports whose connections another program's NAT rule diverts.
    pub(super) fn diverted(&self) -> BTreeSet<PublishedPort> {
        let ports = self.latest.iter().flat_map(|f| f.diverted.keys());
        ports.copied().collect()
    }

    /// Returns whether the host's firewall blocks external clients of this IP version.
    pub(super) fn is_blocked(&self, version: IpVersion) -> bool {
        let latest = self.latest.as_ref();
        latest.is_some_and(|findings| findings.blocked.contains(&(Link::Hairpin, version)))
    }

    /// Returns the warnings. `table_size` is that of the conntrack table.
    pub(super) fn warnings(&self, table_size: u32) -> Vec<Warning> {
        let Some(findings) = &self.latest else {
            return Vec::new();
        };
        let mut warnings = Vec::new();

        let full = self.full.keys().map(|port| {
            format!(
                "port {port} has reached its limit, because published ports fill most of the \
                 {table_size} connections that this host can track"
            )
        });
        let remedy = "raise the sysctl net.netfilter.nf_conntrack_max, or if this is an attack, \
                      ban the clients in DOCKER-USER";
        let warning = combine(Code::PORT_FULL, full, remedy);
        warnings.extend(warning.map(|one| one.about("port limits").outage()));

        let diverted = findings.diverted.iter().map(|(port, address)| {
            format!(
                "clients of port {port} at {address} do not reach the label's containers, because \
                 another NAT rule takes them first"
            )
        });
        let remedy = "remove the port from the swarm service or container that publishes it with \
                      Docker, or find the rule with `iptables -t nat -S` and `nft list ruleset`";
        let warning = combine(Code::PORT_DIVERTED, diverted, remedy);
        warnings.extend(warning.map(|one| one.about("diverted ports").outage()));

        let redirected = findings.redirected.iter().map(|(port, address)| {
            format!(
                "clients that a NAT rule redirects to port {port} at {address} do not reach the \
                 label's containers, because a connection is only translated once"
            )
        });
        let remedy = "delete the rule, and add its port to the label works.weave.publish";
        let warning = combine(Code::PORT_DIVERTED, redirected, remedy);
        warnings.extend(warning.map(|one| one.about("redirected ports")));

        let versions: BTreeSet<_> = findings.blocked.iter().map(|path| path.1).collect();
        let blocked = versions.iter().map(|version| {
            format!(
                "this host does not forward packets for {}, which cuts off published ports or \
                 containers with a gateway",
                gateway_range(*version)
            )
        });
        let remedy = "check `sysctl net.ipv4.ip_forward net.ipv6.conf.all.forwarding`, allow that \
                      range in DOCKER-USER and the other forwarding rules, and exempt it from a \
                      VPN's routes; to shield a metadata service, block only its address";
        let warning = combine(Code::FORWARDING_BLOCKED, blocked, remedy);
        warnings.extend(warning.map(|one| one.about("gateway firewall").outage()));
        warnings
    }
}

/// Returns the warning about the `interfaces` for which the host does not forward IPv6.
pub(super) fn forwarding_warning(interfaces: &BTreeSet<String>) -> Option<Warning> {
    let problems = interfaces.iter().map(|interface| {
        format!(
            "this host drops IPv6 packets from {interface}, because it forwards only for \
             containers and guests"
        )
    });
    let remedy = "if it is meant to be a router, run `sysctl -w net.ipv6.conf.all.forwarding=1`, \
                  and add that to /etc/sysctl.d";
    combine(Code::FORWARDING_BLOCKED, problems, remedy)
}

/// Returns the warning about the host's `addresses` on other links that overlap the gateways' range.
pub(super) fn overlap_warning(
    layouts: &[Layout],
    addresses: &[InterfaceAddress],
) -> Option<Warning> {
    let (mut problems, mut remedies) = (Vec::new(), BTreeSet::new());
    for address in addresses {
        let version = IpVersion::of(address.net.addr());
        let is_used = layouts
            .iter()
            .any(|layout| layout.versions().contains(&version));
        if is_used && let Some((problem, remedy)) = overlap(address) {
            problems.push(format!("{problem}, which this host routes to its gateways"));
            remedies.insert(remedy);
        }
    }
    combine(
        Code::GATEWAY_OVERLAP,
        problems,
        &Vec::from_iter(remedies).join("; "),
    )
}

/// Describes how an address or its subnet overlaps the gateways' range, and returns the remedy.
fn overlap(address: &InterfaceAddress) -> Option<(String, &'static str)> {
    let InterfaceAddress { interface, net } = address;
    if interface.starts_with(UPLINK_BRIDGE) {
        return None;
    }
    let range = gateway_range(IpVersion::of(net.addr()));
    let is_veth = interface.starts_with("veth");

    if range.contains(&net.addr()) {
        let remedy = if is_veth {
            "keep the DHCP client away from veth devices, as with `denyinterfaces veth*` in \
             /etc/dhcpcd.conf"
        } else {
            "give that link other addresses, or some of its neighbours and some published ports \
             may be unreachable"
        };
        return Some((
            format!("the address {net} of {interface} is in {range}"),
            remedy,
        ));
    }

    // Devices choose their link-local addresses at random (RFC 3927), but containers choose none.
    if net.contains(&range) && !is_veth && !address.is_of_docker() {
        let remedy = "to reach a device in that range, run `ip route add ADDRESS dev INTERFACE`; \
                      if the link has none, narrow or remove its subnet";
        return Some((
            format!("the subnet {} of {interface} contains {range}", net.trunc()),
            remedy,
        ));
    }
    None
}

/// Returns one warning about all `problems`, if there are any.
pub(super) fn combine(
    code: Code,
    problems: impl IntoIterator<Item = String>,
    remedy: &str,
) -> Option<Warning> {
    let problems = Vec::from_iter(problems);
    (!problems.is_empty()).then(|| Warning::new(code, problems.join("; "), remedy))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_overlap_with_the_gateways_has_its_remedy() {
        let remedy = |interface: &str, net: &str| {
            let address = InterfaceAddress {
                interface: interface.to_owned(),
                net: net.parse().unwrap(),
            };
            overlap(&address).map_or("", |(_, remedy)| remedy)
        };

        assert!(remedy("eth0", "169.254.200.1/16").contains("ip route add"));
        assert!(remedy("eth0", "169.254.100.1/30").contains("other addresses"));
        assert!(remedy("veth0123abc", "169.254.100.1/16").contains("denyinterfaces"));
        assert_eq!(remedy("veth0123abc", "169.254.200.1/16"), "");
        assert_eq!(remedy("eth0", "169.254.200.1/24"), "");
        assert_eq!(remedy(UPLINK_BRIDGE, "169.254.64.254/19"), "");
    }

    #[test]
    fn a_port_is_reported_while_its_limit_drops_packets() {
        let mut monitor = Monitor::default();
        let mut now = Instant::now();

        for (count, is_reported) in [(5, false), (6, true), (6, true), (6, false)] {
            let findings = Findings {
                over_limit: [("80".parse().unwrap(), count)].into(),
                ..Findings::default()
            };
            monitor.update(findings, now);

            assert_eq!(monitor.warnings(100).len(), usize::from(is_reported));
            now += LIMIT_WARNING_TIMEOUT / 2;
        }
    }
}
