//! Tests of the rules and sockets, in a namespace with a stand-in for Docker's embedded DNS server.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::process::Command;
use std::thread;

use hickory_proto::op::{Message, MessageType, OpCode, Query};
use hickory_proto::rr::{Name, RData, Record, RecordType};
use weave_common::store::Store;
use weave_common::types::SegmentId;
use weave_linux::testing::{eventually, nft, reload_ruleset, sh};
use weave_mesh::MeshEvent;

use super::*;
use crate::{
    Binding, ContainerPolicy, DnsConfig, LocalContainer, OtherNames, Sandbox, SandboxNetwork,
    Sandboxes,
};

/// A host on which no container has outbound policy.
#[derive(Debug)]
struct Unrestricted;

impl OutboundPolicy for Unrestricted {
    fn container(&self, _: &Path) -> Option<Box<dyn ContainerPolicy>> {
        None
    }
}

/// Generous, to tolerate a heavily loaded machine.
const TIMEOUT: Duration = Duration::from_secs(60);

const SERVER: &str = "127.0.0.11:53";

/// The address that weaveDNS has for `db`, and the one that Docker has for every name.
const OURS: &str = "10.1.0.2";
const DOCKERS: &str = "172.19.0.2";

struct Fixture {
    dns: Dns,
    interceptor: Interceptor,
    path: PathBuf,
    dir: tempfile::TempDir,
}

impl Fixture {
    /// Runs `test` in a new namespace whose queries are intercepted.
    fn run(test: impl FnOnce(&Self) + Send) {
        Self::run_idle(|fixture| {
            fixture.intercept(OtherNames::Within(Vec::new()));
            eventually(|| over_udp(&client(), "db") == OURS);
            test(fixture);
        });
    }

    /// Runs `test` in a new namespace whose queries are not intercepted yet.
    fn run_idle(test: impl FnOnce(&Self) + Send) {
        let namespace = NetNs::anonymous().unwrap();
        let dir = tempfile::tempdir().unwrap();
        let config = DnsConfig::for_test(dir.path());
        let dns = Dns::start(&config, Store::at(dir.path()), |_, _| ());

        let db = LocalContainer {
            name: "db".to_owned(),
            bindings: vec![Binding {
                segment: Some(SegmentId::of_name("web")),
                addresses: vec![OURS.parse().unwrap()],
                names: vec!["db.weave.local".parse().unwrap()],
            }],
            ..LocalContainer::default()
        };
        dns.update_containers([("d1".to_owned(), Some(db))].into());

        // The interceptor outlives the test, so its path must never lead to another namespace.
        namespace.keep(dir.path(), "sandbox").unwrap();
        let path = dir.path().join("netns/sandbox");
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let (mounts, _joined) = runtime.block_on(async { Mounts::for_test(&path) });

        let fixture = Self {
            interceptor: Interceptor::start(&dns, mounts, Box::new(Unrestricted)).unwrap(),
            dns,
            path,
            dir,
        };
        let inside = || {
            start_docker();
            test(&fixture);
        };
        namespace.run(inside).unwrap();
    }

    fn intercept(&self, other_names: OtherNames) {
        let network = SandboxNetwork {
            endpoint: "e1".parse().unwrap(),
            segment: SegmentId::of_name("web"),
            name: Some("web".to_owned()),
            links: BTreeMap::new(),
        };
        let sandbox = Sandbox {
            container: Some("d1".to_owned()),
            is_inspected: true,
            networks: vec![network],
            other_names,
            ..Sandbox::default()
        };
        let sandboxes = [(self.path.clone(), sandbox)].into();
        self.interceptor.set_sandboxes(&sandboxes);
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        self.interceptor.set_sandboxes(&Sandboxes::new());
        NetNs::forget(self.dir.path(), "sandbox").unwrap();
    }
}

/// Starts a server on another port, and translates port 53 to it as Docker does.
fn start_docker() {
    let status = Command::new("ip")
        .args(["link", "set", "lo", "up"])
        .status();
    assert!(status.unwrap().success());
    nft(&["add table ip docker
           add chain ip docker out { type nat hook output priority -100; }
           add rule ip docker out udp dport 53 dnat to 127.0.0.11:4000
           add rule ip docker out tcp dport 53 dnat to 127.0.0.11:4000"]);

    let udp = UdpSocket::bind("127.0.0.11:4000").unwrap();
    thread::spawn(move || {
        let mut buffer = [0; 512];
        while let Ok((length, client)) = udp.recv_from(&mut buffer) {
            let _ = udp.send_to(&docker_response(&buffer[..length]), client);
        }
    });

    let tcp = TcpListener::bind("127.0.0.11:4000").unwrap();
    thread::spawn(move || {
        for mut stream in tcp.incoming().flatten() {
            if let Ok(query) = read_framed(&mut stream) {
                let _ = write_framed(&mut stream, &docker_response(&query));
            }
        }
    });
}

fn docker_response(query: &[u8]) -> Vec<u8> {
    let query = Message::from_vec(query).unwrap();
    let name = query.queries[0].name.clone();
    let data = RData::A(DOCKERS.parse().unwrap());

    let mut response = Message::new(query.metadata.id, MessageType::Response, OpCode::Query);
    response.add_query(query.queries[0].clone());
    response.add_answer(Record::from_rdata(name, 600, data));
    response.to_vec().unwrap()
}

fn read_framed(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut length = [0; 2];
    stream.read_exact(&mut length)?;
    let mut message = vec![0; u16::from_be_bytes(length).into()];
    stream.read_exact(&mut message)?;
    Ok(message)
}

fn write_framed(stream: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    stream.write_all(&[&(message.len() as u16).to_be_bytes(), message].concat())
}

fn query(name: &str) -> Vec<u8> {
    let mut query = Message::new(rand::random(), MessageType::Query, OpCode::Query);
    query.add_query(Query::query(Name::from_ascii(name).unwrap(), RecordType::A));
    query.to_vec().unwrap()
}

fn address_in(response: &[u8]) -> String {
    let response = Message::from_vec(response).unwrap();
    response.answers[0].data.to_string()
}

/// Returns a client with a fixed source port, like that of nginx.
fn client() -> UdpSocket {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.connect(SERVER).unwrap();
    let patience = Duration::from_millis(500);
    socket.set_read_timeout(Some(patience)).unwrap();
    socket
}

/// Returns the address of `name`, or nothing if there is no timely response.
fn over_udp(socket: &UdpSocket, name: &str) -> String {
    let query = query(name);
    socket.send(&query).unwrap();

    let mut buffer = [0; 512];
    while let Ok(length) = socket.recv(&mut buffer) {
        if buffer[..2] == query[..2] {
            return address_in(&buffer[..length]);
        }
    }
    String::new()
}

fn over_tcp(name: &str) -> String {
    let mut stream = TcpStream::connect(SERVER).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let response = write_framed(&mut stream, &query(name)).and_then(|()| read_framed(&mut stream));
    response.map_or_else(|_| String::new(), |response| address_in(&response))
}

#[test]
#[ignore = "needs root"]
fn known_names_are_answered_and_the_others_reach_docker() {
    Fixture::run(|fixture| {
        // The container's own server can still use the port.
        let _own_server = UdpSocket::bind("0.0.0.0:53").unwrap();

        let socket = client();
        for (name, expected) in [("db.web", OURS), ("other", DOCKERS)] {
            eventually(|| over_udp(&socket, name) == expected);
            eventually(|| over_tcp(name) == expected);
        }
        assert_eq!(fixture.dns.status().intercepted, 1);

        fixture.intercept(OtherNames::Unknown);
        eventually(|| over_udp(&socket, "db") == DOCKERS);
        eventually(|| over_tcp("db") == DOCKERS);
    });
}

#[test]
#[ignore = "needs root"]
fn only_the_fallback_lets_docker_answer_as_soon_as_the_sockets_are_gone() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _guard = runtime.enter();
    let namespace = NetNs::anonymous().unwrap();
    namespace.run(start_docker).unwrap();
    drop(Redirect::install(namespace.clone(), true).unwrap());

    namespace
        .run(|| {
            // A killed daemon does not release its lease.
            nft(&["add element ip weave-dns lease { 127.0.0.11 timeout 1h }
                   flush set ip weave-dns fallback"]);
            assert_ne!(over_udp(&client(), "db"), DOCKERS);

            nft(&["add element ip weave-dns fallback { 127.0.0.11 timeout 1h }"]);
            eventually(|| over_udp(&client(), "db") == DOCKERS);
            eventually(|| over_tcp("db") == DOCKERS);
        })
        .unwrap();
}

#[test]
#[ignore = "needs root"]
fn the_sockets_are_bound_to_loopback_and_have_a_short_backlog() {
    Fixture::run(|_| {
        let sockets = Command::new("ss").arg("-Hlntu").output().unwrap().stdout;
        let sockets = String::from_utf8(sockets).unwrap();
        assert_eq!(sockets.matches("127.0.0.11%lo:").count(), 2, "{sockets}");

        // The column before a listener's address is its backlog.
        let words: Vec<_> = sockets.split_whitespace().collect();
        assert!(words.join(" ").contains(" 64 127.0.0.11%lo:"), "{sockets}");
    });
}

#[test]
#[ignore = "needs root"]
fn only_a_packet_that_meets_the_rule_renews_the_lease() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _guard = runtime.enter();
    let namespace = NetNs::anonymous().unwrap();
    let run = |script| namespace.run(|| sh(script)).unwrap();

    run("ip link set lo up");
    let redirect = Redirect::install(namespace.clone(), false).unwrap();
    assert!(redirect.renew(false));

    run("ip link set lo down; ip address flush dev lo");
    assert!(!redirect.renew(false));
}

#[test]
#[ignore = "needs root"]
fn docker_answers_once_the_sandbox_has_left() {
    Fixture::run(|fixture| {
        let socket = client();
        eventually(|| over_udp(&socket, "db") == OURS);

        fixture.interceptor.set_sandboxes(&Sandboxes::new());
        eventually(|| over_udp(&socket, "db") == DOCKERS);
        eventually(|| over_tcp("db") == DOCKERS);
        eventually(|| !nft(&["list tables"]).contains("weave-dns"));
        assert_eq!(fixture.dns.status().intercepted, 0);
    });
}

#[test]
#[ignore = "needs root"]
fn queries_wait_until_a_restarted_daemon_has_restored_the_names() {
    let started = Instant::now();
    Fixture::run_idle(|fixture| {
        nft(&["add table ip weave-dns"]);
        fixture.intercept(OtherNames::Within(Vec::new()));
        eventually(|| fixture.dns.status().intercepted == 1);

        let socket = client();
        let early = over_udp(&socket, "other");
        assert!(early.is_empty() || started.elapsed() >= RESTORE_TIMEOUT);

        let loaded = |zone: &mut Zone| {
            zone.table.handle_mesh_event(MeshEvent::Current);
        };
        fixture.dns.change(loaded);
        eventually(|| over_udp(&socket, "other") == DOCKERS);
    });
}

#[test]
#[ignore = "needs root"]
fn the_lease_ends_with_the_redirect() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _guard = runtime.enter();
    let namespace = NetNs::anonymous().unwrap();
    namespace.run(|| sh("ip link set lo up")).unwrap();

    drop(Redirect::install(namespace.clone(), false).unwrap());
    let lease = namespace.run(|| nft(&["list set ip weave-dns lease"]));
    assert!(!lease.unwrap().contains("127.0.0.11"));
}

#[test]
#[ignore = "needs root"]
fn docker_answers_while_the_daemon_hangs() {
    Fixture::run(|fixture| {
        let socket = client();
        fixture.dns.shared.write(|_| {
            eventually(|| over_udp(&socket, "db") == DOCKERS);
            assert_eq!(over_tcp("db"), DOCKERS);
        });
        eventually(|| over_udp(&socket, "db") == OURS);
    });
}

#[test]
#[ignore = "needs root"]
fn rules_survive_the_firewall_tools_of_the_container() {
    Fixture::run(|_| {
        let socket = client();
        reload_ruleset();
        eventually(|| over_udp(&socket, "db") == OURS);

        nft(&["flush table ip weave-dns"]);
        eventually(|| over_udp(&socket, "db") == OURS);
    });
}

#[test]
#[ignore = "needs root"]
fn a_later_chain_at_the_standard_priority_does_not_stop_renewals() {
    Fixture::run(|_| {
        nft(&["add table ip own
               add chain ip own raw { type filter hook output priority raw; }
               add rule ip own raw ip protocol 253 drop
               flush set ip weave-dns lease"]);
        eventually(|| over_udp(&client(), "db") == OURS);
    });
}

#[test]
#[ignore = "needs root"]
fn queries_reach_docker_whatever_the_container_does_to_marks() {
    Fixture::run(|_| {
        nft(&["add table ip own
               add chain ip own out { type filter hook postrouting priority 0; }
               add rule ip own out meta mark set 7"]);
        eventually(|| over_udp(&client(), "other") == DOCKERS);
        eventually(|| over_tcp("other") == DOCKERS);
    });
}

#[test]
#[ignore = "needs root"]
fn a_firewall_that_drops_our_packets_ends_the_interception() {
    Fixture::run(|fixture| {
        nft(&["add table ip own
               add chain ip own out { type filter hook output priority 0; }
               add rule ip own out udp checksum 0 drop"]);
        let outcomes = fixture.interceptor.outcomes();
        eventually(|| {
            over_udp(&client(), "other") == DOCKERS
                && matches!(outcomes.borrow().get(&fixture.path), Some(Err(_)))
        });
    });
}
