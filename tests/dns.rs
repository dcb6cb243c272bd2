//! End-to-end tests of weaveDNS with real meshes on loopback sockets.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

#[path = "support/dns_peer.rs"]
mod dns_peer;

use std::time::{Duration, Instant};

use dns_peer::{Peer, TIMEOUT, answers, client_socket, query, request};

async fn wait_for(what: &str, mut holds: impl FnMut() -> bool) {
    let begin = Instant::now();
    while !holds() {
        assert!(begin.elapsed() < TIMEOUT, "timed out waiting for {what}");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn names_replicate_and_outlast_the_session_with_their_peer() {
    let one = Peer::start(None).await;
    let two = Peer::start(Some(one.mesh_address().await)).await;
    one.dns.add(request("foo", [192, 0, 2, 1])).unwrap();
    let (socket, message) = (client_socket(two.server), query("foo"));
    wait_for("the name", || answers(&socket, &message) == Some(1)).await;
    one.mesh.stop().await;
    wait_for("the end of the session", || {
        two.dns.status().unreachable == 1
    })
    .await;
    assert_eq!(answers(&socket, &message), Some(1));
    two.mesh.stop().await;
}
