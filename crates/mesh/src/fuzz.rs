//! Fuzz targets for the mesh's network parsers; see `tests/fuzz_corpus.rs`.

use std::sync::{Arc, LazyLock};

use rustls_pki_types::UnixTime;

use crate::gossip::message::Message;
use crate::gossip::records::{LinkInfo, PeerInfo};
use crate::lapsed;
use crate::password::Passwords;
use crate::password::pairing::PairingInfo;
use crate::password::roster::RotationInfo;
use crate::session::credentials::Credentials;
use crate::session::framing::split;
use crate::session::handshake::{Handshake, Role};
use crate::session::identity::Identity;

/// The first byte of the inputs that [`message`] also decodes as frames.
const FRAMES_MARKER: u8 = 0xff;

/// Generating an identity takes longer than most inputs.
static CREDENTIALS: LazyLock<Arc<Credentials>> = LazyLock::new(|| {
    let identity = Identity::generate();
    Arc::new(Credentials::new(
        identity,
        Passwords::default(),
        "host",
        6783,
    ))
});

/// Feeds arbitrary bytes to a handshake, which must never complete. The first byte selects the
/// local role, and the second sets the chunk size for the rest.
pub fn handshake(bytes: &[u8]) {
    let Some((&[role, piece], rest)) = bytes.split_first_chunk() else {
        return;
    };

    let role = if role & 1 == 0 {
        Role::Initiator
    } else {
        Role::Responder
    };
    let mut handshake = Handshake::new(role, CREDENTIALS.clone(), UnixTime::now());

    for piece in rest.chunks(usize::from(piece).max(1)) {
        if handshake.handle_bytes(piece).is_err() {
            break;
        }
        let _ = handshake.poll_transmit();
    }
    assert!(!handshake.is_done());
}

/// Decodes arbitrary bytes as a session message, as mesh records and as encrypted frames.
pub fn message(bytes: &[u8]) {
    if let Ok(Some(message)) = Message::decode(bytes) {
        let again = Message::decode(&message.encode());
        assert_eq!(again.ok().flatten(), Some(message));
    }

    let _ = PeerInfo::decode(bytes);
    let _ = LinkInfo::decode(bytes);
    let _ = RotationInfo::decode(bytes);
    let _ = PairingInfo::decode(bytes);
    let _ = lapsed::decode(bytes);

    // The key exchange is slow, so most inputs go without it.
    if let [FRAMES_MARKER, rest @ ..] = bytes {
        frames(rest);
    }
}

/// Feeds arbitrary bytes to the frame decoder, which must never yield a message.
fn frames(bytes: &[u8]) {
    let Some(transport) = session() else {
        return;
    };
    let (_, mut opener) = split(transport, &[]);
    opener.buffer().extend_from_slice(bytes);
    assert!(!matches!(opener.next_message(), Ok(Some(_))));
}

fn session() -> Option<snow::TransportState> {
    let builder = || {
        Some(snow::Builder::new(
            "Noise_NN_25519_ChaChaPoly_SHA256".parse().ok()?,
        ))
    };
    let mut one = builder()?.build_initiator().ok()?;
    let mut two = builder()?.build_responder().ok()?;

    let mut wire = [0; 256];
    let mut payload = [0; 256];
    let len = one.write_message(&[], &mut wire).ok()?;
    two.read_message(&wire[..len], &mut payload).ok()?;
    let len = two.write_message(&[], &mut wire).ok()?;
    one.read_message(&wire[..len], &mut payload).ok()?;
    one.into_transport_mode().ok()
}
