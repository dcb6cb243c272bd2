//! Tests whether the host's firewall accepts UDP datagrams that arrive on a given interface.
//!
//! An ordinary datagram to a local address arrives on `lo`, which every firewall accepts. A
//! multicast packet, however, is looped back on the interface it is sent from, and a raw socket
//! routes by the `sendto` address, not by the IP header that it is given (raw(7)). The probe is
//! therefore routed to the all-hosts group but carries a unicast header, and the input hook sees
//! the same interface, addresses and ports as for a container's datagram. This needs no device and
//! no container, and works with iptables-legacy and nftables alike.

use std::io::{self, Read};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use socket2::{Domain, Protocol, SockAddr, Socket, Type};

/// The payload of a probe, by which the service behind the probed port can recognise it. It is
/// shorter than a DNS header, so a name server does not respond.
pub(crate) const PAYLOAD: &[u8] = b"weave-probe";

/// The group that every interface has joined (RFC 1112, section 4).
const ALL_HOSTS: Ipv4Addr = Ipv4Addr::new(224, 0, 0, 1);

/// Constant, so that all probes share one conntrack entry, and below Linux's ephemeral range, so
/// that no client shares it.
const SOURCE_PORT: u16 = 6781;

/// Delivery normally completes within `sendto`. The retries cover deferred softirq processing.
const ATTEMPTS: usize = 3;
const TIMEOUT: Duration = Duration::from_millis(200);

/// The result of a [`probe`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The datagram passed the firewall.
    Accepted,
    /// The datagram was dropped or rejected on input.
    Dropped,
    /// The firewall's output rules refused the probe, so the input rules were not tested.
    NotSent,
}

/// Probes `destination`, a local address, as if from `source` behind `interface`.
///
/// Blocks for 600 ms if the datagram is dropped. Nothing is transmitted on the interface.
///
/// # Errors
/// If the interface is missing or down, or the process lacks `CAP_NET_RAW`.
pub(crate) fn probe(
    interface: &str,
    source: Ipv4Addr,
    destination: SocketAddrV4,
) -> io::Result<Outcome> {
    let address = |ip| SockAddr::from(SocketAddrV4::new(ip, 0));

    // A raw socket receives a copy of each datagram that has passed the input hook.
    let receiver = Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::UDP))?;
    receiver.bind(&address(*destination.ip()))?;
    receiver.connect(&address(source))?;
    receiver.set_read_timeout(Some(TIMEOUT))?;

    // `IPPROTO_RAW` lets us supply the IP header.
    let sender = Socket::new(Domain::IPV4, Type::RAW, Some(libc::IPPROTO_RAW.into()))?;
    sender.bind_device(Some(interface.as_bytes()))?;

    let packet = packet(source, destination);
    let mut buffer = vec![0; packet.len()];
    for _ in 0..ATTEMPTS {
        match sender.send_to(&packet, &address(ALL_HOSTS)) {
            Ok(_) => {}
            Err(error) if error.raw_os_error() == Some(libc::EPERM) => return Ok(Outcome::NotSent),
            Err(error) => return Err(error),
        }

        // A timeout, or an unrelated datagram between the same addresses, uses up an attempt.
        match (&receiver).read(&mut buffer) {
            Ok(_) if buffer.ends_with(PAYLOAD) => return Ok(Outcome::Accepted),
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
            _ => {}
        }
    }
    Ok(Outcome::Dropped)
}

/// Builds the IPv4 header (RFC 791), the UDP header (RFC 768) and the payload.
fn packet(source: Ipv4Addr, destination: SocketAddrV4) -> Vec<u8> {
    const UDP_LENGTH: u16 = 8 + PAYLOAD.len() as u16;

    // The kernel fills in length, ID and checksum. TTL 0 keeps a multicast packet on the host.
    let ip_header = [0x45, 0, 0, 0, 0, 0, 0, 0, 0, libc::IPPROTO_UDP as u8, 0, 0];
    let no_checksum = [0, 0];
    [
        &ip_header[..],
        &source.octets(),
        &destination.ip().octets(),
        &SOURCE_PORT.to_be_bytes(),
        &destination.port().to_be_bytes(),
        &UDP_LENGTH.to_be_bytes(),
        &no_checksum,
        PAYLOAD,
    ]
    .concat()
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::linux::netns::tests::{in_namespace, sh};

    #[test]
    #[cfg_attr(not(feature = "root-tests"), ignore = "needs root")]
    fn rules_match_a_probe_like_a_datagram_from_the_interface() {
        in_namespace(|| {
            sh("ip link set lo up
                for n in 1 2; do
                    ip link add br$n up type bridge
                    ip address add 10.$n.0.1/16 dev br$n
                done");
            let destination = "10.1.0.1:53".parse().unwrap();
            let outcome = || probe("br2", [10, 2, 0, 9].into(), destination).unwrap();
            assert_eq!(outcome(), Outcome::Accepted);

            sh("nft 'add table inet t
                add chain inet t in { type filter hook input priority 0; policy drop; }
                add rule inet t in iifname { lo, br1 } accept
                add rule inet t in ct state established accept'");
            assert_eq!(outcome(), Outcome::Dropped);

            sh(
                "nft add rule inet t in iifname br2 ip saddr 10.2.0.0/16 ip daddr 10.1.0.1 \
                udp dport 53 ct state new accept",
            );
            assert_eq!(outcome(), Outcome::Accepted);

            sh("nft 'add chain inet t out { type filter hook output priority 0; policy drop; }'");
            assert_eq!(outcome(), Outcome::NotSent);
        });
    }
}
