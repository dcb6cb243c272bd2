use std::net::SocketAddr;
use std::os::unix::fs::symlink;
use std::time::Duration;

use tokio::net::{TcpListener, UdpSocket};
use tokio::time::sleep;

use super::*;

/// How the test server handles a query.
#[derive(Clone, Copy)]
enum Behaviour {
    Answers(Option<[u8; 4]>),
    Truncates,
    NxDomain,
    Fails,
    Ignores,
}

/// Starts a name server with the given behaviours for A and AAAA queries and a response delay.
async fn server(ipv4: Behaviour, ipv6: Behaviour, delay: Duration) -> SocketAddr {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap();
    tokio::spawn(async move {
        let mut buffer = [0; 512];
        while let Ok((length, from)) = socket.recv_from(&mut buffer).await {
            let name = buffer[12..length].iter().position(|byte| *byte == 0);
            let end = 12 + name.unwrap() + 5;
            let mut response = buffer[..end].to_owned();
            // A response to one question, without the additional records of the query.
            response[2..12].copy_from_slice(&[0x81, 0x80, 0, 1, 0, 0, 0, 0, 0, 0]);
            let behaviour = if buffer[end - 3] == 1 { ipv4 } else { ipv6 };
            match behaviour {
                Behaviour::Answers(Some(address)) => {
                    response[7] = 1;
                    response.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 9, 0, 4]);
                    response.extend(address);
                }
                Behaviour::Truncates => {
                    (response[2], response[7]) = (0x83, 1);
                    response.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 9, 0, 4, 192, 0, 2, 7]);
                }
                Behaviour::Answers(None) => {}
                Behaviour::NxDomain => response[3] |= 3,
                Behaviour::Fails => response[3] |= 2,
                Behaviour::Ignores => continue,
            }
            sleep(delay).await;
            let _ = socket.send_to(&response, from).await;
        }
    });
    address
}

const NO_DELAY: Duration = Duration::ZERO;

async fn with_address(delay: Duration) -> SocketAddr {
    let ipv4 = Behaviour::Answers(Some([192, 0, 2, 7]));
    server(ipv4, Behaviour::Answers(None), delay).await
}

fn found() -> Lookup {
    Lookup::Found(["192.0.2.7".parse().unwrap()].into())
}

/// Asserts the outcome of a lookup. Retries, because queries can time out on a busy machine.
async fn assert_lookup(servers: &[SocketAddr], name: &str, expected: Lookup) {
    let mut response = servers::look_up(servers, name, false).await;
    for _ in 0..10 {
        if response != expected {
            response = servers::look_up(servers, name, false).await;
        }
    }
    assert_eq!(response, expected, "{name}");
}

#[tokio::test]
async fn first_server_takes_precedence_over_a_faster_one() {
    let slow = with_address(Duration::from_millis(300)).await;
    let no = Behaviour::NxDomain;
    let fast = server(no, no, NO_DELAY).await;
    assert_lookup(&[slow, fast], "a.example.", found()).await;
    assert_lookup(&[fast, slow], "a.example.", Lookup::NotFound).await;
}

#[tokio::test]
async fn fails_over_after_an_error_or_timeout() {
    let good = with_address(NO_DELAY).await;
    for behaviour in [Behaviour::Fails, Behaviour::Ignores] {
        let bad = server(behaviour, behaviour, NO_DELAY).await;
        assert_lookup(&[bad, good], "a.example.", found()).await;
    }
}

#[tokio::test]
async fn truncated_response_is_used_if_tcp_is_refused() {
    // Another process may already use the TCP port with the same number.
    let (address, listener) = loop {
        let address = server(Behaviour::Truncates, Behaviour::Answers(None), NO_DELAY).await;
        if let Ok(listener) = TcpListener::bind(address).await {
            break (address, listener);
        }
    };
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            if let Ok(mut message) =
                client::read_message(&mut stream, client::MAX_MESSAGE_LEN).await
            {
                // A response with the code REFUSED.
                message[2..4].copy_from_slice(&[0x81, 0x85]);
                let _ = client::write_message(&mut stream, &message).await;
            }
        }
    });
    assert_lookup(&[address], "a.example.", found()).await;
}

#[tokio::test]
async fn one_server_decides_for_both_families() {
    let ipv4 = Behaviour::Answers(Some([192, 0, 2, 7]));
    let half = server(ipv4, Behaviour::Fails, NO_DELAY).await;
    let of_another_host = Behaviour::Answers(Some([192, 0, 2, 8]));
    let public = server(of_another_host, of_another_host, NO_DELAY).await;
    assert_lookup(&[half, public], "a.example.", found()).await;
}

#[tokio::test]
async fn ipv4_addresses_are_returned_if_the_aaaa_query_times_out() {
    let ipv4 = Behaviour::Answers(Some([192, 0, 2, 7]));
    let half = server(ipv4, Behaviour::Ignores, NO_DELAY).await;
    assert_lookup(&[half], "a.example.", found()).await;
}

#[tokio::test]
async fn lookup_is_inconclusive_without_ipv4_addresses_or_an_aaaa_response() {
    let half = server(Behaviour::Answers(None), Behaviour::Ignores, NO_DELAY).await;
    let open = Lookup::Refused(format!("{half}: no response to AAAA query"));
    assert_lookup(&[half], "a.example.", open).await;
}

#[tokio::test(start_paused = true)]
async fn files_are_reread_for_every_lookup() {
    let root = tempfile::tempdir().unwrap();
    let at = |path: &str| root.path().join(path);
    fs::create_dir_all(at("etc")).unwrap();
    fs::create_dir_all(at("run/systemd")).unwrap();
    let resolver = Resolver::new(Paths::below(root.path()));
    // This server does not exist. Names in the hosts file must resolve without DNS.
    fs::write(at("run/systemd/stub"), "nameserver 192.0.2.1\n").unwrap();
    symlink("../run/systemd/stub", at("etc/resolv.conf")).unwrap();
    assert_eq!(resolver.resolv_conf(), "nameserver 192.0.2.1\n");

    for address in ["192.0.2.2", "192.0.2.3"] {
        fs::write(at("etc/new"), format!("{address} host2\n")).unwrap();
        fs::rename(at("etc/new"), at("etc/hosts")).unwrap();
        let begin = tokio::time::Instant::now();
        let found = resolver.look_up("host2").await.unwrap();
        assert_eq!(found, [address.parse().unwrap()].into());
        assert_eq!(begin.elapsed(), Duration::ZERO);
    }
}

#[tokio::test]
async fn punycode_and_underscores_are_accepted() {
    let good = with_address(NO_DELAY).await;
    for name in ["xn--mnchen-3ya.example.", "host_2.example."] {
        assert_lookup(&[good], name, found()).await;
    }
}

#[tokio::test]
async fn a_response_is_used_after_its_attempt_has_timed_out() {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let servers = [socket.local_addr().unwrap()];
    let respond_to_first_after_second = async {
        let mut first = [0; 512];
        let (length, from) = socket.recv_from(&mut first).await.unwrap();
        socket.recv_from(&mut [0; 512]).await.unwrap();
        first[message::FLAGS] |= message::RESPONSE;
        socket.send_to(&first[..length], from).await.unwrap();
    };

    let query = [0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0, 1, b'a', 0, 0, 1, 0, 1];
    let timeouts = [Duration::from_millis(50), Duration::from_secs(60)];
    let lookup = client::look_up(&servers, &query, &timeouts);
    tokio::join!(lookup, respond_to_first_after_second)
        .0
        .unwrap();
}
