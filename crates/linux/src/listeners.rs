//! Finds the sockets that serve ports, their processes and their connections, through sock_diag(7)
//! as `ss` does.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::{fs, io};

use netlink_packet_core::{NLM_F_ACK, NLM_F_DUMP, NetlinkMessage, Parseable};
use netlink_packet_sock_diag::inet::{
    ExtensionFlags, InetRequest, InetResponse, InetResponseHeader, SocketId, StateFlags,
};
use netlink_packet_sock_diag::{AF_INET, AF_INET6, IPPROTO_TCP, IPPROTO_UDP, SockDiagMessage};
use nix::sys::socket::SockProtocol;

use super::netns::NetNs;
use super::{nfnetlink, processes};

/// The request that closes a socket (`linux/sock_diag.h`).
const SOCK_DESTROY: u16 = 21;

/// Returns the addresses of the TCP listeners in a namespace.
///
/// # Errors
/// Fails if the namespace cannot be entered, or the kernel lacks `CONFIG_INET_DIAG`.
pub fn tcp_listeners(namespace: &NetNs) -> io::Result<Vec<SocketAddr>> {
    let netlink = namespace.run_in_place(open)??;
    let sockets = serving_sockets(&netlink, IPPROTO_TCP)?;
    Ok(sockets.into_iter().map(|socket| socket.local).collect())
}

/// Resets the TCP connections in a namespace for which `is_unwanted` holds, given the local and the
/// remote address, as `ss --kill` does. Returns their number.
///
/// # Errors
/// Fails like [`tcp_listeners`], or if the kernel lacks `CONFIG_INET_DIAG_DESTROY`.
pub fn reset_connections(
    namespace: &NetNs,
    is_unwanted: impl Fn(SocketAddr, SocketAddr) -> bool,
) -> io::Result<usize> {
    let netlink = namespace.run_in_place(open)??;
    let states = StateFlags::ESTABLISHED | StateFlags::CLOSE_WAIT | StateFlags::FIN_WAIT1;

    let mut count = 0;
    for socket in sockets(&netlink, IPPROTO_TCP, &states)? {
        let id = socket.socket_id;
        let local = SocketAddr::new(id.source_address.to_canonical(), id.source_port);
        let remote = SocketAddr::new(id.destination_address.to_canonical(), id.destination_port);
        if !is_unwanted(local, remote) {
            continue;
        }

        // The ID has the socket's cookie, so the request cannot hit a listener or a newer connection.
        let request = inet_request(socket.family, IPPROTO_TCP, &states, id);
        let mut bytes = nfnetlink::encode_request(request, NLM_F_ACK);
        bytes[4..6].copy_from_slice(&SOCK_DESTROY.to_ne_bytes());
        match nfnetlink::query(&netlink, &bytes, |_, _| {}) {
            Ok(()) => count += 1,
            Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ESTALE)) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(count)
}

/// Returns whether a TCP or UDP socket in a namespace serves clients from outside it.
///
/// # Errors
/// Fails like [`tcp_listeners`].
pub fn has_server(namespace: &NetNs) -> io::Result<bool> {
    let netlink = namespace.run_in_place(open)??;
    for protocol in [IPPROTO_TCP, IPPROTO_UDP] {
        let mut sockets = serving_sockets(&netlink, protocol)?.into_iter();
        if sockets.any(|socket| !socket.local.ip().to_canonical().is_loopback()) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the name of another process that serves one of `ports` in this thread's network
/// namespace. `protocol` is `tcp` or `udp`.
///
/// Blocks the thread while it reads the descriptors of all processes.
pub fn process_name(protocol: &str, ports: &RangeInclusive<u16>) -> Option<String> {
    let protocol = if protocol == "tcp" {
        IPPROTO_TCP
    } else {
        IPPROTO_UDP
    };
    let mut sockets = BTreeSet::new();
    for socket in serving_sockets(&open().ok()?, protocol).ok()? {
        if ports.contains(&socket.local.port()) {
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
    let Ok(sockets) = open().and_then(|netlink| serving_sockets(&netlink, IPPROTO_UDP)) else {
        return true;
    };
    sockets.into_iter().any(|Socket { local, .. }| {
        let ip = local.ip().to_canonical();
        local.port() == address.port() && (ip.is_unspecified() || ip == address.ip())
    })
}

/// A socket that listens, or receives datagrams from anywhere.
struct Socket {
    local: SocketAddr,
    inode: u32,
}

fn open() -> io::Result<OwnedFd> {
    Ok(nfnetlink::connect(SockProtocol::NetlinkSockDiag)?)
}

/// Returns the serving sockets of both IP versions. Asking only for their state spares the kernel
/// a walk through all connections.
fn serving_sockets(netlink: &OwnedFd, protocol: u8) -> io::Result<Vec<Socket>> {
    // An unconnected UDP socket has the state `TCP_CLOSE`.
    let states = match protocol {
        IPPROTO_TCP => StateFlags::LISTEN,
        _ => StateFlags::CLOSE,
    };

    let serving = |header: InetResponseHeader| Socket {
        local: SocketAddr::new(
            header.socket_id.source_address,
            header.socket_id.source_port,
        ),
        inode: header.inode,
    };
    let headers = sockets(netlink, protocol, &states)?;
    Ok(headers.into_iter().map(serving).collect())
}

/// Returns the sockets of both IP versions that are in one of `states`.
fn sockets(
    netlink: &OwnedFd,
    protocol: u8,
    states: &StateFlags,
) -> io::Result<Vec<InetResponseHeader>> {
    let mut headers = Vec::new();
    for (family, any) in [
        (AF_INET, SocketId::new_v4()),
        (AF_INET6, SocketId::new_v6()),
    ] {
        let request = inet_request(family, protocol, states, any);
        let bytes = nfnetlink::encode_request(request, NLM_F_DUMP);
        nfnetlink::query(netlink, &bytes, |_, body| {
            headers.extend(InetResponse::parse(body).map(|response| response.header));
        })?;
    }
    Ok(headers)
}

fn inet_request(
    family: u8,
    protocol: u8,
    states: &StateFlags,
    socket_id: SocketId,
) -> NetlinkMessage<SockDiagMessage> {
    NetlinkMessage::from(SockDiagMessage::InetRequest(InetRequest {
        family,
        protocol,
        extensions: ExtensionFlags::empty(),
        states: states.clone(),
        socket_id,
    }))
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
