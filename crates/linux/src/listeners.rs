//! Finds the process that has bound a port, as `ss -p` does.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::net::{Ipv4Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::PathBuf;

use super::processes;

/// `TCP_LISTEN`, and `TCP_CLOSE` for an unconnected UDP socket, as proc_net(5) prints them.
const SERVING_STATES: [&str; 2] = ["0A", "07"];

/// Returns the name of another process that serves one of `ports` in this thread's network
/// namespace. `protocol` is `tcp` or `udp`.
///
/// Blocks the thread while it reads the descriptors of all processes.
pub fn process_name(protocol: &str, ports: &RangeInclusive<u16>) -> Option<String> {
    let mut sockets = BTreeSet::new();
    for suffix in ["", "6"] {
        if let Ok(table) = File::open(format!("/proc/thread-self/net/{protocol}{suffix}")) {
            let rows = BufReader::new(table).lines().map_while(Result::ok);
            sockets.extend(rows.filter_map(|row| serving_socket(&row, ports)));
        }
    }
    if sockets.is_empty() {
        return None;
    }

    for pid in processes::all().filter(|pid| *pid != std::process::id()) {
        let Ok(descriptors) = fs::read_dir(format!("/proc/{pid}/fd")) else {
            continue;
        };
        for descriptor in descriptors.flatten() {
            if fs::read_link(descriptor.path()).is_ok_and(|target| sockets.contains(&target)) {
                let name = fs::read(format!("/proc/{pid}/comm")).ok()?;
                return Some(name.trim_ascii().escape_ascii().to_string());
            }
        }
    }
    None
}

/// Returns whether a UDP socket in this thread's network namespace may receive datagrams for
/// `address`. Any IPv6 socket on the port counts.
pub fn has_udp_socket(address: SocketAddr) -> bool {
    let port = format!(":{:04X}", address.port());
    let mut local_addresses = vec![format!("00000000{port}")];
    if let SocketAddr::V4(address) = address {
        local_addresses.push(format!("{}{port}", hexadecimal(*address.ip())));
    }

    let read = |name| fs::read_to_string(format!("/proc/thread-self/net/{name}"));
    let ipv4 = read("udp").unwrap_or_default();
    let ipv6 = read("udp6").unwrap_or_default();
    let local = |row: &str| row.split_whitespace().nth(1).unwrap_or_default().to_owned();
    ipv4.lines()
        .any(|row| local_addresses.contains(&local(row)))
        || ipv6.lines().any(|row| local(row).ends_with(&port))
}

/// Formats an address as proc_net(5) does, which prints its bytes as a native integer.
fn hexadecimal(address: Ipv4Addr) -> String {
    format!("{:08X}", u32::from_ne_bytes(address.octets()))
}

/// Returns the target of a descriptor's link for the socket in `row`, if it serves one of `ports`.
fn serving_socket(row: &str, ports: &RangeInclusive<u16>) -> Option<PathBuf> {
    let fields: Vec<_> = row.split_whitespace().collect();
    let [_, local, _, state, _, _, _, _, _, inode, ..] = fields[..] else {
        return None;
    };

    let port = u16::from_str_radix(local.split_once(':')?.1, 16).ok()?;
    let is_serving = ports.contains(&port) && SERVING_STATES.contains(&state);
    is_serving.then(|| format!("socket:[{inode}]").into())
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn a_socket_serves_its_own_address_or_all() {
        crate::testing::in_namespace(|| {
            let address = "127.0.0.1:53".parse().unwrap();
            assert!(!has_udp_socket(address));

            let socket = UdpSocket::bind("0.0.0.0:53").unwrap();
            assert!(has_udp_socket(address));
            assert!(!has_udp_socket("127.0.0.1:54".parse().unwrap()));
            drop(socket);

            crate::testing::sh("ip link set lo up");
            let _resolved = UdpSocket::bind("127.0.0.53:53").unwrap();
            assert!(!has_udp_socket(address));
            assert!(has_udp_socket("127.0.0.53:53".parse().unwrap()));
        });
    }
}
