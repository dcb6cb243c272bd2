//! Pins the tunnel's wire formats (`docs/development/protocol.md`).

use weave_common::golden::{LATER_FIELDS, assert_bytes, assert_format};
use weave_common::types::PeerId;
use weave_linux::tap::Gso;
use zeroize::Zeroizing;

use super::crypto::cipher::Cipher;
use super::crypto::handshake::{Handshake, Identity, Message, Step};
use super::crypto::seal::SendKey;
use super::packet::wire::{BodyHeader, BodyKind, Probe, Record, RelayHeader};

fn sealed(key: &SendKey) -> Vec<u8> {
    let header = BodyHeader::new(BodyKind::Frame(Gso::None), 0x01_0203);
    key.seal_to_vec(300, &header, b"frame")
}

#[test]
fn sealed_packets() {
    for (name, cipher) in [
        ("tunnel/sealed-aes", Cipher::Aes256Gcm),
        ("tunnel/sealed-chacha", Cipher::ChaCha20Poly1305),
    ] {
        let key = SendKey::new(cipher, &Zeroizing::new([7; 32]), 0x0a0b_0c0d);
        assert_bytes(name, sealed(&key));
    }
}

#[test]
fn headers() {
    let relay = RelayHeader {
        hops_left: 8,
        to: PeerId::from_bytes([1; 16]),
        from: PeerId::from_bytes([2; 16]),
    };
    assert_bytes("tunnel/relay-header", relay.encode());
    for (name, kind) in [
        ("frame", BodyKind::Frame(Gso::None)),
        ("tcp4", BodyKind::Frame(Gso::Tcp4)),
        ("tcp6", BodyKind::Frame(Gso::Tcp6)),
        ("udp", BodyKind::Frame(Gso::Udp)),
        ("packed", BodyKind::Packed),
        ("fragment", BodyKind::Fragment),
        ("probe", BodyKind::Probe),
        ("probe-reply", BodyKind::ProbeReply),
    ] {
        let header = BodyHeader {
            ecn: name == "tcp4",
            index: 4,
            count: 5,
            csum_start: 34,
            csum_offset: 16,
            ..BodyHeader::new(kind, 0x01_0203)
        };
        let name = format!("tunnel/body-{name}");
        assert_format(&name, &header, BodyHeader::encode, BodyHeader::decode);
    }
    let record = Record {
        len: 300,
        csum_start: 34,
        csum_offset: 16,
    };
    assert_bytes("tunnel/packed-header", record.encode());
    let probe = Probe {
        seq: 300,
        seen: Some(([192, 0, 2, 1], 6783).into()),
    };
    assert_format("tunnel/probe", &probe, Probe::encode, Probe::decode);
}

#[test]
fn handshake_messages() {
    for (name, step) in [
        ("init", Step::Init),
        ("response", Step::Response),
        ("finish", Step::Finish),
        ("done", Step::Done),
    ] {
        let name = format!("tunnel/handshake-{name}");
        let message = Message::new(step, 300, b"noise".to_vec());
        let decode = |bytes: &[u8]| Message::decode(bytes).ok();
        assert_format(&name, &message, Message::encode, decode);
    }
}

/// Plays an initiator that is written from the specification alone.
#[test]
fn a_later_version_completes_the_key_exchange() {
    let id = |key: [u8; 32]| {
        let public = x25519_dalek::PublicKey::from(&x25519_dalek::StaticSecret::from(key));
        PeerId::of_public_key(public.as_bytes())
    };
    let (key, initiator) = ([1; 32], id([1; 32]));
    let responder = Identity {
        static_key: Zeroizing::new([2; 32]),
        peer: id([2; 32]),
        cipher: Cipher::Aes256Gcm,
    };
    let ids = [*initiator.as_bytes(), *responder.peer.as_bytes()];
    let prologue = [b"weave tunnel session 1", ids.as_flattened()].concat();
    let builder = snow::Builder::new("Noise_XX_25519_ChaChaPoly_SHA256".parse().unwrap());
    let builder = builder.local_private_key(&key).unwrap();
    let builder = builder.prologue(&prologue).unwrap();
    let mut noise = builder.build_initiator().unwrap();

    let mut buffer = [0; 512];
    let length = noise.write_message(&[], &mut buffer).unwrap();
    let (handshake, second) =
        Handshake::respond(&responder, initiator, 300, &buffer[..length]).unwrap();
    let length = noise.read_message(&second, &mut buffer).unwrap();
    assert_bytes("tunnel/offer", &buffer[..length]);
    let offer = [b"\x07\x00", LATER_FIELDS].concat();
    let length = noise.write_message(&offer, &mut buffer).unwrap();
    let keys = handshake.complete(&buffer[..length]).unwrap();

    assert_eq!(
        (keys.remote_index, keys.cipher),
        (7, Cipher::ChaCha20Poly1305)
    );
    assert_eq!(
        (*keys.receive, *keys.send),
        noise.dangerously_get_raw_split()
    );
}
