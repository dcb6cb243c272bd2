//! The sans-IO session handshake: Noise XX, authenticated by SPAKE2 or by swarm certificates.
//!
//! ```text
//! initiator                                     responder
//!    | preamble: magic, versions                    |
//!    |--------------------------------------------->|
//!    |                   preamble: magic, versions  |
//!    |<---------------------------------------------|
//!    | Noise XX: e                                  |
//!    |--------------------------------------------->|
//!    |                          Noise XX: e, ee, s, es
//!    |<---------------------------------------------|
//!    | Noise XX: s, se     Hello                    |   from Hello on, inside
//!    |--------------------------------------------->|   the Noise channel
//!    |        Hello                  [Confirm]      |
//!    |<---------------------------------------------|
//!    | [Confirm]  Details                           |
//!    |--------------------------------------------->|
//!    |                                     Details  |
//!    |<---------------------------------------------|
//! ```
//!
//! If the host has a password or a generated key, `Hello` carries SPAKE2 elements. Otherwise it
//! carries its proof of swarm membership. The second and third Noise message name the latest
//! rotation of their sender's password, by which the receiver selects the passwords to try.
//!
//! If two generated keys differ, `Greeting` and `Offer` take the place of `Details`. That
//! [pairs](crate::password::pairing) the hosts, and ends the connection without a session.
//!
//! # Security
//!
//! **A passive eavesdropper** sees the preambles and two ephemeral keys. Everything else is
//! encrypted with keys that only the two endpoints can compute, so a recorded session cannot be
//! used for offline password guessing.
//!
//! **An active attacker** can complete the Noise handshake with either side using its own key. It
//! then receives SPAKE2 elements, which are random points and consistent with every password. To
//! learn more, it must commit to a guess in each of its own elements, and the confirmation reveals
//! only whether that guess was right. To support password rotation, each local password is paired
//! with up to two remote ones. A connection therefore allows two guesses at the current password,
//! and two at a replaced one. Further guesses require new connections, which the shell rate limits.
//!
//! **A man in the middle** gains nothing by relaying elements between two honest peers. The
//! confirmations are bound to both static keys and to the Noise handshake hash, which differ
//! between its two connections.
//!
//! **A peer with the wrong password** is refused and learns only a public key. The nickname and
//! all other metadata are in `Details`, which is sent only after the other side's confirmation has
//! been verified. Stretching the password with Argon2id slows down guessing by an attacker who has
//! stolen the derived key from a running peer's memory.
//!
//! **In a swarm** without a password, each side presents its node certificate and a signature; see
//! [`Membership`](crate::Membership). Anyone who can reach the port can read the certificate,
//! as they can on the swarm's own port.
//!
//! **A host that is not invited** learns a public key and that it is not invited. An invitation is
//! for the static key that Noise has authenticated, so it is of no use to a man in the middle, unless
//! that was in place when the address first answered.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use hkdf::Hkdf;
use rustls_pki_types::UnixTime;
use serde::{Deserialize, Serialize};
use sha2::Sha256;
use snow::{HandshakeState, TransportState};
use spake2::{Ed25519Group, Identity as PakeIdentity, Password as PakePassword, Spake2};
use subtle::ConstantTimeEq;
use weave_common::types::PeerId;
use zeroize::Zeroize;

use super::credentials::{Credentials, Details};
use super::membership::{Member, Proof};
use super::refusal::{Penalty, Refusal, VersionRange};
use crate::password::pairing::{Greeting, Offer};
use crate::password::{PasswordKey, RotationId};

/// The first bytes of every session. The original Weave Net sends the ASCII string `weave` instead.
const MAGIC: [u8; 4] = [0xd7, b'w', b'n', b'r'];
const WEAVE_NET_MAGIC: &[u8] = b"weave";

/// Length of the preamble: the magic number, then the lowest and highest protocol version.
const PREAMBLE_LEN: usize = MAGIC.len() + 2;

/// The supported protocol versions. The maximum changes only if a format changes in a way that
/// older peers cannot ignore; see `docs/development/protocol.md`.
pub(crate) const PROTOCOL: VersionRange = VersionRange { min: 3, max: 3 };

const NOISE_PATTERN: &str = "Noise_XX_25519_ChaChaPoly_SHA256";

/// Maximum size of a handshake message, in bytes. The largest is a `Hello` with a node's
/// certificate chain, which has two certificates during a CA rotation.
const MAX_MESSAGE: usize = 4096;

/// Length of the authentication tag of a Noise message (Noise specification, section 5.1).
const TAG_LEN: usize = 16;

/// Length of a SPAKE2 message: one byte for the role, and a compressed point.
const PAKE_LEN: usize = 33;

/// Maximum number of passwords per side: the current one and a replaced one.
const MAX_PASSWORDS: usize = 2;

/// Length of the prefix that holds the length of a message.
const PREFIX_LEN: usize = size_of::<u16>();

/// The local side's role in a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// This side dialled the connection.
    Initiator,
    /// This side accepted the connection.
    Responder,
}

/// The result of a successful handshake.
pub struct Established {
    /// The remote peer, derived from its authenticated static key.
    pub(crate) peer: PeerId,
    /// The peer's swarm node, if the handshake verified swarm membership.
    pub(crate) member: Option<Member>,
    /// The most recent of our keys that the peer knows, if the handshake verified a password.
    pub(crate) password: Option<PasswordKey>,
    /// The latest rotation of the peer's password.
    pub(crate) rotation: Option<RotationId>,
    /// The peer's metadata.
    pub(crate) details: Details,
    /// The Noise transport state with the session keys.
    pub transport: TransportState,
    /// Bytes received after the end of the handshake.
    pub trailing: Vec<u8>,
}

impl fmt::Debug for Established {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Established")
            .field("peer", &self.peer)
            .field("details", &self.details)
            .finish_non_exhaustive()
    }
}

/// The first message that each side sends in the encrypted channel.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Hello {
    /// One PAKE element for each pairing of a sender's password with a possible receiver's
    /// password.
    elements: Vec<Vec<u8>>,
    /// The sender's proof of swarm membership, if it has no password.
    proof: Option<Proof>,
}

/// The state machine of one handshake, which consumes received bytes and produces bytes to send.
///
/// Its only other input is the system's random number generator, for ephemeral keys.
pub struct Handshake {
    role: Role,
    local: Arc<Credentials>,
    /// The start time of the handshake, for validating certificates.
    now: UnixTime,
    phase: Phase,
    /// The encrypted channel, once the Noise handshake has finished.
    channel: Option<TransportState>,
    remote_key: [u8; 32],
    remote_rotation: Option<RotationId>,
    /// The keys to try with this peer, starting with the current one.
    passwords: Vec<PasswordKey>,
    /// The index of the first of `passwords` that the peer has confirmed.
    confirmed: Option<usize>,
    member: Option<Member>,
    /// The Noise handshake hash, which ties the password confirmations to this channel.
    binding: Vec<u8>,
    input: Vec<u8>,
    output: Vec<u8>,
}

/// The state of a handshake, named after the message that it expects next.
enum Phase {
    Preamble,
    Noise(Box<HandshakeState>),
    Hello(Vec<Spake2<Ed25519Group>>),
    /// Holds, for each pair of passwords, the index of the local one and the expected confirmation.
    /// At least one must match.
    Confirm(Vec<(usize, [u8; 32])>),
    /// Only the other side has a key. Its refusal tells whether that is a password.
    Refuse,
    Greeting,
    Offer,
    Details,
    Done(Details),
    Refused(Refusal),
}

/// A handshake message within the encrypted channel.
#[derive(Serialize, Deserialize)]
enum HandshakeMessage {
    /// Refuses the session with a [`Refusal::code`].
    Refuse(u8),
    Hello(Hello),
    /// One key confirmation for each pair of passwords.
    Confirm(Vec<[u8; 32]>),
    Details(Details),
    Greeting(Greeting),
    Offer(Offer),
}

impl Handshake {
    /// Starts a handshake.
    pub fn new(role: Role, local: Arc<Credentials>, now: UnixTime) -> Self {
        let mut handshake = Self {
            role,
            local,
            now,
            phase: Phase::Preamble,
            channel: None,
            remote_key: [0; 32],
            remote_rotation: None,
            passwords: Vec::new(),
            confirmed: None,
            member: None,
            binding: Vec::new(),
            input: Vec::new(),
            output: Vec::new(),
        };

        // The responder sends nothing until it has received a valid preamble.
        if role == Role::Initiator {
            handshake.output.extend_from_slice(&own_preamble());
        }
        handshake
    }

    /// Processes received bytes, which may arrive in chunks of any size.
    ///
    /// # Errors
    ///
    /// Fails if the session is refused. The caller should still send the output of
    /// [`poll_transmit`](Self::poll_transmit), which notifies the other side.
    pub fn handle_bytes(&mut self, bytes: &[u8]) -> Result<(), Refusal> {
        if let Phase::Refused(refusal) = &self.phase {
            return Err(refusal.clone());
        }

        self.input.extend_from_slice(bytes);
        let result = self.advance();

        if let Err(refusal) = &result {
            // Notifying the other side is best effort.
            let _ = self.send(&HandshakeMessage::Refuse(refusal.code()));
            self.phase = Phase::Refused(refusal.clone());
            self.input = Vec::new();
        }
        result
    }

    /// Returns the bytes to send, if any.
    pub fn poll_transmit(&mut self) -> Option<Vec<u8>> {
        if self.output.is_empty() {
            return None;
        }
        Some(std::mem::take(&mut self.output))
    }

    /// Returns the penalty for a remote host that disconnects in the current phase.
    ///
    /// Once this side has started computing keys, a disconnect may be a CPU exhaustion attack, or a
    /// password guess whose result the attacker has already seen.
    pub(crate) fn disconnect_penalty(&self) -> Penalty {
        match self.phase {
            Phase::Preamble | Phase::Details | Phase::Done(_) | Phase::Refused(_) => Penalty::None,
            _ => Penalty::AuthFailure,
        }
    }

    /// Returns the remote peer, once it has proved its identity. It need not be a member.
    pub(crate) fn peer(&self) -> Option<PeerId> {
        self.channel.as_ref()?;
        Some(PeerId::of_public_key(&self.remote_key))
    }

    /// Returns whether the other side has proved that it knows one of this side's passwords.
    pub(crate) fn is_confirmed(&self) -> bool {
        self.confirmed.is_some()
    }

    /// Returns whether the handshake has completed successfully.
    pub fn is_done(&self) -> bool {
        matches!(self.phase, Phase::Done(_))
    }

    /// Returns the session, or `None` if the handshake has not completed.
    pub fn into_established(self) -> Option<Established> {
        let (Phase::Done(details), Some(transport)) = (self.phase, self.channel) else {
            return None;
        };
        Some(Established {
            peer: PeerId::of_public_key(&self.remote_key),
            member: self.member,
            password: self.confirmed.map(|index| self.passwords[index].clone()),
            rotation: self.remote_rotation,
            details,
            transport,
            trailing: self.input,
        })
    }

    /// Processes as much of the buffered input as possible.
    fn advance(&mut self) -> Result<(), Refusal> {
        if matches!(self.phase, Phase::Preamble) {
            let Some(theirs) = self.take_preamble()? else {
                return Ok(());
            };
            self.phase = self.on_preamble(theirs)?;
        }

        // Whatever follows the last message belongs to the session, and stays in the buffer.
        while !self.is_done()
            && let Some(message) = self.take_message()?
        {
            // Each step consumes the phase. The placeholder stays in place if the step fails.
            let aborted = Phase::Refused(Refusal::protocol("handshake aborted"));
            self.phase = match std::mem::replace(&mut self.phase, aborted) {
                Phase::Noise(noise) => self.on_noise(noise, &message)?,
                phase => {
                    let decrypted = self.open(&message)?;
                    self.on_message(phase, decrypted)?
                }
            };
        }
        Ok(())
    }

    /// Consumes the remote preamble once it is complete. A wrong magic number is rejected at the
    /// first differing byte, because a client of another protocol may never send a full preamble.
    fn take_preamble(&mut self) -> Result<Option<[u8; PREAMBLE_LEN]>, Refusal> {
        let received = self.input.len().min(MAGIC.len());
        if self.input[..received] != MAGIC[..received] {
            let cause = if self.input.starts_with(WEAVE_NET_MAGIC) {
                "the remote host runs Weave Net 1 or 2, which is incompatible with this version"
            } else {
                "invalid magic number; the remote host does not run Weave Net"
            };
            return Err(Refusal::protocol(cause));
        }

        let Some(preamble) = self.input.first_chunk().copied() else {
            return Ok(None);
        };
        self.input.drain(..PREAMBLE_LEN);
        Ok(Some(preamble))
    }

    fn on_preamble(&mut self, theirs: [u8; PREAMBLE_LEN]) -> Result<Phase, Refusal> {
        // Reply before checking the versions, so that both sides can report a mismatch.
        let ours = own_preamble();
        if self.role == Role::Responder {
            self.output.extend_from_slice(&ours);
        }

        let [.., min, max] = theirs;
        let versions = VersionRange { min, max };
        if !PROTOCOL.overlaps(versions) {
            return Err(Refusal::VersionMismatch {
                ours: PROTOCOL,
                theirs: versions,
            });
        }

        // The preambles are sent in the clear. As the prologue they are authenticated, which
        // prevents a downgrade.
        let prologue = match self.role {
            Role::Initiator => [ours, theirs].concat(),
            Role::Responder => [theirs, ours].concat(),
        };
        let mut noise = self.noise(&prologue).map_err(noise_refusal)?;
        if noise.is_my_turn() {
            self.write_noise(&mut noise, &[])?;
        }
        Ok(Phase::Noise(Box::new(noise)))
    }

    fn noise(&self, prologue: &[u8]) -> Result<HandshakeState, snow::Error> {
        let builder = snow::Builder::new(NOISE_PATTERN.parse()?)
            .local_private_key(self.local.identity.secret_key())?
            .prologue(prologue)?;
        match self.role {
            Role::Initiator => builder.build_initiator(),
            Role::Responder => builder.build_responder(),
        }
    }

    fn on_noise(
        &mut self,
        mut noise: Box<HandshakeState>,
        message: &[u8],
    ) -> Result<Phase, Refusal> {
        let mut payload = [0; MAX_MESSAGE];
        let len = noise
            .read_message(message, &mut payload)
            .map_err(noise_refusal)?;
        self.remote_rotation = payload[..len].first_chunk().copied().map(RotationId);

        // The last Noise message is the initiator's, so the responder finishes by reading it and
        // the initiator by writing it.
        if !noise.is_handshake_finished() {
            match self.local.passwords.rotation() {
                Some(RotationId(rotation)) => self.write_noise(&mut noise, &rotation)?,
                None => self.write_noise(&mut noise, &[])?,
            }
        }
        if !noise.is_handshake_finished() {
            return Ok(Phase::Noise(noise));
        }

        // The channel is encrypted now, but anyone can have a key. `Hello` starts the
        // authentication.
        self.remote_key = noise
            .get_remote_static()
            .and_then(|key| key.try_into().ok())
            .ok_or_else(|| Refusal::protocol("missing static key"))?;
        self.binding = noise.get_handshake_hash().to_vec();
        self.channel = Some(noise.into_transport_mode().map_err(noise_refusal)?);
        self.send_hello()
    }

    fn write_noise(&mut self, noise: &mut HandshakeState, payload: &[u8]) -> Result<(), Refusal> {
        let mut message = [0; MAX_MESSAGE];
        let len = noise
            .write_message(payload, &mut message)
            .map_err(noise_refusal)?;
        self.queue(&message[..len]);
        Ok(())
    }

    /// Sends `Hello`. PAKE elements reveal nothing to a peer without the password, so they can be
    /// sent right away.
    fn send_hello(&mut self) -> Result<Phase, Refusal> {
        let peer = PeerId::of_public_key(&self.remote_key);
        self.passwords = self
            .local
            .passwords
            .for_handshake(peer, self.remote_rotation)?;

        // The other side may have two passwords, and an exchange can be finished only once. Each
        // local password therefore gets one exchange per possible remote password.
        let mut hello = Hello::default();
        let mut exchanges = Vec::new();
        for PasswordKey(password) in &self.passwords {
            for _ in 0..MAX_PASSWORDS {
                let (exchange, element) = self.begin_exchange(password);
                exchanges.push(exchange);
                hello.elements.push(element);
            }
        }

        if exchanges.is_empty() {
            hello.proof = self.local.membership.proof().cloned();
        }

        self.send(&HandshakeMessage::Hello(hello))?;
        Ok(Phase::Hello(exchanges))
    }

    /// Starts a SPAKE2 exchange between the two static keys. Returns it with the element to send.
    fn begin_exchange(&self, password: &[u8; 32]) -> (Spake2<Ed25519Group>, Vec<u8>) {
        let password = PakePassword::new(password);
        let ours = PakeIdentity::new(self.local.identity.public_key());
        let theirs = PakeIdentity::new(&self.remote_key);

        match self.role {
            Role::Initiator => Spake2::start_a(&password, &ours, &theirs),
            Role::Responder => Spake2::start_b(&password, &theirs, &ours),
        }
    }

    fn on_message(&mut self, phase: Phase, message: HandshakeMessage) -> Result<Phase, Refusal> {
        match (phase, message) {
            (phase, HandshakeMessage::Refuse(code)) => match Refusal::from_remote_code(code) {
                // The other side does not pair, so it has a password.
                Refusal::PasswordMismatch
                    if matches!(phase, Phase::Greeting)
                        && self.has_generated_key()
                        && self.local.passwords.configured.is_none() =>
                {
                    Err(Refusal::PasswordMissingHere)
                }
                // Only a host that knows the password can tell that it has been replaced.
                Refusal::PasswordReplacedHere if self.confirmed.is_none() => {
                    Err(Refusal::PasswordMismatch)
                }
                refusal => Err(refusal),
            },
            (Phase::Hello(exchanges), HandshakeMessage::Hello(hello)) => {
                self.on_hello(exchanges, &hello)
            }
            (Phase::Confirm(expected), HandshakeMessage::Confirm(received)) => {
                self.on_confirm(&expected, &received)
            }
            (Phase::Greeting, HandshakeMessage::Greeting(theirs)) => self.send_offer(&theirs),
            (Phase::Offer, HandshakeMessage::Offer(theirs)) => Err(Refusal::Paired(theirs)),
            (Phase::Details, HandshakeMessage::Details(details)) => {
                // The key cannot tell this daemon from a clone of its host, but the instance can.
                if details.instance == self.local.details.instance {
                    return Err(Refusal::SelfConnection);
                }
                Ok(Phase::Done(details))
            }
            _ => Err(Refusal::protocol("unexpected handshake message")),
        }
    }

    fn on_hello(
        &mut self,
        exchanges: Vec<Spake2<Ed25519Group>>,
        hello: &Hello,
    ) -> Result<Phase, Refusal> {
        let has_password_here = !exchanges.is_empty();
        let has_password_there = !hello.elements.is_empty();

        match (has_password_here, has_password_there) {
            (true, true) => self.send_confirm(exchanges, &hello.elements),
            (true, false) if !self.has_generated_key() => Err(Refusal::PasswordMissingThere),
            (true, false) if hello.proof.is_some() => Err(Refusal::OutsideSwarmHere),
            (true, false) => Err(Refusal::OpenThere),
            (false, true) => Ok(Phase::Refuse),
            (false, false) => {
                let peer = PeerId::of_public_key(&self.remote_key);
                let membership = &self.local.membership;
                let member = membership.authorise(peer, hello.proof.as_ref(), self.now)?;
                tracing::debug!(%peer, ?member, "admitted a node of the swarm");
                self.member = Some(member);
                self.send_details()
            }
        }
    }

    fn has_generated_key(&self) -> bool {
        self.passwords
            .first()
            .is_some_and(PasswordKey::is_generated)
    }

    /// Starts to pair with a peer that has another key, if this host pairs.
    fn send_greeting(&mut self) -> Result<Phase, Refusal> {
        let peer = PeerId::of_public_key(&self.remote_key);
        let invitations = self.local.invitations.as_ref();
        let invitations = invitations.filter(|invitations| invitations.greets(peer));
        let invitations = invitations.ok_or(Refusal::PasswordMismatch)?;

        let greeting = invitations.greet(peer, &self.local.details.nickname);
        self.send(&HandshakeMessage::Greeting(greeting))?;
        Ok(Phase::Greeting)
    }

    /// Sends this host's key, provided that each host has invited the other.
    fn send_offer(&mut self, theirs: &Greeting) -> Result<Phase, Refusal> {
        let invitations = self.local.invitations.as_ref();
        let invitations = invitations.ok_or(Refusal::PasswordMismatch)?;

        let peer = PeerId::of_public_key(&self.remote_key);
        let offer = invitations.answer(peer, theirs)?.clone();
        self.send(&HandshakeMessage::Offer(offer))?;
        Ok(Phase::Offer)
    }

    /// Finishes one exchange for each pair of a local and a remote password, and sends `Confirm`.
    fn send_confirm(
        &mut self,
        exchanges: Vec<Spake2<Ed25519Group>>,
        elements: &[Vec<u8>],
    ) -> Result<Phase, Refusal> {
        let count = elements.len();
        if count > MAX_PASSWORDS * MAX_PASSWORDS || !count.is_multiple_of(MAX_PASSWORDS) {
            return Err(Refusal::protocol(format!(
                "expected {MAX_PASSWORDS} PAKE elements for each of at most {MAX_PASSWORDS} \
                 passwords, got {count}"
            )));
        }

        // Element `2i + j` pairs its sender's password `i` with the receiver's password `j`, so its
        // counterpart is `2j + i`. That is absent if the other side has no password `j`.
        let mut confirmations = BTreeMap::new();
        for (index, exchange) in exchanges.into_iter().enumerate() {
            let local = index / MAX_PASSWORDS;
            let remote = index % MAX_PASSWORDS;
            let Some(element) = elements.get(remote * MAX_PASSWORDS + local) else {
                continue;
            };

            // Both sides order the confirmations by the initiator's password first.
            let order = match self.role {
                Role::Initiator => (local, remote),
                Role::Responder => (remote, local),
            };
            let (ours, expected) = self.end_exchange(exchange, element)?;
            confirmations.insert(order, (ours, (local, expected)));
        }

        let (ours, expected) = confirmations.into_values().unzip();
        self.send(&HandshakeMessage::Confirm(ours))?;
        Ok(Phase::Confirm(expected))
    }

    /// Checks the other side's confirmations. One password in common is enough.
    fn on_confirm(
        &mut self,
        expected: &[(usize, [u8; 32])],
        received: &[[u8; 32]],
    ) -> Result<Phase, Refusal> {
        let pairs = expected.iter().zip(received);
        let matching = pairs.filter(|((_, expected), received)| expected.ct_eq(*received).into());
        self.confirmed = matching.map(|((local, _), _)| *local).min();
        let Some(confirmed) = self.confirmed else {
            return self.send_greeting();
        };

        let peer = PeerId::of_public_key(&self.remote_key);
        self.local
            .passwords
            .check(peer, &self.passwords[confirmed])?;
        if let Some(known) = &self.local.closed_membership
            && !known.contains(&peer)
        {
            return Err(Refusal::PasswordReplacedThere);
        }

        tracing::debug!("the remote host confirmed the password");
        self.send_details()
    }

    /// Finishes a SPAKE2 exchange. Returns the confirmation to send and the one to expect.
    fn end_exchange(
        &self,
        exchange: Spake2<Ed25519Group>,
        element: &[u8],
    ) -> Result<([u8; 32], [u8; 32]), Refusal> {
        if element.len() != PAKE_LEN {
            return Err(Refusal::protocol(format!(
                "expected a PAKE element of {PAKE_LEN} bytes, got {}",
                element.len()
            )));
        }

        // Salting with the handshake hash makes a confirmation useless on any other connection.
        let mut shared = exchange
            .finish(element)
            .map_err(|error| Refusal::protocol(format!("invalid PAKE element ({error:?})")))?;
        let schedule = Hkdf::<Sha256>::new(Some(&self.binding), &shared);
        shared.zeroize();

        // Each role has its own confirmation, so that neither side can echo the other's.
        let initiator = confirmation(&schedule, Role::Initiator)?;
        let responder = confirmation(&schedule, Role::Responder)?;
        Ok(match self.role {
            Role::Initiator => (initiator, responder),
            Role::Responder => (responder, initiator),
        })
    }

    fn send_details(&mut self) -> Result<Phase, Refusal> {
        self.send(&HandshakeMessage::Details(self.local.details.clone()))?;
        Ok(Phase::Details)
    }

    /// Consumes the next length-prefixed message, or returns `None` if it is incomplete.
    fn take_message(&mut self) -> Result<Option<Vec<u8>>, Refusal> {
        let Some(&prefix) = self.input.first_chunk::<PREFIX_LEN>() else {
            return Ok(None);
        };
        let len = usize::from(u16::from_be_bytes(prefix));
        if len > MAX_MESSAGE {
            return Err(Refusal::protocol(format!(
                "handshake message of {len} bytes exceeds the limit of {MAX_MESSAGE} bytes"
            )));
        }

        let end = PREFIX_LEN + len;
        if self.input.len() < end {
            return Ok(None);
        }
        let message = self.input[PREFIX_LEN..end].to_vec();
        self.input.drain(..end);
        Ok(Some(message))
    }

    /// Decrypts and decodes a message of the encrypted channel.
    fn open(&mut self, message: &[u8]) -> Result<HandshakeMessage, Refusal> {
        let Some(channel) = &mut self.channel else {
            return Err(Refusal::protocol("unexpected handshake message"));
        };

        let mut plain = [0; MAX_MESSAGE];
        let len = channel
            .read_message(message, &mut plain)
            .map_err(noise_refusal)?;
        postcard::from_bytes(&plain[..len])
            .map_err(|_| Refusal::protocol("malformed handshake message"))
    }

    /// Sends a message in the encrypted channel. Does nothing if the channel does not exist yet.
    fn send(&mut self, message: &HandshakeMessage) -> Result<(), Refusal> {
        let Some(channel) = &mut self.channel else {
            return Ok(());
        };

        let plain =
            postcard::to_stdvec(message).map_err(|error| Refusal::protocol(error.to_string()))?;
        let mut sealed = vec![0; plain.len() + TAG_LEN];
        let len = channel
            .write_message(&plain, &mut sealed)
            .map_err(noise_refusal)?;
        self.queue(&sealed[..len]);
        Ok(())
    }

    fn queue(&mut self, message: &[u8]) {
        // Cannot truncate: messages are shorter than `MAX_MESSAGE`.
        let len = message.len() as u16;
        self.output.extend_from_slice(&len.to_be_bytes());
        self.output.extend_from_slice(message);
    }
}

fn own_preamble() -> [u8; PREAMBLE_LEN] {
    let [a, b, c, d] = MAGIC;
    [a, b, c, d, PROTOCOL.min, PROTOCOL.max]
}

/// Derives the key confirmation for `role`, which proves knowledge of the SPAKE2 shared secret.
fn confirmation(schedule: &Hkdf<Sha256>, role: Role) -> Result<[u8; 32], Refusal> {
    let label: &[u8] = match role {
        Role::Initiator => b"weave mesh confirmation of the initiator",
        Role::Responder => b"weave mesh confirmation of the responder",
    };
    let mut tag = [0; 32];
    schedule
        .expand(label, &mut tag)
        .map_err(|_| Refusal::protocol("failed to derive the key confirmation"))?;
    Ok(tag)
}

fn noise_refusal(error: snow::Error) -> Refusal {
    Refusal::protocol(format!("noise: {error}"))
}

#[cfg(test)]
pub(crate) mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;
    use crate::password::pairing::Invitations;
    use crate::password::{Keyring, Passwords, RemovedHost};
    use crate::session::identity::Identity;
    use crate::session::membership::{self, Membership};

    const NICKNAME: &str = "nickname-of-a-peer";

    pub(crate) fn credentials(password: Option<u8>) -> Arc<Credentials> {
        let passwords = Passwords {
            configured: password.map(|byte| PasswordKey([byte; 32])),
            ..Passwords::default()
        };
        let identity = Identity::generate();
        Arc::new(Credentials::new(identity, passwords, NICKNAME, 6783))
    }

    fn begin(role: Role, local: Arc<Credentials>) -> Handshake {
        Handshake::new(role, local, membership::tests::at())
    }

    struct Pair {
        initiator: Handshake,
        responder: Handshake,
        /// All bytes sent in either direction.
        wire: Vec<u8>,
    }

    impl Pair {
        fn new(initiator: Option<u8>, responder: Option<u8>) -> Self {
            Self::of(credentials(initiator), credentials(responder))
        }

        fn of(initiator: Arc<Credentials>, responder: Arc<Credentials>) -> Self {
            Self {
                initiator: begin(Role::Initiator, initiator),
                responder: begin(Role::Responder, responder),
                wire: Vec::new(),
            }
        }

        /// Exchanges bytes until both sides are idle. `tamper` may modify each flight.
        fn run(
            &mut self,
            mut tamper: impl FnMut(&mut Vec<u8>),
        ) -> (Result<(), Refusal>, Result<(), Refusal>) {
            let (mut one, mut two) = (Ok(()), Ok(()));
            loop {
                let mut silent = true;
                if let Some(mut bytes) = self.initiator.poll_transmit() {
                    tamper(&mut bytes);
                    self.wire.extend_from_slice(&bytes);
                    two = two.and_then(|()| self.responder.handle_bytes(&bytes));
                    silent = false;
                }
                if let Some(mut bytes) = self.responder.poll_transmit() {
                    tamper(&mut bytes);
                    self.wire.extend_from_slice(&bytes);
                    one = one.and_then(|()| self.initiator.handle_bytes(&bytes));
                    silent = false;
                }
                if silent {
                    return (one, two);
                }
            }
        }

        fn is_done(&self) -> bool {
            self.initiator.is_done() && self.responder.is_done()
        }
    }

    fn outcome(initiator: Option<u8>, responder: Option<u8>) -> (Refusal, Refusal) {
        let (one, two) = Pair::new(initiator, responder).run(|_| ());
        (one.unwrap_err(), two.unwrap_err())
    }

    fn contains(bytes: &[u8], part: &[u8]) -> bool {
        bytes.windows(part.len()).any(|window| window == part)
    }

    #[test]
    fn both_sides_authenticate_with_a_password() {
        let (one, two) = (credentials(Some(1)), credentials(Some(1)));
        let mut pair = Pair::of(Arc::clone(&one), Arc::clone(&two));
        assert_eq!(pair.run(|_| ()), (Ok(()), Ok(())));
        let seen_by_one = pair.initiator.into_established().unwrap();
        let seen_by_two = pair.responder.into_established().unwrap();
        assert_eq!(seen_by_one.peer, two.identity.id());
        assert_eq!(seen_by_two.peer, one.identity.id());
        assert_eq!(seen_by_two.details, one.details);
    }

    #[test]
    fn there_is_no_session_without_credentials() {
        let mut pair = Pair::new(None, None);
        let (one, two) = pair.run(|_| ());
        assert!(one.is_err() && two.is_err());
    }

    /// Returns a host with a generated key, which has invited nobody.
    fn pairing_host(byte: u8) -> Credentials {
        let key = PasswordKey::generate([byte; 32], 0);
        let mut host = Credentials::clone(&credentials(None));
        host.passwords.stored = Some(key.clone());
        host.invitations = Some(Invitations {
            has_password: false,
            peers: BTreeSet::new(),
            offer: Offer {
                key,
                is_shared: false,
            },
        });
        host
    }

    #[test]
    fn keys_are_exchanged_only_if_the_invitation_is_mutual() {
        let (mut one, mut two) = (pairing_host(1), pairing_host(2));
        let refusals = |one: &Credentials, two: &Credentials| {
            let (one, two) = Pair::of(Arc::new(one.clone()), Arc::new(two.clone())).run(|_| ());
            (one.unwrap_err(), two.unwrap_err())
        };
        let invite = |host: &mut Credentials, other: &Credentials| {
            let invitations = host.invitations.as_mut().unwrap();
            invitations.peers.insert(other.identity.id());
            Refusal::Paired(invitations.offer.clone())
        };
        assert_eq!(refusals(&one, &two), (Refusal::Stranger, Refusal::Stranger));

        one.details.nickname = "a\u{1b}[2J; b".to_owned();
        let from_one = invite(&mut one, &two);
        let nickname = "a??2J??b".to_owned();
        let waiting = Refusal::WaitingThere { nickname };
        assert_eq!(
            refusals(&one, &two),
            (Refusal::WaitingHere, waiting.clone())
        );
        assert_eq!(refusals(&two, &one), (waiting, Refusal::WaitingHere));

        let from_two = invite(&mut two, &one);
        assert_eq!(refusals(&one, &two), (from_two, from_one));
    }

    #[test]
    fn a_stranger_that_ignores_its_refusal_gets_no_key_and_no_name() {
        let mut victim = begin(Role::Responder, Arc::new(pairing_host(1)));
        let (mut channel, _) = intrude(&mut victim, Role::Initiator);
        let mut send = |message: HandshakeMessage| {
            let plain = postcard::to_stdvec(&message).unwrap();
            round_trip(&mut channel, &mut victim, &plain)
        };

        let attacker = begin(Role::Initiator, credentials(None));
        let elements = vec![attacker.begin_exchange(&[0; 32]).1; 2];
        let proof = None;
        send(HandshakeMessage::Hello(Hello { elements, proof })).unwrap();
        let greeting = send(HandshakeMessage::Confirm(vec![[0; 32]])).unwrap();
        assert_eq!(greeting, [4, 0, 0, 0]);

        let invitation = Greeting {
            is_invited: true,
            is_rotated: false,
            nickname: String::new(),
        };
        send(HandshakeMessage::Greeting(invitation)).unwrap_err();
        let last = victim.poll_transmit().unwrap();
        assert_eq!(last.len(), PREFIX_LEN + 2 + TAG_LEN, "more than a refusal");
    }

    #[test]
    fn a_host_with_a_password_does_not_pair() {
        let mut pair = Pair::of(Arc::new(pairing_host(1)), credentials(Some(1)));
        let refusals = (
            Err(Refusal::PasswordMissingHere),
            Err(Refusal::PasswordMismatch),
        );
        assert_eq!(pair.run(|_| ()), refusals);
    }

    #[test]
    fn both_sides_derive_the_same_session_keys() {
        let mut pair = Pair::new(Some(1), Some(1));
        pair.run(|_| ()).0.unwrap();
        let mut one = pair.initiator.into_established().unwrap().transport;
        let mut two = pair.responder.into_established().unwrap().transport;
        let (mut wire, mut plain) = ([0; 64], [0; 64]);
        let len = one.write_message(b"hello", &mut wire).unwrap();
        let len = two.read_message(&wire[..len], &mut plain).unwrap();
        assert_eq!(&plain[..len], b"hello");
    }

    #[test]
    fn trailing_bytes_are_passed_to_the_session() {
        let mut pair = Pair::new(Some(1), Some(1));
        pair.run(|_| ()).0.unwrap();
        pair.responder.handle_bytes(b"frame").unwrap();
        assert_eq!(
            pair.responder.into_established().unwrap().trailing,
            b"frame"
        );
    }

    #[test]
    fn different_passwords_are_refused_on_both_sides() {
        let (one, two) = outcome(Some(1), Some(2));
        assert_eq!(
            (one, two),
            (Refusal::PasswordMismatch, Refusal::PasswordMismatch)
        );
    }

    #[test]
    fn only_listed_members_may_use_a_replaced_password() {
        let [author, offline, thief, stranger] = [(); 4].map(|()| credentials(Some(1)));
        let members = [&author, &offline].map(|host| host.identity.id());
        let removed = RemovedHost {
            id: thief.identity.id(),
            nickname: String::new(),
            addresses: Vec::new(),
        };
        let signer = author.identity.signer();
        let (origin, key) = (PasswordKey([1; 32]), PasswordKey([2; 32]));
        let first = Keyring::new(origin, key, members.into(), vec![removed], signer);
        let second = first.rotate(PasswordKey([3; 32]), members.into(), Vec::new(), signer);

        let with = |host: &Credentials, keyring: &Keyring| {
            let mut host = host.clone();
            host.passwords.keyring = Some(Arc::new(keyring.clone()));
            Arc::new(host)
        };
        // A host that joined after both rotations, and that no other host lists.
        let current = with(&credentials(Some(3)), &second);

        for (other, expected) in [
            (offline.clone(), Ok(1)),
            (with(&offline, &first), Ok(2)),
            (credentials(Some(3)), Ok(3)),
            (stranger.clone(), Err(Refusal::PasswordMismatch)),
            (credentials(Some(2)), Err(Refusal::PasswordReplacedThere)),
            (with(&stranger, &first), Err(Refusal::PasswordReplacedThere)),
            (with(&thief, &second), Err(Refusal::RemovedFromMeshThere)),
        ] {
            let mut inbound = Pair::of(other.clone(), current.clone());
            let mut outbound = Pair::of(current.clone(), other);
            for (result, handshake) in [
                (inbound.run(|_| ()).1, inbound.responder),
                (outbound.run(|_| ()).0, outbound.initiator),
            ] {
                let key = result.map(|()| handshake.into_established().unwrap().password.unwrap());
                assert_eq!(key.map(|key| key.0[0]), expected);
            }
        }

        // The author's settings still have the password of the stranger.
        let mut pair = Pair::of(stranger, with(&author, &second));
        let refusals = (
            Err(Refusal::PasswordReplacedHere),
            Err(Refusal::PasswordReplacedThere),
        );
        assert_eq!(pair.run(|_| ()), refusals);
    }

    #[test]
    fn a_removed_host_admits_only_the_peers_that_it_knows() {
        let [known, newcomer] = [(); 2].map(|()| credentials(Some(1)));
        let mut removed = credentials(Some(1));
        Arc::make_mut(&mut removed).closed_membership = Some([known.identity.id()].into());

        let mut pair = Pair::of(known, removed.clone());
        assert_eq!(pair.run(|_| ()), (Ok(()), Ok(())));

        let mut inbound = Pair::of(newcomer.clone(), removed.clone());
        assert_eq!(inbound.run(|_| ()).0, Err(Refusal::PasswordReplacedHere));
        let mut outbound = Pair::of(removed, newcomer);
        assert_eq!(outbound.run(|_| ()).1, Err(Refusal::PasswordReplacedHere));
    }

    #[test]
    fn only_swarm_nodes_get_a_session_in_a_swarm() {
        let with = |swarm: &str, removed: &[&str]| {
            let mut credentials = pairing_host(1);
            let removed = membership::tests::removed_from_one(removed);
            if !swarm.is_empty() {
                credentials.passwords = Passwords::default();
                let peer = credentials.identity.id();
                let swarm = membership::tests::node(swarm);
                let at = membership::tests::at();
                credentials.membership = Membership::new(swarm, peer, &removed, None, at).unwrap();
            }
            Arc::new(credentials)
        };
        let outcome = |one, two| Pair::of(one, two).run(|_| ());
        let manager = || with("one-manager", &[]);
        let mut pair = Pair::of(manager(), with("one-worker", &[]));
        assert_eq!(pair.run(|_| ()), (Ok(()), Ok(())));
        let nodes = [pair.initiator, pair.responder].map(|side| {
            let member = side.into_established().unwrap().member.unwrap();
            (member.node, member.is_manager)
        });
        let expected = [("worker-node", false), ("manager-node", true)];
        assert_eq!(nodes, expected.map(|(node, role)| (node.to_owned(), role)));
        let (here, there) = (Refusal::OutsideSwarmHere, Refusal::OutsideSwarmThere);
        assert_eq!(
            outcome(with("", &[]), manager()),
            (Err(here.clone()), Err(there.clone()))
        );
        assert_eq!(outcome(manager(), with("", &[])), (Err(there), Err(here)));
        let (_, two) = outcome(with("two-worker", &[]), manager());
        assert!(matches!(two, Err(Refusal::SwarmProof(_))), "{two:?}");
        let strict = with("one-manager", &["worker-node"]);
        assert_eq!(
            outcome(with("one-worker", &[]), strict).1,
            Err(Refusal::RemovedThere)
        );
    }

    #[test]
    fn a_password_on_one_side_is_refused_on_both() {
        let here = Refusal::PasswordMissingHere;
        let there = Refusal::PasswordMissingThere;
        assert_eq!(outcome(None, Some(1)), (here.clone(), there.clone()));
        assert_eq!(outcome(Some(1), None), (there, here));
    }

    #[test]
    fn disconnecting_after_the_key_exchange_is_penalized() {
        let mut pair = Pair::new(Some(1), Some(1));
        assert_eq!(pair.responder.disconnect_penalty(), Penalty::None);
        let mut penalties = Vec::new();
        while let Some(bytes) = pair.initiator.poll_transmit() {
            pair.responder.handle_bytes(&bytes).unwrap();
            penalties.push(pair.responder.disconnect_penalty());
            let response = pair.responder.poll_transmit().unwrap_or_default();
            pair.initiator.handle_bytes(&response).unwrap();
        }
        assert!(pair.is_done());
        assert_eq!(penalties.pop(), Some(Penalty::None));
        assert!(
            penalties
                .into_iter()
                .all(|penalty| penalty == Penalty::AuthFailure)
        );
    }

    #[test]
    fn a_refused_peer_learns_no_details() {
        for (one, two) in [(Some(1), Some(2)), (None, Some(1)), (Some(1), None)] {
            let mut pair = Pair::new(one, two);
            let _ = pair.run(|_| ());
            for handshake in [pair.initiator, pair.responder] {
                assert!(matches!(handshake.phase, Phase::Refused(_)));
                assert!(handshake.into_established().is_none());
            }
        }
    }

    #[test]
    fn a_self_connection_is_detected() {
        let own = credentials(Some(1));
        let (one, two) = Pair::of(Arc::clone(&own), own).run(|_| ());
        assert_eq!(one, Err(Refusal::SelfConnection));
        assert_eq!(two, Err(Refusal::SelfConnection));
    }

    #[test]
    fn a_clone_is_not_mistaken_for_a_self_connection() {
        let one = credentials(Some(1));
        let mut clone = Credentials::clone(&one);
        clone.details.instance ^= 1;
        let mut pair = Pair::of(one, Arc::new(clone));
        pair.run(|_| ()).0.unwrap();
        assert!(pair.is_done());
    }

    #[test]
    fn a_version_mismatch_reports_the_versions() {
        let mut responder = begin(Role::Responder, credentials(None));
        let mut preamble = own_preamble().to_vec();
        (preamble[4], preamble[5]) = (7, 9);
        let refusal = responder.handle_bytes(&preamble).unwrap_err();
        assert!(matches!(refusal, Refusal::VersionMismatch { .. }));
        assert!(refusal.to_string().contains("versions 7 to 9"), "{refusal}");
        assert_eq!(responder.poll_transmit().unwrap(), own_preamble());
    }

    #[test]
    fn a_changed_version_range_is_noticed() {
        let mut pair = Pair::new(None, None);
        let mut flights = 0;
        let (one, _) = pair.run(|bytes| {
            flights += 1;
            if flights == 2 {
                bytes[5] = 200;
            }
        });
        assert!(matches!(one, Err(Refusal::ProtocolError(_))), "{one:?}");
    }

    #[test]
    fn a_peer_of_weave_net_is_recognised() {
        let mut responder = begin(Role::Responder, credentials(None));
        let refusal = responder.handle_bytes(b"weave\x01\x02").unwrap_err();
        assert!(
            refusal.to_string().contains("Weave Net 1 or 2"),
            "{refusal}"
        );
        assert_eq!(responder.poll_transmit(), None);
    }

    #[test]
    fn an_eavesdropper_sees_no_identities_or_password_material() {
        let (one, two) = (credentials(Some(9)), credentials(Some(9)));
        let mut pair = Pair::of(Arc::clone(&one), Arc::clone(&two));
        pair.run(|_| ()).0.unwrap();
        assert!(!contains(&pair.wire, NICKNAME.as_bytes()));
        assert!(!contains(&pair.wire, &[9; 8]));
        assert!(!contains(&pair.wire, one.identity.public_key()));
        assert!(!contains(&pair.wire, two.identity.public_key()));
        assert!(!contains(&pair.wire, one.identity.id().as_bytes()));
    }

    /// Completes the Noise handshake with `victim` as an attacker with its own key. Returns the
    /// channel and the victim's `Hello`.
    fn intrude(victim: &mut Handshake, role: Role) -> (TransportState, Vec<u8>) {
        let attacker = begin(role, credentials(None));
        let mut noise = attacker.noise(&[own_preamble(); 2].concat()).unwrap();
        let mut payload = [0; MAX_MESSAGE];
        victim.handle_bytes(&own_preamble()).unwrap();
        let mut output = victim.poll_transmit().unwrap();
        output.drain(..PREAMBLE_LEN);
        loop {
            if noise.is_my_turn() {
                let mut message = [0; MAX_MESSAGE];
                let len = noise.write_message(&[], &mut message).unwrap();
                victim.handle_bytes(&framed(&message[..len])).unwrap();
                output.extend(victim.poll_transmit().unwrap());
            } else {
                let message = take_framed(&mut output);
                noise.read_message(&message, &mut payload).unwrap();
            }
            if noise.is_handshake_finished() {
                let mut channel = noise.into_transport_mode().unwrap();
                let len = channel
                    .read_message(&take_framed(&mut output), &mut payload)
                    .unwrap();
                return (channel, payload[..len].to_vec());
            }
        }
    }

    fn framed(message: &[u8]) -> Vec<u8> {
        [&(message.len() as u16).to_be_bytes(), message].concat()
    }

    fn take_framed(stream: &mut Vec<u8>) -> Vec<u8> {
        let len = usize::from(u16::from_be_bytes([stream[0], stream[1]]));
        stream.drain(..2 + len).skip(2).collect()
    }

    /// Sends an encrypted message to `victim` and returns the decrypted response.
    fn round_trip(
        channel: &mut TransportState,
        victim: &mut Handshake,
        plain: &[u8],
    ) -> Result<Vec<u8>, Refusal> {
        let (mut message, mut payload) = ([0; MAX_MESSAGE], [0; MAX_MESSAGE]);
        let len = channel.write_message(plain, &mut message).unwrap();
        victim.handle_bytes(&framed(&message[..len]))?;
        let response = take_framed(&mut victim.poll_transmit().unwrap());
        let len = channel.read_message(&response, &mut payload).unwrap();
        Ok(payload[..len].to_vec())
    }

    #[test]
    fn a_man_in_the_middle_who_relays_the_password_exchange_is_refused() {
        let mut one = begin(Role::Initiator, credentials(Some(1)));
        let mut two = begin(Role::Responder, credentials(Some(1)));
        let (mut to_one, hello_of_one) = intrude(&mut one, Role::Responder);
        let (mut to_two, hello_of_two) = intrude(&mut two, Role::Initiator);
        let confirm_of_one = round_trip(&mut to_one, &mut one, &hello_of_two).unwrap();
        let confirm_of_two = round_trip(&mut to_two, &mut two, &hello_of_one).unwrap();
        let decoded = postcard::from_bytes(&confirm_of_one);
        assert!(matches!(decoded, Ok(HandshakeMessage::Confirm(_))));
        let mismatch = Err(Refusal::PasswordMismatch);
        assert_eq!(round_trip(&mut to_one, &mut one, &confirm_of_two), mismatch);
        assert_eq!(round_trip(&mut to_two, &mut two, &confirm_of_one), mismatch);
    }

    #[test]
    fn a_reflected_element_is_refused() {
        let mut victim = begin(Role::Initiator, credentials(Some(1)));
        let (mut channel, hello) = intrude(&mut victim, Role::Responder);
        let response = round_trip(&mut channel, &mut victim, &hello);
        assert!(
            matches!(response, Err(Refusal::ProtocolError(_))),
            "{response:?}"
        );
    }

    #[test]
    fn a_recorded_handshake_cannot_be_replayed() {
        let (one, two) = (credentials(Some(1)), credentials(Some(1)));
        let mut flights = Vec::new();
        Pair::of(one, Arc::clone(&two))
            .run(|bytes| flights.push(bytes.clone()))
            .0
            .unwrap();
        let mut responder = begin(Role::Responder, two);
        let refused = flights
            .iter()
            .step_by(2)
            .any(|flight| responder.handle_bytes(flight).is_err());
        assert!(refused);
        assert!(!responder.is_done());
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn a_changed_bit_prevents_the_session(
            flight in 0_usize..6,
            bit: prop::sample::Index,
        ) {
            let mut pair = Pair::new(Some(1), Some(1));
            let mut flights = 0;
            let _ = pair.run(|bytes| {
                if flights == flight {
                    let bit = bit.index(bytes.len() * 8);
                    bytes[bit / 8] ^= 1 << (bit % 8);
                }
                flights += 1;
            });
            prop_assert!(!pair.is_done());
        }

        #[test]
        fn a_cut_off_flight_prevents_the_session(flight in 0_usize..6, keep: prop::sample::Index) {
            let mut pair = Pair::new(Some(1), Some(1));
            let mut flights = 0;
            let _ = pair.run(|bytes| {
                if flights == flight {
                    bytes.truncate(keep.index(bytes.len()));
                }
                flights += 1;
            });
            prop_assert!(!pair.is_done());
        }

        #[test]
        fn input_may_arrive_in_chunks_of_any_size(size in 1_usize..40) {
            let mut pair = Pair::new(Some(1), Some(1));
            while !pair.is_done() {
                for bytes in pair.initiator.poll_transmit().unwrap_or_default().chunks(size) {
                    pair.responder.handle_bytes(bytes).unwrap();
                }
                for bytes in pair.responder.poll_transmit().unwrap_or_default().chunks(size) {
                    pair.initiator.handle_bytes(bytes).unwrap();
                }
            }
        }

        #[test]
        fn garbage_never_panics(pieces: Vec<Vec<u8>>, magic: bool, initiator: bool) {
            let role = if initiator { Role::Initiator } else { Role::Responder };
            let mut handshake = begin(role, credentials(Some(1)));
            if magic {
                handshake.handle_bytes(&own_preamble()).unwrap();
            }
            for piece in pieces {
                let _ = handshake.handle_bytes(&piece);
            }
            prop_assert!(!handshake.is_done());
            prop_assert!(handshake.input.len() <= 3 * MAX_MESSAGE || !magic);
        }
    }
}
