//! Warns about host routes that overlap the allocation range or an exposed subnet.

use std::collections::BTreeSet;

use ipnet::{IpNet, Ipv4Net};
use weave_common::warnings::{Code, Warning};
use weave_linux::link::Link;
use weave_linux::route::IpRoute;
use weave_linux::routing::MAIN_TABLE;

use super::snapshot::Snapshot;

/// Name of the bridge that Weave Net 2.x created on the host.
const OLD_BRIDGE: &str = "weave";

/// The prefix length of the largest private network (RFC 1918). A VPN's routes with a shorter one
/// stand for a default route.
const MIN_NETWORK_PREFIX: u8 = 8;

pub(super) fn check(snapshot: &Snapshot) -> Vec<Warning> {
    Vec::from_iter(overlap_warning(
        snapshot.range,
        &snapshot.routes,
        &snapshot.exposed,
    ))
}

pub(super) fn diverted_subnets(snapshot: &Snapshot) -> Vec<Warning> {
    let mut warnings = Vec::new();
    for (subnet, device) in &snapshot.diverted_subnets {
        let message = format!(
            "this host routes the exposed subnet {subnet} to {device} instead of its containers"
        );
        let remedy = format!(
            "remove that route or, if it is a VPN's, run `ip rule add priority 100 to {subnet} \
             lookup main protocol kernel`"
        );
        warnings.push(Warning::new(Code::ROUTE_OVERLAP, message, remedy).about(subnet));
    }
    warnings
}

/// Returns a warning that lists `routes`, except those through the interfaces of `weave expose`.
fn overlap_warning(
    range: Ipv4Net,
    routes: &[(IpRoute, Option<Link>)],
    exposed: &BTreeSet<String>,
) -> Option<Warning> {
    let mut descriptions = Vec::new();
    let mut is_only_old_bridge = true;
    for (route, device) in routes {
        match device {
            Some(device) if exposed.contains(&device.name) => {}
            Some(device) if route.table != MAIN_TABLE => {
                // A VPN's route for exactly the range leads to our own containers, through a peer.
                let IpRoute {
                    destination, table, ..
                } = *route;
                if destination != IpNet::V4(range) && destination.prefix_len() >= MIN_NETWORK_PREFIX
                {
                    descriptions.push(format!("{destination} dev {} table {table}", device.name));
                    is_only_old_bridge = false;
                }
            }
            Some(device) => {
                descriptions.push(format!("{} dev {}", route.destination, device.name));
                is_only_old_bridge &= device.name == OLD_BRIDGE && device.kind == "bridge";
            }
            None => {
                descriptions.push(route.destination.to_string());
                is_only_old_bridge = false;
            }
        }
    }
    if descriptions.is_empty() {
        return None;
    }

    let remedy = if is_only_old_bridge {
        "the bridge is left over from Weave Net 2.x; remove it with `ip link delete weave`"
    } else {
        "containers cannot reach these destinations; choose another range and set it on all hosts"
    };
    let list = descriptions.join(", ");
    let message = format!("IPALLOC_RANGE {range} overlaps routes of this host: {list}");
    Some(Warning::new(Code::ROUTE_OVERLAP, message, remedy))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_foreign_routes_cause_a_warning() {
        let route = |destination: &str, name: &str, kind: &str| {
            let route = IpRoute {
                destination: destination.parse().unwrap(),
                interface: 1,
                table: if kind == "tun" { 52 } else { MAIN_TABLE },
            };
            let link = Link {
                name: name.to_owned(),
                kind: kind.to_owned(),
                ..Link::default()
            };
            (route, Some(link))
        };
        let range = "10.32.0.0/12".parse().unwrap();
        let warning = |routes: &[_], exposed: &[&str]| {
            let exposed = exposed.iter().map(ToString::to_string).collect();
            let warning = overlap_warning(range, routes, &exposed);
            warning.map(|warning| warning.to_string())
        };
        let exposed = route("10.32.0.0/12", "weave", "veth");
        assert_eq!(warning(std::slice::from_ref(&exposed), &["weave"]), None);
        let office = route("10.40.0.0/16", "eth1", "");
        let warning_text = warning(&[exposed, office], &["weave"]).unwrap();
        assert!(
            warning_text.contains("this host: 10.40.0.0/16 dev eth1;"),
            "{warning_text}"
        );
        assert!(
            warning_text.contains("choose another range"),
            "{warning_text}"
        );
        let vpn = ["0.0.0.0/1", "10.32.0.0/12", "10.40.0.0/16"].map(|to| route(to, "vpn0", "tun"));
        let warning_text = warning(&vpn, &[]).unwrap();
        assert!(
            warning_text.contains("this host: 10.40.0.0/16 dev vpn0 table 52;"),
            "{warning_text}"
        );
        let leftover = route("10.32.0.0/12", "weave", "bridge");
        let warning_text = warning(&[leftover], &[]).unwrap();
        assert!(
            warning_text.contains("`ip link delete weave`"),
            "{warning_text}"
        );
    }
}
