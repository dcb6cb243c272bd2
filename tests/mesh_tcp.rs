//! Runs several peers in one process, connected over loopback TCP.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

#[path = "support/stopwatch.rs"]
mod stopwatch;

use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use bytes::Bytes;
use stopwatch::Stopwatch;
use tokio::time::timeout;
use weave_common::peer_address::PeerAddress;
use weave_common::store::Store;
use weave_common::types::{PeerId, Secret};
use weave_mesh::gossip::message::MAX_VALUE;
use weave_mesh::password::{PasswordKey, PasswordKeys};
use weave_mesh::{ConnectionState, Kind, Mesh, MeshConfig, MeshEvent, MeshEvents, MeshStatus};

const TIMEOUT: Duration = Duration::from_secs(60);

fn peer(address: SocketAddr) -> PeerAddress {
    address.to_string().parse().unwrap()
}

fn config(nickname: &str, target: Option<SocketAddr>) -> MeshConfig {
    let targets = target.map(peer).into_iter().collect();
    MeshConfig {
        nickname: nickname.to_owned(),
        bind: Some(Ipv4Addr::LOCALHOST.into()),
        port: 0,
        targets: vec![("settings".to_owned(), targets)],
        password: Some(PasswordKey([1; 32]).into()),
        ..MeshConfig::default()
    }
}

fn with_password(config: MeshConfig, password: Option<&str>) -> MeshConfig {
    let password = password.map(|text| PasswordKeys::derive(&Secret::new(text)).unwrap());
    MeshConfig { password, ..config }
}

fn start(config: MeshConfig) -> (Mesh, SocketAddr) {
    let mesh = Mesh::start(config, None);
    let address = mesh.status().listening.unwrap();
    (mesh, address)
}

async fn until(events: &mut MeshEvents, wanted: impl Fn(&MeshEvent) -> bool) {
    let search = async { while !wanted(&events.recv().await.expect("mesh stopped")) {} };
    timeout(TIMEOUT, search)
        .await
        .expect("timed out waiting for the event");
}

async fn until_status(mesh: &Mesh, wanted: impl Fn(&MeshStatus) -> bool) -> MeshStatus {
    let begin = Instant::now();
    loop {
        let status = mesh.status();
        if wanted(&status) {
            return status;
        }
        assert!(
            begin.elapsed() < TIMEOUT,
            "not within {TIMEOUT:?}: {status:#?}"
        );
        // Status changes produce no event, so poll.
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

fn reached(peer: PeerId) -> impl Fn(&MeshEvent) -> bool {
    move |event| matches!(event, MeshEvent::Reachable { peer: p, .. } if *p == peer)
}

fn lost(peer: PeerId) -> impl Fn(&MeshEvent) -> bool {
    move |event| matches!(event, MeshEvent::Unreachable { peer: p } if *p == peer)
}

fn has_record(
    owner: PeerId,
    id: &'static str,
    value: Option<&'static str>,
) -> impl Fn(&MeshEvent) -> bool {
    let (wanted, value) = (owner, value.map(str::as_bytes));
    move |event| matches!(event, MeshEvent::Records { owner, kind: Kind::NAME, records, .. } if *owner == wanted && records.get(id) == value)
}

/// Replaces the names of a peer with one record, or with none.
fn publish(mesh: &Mesh, id: &'static str, value: Option<&'static str>) {
    mesh.set_records(Kind::NAME, &value.iter().map(|value| (id, value)).collect());
}

#[tokio::test]
async fn peers_with_one_target_discover_each_other_and_share_records() {
    let (seed, address) = start(config("seed", None));
    let mut meshes = vec![seed];
    for number in 1..6 {
        meshes.push(start(config(&format!("peer{number}"), Some(address))).0);
    }
    publish(&meshes[5], "five", Some("5"));
    for mesh in &meshes[..5] {
        let mut events = mesh.subscribe();
        until(&mut events, has_record(meshes[5].id(), "five", Some("5"))).await;
    }
    for mesh in &meshes {
        let direct = |status: &MeshStatus| {
            let others = status.peers.iter().filter(|peer| peer.id != status.id);
            others.filter(|peer| peer.via == Some(peer.id)).count() == 5
        };
        until_status(mesh, direct).await;
    }
    let mut events = meshes[0].subscribe();
    publish(&meshes[5], "five", None);
    until(&mut events, has_record(meshes[5].id(), "five", None)).await;
}

#[tokio::test]
async fn records_published_before_connecting_are_replicated() {
    let (one, address) = start(config("one", None));
    publish(&one, "early", Some("bird"));
    let (two, _) = start(config("two", Some(address)));
    let mut events = two.subscribe();
    until(&mut events, has_record(one.id(), "early", Some("bird"))).await;
}

#[tokio::test]
async fn records_beyond_the_limits_are_an_outage() {
    let (mesh, _) = start(config("one", None));

    for (count, size, expected) in [(1, MAX_VALUE + 1, 1), (1, 1, 0), (3, MAX_VALUE, 1)] {
        let (ids, value) = ([b"a", b"b", b"c"], vec![0; size]);
        let records = ids[..count].iter().map(|id| (&id[..], &value[..]));
        mesh.set_records(Kind::NAME, &records.collect());

        let warnings = mesh.status().warnings;
        let outages = warnings.iter().filter(|warning| warning.is_outage);
        assert_eq!(outages.count(), expected, "{count} of {size} bytes");
    }
}

#[tokio::test]
async fn a_late_subscriber_gets_the_state_first() {
    let (one, address) = start(config("one", None));
    let (two, _) = start(config("two", Some(address)));
    publish(&one, "a", Some("1"));
    until(&mut two.subscribe(), has_record(one.id(), "a", Some("1"))).await;
    let mut late = two.subscribe();
    until(&mut late, has_record(one.id(), "a", Some("1"))).await;
    until(&mut late, reached(one.id())).await;
}

#[tokio::test]
async fn messages_reach_the_peer_they_are_for() {
    let (one, address) = start(config("one", None));
    let (two, _) = start(config("two", Some(address)));
    let (mut at_one, mut at_two) = (one.subscribe(), two.subscribe());
    until(&mut at_two, reached(one.id())).await;
    two.send(one.id(), Kind::TUNNEL, Bytes::from("hello"))
        .unwrap();
    let wanted = MeshEvent::Message {
        from: two.id(),
        kind: Kind::TUNNEL,
        payload: Bytes::from("hello"),
    };
    until(&mut at_one, |event| *event == wanted).await;
}

#[tokio::test]
async fn peers_with_the_same_password_connect() {
    let (one, address) = start(with_password(config("one", None), Some("secret")));
    let (two, _) = start(with_password(config("two", Some(address)), Some("secret")));
    until(&mut two.subscribe(), reached(one.id())).await;
    assert!(two.status().password);
}

#[tokio::test]
async fn hosts_without_a_password_pair_once_and_keep_their_key() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path()).unwrap();
    let (one, address) = start(with_password(config("one", None), None));
    let two = Mesh::start(
        with_password(config("two", Some(address)), None),
        Some(store.clone()),
    );

    let status = until_status(&one, |status| !status.waiting.is_empty()).await;
    assert_eq!((status.waiting[0].id, status.peers.len()), (two.id(), 1));
    assert_ne!(one.password().unwrap(), two.password().unwrap());

    one.set_targets("command", vec![two.id().to_string().parse().unwrap()]);
    until(&mut two.subscribe(), reached(one.id())).await;
    let key = one.password().unwrap();
    two.stop().await;
    one.stop().await;

    let two = Mesh::start(with_password(config("two", None), None), Some(store));
    assert_eq!(two.password().unwrap(), key);
}

#[tokio::test]
async fn wrong_passwords_are_refused_with_a_reason_on_both_sides() {
    let (differ, yours) = ("passwords differ", "the remote host requires a password");
    let cases = [
        (Some("secret"), Some("wrong"), differ, differ),
        (Some("secret"), None, differ, yours),
        (None, Some("secret"), yours, differ),
    ];
    for (dialled, dialling, reason_there, reason_here) in cases {
        let (there, address) = start(with_password(config("there", None), dialled));
        let (here, _) = start(with_password(config("here", Some(address)), dialling));
        for (mesh, reason) in [(&here, reason_here), (&there, reason_there)] {
            let refused = |status: &MeshStatus| {
                let mut connections = status.connections.iter();
                let in_connections = connections
                    .any(|c| c.state == ConnectionState::Refused && c.reason.contains(reason));
                in_connections || status.warnings.iter().any(|w| w.message.contains(reason))
            };
            let status = until_status(mesh, refused).await;
            assert_eq!(status.peers.len(), 1, "{status:#?}");
        }
    }
}

#[tokio::test]
async fn a_stopped_peer_is_gone_within_a_second() {
    let (one, address) = start(config("one", None));
    let (two, _) = start(config("two", Some(address)));
    let mut times = Vec::new();
    // A busy machine can stall the test for seconds, so only one of several attempts must be fast.
    while times.iter().all(|time| *time >= Duration::from_secs(1)) {
        assert!(times.len() < 10, "{times:?}");
        let (three, _) = start(config("three", Some(address)));
        let (mut at_one, mut at_two) = (one.subscribe(), two.subscribe());
        until(&mut at_one, reached(three.id())).await;
        until(&mut at_two, reached(three.id())).await;
        let begin = Stopwatch::start();
        three.stop().await;
        until(&mut at_one, lost(three.id())).await;
        until(&mut at_two, lost(three.id())).await;
        times.push(begin.elapsed());
    }
}

#[tokio::test]
async fn a_restarted_peer_keeps_its_identity_and_reconnects() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path()).unwrap();
    let (one, address) = start(config("one", None));
    let mut at_one = one.subscribe();
    let two = Mesh::start(config("two", Some(address)), Some(store.clone()));
    let id = two.id();
    publish(&two, "old", Some("x"));
    until(&mut at_one, has_record(id, "old", Some("x"))).await;
    two.stop().await;
    until(&mut at_one, lost(id)).await;

    // No target is configured: the peer reconnects from its persisted list of known peers.
    let two = Mesh::start(config("two", None), Some(store));
    assert_eq!(two.id(), id);
    publish(&two, "new", Some("y"));
    until(&mut at_one, has_record(id, "new", Some("y"))).await;
    let mut state = one.subscribe();
    until(&mut state, has_record(id, "new", Some("y"))).await;
}

#[tokio::test]
async fn a_cloned_host_has_a_new_identity_after_a_restart() {
    let (dir, copy) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let stores = [&dir, &copy].map(|dir| Store::open(dir.path()).unwrap());
    let (one, address) = start(config("one", None));
    let two = Mesh::start(config("two", Some(address)), Some(stores[0].clone()));
    let former = two.id();
    until(&mut one.subscribe(), reached(former)).await;

    let document = "identity.json";
    std::fs::copy(dir.path().join(document), copy.path().join(document)).unwrap();
    let clone = Mesh::start(config("clone", Some(address)), Some(stores[1].clone()));
    let replaced = async {
        tokio::select! {
            () = two.replaced() => (two, &stores[0], clone),
            () = clone.replaced() => (clone, &stores[1], two),
        }
    };
    let (mesh, store, other) = timeout(TIMEOUT, replaced)
        .await
        .expect("neither host regenerated its identity");
    assert_eq!(mesh.id(), former);
    mesh.stop().await;
    let renamed = Mesh::start(config("renamed", Some(address)), Some(store.clone()));
    assert_ne!(renamed.id(), former);
    let warnings = renamed.status().warnings;
    assert!(!warnings.iter().any(|w| w.message.contains("identity")));
    publish(&renamed, "mine", Some("renamed"));
    publish(&other, "mine", Some("other"));
    let mut at_one = one.subscribe();
    until(
        &mut at_one,
        has_record(renamed.id(), "mine", Some("renamed")),
    )
    .await;
    until(
        &mut one.subscribe(),
        has_record(former, "mine", Some("other")),
    )
    .await;
}

#[tokio::test]
async fn a_peer_that_targets_itself_has_no_session() {
    let (one, address) = start(config("one", None));
    one.set_targets("command", vec![peer(address)]);
    let itself = |status: &MeshStatus| {
        let target = status.targets.iter().find(|t| t.source == "command");
        target.is_some_and(|target| target.addresses == [address])
    };
    until_status(&one, itself).await;
    let quiet = |status: &MeshStatus| {
        status
            .connections
            .iter()
            .all(|c| c.state != ConnectionState::Established)
    };
    assert!(quiet(&until_status(&one, quiet).await));
}

#[tokio::test]
async fn a_peer_whose_port_is_in_use_still_dials() {
    let (one, address) = start(config("one", None));
    let taken = MeshConfig {
        port: address.port(),
        ..config("two", Some(address))
    };
    let two = Mesh::start(taken, None);
    until(&mut two.subscribe(), reached(one.id())).await;
    let status = two.status();
    assert!(status.listening.unwrap_err().contains("in use"));
    one.stop().await;
    until_status(&two, |status| status.listening.is_ok()).await;
}

#[tokio::test]
async fn binding_is_retried_until_the_port_is_free() {
    let blocker = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = blocker.local_addr().unwrap().port();
    let mesh = Mesh::start(
        MeshConfig {
            port,
            ..config("one", None)
        },
        None,
    );
    assert!(mesh.status().listening.is_err());
    drop(blocker);
    until_status(&mesh, |status| status.listening.is_ok()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_flood_is_bounded_and_does_not_block_peers() {
    let (one, address) = start(config("one", None));
    let flood = tokio::task::spawn_blocking(move || {
        (0..500)
            .filter_map(|_| TcpStream::connect(address).ok())
            .collect::<Vec<_>>()
    });
    let flood = flood.await.unwrap();
    // Admitted connections stay open, and all others are closed immediately.
    let closed = |stream: &mut TcpStream| {
        stream
            .set_read_timeout(Some(Duration::from_millis(5)))
            .unwrap();
        !matches!(stream.read(&mut [0]), Err(error) if error.kind() == std::io::ErrorKind::WouldBlock)
    };
    let checked = tokio::task::spawn_blocking(move || {
        let mut flood = flood;
        let begin = Instant::now();
        loop {
            let closed = flood.iter_mut().map(&closed).filter(|closed| *closed);
            let closed = closed.count();
            if closed > 400 {
                break flood;
            }
            assert!(begin.elapsed() < Duration::from_secs(60), "{closed} closed");
        }
    });
    let flood = checked.await.unwrap();
    let elsewhere = MeshConfig {
        bind: Some(IpAddr::V4(Ipv4Addr::new(127, 0, 0, 2))),
        ..config("two", None)
    };
    let (two, address_of_two) = start(elsewhere);
    one.set_targets("command", vec![peer(address_of_two)]);
    until(&mut one.subscribe(), reached(two.id())).await;
    drop(flood);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_of_other_protocols_are_disconnected() {
    let (_one, address) = start(config("one", None));
    let response = tokio::task::spawn_blocking(move || {
        let mut stream = TcpStream::connect(address).unwrap();
        stream.write_all(b"GET / HTTP/1.1\r\n\r\n").unwrap();
        let mut response = Vec::new();
        stream.read_to_end(&mut response).map(|_| response)
    });
    assert_eq!(response.await.unwrap().unwrap_or_default(), b"");
}
