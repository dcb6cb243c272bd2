//! Pins the mesh's wire formats, and checks the rules for extending them
//! (`docs/development/protocol.md`).

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use hkdf::Hkdf;
use rustls_pki_types::UnixTime;
use sha2::Sha256;
use snow::{HandshakeState, TransportState};
use spake2::{Ed25519Group, Spake2};
use tokio::time::timeout;
use weave_common::golden::{LATER_FIELDS, assert_bytes, assert_format};
use weave_common::types::{PeerId, Secret};

use super::gossip::message::{Delta, Digest, Goodbye, Message, Position, Routed, Unreachable};
use super::gossip::records::{LinkInfo, PeerInfo};
use super::gossip::replica::Replica;
use super::password::pairing::{Invitations, Offer, PairingInfo};
use super::password::roster::RotationInfo;
use super::password::{Keyring, PasswordKey, Passwords, RemovedHost};
use super::session::credentials::Credentials;
use super::session::framing;
use super::session::handshake::{Handshake, Role};
use super::session::identity::Identity;
use super::signature::{Signer, x25519_key};
use super::{Key, Kind, Mesh, MeshConfig, MeshEvent, MeshEvents, codec, lapsed};
use crate::{Presence, Records, Refusal, WaitingHost};

const SEED: [u8; 32] = [7; 32];
const ONE: PeerId = PeerId::from_bytes([1; 16]);
const TWO: PeerId = PeerId::from_bytes([2; 16]);
const NOISE: &str = "Noise_XX_25519_ChaChaPoly_SHA256";

/// The private key of [`Initiator`].
const STATIC_KEY: [u8; 32] = [9; 32];

/// A kind that no version defines.
const UNKNOWN: Kind = Kind(250);

fn address(text: &str) -> SocketAddr {
    text.parse().unwrap()
}

/// Returns the ID of the peer whose seed is [`SEED`].
fn signer_id() -> PeerId {
    let secret = x25519_dalek::StaticSecret::from(*x25519_key(&SEED));
    PeerId::of_public_key(x25519_dalek::PublicKey::from(&secret).as_bytes())
}

fn assert_message(name: &str, message: &Message) {
    let decode = |bytes: &[u8]| Message::decode(bytes).ok().flatten();
    assert_format(name, message, Message::encode, decode);
}

#[test]
fn keys() {
    assert_bytes("key/peer-id", signer_id().as_bytes());
    let password = PasswordKey::derive(&Secret::new("correct horse")).unwrap();
    assert_bytes("key/password", password.0);
}

#[test]
fn kinds() {
    let kinds = [
        Kind::PEER,
        Kind::LINK,
        Kind::SEGMENT,
        Kind::ENDPOINT,
        Kind::RING,
        Kind::NAME,
        Kind::SERVICE,
        Kind::BACKEND,
        Kind::TUNNEL,
        Kind::TRUST,
        Kind::MAPPING,
        Kind::NETWORK,
        Kind::REMOVED,
        Kind::LEARNED,
        Kind::COMPLETE,
    ];
    assert_bytes("record/kinds", kinds.map(|kind| kind.0));
    assert_bytes("record/kind-of-departure", [Kind::LEAVING.0]);
    assert_bytes("record/kind-of-stop", [Kind::STOPPING.0]);
}

#[test]
fn session_messages() {
    let position = Position {
        epoch: 3 << 32,
        version: 300,
    };
    let digest = Digest {
        is_request: true,
        covers: Some((ONE, TWO)),
        positions: vec![(ONE, position)],
    };
    let (v4, v6) = (address("192.0.2.1:6783"), address("[2001:db8::1]:6783"));
    let limit = Goodbye::ConnectionLimit { limit: 200 };
    for (name, message) in [
        ("ping", Message::Ping(300)),
        ("pong", Message::Pong(300)),
        ("digest", Message::Digest(digest)),
        ("prune", Message::Prune(vec![ONE])),
        ("goodbye-limit", Message::Goodbye(limit)),
        (
            "goodbye-session",
            Message::Goodbye(Goodbye::DuplicateSession),
        ),
        (
            "goodbye-identity",
            Message::Goodbye(Goodbye::DuplicateIdentity),
        ),
        ("goodbye-shutdown", Message::Goodbye(Goodbye::Shutdown)),
        ("duplicate-at", Message::DuplicateAt(vec![v4, v6])),
        ("redirect", Message::Redirect(vec![(ONE, v4)])),
        ("summary", Message::Summary(vec![1, u32::MAX])),
    ] {
        assert_message(&format!("message/{name}"), &message);
    }
}

/// Ed25519 is deterministic, so this also pins the bytes that are signed.
#[test]
fn signed_messages() {
    let signer = Arc::new(Signer::from_seed(&SEED));
    let mut routed = Routed {
        from: signer_id(),
        to: TWO,
        ttl: 5,
        kind: Kind::RING,
        payload: Bytes::from_static(b"payload"),
        sequence: 300,
        signature: None,
    };
    routed.signature = Some(signer.sign(&routed.signed_bytes()));
    assert_message("message/routed", &Message::Routed(routed));

    let mut replica = Replica::new(signer_id(), 3 << 32, Some(signer));
    let (kept, deleted) = (Key::new(Kind::NAME, "kept"), Key::new(Kind::NAME, "gone"));
    for (key, value) in [(&kept, Some("a")), (&deleted, Some("b")), (&deleted, None)] {
        replica.publish(key, value.map(str::as_bytes), Instant::now());
    }
    replica.publish(
        &Key::new(Kind::COMPLETE, vec![Kind::NAME.0]),
        Some(&[]),
        Instant::now(),
    );
    let delta: Delta = replica.delta(signer_id(), Position::default()).unwrap();
    assert_message("message/delta", &Message::Delta(delta));
}

#[test]
fn records() {
    // The fields of a proof are private: a chain of one certificate, and a signature.
    let proof = postcard::from_bytes(b"\x01\x04cert\x03sig").unwrap();
    let peer = PeerInfo {
        nickname: "host1".to_owned(),
        version: "3.0.0".to_owned(),
        addresses: vec![address("192.0.2.1:6783")],
        instance: 300,
        proof: Some(proof),
        preferred: vec![[192, 0, 2, 2].into()],
    };
    assert_format("record/peer", &peer, PeerInfo::encode, PeerInfo::decode);
    let link = LinkInfo {
        address: address("192.0.2.1:6783"),
        dialled: true,
        instance: 300,
    };
    assert_format("record/link", &link, LinkInfo::encode, LinkInfo::decode);
    assert_format(
        "record/removed",
        &1_800_000_000_u64,
        |until| codec::encode(1, until),
        |bytes| codec::decode(1, bytes).ok(),
    );
}

#[test]
fn rotations() {
    let key = PasswordKey([4; 32]);
    assert_bytes("key/token", key.token().reveal());
    assert_bytes("record/kinds-of-trust", [Kind::ROTATION.0, Kind::LAPSED.0]);

    let removed = RemovedHost {
        id: TWO,
        nickname: "laptop".to_owned(),
        addresses: vec![address("192.0.2.2:6783")],
    };
    let signer = Signer::from_seed(&SEED);
    let keyring = Keyring::new(
        PasswordKey([3; 32]),
        key,
        [ONE].into(),
        vec![removed],
        &signer,
    );
    assert_bytes("handshake/rotation", keyring.id().0);

    let info = RotationInfo {
        proof: keyring.proof_for(ONE),
        is_stored: true,
        reserved: true,
    };
    assert_format(
        "record/rotation",
        &info,
        RotationInfo::encode,
        RotationInfo::decode,
    );
    assert_format(
        "record/lapsed",
        &[ONE, TWO].into(),
        lapsed::encode,
        lapsed::decode,
    );
    assert_message("message/keyring", &Message::Keyring(Arc::new(keyring)));

    let unreachable = Unreachable {
        uptime: 3,
        peers: vec![(ONE, 4)],
    };
    assert_message("message/unreachable", &Message::Unreachable(unreachable));
}

/// The initiator of a session, written from the specification alone.
struct Initiator {
    responder: Handshake,
    received: Vec<u8>,
}

impl Initiator {
    fn send_raw(&mut self, bytes: &[u8]) {
        self.responder.handle_bytes(bytes).unwrap();
        let reply = self.responder.poll_transmit();
        self.received.extend(reply.unwrap_or_default());
    }

    fn send(&mut self, write: impl FnOnce(&mut [u8]) -> Result<usize, snow::Error>) {
        let mut frame = [0; 4096];
        let length = write(&mut frame).unwrap();
        let prefix = u16::try_from(length).unwrap().to_be_bytes();
        self.send_raw(&[&prefix, &frame[..length]].concat());
    }

    fn receive(&mut self) -> Vec<u8> {
        let length = usize::from(u16::from_be_bytes([self.received[0], self.received[1]]));
        self.received.drain(..2 + length).skip(2).collect()
    }

    fn noise(&mut self, prologue: &[u8]) -> HandshakeState {
        let builder = snow::Builder::new(NOISE.parse().unwrap());
        let builder = builder.local_private_key(&STATIC_KEY).unwrap();
        let builder = builder.prologue(prologue).unwrap();
        let mut noise = builder.build_initiator().unwrap();
        self.send(|frame| noise.write_message(&[], frame));
        noise.read_message(&self.receive(), &mut [0; 4096]).unwrap();
        self.send(|frame| noise.write_message(&[], frame));
        noise
    }

    /// Connects as a later version, up to the end of the Noise handshake.
    fn connect(credentials: Credentials) -> (Self, HandshakeState) {
        let mut peer = Self {
            responder: Handshake::new(Role::Responder, Arc::new(credentials), UnixTime::now()),
            received: Vec::new(),
        };
        let preamble = b"\xd7wnr\x03\x09";
        peer.send_raw(preamble);
        let reply = std::mem::take(&mut peer.received);
        assert_bytes("handshake/preamble", &reply);

        let noise = peer.noise(&[preamble.as_slice(), &reply].concat());
        (peer, noise)
    }

    /// Exchanges `Hello` and `Confirm` for `key`, and returns the channel.
    fn authenticate(&mut self, noise: HandshakeState, key: &PasswordKey) -> TransportState {
        let binding = noise.get_handshake_hash().to_vec();
        let (exchange, element) = Spake2::<Ed25519Group>::start_a(
            &spake2::Password::new(key.0),
            &spake2::Identity::new(&static_public_key()),
            &spake2::Identity::new(noise.get_remote_static().unwrap()),
        );
        let mut channel = noise.into_transport_mode().unwrap();

        let theirs = decrypt(&mut channel, &self.receive());
        let hello = [b"\x01\x02\x21", &element[..], b"\x21", &element, b"\x00"].concat();
        self.send_extended(&mut channel, &hello);
        decrypt(&mut channel, &self.receive());

        let shared = exchange.finish(&theirs[3..36]).unwrap();
        let mut tag = [0; 32];
        Hkdf::<Sha256>::new(Some(&binding), &shared)
            .expand(b"weave mesh confirmation of the initiator", &mut tag)
            .unwrap();
        self.send_extended(&mut channel, &[b"\x02\x01", &tag[..]].concat());
        channel
    }

    fn send_extended(&mut self, channel: &mut TransportState, message: &[u8]) {
        self.send(|frame| channel.write_message(&[message, LATER_FIELDS].concat(), frame));
    }
}

fn static_public_key() -> [u8; 32] {
    x25519_dalek::PublicKey::from(&x25519_dalek::StaticSecret::from(STATIC_KEY)).to_bytes()
}

fn decrypt(channel: &mut TransportState, frame: &[u8]) -> Vec<u8> {
    let mut plain = [0; 4096];
    let length = channel.read_message(frame, &mut plain).unwrap();
    plain[..length].to_vec()
}

#[test]
fn a_hello_without_credentials() {
    let credentials = Credentials::new(Identity::generate(), Passwords::default(), "host2", 6783);
    let (mut peer, noise) = Initiator::connect(credentials);
    let mut channel = noise.into_transport_mode().unwrap();
    assert_bytes("handshake/hello", decrypt(&mut channel, &peer.receive()));
}

#[test]
fn a_later_version_pairs() {
    let key = PasswordKey::generate([4; 32], 1_800_000_000);
    assert_bytes("key/generated", key.0);
    assert_bytes("key/generated-successor", key.successor([5; 32]).0);

    let passwords = Passwords::new(key.clone());
    let mut credentials = Credentials::new(Identity::generate(), passwords, "host2", 6783);
    let offer = Offer {
        key,
        is_shared: true,
    };
    credentials.invitations = Some(Invitations {
        has_password: false,
        peers: [PeerId::of_public_key(&static_public_key())].into(),
        offer: offer.clone(),
    });
    let (mut peer, noise) = Initiator::connect(credentials);
    let mut channel = peer.authenticate(noise, &PasswordKey([3; 32]));

    assert_bytes("handshake/greeting", decrypt(&mut channel, &peer.receive()));
    peer.send_extended(&mut channel, b"\x04\x01\x00\x05host1");
    let message = decrypt(&mut channel, &peer.receive());
    assert_bytes("handshake/offer", &message);

    let mut frame = [0; 4096];
    let extended = [&message, LATER_FIELDS].concat();
    let length = channel.write_message(&extended, &mut frame).unwrap();
    let prefix = u16::try_from(length).unwrap().to_be_bytes();
    let bytes = [&prefix, &frame[..length]].concat();
    let result = peer.responder.handle_bytes(&bytes);
    assert_eq!(result, Err(Refusal::Paired(offer)));
}

#[test]
fn pairing_record() {
    let info = PairingInfo {
        invited: [ONE].into(),
        waiting: vec![WaitingHost {
            id: TWO,
            nickname: "host2".to_owned(),
            address: [192, 0, 2, 2].into(),
        }],
    };
    assert_bytes("record/kind-of-pairing", [Kind::PAIRING.0]);
    assert_format(
        "record/pairing",
        &info,
        PairingInfo::encode,
        PairingInfo::decode,
    );
}

#[test]
fn a_later_version_completes_the_handshake() {
    let key = PasswordKey([3; 32]);
    let passwords = Passwords::new(key.clone());
    let mut credentials = Credentials::new(Identity::generate(), passwords, "host2", 6783);
    credentials.details.instance = 300;
    let (mut peer, noise) = Initiator::connect(credentials);
    let mut channel = peer.authenticate(noise, &key);

    assert_bytes("handshake/details", decrypt(&mut channel, &peer.receive()));
    peer.send_extended(&mut channel, b"\x03\x05host1\x01\xff\x34");
    let session = peer.responder.into_established().unwrap();
    let details = &session.details;
    assert_eq!((details.nickname.as_str(), details.port), ("host1", 6783));

    let (mut sealer, _) = framing::split(session.transport, &[]);
    let mut frame = Vec::new();
    for message in [Message::Ping(1), Message::Pong(2)] {
        sealer.push(&message.encode()).unwrap();
    }
    sealer.seal(&mut frame).unwrap();
    let (length, frame) = frame.split_at(2);
    let plain = decrypt(&mut channel, frame);
    assert_bytes("session/frame", [length, &plain].concat());
}

async fn wait_for(events: &mut MeshEvents, is_wanted: impl Fn(&MeshEvent) -> bool) {
    let search = async { while !is_wanted(&events.recv().await.unwrap()) {} };
    timeout(Duration::from_secs(60), search).await.unwrap();
}

#[tokio::test]
async fn unknown_kinds_and_fields_are_forwarded() {
    let start = |target: Option<SocketAddr>| {
        let targets = target.map(|address| address.to_string().parse().unwrap());
        let config = MeshConfig {
            bind: Some(Ipv4Addr::LOCALHOST.into()),
            port: 0,
            discovery: false,
            password: Some(PasswordKey([3; 32]).into()),
            targets: vec![("test".to_owned(), targets.into_iter().collect())],
            ..MeshConfig::default()
        };
        Mesh::start(config, None)
    };
    let relay = start(None);
    let [sender, receiver] = [(); 2].map(|()| start(relay.status().listening.ok()));
    let mut events = receiver.subscribe();
    let extended = Bytes::from([&codec::encode(1, "known")[..], LATER_FIELDS].concat());

    for kind in [UNKNOWN, Kind::NAME] {
        let records = Records::from_iter([("id", &extended)]);
        sender.set_records(kind, &records);
        let record = MeshEvent::records(sender.id(), kind, &records, Presence::Reachable);
        wait_for(&mut events, |event| *event == record).await;
    }

    for (from, to) in [(&sender, &receiver), (&receiver, &sender)] {
        let is_route =
            |event: &_| matches!(event, MeshEvent::Reachable { peer, .. } if *peer == to.id());
        wait_for(&mut from.subscribe(), is_route).await;
    }
    sender
        .send(receiver.id(), UNKNOWN, extended.clone())
        .unwrap();
    let message = MeshEvent::Message {
        from: sender.id(),
        kind: UNKNOWN,
        payload: extended,
    };
    wait_for(&mut events, |event| *event == message).await;
    let peers = receiver.status().peers;
    let via = peers
        .iter()
        .find(|peer| peer.id == sender.id())
        .unwrap()
        .via;
    assert_eq!(via, Some(relay.id()));
    for mesh in [sender, receiver, relay] {
        mesh.stop().await;
    }
}
