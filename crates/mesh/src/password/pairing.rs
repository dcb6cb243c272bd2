//! Decides which hosts may be given a generated key (`docs/development/protocol.md`, "Pairing").
//!
//! A standalone host without a password generates a key. Two hosts whose keys differ *pair* if each
//! has invited the other: they exchange their keys in the handshake, and both continue with the
//! senior one.
//!
//! An invitation is for an identity. A host invites the first identity that it finds at each of
//! its targets, those that other members have invited, and the members themselves. A new key
//! therefore spreads through a mesh by further pairings, even to hosts that are offline now.
//!
//! A name stands for the addresses that it has when the first of them answers. A host that was given
//! its key makes no such first contacts, because its list may still name a removed machine.
//!
//! A member that has kept its identity can always return, even from a backup that predates the key.
//! A mesh that has chosen a password since then still pairs with the members that its keyring lists.
//! It offers them the key that it began with, and they catch up from there like any other member.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use weave_common::types::PeerId;

pub use super::offer::Offer;
use super::{Fingerprint, PasswordKey};
use crate::{Key, Kind, Refusal, codec};

/// Format version of [`Kind::PAIRING`] records.
const FORMAT: u8 = 1;

/// Maximum number of characters of a waiting host's name: Linux's `HOST_NAME_MAX`.
const MAX_NICKNAME_LEN: usize = 64;

/// Stands for the host at a further address of a name, until one answers there.
const NOBODY: PeerId = PeerId::from_bytes([0; 16]);

/// The part of pairing that must survive a restart.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pairing {
    /// The key of the mesh that this host has founded, or last had a session with.
    key: PasswordKey,
    /// The keys that this host has given up for a senior one. Its settings may still have one.
    former: BTreeSet<Fingerprint>,
    /// The peers that have shared a generated key with this host.
    members: BTreeSet<PeerId>,
    /// The targets at which a host has answered, each with that host until it is a member. The further
    /// addresses of a name have [entries of their own](further).
    contacts: BTreeMap<String, Option<PeerId>>,
    /// The targets that the operator has named with `weave connect`.
    admissions: BTreeSet<String>,
}

/// What a handshake needs in order to pair.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Invitations {
    pub(crate) peers: BTreeSet<PeerId>,
    pub(crate) offer: Offer,
    /// Whether the mesh has a password by now, and so pairs with nobody but `peers`.
    pub(crate) has_password: bool,
}

/// The first message of pairing, which either side may send to a stranger.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Greeting {
    /// Whether the sender has invited the receiver. If not, the other fields are empty.
    pub(crate) is_invited: bool,
    /// Whether the sender's key comes from a rotation.
    pub(crate) is_rotated: bool,
    pub(crate) nickname: String,
}

/// A host that has named this mesh, which has not invited it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct WaitingHost {
    /// The host's identity, which it has proved.
    pub id: PeerId,
    /// The name that it claims. Characters that a host name cannot have are replaced with `?`.
    pub nickname: String,
    /// The address from which it connects.
    pub address: IpAddr,
}

/// The value of a [`Kind::PAIRING`] record.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PairingInfo {
    /// The hosts that the owner has invited, and that are not members yet.
    pub(crate) invited: BTreeSet<PeerId>,
    /// The hosts that are waiting at the owner.
    pub(crate) waiting: Vec<WaitingHost>,
}

impl Pairing {
    /// Founds a mesh with a [generated](PasswordKey::generate) key. `members` need no invitation.
    pub fn new(key: PasswordKey, members: BTreeSet<PeerId>) -> Self {
        Self {
            key,
            former: BTreeSet::new(),
            members,
            contacts: BTreeMap::new(),
            admissions: BTreeSet::new(),
        }
    }

    /// Returns the key to use if the settings have no password.
    pub fn key(&self) -> &PasswordKey {
        &self.key
    }

    /// Returns whether this host has given up `key` for a senior one.
    pub(crate) fn has_given_up(&self, key: &PasswordKey) -> bool {
        self.former.contains(&key.fingerprint())
    }

    pub(crate) fn members(&self) -> &BTreeSet<PeerId> {
        &self.members
    }

    /// Returns whether the next host that answers at this address of `target` is a first contact.
    pub(crate) fn awaits_answer(&self, target: &str, address: SocketAddr) -> bool {
        !self.contacts.contains_key(target)
            || self.contacts.get(&further(target, address)) == Some(&Some(NOBODY))
    }

    /// Returns the hosts that first answered at `target`, unless they have become members since.
    pub(crate) fn invited_at(&self, target: &str) -> impl Iterator<Item = PeerId> {
        let from_target = self.contacts.range(target.to_owned()..);
        let own = from_target.take_while(move |(key, _)| is_entry_of(target, key));
        own.filter_map(|(_, peer)| peer.filter(|peer| *peer != NOBODY))
    }

    /// Invites `peer` if it is the first host to answer at `target`. Each of the `others` addresses
    /// of that target can then have a first contact too.
    pub(crate) fn add_contact(&mut self, target: &str, peer: PeerId, others: &[SocketAddr]) {
        if self.contacts.contains_key(target) {
            return;
        }

        let invited = (!self.members.contains(&peer)).then_some(peer);
        self.contacts.insert(target.to_owned(), invited);
        for address in others {
            self.contacts
                .insert(further(target, *address), Some(NOBODY));
        }
    }

    /// Invites `peer` if it is the first host to answer at a further address of `target`.
    pub(crate) fn add_further_contact(&mut self, target: &str, address: SocketAddr, peer: PeerId) {
        if let Some(invited) = self.contacts.get_mut(&further(target, address))
            && *invited == Some(NOBODY)
        {
            *invited = (!self.members.contains(&peer)).then_some(peer);
        }
    }

    /// Admits the next host that answers at `target` to the whole mesh.
    pub(crate) fn admit(&mut self, target: &str) {
        self.contacts.retain(|key, _| !is_entry_of(target, key));
        self.admissions.insert(target.to_owned());
    }

    /// Returns whether the operator has named `target` in order to admit a host to the whole mesh. A
    /// list of addresses in the settings may be older than a removal or a reset.
    pub(crate) fn is_admission(&self, target: &str) -> bool {
        self.admissions.contains(target) || target.parse::<PeerId>().is_ok()
    }

    /// Adds members. That uses up their invitations, so none outlasts a removal.
    pub(crate) fn add_members(&mut self, peers: impl IntoIterator<Item = PeerId>) {
        self.members.extend(peers);
        for invited in self.contacts.values_mut() {
            invited.take_if(|peer| self.members.contains(peer));
        }
    }

    pub(crate) fn retain_members(&mut self, keep: impl FnMut(&PeerId) -> bool) {
        self.members.retain(keep);
    }

    /// Continues with a senior key, or with that of a rotation. The members stay.
    pub(crate) fn replace_key(&mut self, key: PasswordKey) {
        if key != self.key {
            self.former.insert(self.key.fingerprint());
            self.former.remove(&key.fingerprint());
            self.key = key;
        }
    }

    /// Notes a session in the mesh of `key`. If that is another mesh, the operator has moved this
    /// host, and it must not lead its previous members there.
    pub(crate) fn join(&mut self, key: &PasswordKey) {
        if *key == self.key {
            return;
        }
        if !self.members.is_empty() {
            self.contacts.values_mut().for_each(|peer| *peer = None);
        }
        self.key = key.clone();
        self.former.clear();
        self.members.clear();
    }
}

impl Invitations {
    /// Returns whether to greet `peer`. Otherwise it is told that the passwords differ.
    pub fn greets(&self, peer: PeerId) -> bool {
        !self.has_password || self.peers.contains(&peer)
    }

    /// Returns the greeting for `peer` from a host with this nickname.
    pub fn greet(&self, peer: PeerId, nickname: &str) -> Greeting {
        let is_invited = self.peers.contains(&peer);
        Greeting {
            is_invited,
            is_rotated: is_invited && self.offer.key.is_rotated(),
            nickname: String::from(if is_invited { nickname } else { "" }),
        }
    }

    /// Returns the offer to send in reply to the greeting of `peer`.
    ///
    /// # Errors
    ///
    /// Fails unless each host has invited the other, and one of them can give up its key.
    pub fn answer(&self, peer: PeerId, theirs: &Greeting) -> Result<&Offer, Refusal> {
        match (self.peers.contains(&peer), theirs.is_invited) {
            // Giving up a rotated key would undo the removals that go with it.
            (true, true) if theirs.is_rotated && self.offer.key.is_rotated() => {
                Err(Refusal::PasswordMismatch)
            }
            (true, true) => Ok(&self.offer),
            _ if self.has_password => Err(Refusal::PasswordMismatch),
            (true, false) => Err(Refusal::WaitingHere),
            (false, true) => Err(Refusal::WaitingThere {
                nickname: sanitise(&theirs.nickname),
            }),
            (false, false) => Err(Refusal::Stranger),
        }
    }
}

impl PairingInfo {
    pub(crate) fn key() -> Key {
        Key::new(Kind::PAIRING, Bytes::new())
    }

    pub(crate) fn encode(&self) -> Bytes {
        codec::encode(FORMAT, self)
    }

    pub(crate) fn decode(value: &[u8]) -> Option<Self> {
        codec::decode(FORMAT, value).ok()
    }
}

/// Returns the key of the contact at a further address of `target`. No target has a space, and
/// none of its characters sorts before one.
fn further(target: &str, address: SocketAddr) -> String {
    format!("{target} {address}")
}

fn is_entry_of(target: &str, key: &str) -> bool {
    key.split(' ').next() == Some(target)
}

/// Makes a stranger's name safe to show in a terminal, on a page and next to a command.
fn sanitise(nickname: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    let characters = nickname.chars().take(MAX_NICKNAME_LEN);
    characters
        .map(|c| if is_plain(c) { c } else { '?' })
        .collect()
}
