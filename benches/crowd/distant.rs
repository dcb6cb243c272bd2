//! Lightweight simulated hosts that are not neighbours of the host under test.
//!
//! To that host they look like ordinary peers. They never request other peers' records, so a
//! thousand of them fit on one machine.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use parking_lot::Mutex;
use rustls_pki_types::UnixTime;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use weave_common::types::PeerId;
use weave_mesh::gossip::message::{Message, Position, Routed};
use weave_mesh::gossip::records::{LinkInfo, PeerInfo};
use weave_mesh::gossip::replica::Replica;
use weave_mesh::password::Passwords;
use weave_mesh::relay_auth::RelayAuth;
use weave_mesh::session::credentials::Credentials;
use weave_mesh::session::framing;
use weave_mesh::session::handshake::{Established, Handshake, Role};
use weave_mesh::session::identity::Identity;
use weave_mesh::{Kind, Mesh};

use crate::transports::Transports;
use crate::{Host, PORT};

/// Number of preceding and of following hosts to which each host advertises a link. Link records
/// then make up a tenth of all records.
const LINKS: usize = 5;

/// The epoch of all records.
const EPOCH: u64 = 1 << 32;

/// The transports of all distant hosts. Messages for them are delivered directly instead of being
/// routed.
type TransportsByPeer = Arc<Mutex<BTreeMap<PeerId, Transports>>>;

/// Starts the hosts, each with a session to one of the `hubs`.
pub(crate) async fn start(hosts: Vec<Host>, hubs: &[(IpAddr, Mesh)]) {
    let identities: Vec<_> = hosts.iter().map(|_| Identity::generate()).collect();
    let addresses = hosts.iter().map(|host| host.address);
    let peers: Vec<_> = identities
        .iter()
        .zip(addresses)
        .map(|(identity, address)| (identity.id(), address, identity.instance()))
        .collect();
    let all = TransportsByPeer::default();
    for (number, (host, identity)) in hosts.into_iter().zip(identities).enumerate() {
        let (hub_address, hub) = &hubs[number % hubs.len()];
        let mut links = peers[number.saturating_sub(LINKS)..number].to_vec();
        links.extend(peers[number + 1..].iter().take(LINKS));
        // The hub is a neighbour of the host under test, which need not check its instance.
        links.push((hub.id(), *hub_address, 0));
        let first = all_records(&host, &identity, &links);

        let (outbox, queue) = mpsc::unbounded_channel();
        let send = sender(&identity, outbox);
        let credentials =
            Credentials::new(identity, Passwords::new(crate::KEY), &host.nickname, PORT);
        let keys = credentials.tunnel_keys();
        let id = keys.peer;
        let transports = Transports::start(keys, host.address, host.mesh_size, send);
        all.lock().insert(id, transports);
        let session = connect(*hub_address, credentials).await;
        tokio::spawn(run_session(session, first, queue, Arc::clone(&all)));
    }
}

/// Builds a delta that contains all of a host's records.
fn all_records(host: &Host, identity: &Identity, links: &[(PeerId, IpAddr, u64)]) -> Message {
    let info = PeerInfo {
        nickname: host.nickname.clone(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        addresses: vec![SocketAddr::new(host.address, PORT)],
        instance: identity.instance(),
        proof: None,
        preferred: vec![host.address],
    };
    let mut records = vec![(PeerInfo::key(), info.encode())];
    for (peer, address, instance) in links {
        let link = LinkInfo {
            address: SocketAddr::new(*address, PORT),
            dialled: true,
            instance: *instance,
        };
        records.push((LinkInfo::key(*peer), link.encode()));
    }
    let mut replica = Replica::new(identity.id(), EPOCH, Some(Arc::clone(identity.signer())));
    for (key, value) in &records {
        replica.publish(key, Some(value), Instant::now());
    }
    for (kind, records) in &host.records {
        replica.set_records(*kind, records, Instant::now());
    }
    let delta = replica.delta(identity.id(), Position::default());
    Message::Delta(delta.expect("some records"))
}

/// Returns a function that signs and queues a tunnel handshake message.
fn sender(
    identity: &Identity,
    outbox: mpsc::UnboundedSender<Message>,
) -> impl Fn(PeerId, Bytes) + use<> {
    let relayed = Mutex::new(RelayAuth::new(Some(Arc::clone(identity.signer())), EPOCH));
    let from = identity.id();
    move |to, payload| {
        let mut routed = Routed {
            from,
            to,
            ttl: 8,
            kind: Kind::TUNNEL,
            payload,
            sequence: 0,
            signature: None,
        };
        relayed.lock().sign(&mut routed);
        outbox.send(Message::Routed(routed)).expect("a session");
    }
}

async fn connect(hub: IpAddr, credentials: Credentials) -> (TcpStream, Established) {
    let mut stream = TcpStream::connect((hub, PORT)).await.expect("a hub");
    stream.set_nodelay(true).expect("a TCP socket");
    let mut handshake = Handshake::new(Role::Initiator, Arc::new(credentials), UnixTime::now());
    loop {
        let bytes = handshake.poll_transmit().unwrap_or_default();
        stream.write_all(&bytes).await.expect("a hub that reads");
        if handshake.is_done() {
            return (stream, handshake.into_established().expect("a session"));
        }
        let mut bytes = Vec::with_capacity(2048);
        let length = stream.read_buf(&mut bytes).await.expect("an answer");
        assert!(
            length > 0,
            "the hub closed the connection during the handshake"
        );
        handshake.handle_bytes(&bytes).expect("a hub's handshake");
    }
}

/// Runs a session: sends `first` and then the queued messages, responds to pings, and delivers
/// tunnel messages.
async fn run_session(
    (mut stream, session): (TcpStream, Established),
    first: Message,
    mut queue: mpsc::UnboundedReceiver<Message>,
    all: TransportsByPeer,
) {
    let (mut sealer, mut opener) = framing::split(session.transport, &session.trailing);
    let mut unsent = vec![first];
    loop {
        while let Some(bytes) = opener.next_message().expect("a frame") {
            match Message::decode(&bytes).expect("a message") {
                Some(Message::Ping(number)) => unsent.push(Message::Pong(number)),
                Some(Message::Routed(routed)) if routed.kind == Kind::TUNNEL => {
                    if let Some(transports) = all.lock().get(&routed.to) {
                        transports.handle_message(routed.from, routed.payload);
                    }
                }
                _ => {}
            }
        }
        for message in unsent.drain(..) {
            let mut wire = Vec::new();
            sealer.push(&message.encode()).expect("a short message");
            sealer.seal(&mut wire).expect("keys");
            stream.write_all(&wire).await.expect("a hub that reads");
        }
        tokio::select! {
            message = queue.recv() => unsent.extend(message),
            length = stream.read_buf(opener.buffer()) => {
                assert!(length.is_ok_and(|length| length > 0), "the hub closed the session");
            }
        }
    }
}
