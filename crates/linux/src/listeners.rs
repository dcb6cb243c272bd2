//! Finds the process that has bound a port, as `ss -p` does.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::net::{IpAddr, SocketAddr};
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
    for table in [protocol, &format!("{protocol}6")] {
        for socket in serving_sockets(table).filter(|socket| ports.contains(&socket.local.port())) {
            sockets.insert(PathBuf::from(format!("socket:[{}]", socket.inode)));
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
/// `address`.
pub fn has_udp_socket(address: SocketAddr) -> bool {
    let mut sockets = serving_sockets("udp").chain(serving_sockets("udp6"));
    sockets.any(|Socket { local, .. }| {
        let ip = local.ip().to_canonical();
        local.port() == address.port() && (ip.is_unspecified() || ip == address.ip())
    })
}

/// A socket that listens, or receives datagrams from anywhere.
struct Socket {
    local: SocketAddr,
    inode: u64,
}

/// Returns the serving sockets in a table of proc_net(5), such as `udp6`.
fn serving_sockets(table: &str) -> impl Iterator<Item = Socket> + use<> {
    let file = File::open(format!("/proc/thread-self/net/{table}")).into_iter();
    let rows = file.flat_map(|file| BufReader::new(file).lines().map_while(Result::ok));
    rows.filter_map(|row| serving_socket(&row))
}

fn serving_socket(row: &str) -> Option<Socket> {
    let fields: Vec<_> = row.split_whitespace().collect();
    let [_, local, _, state, _, _, _, _, _, inode, ..] = fields[..] else {
        return None;
    };
    if !SERVING_STATES.contains(&state) {
        return None;
    }

    let (address, port) = local.split_once(':')?;
    let port = u16::from_str_radix(port, 16).ok()?;
    Some(Socket {
        local: SocketAddr::new(parse_address(address)?, port),
        inode: inode.parse().ok()?,
    })
}

/// Parses an address of proc_net(5), which prints each four bytes as a native integer.
fn parse_address(text: &str) -> Option<IpAddr> {
    let mut bytes = Vec::new();
    for start in (0..text.len()).step_by(8) {
        let word = u32::from_str_radix(text.get(start..start + 8)?, 16).ok()?;
        bytes.extend(word.to_ne_bytes());
    }

    match <[u8; 4]>::try_from(bytes) {
        Ok(ipv4) => Some(ipv4.into()),
        Err(bytes) => Some(<[u8; 16]>::try_from(bytes).ok()?.into()),
    }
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

            let _unbound = UdpSocket::bind("[::1]:53").unwrap();
            assert!(!has_udp_socket(address));
            assert!(has_udp_socket("[::1]:53".parse().unwrap()));

            let _dual_stack = UdpSocket::bind("[::]:54").unwrap();
            assert!(has_udp_socket("127.0.0.1:54".parse().unwrap()));
        });
    }
}
