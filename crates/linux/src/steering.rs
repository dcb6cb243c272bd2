//! Chooses which socket of an `SO_REUSEPORT` group receives a datagram, by its source address
//! (`SO_ATTACH_REUSEPORT_CBPF` in socket(7)).

use std::io;
use std::net::IpAddr;
use std::os::fd::AsFd;

use libc::{BPF_A, BPF_ABS, BPF_ALU, BPF_JA, BPF_JEQ, BPF_JMP, BPF_LD, BPF_MOD, BPF_RET, BPF_W};
use nix::sys::socket::{setsockopt, sockopt};

/// Offsets of the last four bytes of the source address in the IPv4 and the IPv6 header.
const IPV4_SOURCE: i32 = 12;
const IPV6_SOURCE_END: i32 = 20;

/// Delivers the datagrams of `sources` to the socket that has joined the group of `socket` after
/// the first `others`. All other datagrams go to one of those at random.
///
/// Only the last four bytes of an address are compared.
///
/// # Errors
/// Fails if `others` is zero, or if there are more than about 2,000 sources.
pub fn set_apart(socket: &impl AsFd, others: u32, sources: &[IpAddr]) -> io::Result<()> {
    let mut program = vec![
        load(libc::SKF_AD_OFF + libc::SKF_AD_PROTOCOL),
        skip_unless(libc::ETH_P_IPV6 as u32, 2),
        load(libc::SKF_NET_OFF + IPV6_SOURCE_END),
        statement(BPF_JMP | BPF_JA, 1),
        load(libc::SKF_NET_OFF + IPV4_SOURCE),
    ];
    for source in sources {
        let end = match source {
            IpAddr::V4(address) => address.to_bits(),
            IpAddr::V6(address) => address.to_bits() as u32,
        };
        program.extend([skip_unless(end, 1), statement(BPF_RET, others)]);
    }
    program.extend([
        load(libc::SKF_AD_OFF + libc::SKF_AD_RANDOM),
        statement(BPF_ALU | BPF_MOD, others),
        statement(BPF_RET | BPF_A, 0),
    ]);

    let program = libc::sock_fprog {
        len: u16::try_from(program.len()).map_err(io::Error::other)?,
        filter: program.as_mut_ptr(),
    };
    Ok(setsockopt(socket, sockopt::AttachReusePortCbpf, &program)?)
}

fn load(offset: i32) -> libc::sock_filter {
    statement(BPF_LD | BPF_W | BPF_ABS, offset.cast_unsigned())
}

/// Skips `count` instructions unless the loaded word equals `value`.
fn skip_unless(value: u32, count: u8) -> libc::sock_filter {
    libc::sock_filter {
        jf: count,
        ..statement(BPF_JMP | BPF_JEQ, value)
    }
}

fn statement(code: u32, operand: u32) -> libc::sock_filter {
    libc::sock_filter {
        code: code as u16,
        jt: 0,
        jf: 0,
        k: operand,
    }
}

#[cfg(test)]
mod tests {
    use std::net::{SocketAddr, UdpSocket};
    use std::time::Duration;

    use socket2::{Domain, Socket, Type};

    use super::*;
    use crate::testing::{eventually, in_namespace, sh};

    #[test]
    #[ignore = "needs root"]
    fn only_the_given_sources_reach_the_last_socket() {
        in_namespace(|| {
            sh("ip link set lo up; ip address add fd00::2/128 dev lo nodad");
            // Even without DAD, the kernel adds the route of an IPv6 address asynchronously.
            eventually(|| sh("ip -6 route show table all").contains("local fd00::2 "));

            let group = [(); 2].map(|()| {
                let socket = Socket::new(Domain::IPV6, Type::DGRAM, None).unwrap();
                let address: SocketAddr = "[::]:53".parse().unwrap();
                socket.set_reuse_port(true).unwrap();
                socket.bind(&address.into()).unwrap();
                let patience = Duration::from_secs(60);
                socket.set_read_timeout(Some(patience)).unwrap();
                UdpSocket::from(socket)
            });
            let apart = ["127.0.0.3", "fd00::2"].map(|text| text.parse().unwrap());
            set_apart(&group[0], 1, &apart).unwrap();

            for (source, member) in [
                ("127.0.0.1", 0),
                ("127.0.0.3", 1),
                ("::1", 0),
                ("fd00::2", 1),
            ] {
                // Without the program, the source port would select the member.
                for _ in 0..16 {
                    let client = UdpSocket::bind((source, 0)).unwrap();
                    client.send_to(b"x", (source, 53)).unwrap();
                    group[member].recv(&mut [0]).expect(source);
                }
            }
        });
    }
}
