//! Parsers for `/etc/hosts` and `/etc/resolv.conf` (hosts(5), resolv.conf(5)).

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV6};

use nix::net::if_::if_nameindex;

/// The standard DNS port.
pub const DNS_PORT: u16 = 53;

/// Maximum number of name servers to use (glibc's `MAXNS`).
pub const MAX_SERVERS: usize = 3;

/// Maximum number of `nameserver` lines to parse, because each can cost a system call.
const MAX_SERVER_LINES: usize = 32;

/// Upper limit of the `ndots` option (glibc's `RES_MAXNDOTS`).
const MAX_NDOTS: usize = 15;

/// Maximum number of search domains to use. Kubernetes has the same limit.
const MAX_SEARCH_DOMAINS: usize = 32;

/// Returns all addresses that a hosts file lists for `name`, ignoring case.
pub(super) fn addresses_in(hosts: &str, name: &str) -> BTreeSet<IpAddr> {
    let mut addresses = BTreeSet::new();
    for line in hosts.lines() {
        let entry = line.split_once('#').map_or(line, |(entry, _comment)| entry);
        let mut words = entry.split_whitespace();

        if let Some(Ok(address)) = words.next().map(str::parse::<IpAddr>)
            && words.any(|word| word.eq_ignore_ascii_case(name))
        {
            addresses.insert(address);
        }
    }
    addresses
}

/// Returns the name servers listed in a `resolv.conf`, in order.
pub fn name_servers(resolv_conf: &str) -> impl Iterator<Item = SocketAddr> {
    let addresses = resolv_conf.lines().filter_map(|line| {
        let mut words = line.split_whitespace();
        words.next().filter(|first| *first == "nameserver")?;
        words.next()
    });

    // Skip invalid addresses, as glibc does.
    addresses.take(MAX_SERVER_LINES).filter_map(name_server)
}

/// Parses a name server address. A link-local address can have a zone, which is an interface name
/// or index, as in `fe80::1%eth0` (RFC 4007, section 11).
fn name_server(text: &str) -> Option<SocketAddr> {
    let Some((address, zone)) = text.split_once('%') else {
        return Some(SocketAddr::new(text.parse().ok()?, DNS_PORT));
    };

    // Looking up a name instead would let a container's file make the kernel load modules.
    let interfaces = if_nameindex().ok()?;
    let mut all = interfaces.iter();
    let scope_id = match all.find(|one| one.name().to_bytes() == zone.as_bytes()) {
        Some(interface) => interface.index(),
        None => zone.parse().ok()?,
    };
    Some(SocketAddrV6::new(address.parse().ok()?, DNS_PORT, 0, scope_id).into())
}

/// The resolver configuration of the host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Configuration {
    /// The name servers, in query order.
    pub(super) servers: Vec<SocketAddr>,
    pub(super) search: Vec<String>,
    /// Names with at least this many dots are tried as absolute names before the search domains.
    pub(super) ndots: usize,
}

impl Configuration {
    /// Parses a `resolv.conf`. The search list defaults to the domain part of `hostname`.
    pub(super) fn parse(resolv_conf: &str, hostname: &str) -> Self {
        let mut servers: Vec<_> = name_servers(resolv_conf).take(MAX_SERVERS).collect();
        if servers.is_empty() {
            // This is the default of resolv.conf(5).
            servers.push((Ipv4Addr::LOCALHOST, DNS_PORT).into());
        }

        let mut search = match hostname.split_once('.') {
            Some((_, domain)) => vec![domain.to_owned()],
            None => Vec::new(),
        };
        let mut ndots = 1;

        // Later settings override earlier ones, and `search` and `domain` override each other.
        for line in resolv_conf.lines() {
            let mut words = line.split_whitespace();
            match words.next() {
                Some("search") => search = domains(words, MAX_SEARCH_DOMAINS),
                Some("domain") => search = domains(words, 1),
                Some("options") => ndots = words.rev().find_map(ndots_option).unwrap_or(ndots),
                _ => {}
            }
        }

        Self {
            servers,
            search,
            ndots: ndots.min(MAX_NDOTS),
        }
    }

    /// Returns the fully qualified names to try for `name`, in order.
    pub(super) fn full_names(&self, name: &str) -> Vec<String> {
        if name.ends_with('.') {
            return vec![name.to_owned()];
        }

        let absolute = format!("{name}.");
        let mut names = Vec::new();
        for domain in &self.search {
            match domain.trim_matches('.') {
                "" => names.push(absolute.clone()),
                domain => names.push(format!("{name}.{domain}.")),
            }
        }

        // A name with enough dots is probably complete already.
        if name.matches('.').count() >= self.ndots {
            names.insert(0, absolute);
        } else {
            names.push(absolute);
        }
        names
    }
}

/// Returns at most `limit` search domains, without those that are too long for a name (RFC 1035,
/// section 2.3.4).
fn domains<'a>(words: impl Iterator<Item = &'a str>, limit: usize) -> Vec<String> {
    let valid = words.take(limit).filter(|domain| domain.len() <= 255);
    valid.map(str::to_owned).collect()
}

/// Returns the value of an option of the form `ndots:N`.
fn ndots_option(option: &str) -> Option<usize> {
    option.strip_prefix("ndots:")?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_search_list_is_bounded() {
        let text = format!("search {} {}", "a".repeat(256), "example ".repeat(100));
        let search = Configuration::parse(&text, "").search;
        assert_eq!(search, ["example"; MAX_SEARCH_DOMAINS - 1]);
    }

    #[test]
    fn hosts_lookup_returns_all_addresses_and_ignores_case() {
        let hosts = "127.0.0.1 localhost\n192.0.2.2\thost2.example Host2 # 192.0.2.9 other\n\
                     # 192.0.2.3 host2\nfd00::2 host2\nnonsense host2\n";
        let of = |name| addresses_in(hosts, name);
        let expected = ["192.0.2.2", "fd00::2"].map(|address| address.parse().unwrap());
        assert_eq!(of("HOST2"), expected.into());
        assert!(of("host").is_empty() && of("other").is_empty());
    }

    #[test]
    fn resolv_conf_is_parsed_like_glibc() {
        let text = "# nameserver 192.0.2.9\ndomain a.example\nsearch b.example c.example.\n\
                    nameserver 192.0.2.1\nnameserver fd00::1\nnameserver nonsense\n\
                    nameserver 192.0.2.2\nnameserver 192.0.2.3\noptions edns0 ndots:2\n";
        let read = Configuration::parse(text, "host1.d.example");
        let servers = ["192.0.2.1:53", "[fd00::1]:53", "192.0.2.2:53"];
        assert_eq!(read.servers, servers.map(|server| server.parse().unwrap()));
        assert_eq!(read.search, ["b.example", "c.example."]);
        assert_eq!(read.ndots, 2);

        let nothing = Configuration::parse("", "host1.d.example");
        assert_eq!(nothing.servers, ["127.0.0.1:53".parse().unwrap()]);
        assert_eq!(nothing.search, ["d.example"]);
    }

    #[test]
    fn link_local_name_server_keeps_its_zone() {
        let text = "nameserver fe80::1%lo\nnameserver fe80::2%7\nnameserver fe80::3%nonsense\n\
                    nameserver 192.0.2.1%lo\n";
        let expected = ["[fe80::1%1]:53", "[fe80::2%7]:53"];
        let expected = expected.map(|server| server.parse::<SocketAddr>().unwrap());
        assert!(name_servers(text).eq(expected));
    }

    #[test]
    fn short_names_try_the_search_domains_first() {
        let configuration = Configuration::parse("search a.example", "host1");
        let names = |name| configuration.full_names(name);
        assert_eq!(names("host2"), ["host2.a.example.", "host2."]);
        assert_eq!(names("host2.b"), ["host2.b.", "host2.b.a.example."]);
        assert_eq!(names("host2."), ["host2."]);
    }
}
