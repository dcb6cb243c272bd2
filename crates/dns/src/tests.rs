//! Tests of the DNS server over loopback sockets.

use std::collections::{BTreeMap, BTreeSet};

use hickory_proto::op::{Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use tokio::net::{TcpSocket, TcpStream, UdpSocket};
use tokio::time::timeout;
use weave_resolver::client::{MAX_MESSAGE_LEN, read_message, write_message};

use super::answer::MAX_QUERY_SIZE;
use super::server::MAX_CONNECTIONS_PER_CLIENT;
use super::*;

/// Generous, to tolerate a heavily loaded machine.
const TIMEOUT: Duration = Duration::from_secs(20);

fn query(name: &str) -> Vec<u8> {
    let mut query = Message::new(7, MessageType::Query, OpCode::Query);
    query.add_query(Query::query(Name::from_ascii(name).unwrap(), RecordType::A));
    query.to_vec().unwrap()
}

async fn over_udp(server: SocketAddr, query: &[u8]) -> Vec<u8> {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    socket.connect(server).await.unwrap();
    socket.send(query).await.unwrap();
    let mut buffer = vec![0; 4096];
    let length = timeout(TIMEOUT, socket.recv(&mut buffer)).await;
    buffer.truncate(length.unwrap().unwrap());
    buffer
}

async fn connect(from: [u8; 4], server: SocketAddr) -> TcpStream {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind((from, 0).into()).unwrap();
    socket.connect(server).await.unwrap()
}

/// Returns `None` if the server closes the connection.
async fn over_tcp(stream: &mut TcpStream, query: &[u8]) -> Option<Vec<u8>> {
    write_message(stream, query).await.ok()?;
    let response = timeout(TIMEOUT, read_message(stream, MAX_MESSAGE_LEN)).await;
    response.unwrap().ok()
}

struct Running {
    dns: Dns,
    address: SocketAddr,
    _server: Server,
    _dir: tempfile::TempDir,
}

async fn start() -> Running {
    let dir = tempfile::tempdir().unwrap();
    let config = DnsConfig::for_test(dir.path());
    let dns = Dns::start(&config, Store::at(dir.path()), |_, _| ());
    dns.refresh_interfaces();
    let server = Server::start("127.0.0.1:0".parse().unwrap(), &dns.shared).unwrap();
    Running {
        dns,
        address: server.address(),
        _server: server,
        _dir: dir,
    }
}

fn added(name: &str, addresses: &[[u8; 4]]) -> NameRequest {
    NameRequest {
        name: Some(name.parse().unwrap()),
        container: None,
        addresses: addresses.iter().map(|a| IpAddr::from(*a)).collect(),
    }
}

/// Returns the query count for each of `outcomes`.
fn counted(counters: &DnsCounters, outcomes: [&str; 2]) -> [u64; 2] {
    let total = BTreeMap::from(counters.total());
    outcomes.map(|outcome| total[outcome])
}

#[tokio::test]
async fn names_resolve_over_udp_and_tcp() {
    let running = start().await;
    running.dns.update_containers(LocalChanges::new());
    running.dns.add(added("foo", &[[192, 0, 2, 1]])).unwrap();
    let message = query("foo.weave.local.");
    let datagram = over_udp(running.address, &message).await;
    let mut stream = TcpStream::connect(running.address).await.unwrap();
    // Two queries over one connection.
    for _ in 0..2 {
        assert_eq!(over_tcp(&mut stream, &message).await.unwrap(), datagram);
    }
    let reply = Message::from_vec(&datagram).unwrap();
    assert_eq!(reply.answers[0].data.to_string(), "192.0.2.1");
    assert_eq!(
        running
            .dns
            .lookup(Lookup::Name(&"foo".parse().unwrap()), |_, _| true)
            .len(),
        1
    );
    running.dns.remove(added("foo", &[])).unwrap();
    let gone = over_udp(running.address, &message).await;
    let gone = Message::from_vec(&gone).unwrap();
    assert_eq!(gone.metadata.response_code, ResponseCode::NXDomain);
    let counters = running.dns.status().counters;
    assert_eq!(counted(&counters, ["found", "unknown"]), [3, 1]);
    assert_eq!(counters.answer_times.count, 4);
}

#[tokio::test]
async fn a_long_query_ends_its_connection() {
    let running = start().await;
    let mut stream = TcpStream::connect(running.address).await.unwrap();
    let mut message = query("foo.weave.local.");

    message.resize(MAX_QUERY_SIZE, 0);
    assert!(over_tcp(&mut stream, &message).await.is_some());
    message.push(0);
    assert!(over_tcp(&mut stream, &message).await.is_none());
}

#[tokio::test]
async fn the_connections_of_the_host_are_limited_whatever_their_addresses() {
    let running = start().await;
    let message = query("foo.weave.local.");

    let mut streams = Vec::new();
    for number in 1..=MAX_CONNECTIONS_PER_CLIENT + 1 {
        streams.push(connect([127, 0, 0, number as u8], running.address).await);
    }
    for (index, is_served) in [(0, true), (MAX_CONNECTIONS_PER_CLIENT, false)] {
        let response = over_tcp(&mut streams[index], &message).await;
        assert_eq!(response.is_some(), is_served);
    }
}

#[tokio::test]
async fn a_burst_of_queries_is_fully_answered() {
    const QUERIES: u8 = 200;
    let running = start().await;
    running.dns.update_containers(LocalChanges::new());
    running.dns.add(added("foo", &[[192, 0, 2, 1]])).unwrap();
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    socket.connect(running.address).await.unwrap();
    socket.writable().await.unwrap();
    let mut message = query("foo.weave.local.");
    // Send all queries before reading any response.
    for number in 0..QUERIES {
        message[1] = number;
        socket.try_send(&message).unwrap();
    }
    let mut answered = BTreeSet::new();
    let mut buffer = [0; 512];
    while answered.len() < usize::from(QUERIES) {
        let length = timeout(TIMEOUT, socket.recv(&mut buffer)).await;
        let reply = Message::from_vec(&buffer[..length.unwrap().unwrap()]).unwrap();
        assert_eq!(reply.answers.len(), 1);
        answered.insert(reply.metadata.id);
    }
    let counters = running.dns.status().counters;
    assert_eq!(counters.by_type["A"]["found"], u64::from(QUERIES));
}

#[tokio::test]
async fn external_names_are_forwarded_and_failures_reported() {
    let running = start().await;
    let upstream = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    running
        .dns
        .shared
        .upstreams
        .set(vec![upstream.local_addr().unwrap()]);
    tokio::spawn(async move {
        let mut buffer = [0; 512];
        while let Ok((length, from)) = upstream.recv_from(&mut buffer).await {
            buffer[2] |= 0x80;
            let _ = upstream.send_to(&buffer[..length], from).await;
        }
    });
    let message = query("example.org.");
    let mut expected = message.clone();
    expected[2] |= 0x80;
    assert_eq!(over_udp(running.address, &message).await, expected);
    running.dns.shared.upstreams.set(vec![]);
    let failure = over_udp(running.address, &message).await;
    let failure = Message::from_vec(&failure).unwrap();
    assert_eq!(failure.metadata.response_code, ResponseCode::ServFail);
    let counters = running.dns.status().counters;
    assert_eq!(counted(&counters, ["forwarded", "failed"]), [1, 1]);
    assert!(
        counters
            .last_failure
            .unwrap()
            .contains("no upstream DNS servers")
    );
}

#[tokio::test]
async fn queries_beyond_the_forwarding_limit_of_a_client_fail_immediately() {
    let running = start().await;
    let acquire = |address: [u8; 4]| running.dns.shared.forwarded.try_acquire(address.into());
    let _slots: Vec<_> = std::iter::from_fn(|| acquire([127, 0, 0, 1])).collect();
    assert!(acquire([172, 17, 0, 2]).is_some());

    let reply = over_udp(running.address, &query("example.org.")).await;
    let reply = Message::from_vec(&reply).unwrap();
    assert_eq!(reply.metadata.response_code, ResponseCode::ServFail);
    let counters = running.dns.status().counters;
    assert_eq!(counted(&counters, ["ignored", "failed"]), [0, 1]);
    assert!(counters.last_failure.unwrap().contains("too many"));
}

#[tokio::test]
async fn a_forwarding_loop_ends_in_servfail() {
    let running = start().await;
    running.dns.shared.upstreams.set(vec![running.address]);
    let reply = over_udp(running.address, &query("example.org.")).await;
    let reply = Message::from_vec(&reply).unwrap();
    assert_eq!(reply.metadata.response_code, ResponseCode::ServFail);
    let counters = running.dns.status().counters;
    let [forwarded, failed] = counted(&counters, ["forwarded", "failed"]);
    assert!(forwarded + failed < 50, "{counters:?}");
}
