use std::net::SocketAddr;
use std::os::unix::fs::symlink;
use std::time::Duration;

use tokio::net::{TcpListener, UdpSocket};
use tokio::time::sleep;

use super::*;
use crate::stopwatch::Stopwatch;

/// What a server in these tests does with a question for IPv4 or IPv6.
#[derive(Clone, Copy)]
enum Behaviour {
    Answers(Option<[u8; 4]>),
    AnswersInPart,
    SaysThereIsNone,
    Fails,
    IsSilent,
}

/// A name server that does this when asked for IPv4 and that when asked for IPv6, after a pause.
async fn server(ipv4: Behaviour, ipv6: Behaviour, pause: Duration) -> SocketAddr {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap();
    tokio::spawn(async move {
        let mut buffer = [0; 512];
        while let Ok((length, from)) = socket.recv_from(&mut buffer).await {
            let name = buffer[12..length].iter().position(|byte| *byte == 0);
            let end = 12 + name.unwrap() + 5;
            let mut answer = buffer[..end].to_owned();
            // A response to one question, without the additional records of the query.
            answer[2..12].copy_from_slice(&[0x81, 0x80, 0, 1, 0, 0, 0, 0, 0, 0]);
            let behaviour = if buffer[end - 3] == 1 { ipv4 } else { ipv6 };
            match behaviour {
                Behaviour::Answers(Some(address)) => {
                    answer[7] = 1;
                    answer.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 9, 0, 4]);
                    answer.extend(address);
                }
                Behaviour::AnswersInPart => {
                    (answer[2], answer[7]) = (0x83, 1);
                    answer.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 9, 0, 4, 192, 0, 2, 7]);
                }
                Behaviour::Answers(None) => {}
                Behaviour::SaysThereIsNone => answer[3] |= 3,
                Behaviour::Fails => answer[3] |= 2,
                Behaviour::IsSilent => continue,
            }
            sleep(pause).await;
            let _ = socket.send_to(&answer, from).await;
        }
    });
    address
}

const AT_ONCE: Duration = Duration::ZERO;

async fn with_address(pause: Duration) -> SocketAddr {
    let ipv4 = Behaviour::Answers(Some([192, 0, 2, 7]));
    server(ipv4, Behaviour::Answers(None), pause).await
}

fn found() -> Answer {
    Answer::Found(["192.0.2.7".parse().unwrap()].into())
}

/// Asks these servers. A busy machine may stop them for longer than they are waited for: then they are asked again.
async fn assert_answer(servers: &[SocketAddr], name: &str, expected: Answer) {
    let mut answer = servers::ask(servers, name).await;
    for _ in 0..10 {
        if answer != expected {
            answer = servers::ask(servers, name).await;
        }
    }
    assert_eq!(answer, expected, "{name}");
}

#[tokio::test]
async fn the_first_server_that_answers_decides_and_not_the_fastest() {
    let slow = with_address(Duration::from_millis(300)).await;
    let no = Behaviour::SaysThereIsNone;
    let fast = server(no, no, AT_ONCE).await;
    assert_answer(&[slow, fast], "a.example.", found()).await;
    assert_answer(&[fast, slow], "a.example.", Answer::Nothing).await;
}

#[tokio::test]
async fn the_next_server_is_asked_where_one_fails_or_is_silent() {
    let good = with_address(AT_ONCE).await;
    for behaviour in [Behaviour::Fails, Behaviour::IsSilent] {
        let bad = server(behaviour, behaviour, AT_ONCE).await;
        assert_answer(&[bad, good], "a.example.", found()).await;
    }
}

#[tokio::test]
async fn a_truncated_answer_counts_where_the_server_refuses_over_tcp() {
    // Another program may have the TCP port of the same number.
    let (address, listener) = loop {
        let address = server(Behaviour::AnswersInPart, Behaviour::Answers(None), AT_ONCE).await;
        if let Ok(listener) = TcpListener::bind(address).await {
            break (address, listener);
        }
    };
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            if let Ok(mut message) = client::read_message(&mut stream).await {
                // A response with the code REFUSED.
                message[2..4].copy_from_slice(&[0x81, 0x85]);
                let _ = client::write_message(&mut stream, &message).await;
            }
        }
    });
    assert_answer(&[address], "a.example.", found()).await;
}

#[tokio::test]
async fn one_server_decides_for_both_families() {
    let ipv4 = Behaviour::Answers(Some([192, 0, 2, 7]));
    let half = server(ipv4, Behaviour::Fails, AT_ONCE).await;
    let of_another_host = Behaviour::Answers(Some([192, 0, 2, 8]));
    let public = server(of_another_host, of_another_host, AT_ONCE).await;
    assert_answer(&[half, public], "a.example.", found()).await;
}

#[tokio::test]
async fn addresses_of_one_family_do_not_wait_for_a_server_that_is_silent_about_the_other() {
    let ipv4 = Behaviour::Answers(Some([192, 0, 2, 7]));
    let half = server(ipv4, Behaviour::IsSilent, AT_ONCE).await;
    assert_answer(&[half], "a.example.", found()).await;
}

#[tokio::test]
async fn whether_there_is_a_name_is_open_while_a_server_is_silent_about_one_family() {
    let half = server(Behaviour::Answers(None), Behaviour::IsSilent, AT_ONCE).await;
    let open = Answer::Refused(format!("{half} does not answer for IPv6"));
    assert_answer(&[half], "a.example.", open).await;
}

#[tokio::test]
async fn the_hosts_files_are_read_as_they_are_now() {
    let root = tempfile::tempdir().unwrap();
    let at = |path: &str| root.path().join(path);
    fs::create_dir_all(at("etc")).unwrap();
    fs::create_dir_all(at("run/systemd")).unwrap();
    let resolver = Resolver::new(Paths::below(root.path()));
    // Nobody answers there: a name in the hosts file must not need a name server.
    fs::write(at("run/systemd/stub"), "nameserver 192.0.2.1\n").unwrap();
    symlink("../run/systemd/stub", at("etc/resolv.conf")).unwrap();
    assert_eq!(resolver.resolv_conf(), "nameserver 192.0.2.1\n");

    for address in ["192.0.2.2", "192.0.2.3"] {
        fs::write(at("etc/new"), format!("{address} host2\n")).unwrap();
        fs::rename(at("etc/new"), at("etc/hosts")).unwrap();
        let begin = Stopwatch::start();
        let found = resolver.look_up("host2").await.unwrap();
        assert_eq!(found, [address.parse().unwrap()].into());
        assert!(begin.elapsed() < Duration::from_secs(1));
    }
}

#[tokio::test]
async fn names_of_other_scripts_and_with_underscores_are_asked_for_as_dns_writes_them() {
    let good = with_address(AT_ONCE).await;
    for name in ["xn--mnchen-3ya.example.", "host_2.example."] {
        assert_answer(&[good], name, found()).await;
    }
}
