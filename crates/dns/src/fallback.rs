//! Selects the name servers that containers use while weaveDNS is unavailable.
//!
//! Docker fixes a container's name servers when it is created. With weaveDNS as the only one,
//! stopping the daemon would also break external names.

use std::net::IpAddr;

use weave_resolver::MAX_SERVERS;

/// The files in which local stub resolvers list the servers that they forward to:
/// systemd-resolved.service(8) and NetworkManager.conf(5).
pub(super) const STUB_UPSTREAMS: [&str; 2] = [
    "/run/systemd/resolve/resolv.conf",
    "/run/NetworkManager/no-stub-resolv.conf",
];

/// Returns the usable servers of the first `resolv.conf` in `files` that has any, excluding `own`.
pub(super) fn servers(files: impl IntoIterator<Item = String>, own: Option<IpAddr>) -> Vec<IpAddr> {
    for file in files {
        let mut servers: Vec<_> = weave_resolver::name_servers(&file)
            .map(|server| server.ip())
            .filter(|server| is_reachable_from_containers(*server) && Some(*server) != own)
            .collect();
        if servers.is_empty() {
            continue;
        }

        // Most containers have no IPv6 route.
        servers.sort_by_key(IpAddr::is_ipv6);
        // weaveDNS takes the first slot.
        servers.truncate(MAX_SERVERS - 1);
        return servers;
    }
    Vec::new()
}

fn is_reachable_from_containers(server: IpAddr) -> bool {
    let is_link_local = matches!(server, IpAddr::V6(server) if server.is_unicast_link_local());
    !(server.is_loopback() || server.is_unspecified() || is_link_local)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn selected(files: &[&str]) -> String {
        let file = |servers: &&str| {
            let lines = servers.split(' ').map(|ip| format!("nameserver {ip}\n"));
            lines.collect::<String>()
        };
        let servers = servers(files.iter().map(file), Some([172, 17, 0, 1].into()));
        format!("{servers:?}")
    }

    #[test]
    fn at_most_two_servers_that_containers_can_reach_are_selected() {
        assert_eq!(
            selected(&[
                "172.17.0.1 fe80::1%1 2001:db8::1 192.0.2.1 2001:db8::2",
                "192.0.2.9"
            ]),
            "[192.0.2.1, 2001:db8::1]"
        );
    }

    #[test]
    fn a_local_stub_resolver_is_replaced_by_its_upstreams() {
        assert_eq!(selected(&["127.0.0.53", "", "192.0.2.9"]), "[192.0.2.9]");
        assert_eq!(selected(&["127.0.0.1 ::1", "", ""]), "[]");
    }
}
