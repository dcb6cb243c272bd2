//! The history of a mesh's password, and how two hosts reconcile their copies of it.

use std::cmp;
use std::collections::BTreeSet;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use thiserror::Error;
use weave_common::types::PeerId;

use super::key::PasswordKey;
use crate::codec;
use crate::signature::{Signature, Signer};

/// Format version of the encodings that are hashed or signed.
const FORMAT: u8 = 1;

/// Maximum encoded size of one rotation, in bytes: half of it is enough for 1,000 removed hosts.
const MAX_ROTATION_SIZE: usize = 128 << 10;

/// Maximum encoded size of the earlier rotations, in bytes: enough for about 7,000 removals. Beyond
/// it the oldest are dropped, so that no member can prevent its removal by filling the keyring.
const MAX_HISTORY_SIZE: usize = 2 << 20;

/// Maximum number of members: twice the number of peers that a replica accepts from relays.
const MAX_MEMBERS: usize = 16_384;

/// The rotations of the password, and the members that may receive the latest one.
///
/// The latest rotation is signed and covers everything else, so a host that passes a keyring on
/// cannot change any part of it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "Encoded", try_from = "Encoded")]
pub struct Keyring {
    /// The key from the settings, which the first rotation replaced.
    origin: PasswordKey,
    /// The earlier rotations, oldest first.
    history: Vec<Rotation>,
    latest: Rotation,
    members: BTreeSet<PeerId>,
    /// The hosts that any rotation has removed. A member can make this a long list.
    removed: BTreeSet<PeerId>,
}

/// The hash of a rotation. It is public, and does not help to guess the key, because it also covers
/// the signature, which only members know.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RotationId(pub [u8; 16]);

/// A host that `weave remove` has shut out.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RemovedHost {
    /// The host's identity, which is never admitted again.
    pub id: PeerId,
    /// The host's nickname at the time, or an empty string if that was unknown.
    pub nickname: String,
    /// The host's addresses at the time.
    pub addresses: Vec<SocketAddr>,
}

/// Two keyrings cannot be merged, because one has a rotation by a host that the other has shut out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Diverged;

/// One replacement of the password, signed by the host that made it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "(Change, Signature)", from = "(Change, Signature)")]
struct Rotation {
    id: RotationId,
    change: Change,
    signature: Signature,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Change {
    /// One more than the highest generation that the author knew.
    generation: u64,
    key: PasswordKey,
    author: PeerId,
    /// The hash of the rest of the keyring as it was then; see [`context`].
    context: [u8; 32],
    removed: Vec<RemovedHost>,
}

/// A [`Keyring`] on the wire and on disk.
#[derive(Serialize, Deserialize)]
struct Encoded {
    origin: PasswordKey,
    history: Vec<Rotation>,
    latest: Rotation,
    members: BTreeSet<PeerId>,
}

#[derive(Debug, Error)]
enum InvalidKeyring {
    #[error("the keyring exceeds a size limit")]
    TooLarge,
    #[error("the keyring is not the one that the author of its latest rotation has signed")]
    Forged,
}

impl Keyring {
    /// Creates a keyring whose first rotation replaces `origin` with `key`.
    pub(crate) fn new(
        origin: PasswordKey,
        key: PasswordKey,
        members: BTreeSet<PeerId>,
        removed: Vec<RemovedHost>,
        signer: &Signer,
    ) -> Self {
        Self::build(origin, Vec::new(), key, members, removed, signer)
    }

    /// Returns the keyring after a further rotation, to `key`.
    pub(crate) fn rotate(
        &self,
        key: PasswordKey,
        members: BTreeSet<PeerId>,
        removed: Vec<RemovedHost>,
        signer: &Signer,
    ) -> Self {
        let history = self.rotations().cloned().collect();
        Self::build(self.origin.clone(), history, key, members, removed, signer)
    }

    /// Returns the keyring that results from receiving `theirs` from a member.
    ///
    /// After concurrent rotations, each side may have given its key to a host that the other has
    /// shut out. The result then has a further rotation to `fresh`, for the members of both sides.
    ///
    /// # Errors
    ///
    /// Fails if the keyrings have diverged. Both sides reach that conclusion.
    pub(crate) fn merge(
        &self,
        theirs: &Self,
        fresh: PasswordKey,
        signer: &Signer,
    ) -> Result<Self, Diverged> {
        // Only members have seen our latest rotation, so whatever builds on it is their work.
        if theirs.includes(&self.latest) {
            return Ok(theirs.clone());
        }
        if self.includes(&theirs.latest) {
            return Ok(self.clone());
        }

        // A removed host can still rotate the password of members that have not learned of its
        // removal. Merging that would let it shut others out, so its rotations are discarded.
        match (
            self.trusts_authors_of(theirs),
            theirs.trusts_authors_of(self),
        ) {
            (true, true) => Ok(self.combine(theirs, fresh, signer)),
            (true, false) if self.yields_to(theirs) => Ok(theirs.clone()),
            (false, true) if theirs.yields_to(self) => Ok(self.clone()),
            _ => Err(Diverged),
        }
    }

    /// Returns the ID of the latest rotation.
    pub fn id(&self) -> RotationId {
        self.latest.id
    }

    /// Returns the generation of the latest rotation. The first has generation 1.
    pub(crate) fn generation(&self) -> u64 {
        self.latest.change.generation
    }

    /// Returns the host that made the latest rotation.
    pub fn author(&self) -> PeerId {
        self.latest.change.author
    }

    /// Returns the current key.
    pub fn key(&self) -> &PasswordKey {
        &self.latest.change.key
    }

    /// Returns the members that the latest rotation lists. Hosts that joined later are not listed.
    pub(crate) fn members(&self) -> &BTreeSet<PeerId> {
        &self.members
    }

    /// Returns the hosts that any rotation has removed, oldest first.
    pub fn removed(&self) -> impl DoubleEndedIterator<Item = &RemovedHost> {
        self.rotations()
            .flat_map(|rotation| &rotation.change.removed)
    }

    /// Returns whether any rotation has removed `peer`.
    pub(crate) fn has_removed(&self, peer: PeerId) -> bool {
        self.removed.contains(&peer)
    }

    /// Returns whether `peer` may receive the current key.
    pub(crate) fn lists(&self, peer: PeerId) -> bool {
        self.members.contains(&peer) && !self.has_removed(peer)
    }

    /// Returns whether `key` is the current key or an earlier one.
    pub(crate) fn has_used(&self, key: &PasswordKey) -> bool {
        self.origin == *key || self.rotations().any(|rotation| rotation.change.key == *key)
    }

    /// Returns the key that the latest rotation has replaced.
    pub(super) fn previous_key(&self) -> &PasswordKey {
        match self.history.last() {
            Some(rotation) => &rotation.change.key,
            None => &self.origin,
        }
    }

    /// Returns a key that this host shares with a member whose latest rotation is `theirs`.
    pub(super) fn common_key(&self, theirs: Option<RotationId>) -> &PasswordKey {
        for rotation in self.rotations() {
            if Some(rotation.id) == theirs {
                return &rotation.change.key;
            }
        }
        &self.origin
    }

    /// Returns the generated key with which the mesh began, if a chosen password has replaced it.
    pub(crate) fn replaced_generated_key(&self) -> Option<&PasswordKey> {
        (self.origin.is_generated() && !self.key().is_generated()).then_some(&self.origin)
    }

    /// Returns the value with which `peer` shows that it has the latest rotation. The value is
    /// useless to any other peer.
    pub(crate) fn proof_for(&self, peer: PeerId) -> [u8; 32] {
        hash(&("weave rotation proof 1", peer, &self.latest))
    }

    /// Signs a rotation that follows `history`, and drops what exceeds the size limits.
    fn build(
        origin: PasswordKey,
        mut history: Vec<Rotation>,
        key: PasswordKey,
        members: BTreeSet<PeerId>,
        mut removed: Vec<RemovedHost>,
        signer: &Signer,
    ) -> Self {
        let previous = history
            .iter()
            .map(|rotation| rotation.change.generation)
            .max();
        history.drain(..history.len() - count_within(history.iter().rev(), MAX_HISTORY_SIZE));

        // The hosts that do not fit are shut out all the same, because they are not members.
        removed.truncate(count_within(removed.iter(), MAX_ROTATION_SIZE / 2));

        let change = Change {
            generation: previous.unwrap_or(0).saturating_add(1),
            key,
            author: signer.peer(),
            context: context(&origin, &history, &members),
            removed,
        };
        let signature = signer.sign(&change.signed_bytes());
        Self::from_parts(Encoded {
            origin,
            history,
            latest: Rotation::from((change, signature)),
            members,
        })
    }

    fn from_parts(parts: Encoded) -> Self {
        let mut keyring = Self {
            origin: parts.origin,
            history: parts.history,
            latest: parts.latest,
            members: parts.members,
            removed: BTreeSet::new(),
        };
        keyring.removed = keyring.removed().map(|host| host.id).collect();
        keyring
    }

    /// Returns a keyring that shuts out every host that either of two concurrent ones does.
    fn combine(&self, other: &Self, fresh: PasswordKey, signer: &Signer) -> Self {
        // Several hosts combine the same keyrings at once. They must then settle on one result.
        if self.members == other.members && self.removed == other.removed {
            let rank = |keyring: &&Self| (keyring.generation(), keyring.id());
            return cmp::max_by_key(self, other, rank).clone();
        }

        let mut history: Vec<_> = self
            .rotations()
            .chain(other.without(self))
            .cloned()
            .collect();
        history.sort_by_key(|rotation| rotation.change.generation);
        let members = &self.members & &other.members;
        Self::build(
            self.origin.clone(),
            history,
            fresh,
            members,
            Vec::new(),
            signer,
        )
    }

    fn rotations(&self) -> impl DoubleEndedIterator<Item = &Rotation> {
        self.history.iter().chain([&self.latest])
    }

    fn includes(&self, rotation: &Rotation) -> bool {
        self.rotations().any(|own| own.id == rotation.id)
    }

    /// Returns the rotations that `other` lacks.
    fn without(&self, other: &Self) -> impl Iterator<Item = &Rotation> {
        let known: BTreeSet<_> = other.rotations().map(|rotation| rotation.id).collect();
        self.rotations()
            .filter(move |rotation| !known.contains(&rotation.id))
    }

    /// Returns whether our members have signed all rotations that only `other` has.
    fn trusts_authors_of(&self, other: &Self) -> bool {
        let mut unknown = other.without(self);
        unknown.all(|rotation| self.lists(rotation.change.author) && rotation.is_authentic())
    }

    /// Returns whether `other` has removed the author of our latest rotation, and readmits nobody.
    ///
    /// It is not enough that `other` does not know the author. It could then be an ancestor that
    /// our history no longer has, whose key the hosts that were removed since then know.
    fn yields_to(&self, other: &Self) -> bool {
        other.has_removed(self.author()) && other.members.iter().all(|peer| self.lists(*peer))
    }
}

impl Rotation {
    fn is_authentic(&self) -> bool {
        let message = self.change.signed_bytes();
        self.signature.verify(self.change.author, &message, None)
    }
}

impl Change {
    fn signed_bytes(&self) -> Vec<u8> {
        [b"weave rotation 1".as_slice(), &hash(self)].concat()
    }
}

impl From<(Change, Signature)> for Rotation {
    fn from((change, signature): (Change, Signature)) -> Self {
        let mut id = [0; 16];
        id.copy_from_slice(&hash(&(&change, &signature))[..16]);
        Self {
            id: RotationId(id),
            change,
            signature,
        }
    }
}

impl From<Rotation> for (Change, Signature) {
    fn from(rotation: Rotation) -> Self {
        (rotation.change, rotation.signature)
    }
}

impl From<Keyring> for Encoded {
    fn from(keyring: Keyring) -> Self {
        Self {
            origin: keyring.origin,
            history: keyring.history,
            latest: keyring.latest,
            members: keyring.members,
        }
    }
}

impl TryFrom<Encoded> for Keyring {
    type Error = InvalidKeyring;

    fn try_from(encoded: Encoded) -> Result<Self, InvalidKeyring> {
        let keyring = Self::from_parts(encoded);

        if keyring
            .rotations()
            .any(|rotation| size(rotation) > MAX_ROTATION_SIZE)
            || keyring.history.iter().map(size).sum::<usize>() > MAX_HISTORY_SIZE
            || keyring.members.len() > MAX_MEMBERS
        {
            return Err(InvalidKeyring::TooLarge);
        }

        let context = context(&keyring.origin, &keyring.history, &keyring.members);
        if keyring.latest.change.context != context || !keyring.latest.is_authentic() {
            return Err(InvalidKeyring::Forged);
        }
        Ok(keyring)
    }
}

/// Returns the hash by which a rotation covers the rest of its keyring.
fn context(origin: &PasswordKey, history: &[Rotation], members: &BTreeSet<PeerId>) -> [u8; 32] {
    let ids: Vec<_> = history.iter().map(|rotation| rotation.id).collect();
    hash(&(origin, ids, members))
}

/// Returns how many of the first `items` can be encoded in `limit` bytes.
fn count_within<'a, T: Serialize + 'a>(items: impl Iterator<Item = &'a T>, limit: usize) -> usize {
    let mut total = 0;
    let fitting = items.take_while(|item| {
        total += size(item);
        total <= limit
    });
    fitting.count()
}

fn size(value: &impl Serialize) -> usize {
    codec::encode(FORMAT, value).len()
}

fn hash(value: &impl Serialize) -> [u8; 32] {
    Sha256::digest(codec::encode(FORMAT, value)).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    const FRESH: PasswordKey = PasswordKey([99; 32]);

    fn signer(host: u8) -> Signer {
        Signer::from_seed(&[host; 32])
    }

    fn id(host: u8) -> PeerId {
        signer(host).peer()
    }

    fn ids(hosts: &[u8]) -> BTreeSet<PeerId> {
        hosts.iter().copied().map(id).collect()
    }

    /// Returns the keyring with which `author` removes `victim` from a mesh of the hosts 1 to 5.
    fn removal(author: u8, victim: u8) -> Keyring {
        let members = &ids(&[1, 2, 3, 4, 5]) - &ids(&[victim]);
        let removed = RemovedHost {
            id: id(victim),
            nickname: String::new(),
            addresses: Vec::new(),
        };
        let origin = PasswordKey([0; 32]);
        let key = PasswordKey([author; 32]);
        Keyring::new(origin, key, members, vec![removed], &signer(author))
    }

    #[test]
    fn the_later_of_two_keyrings_wins_in_both_directions() {
        let earlier = removal(1, 5);
        let later = earlier.rotate(PasswordKey([7; 32]), ids(&[1, 2]), Vec::new(), &signer(9));

        assert_eq!(earlier.merge(&later, FRESH, &signer(1)).unwrap(), later);
        assert_eq!(later.merge(&earlier, FRESH, &signer(1)).unwrap(), later);
    }

    #[test]
    fn concurrent_removals_are_combined_under_a_fresh_key() {
        let merged = removal(1, 4).merge(&removal(2, 5), FRESH, &signer(3));
        let merged = merged.unwrap();

        assert_eq!(merged.key(), &FRESH);
        assert_eq!(merged.members(), &ids(&[1, 2, 3]));
        assert!(merged.has_removed(id(4)) && merged.has_removed(id(5)));
    }

    #[test]
    fn concurrent_rotations_for_the_same_members_agree_on_one_key() {
        let one = removal(1, 5);
        let two = removal(2, 5);

        let merged = one.merge(&two, FRESH, &signer(1)).unwrap();
        assert_eq!(two.merge(&one, FRESH, &signer(2)).unwrap(), merged);
        assert_eq!(merged.generation(), 1);
    }

    #[test]
    fn a_rotation_by_a_removed_host_is_not_merged() {
        let honest = removal(1, 5);
        for victim in [1, 2] {
            let thief = removal(5, victim);
            assert_eq!(honest.merge(&thief, FRESH, &signer(3)), Err(Diverged));
            assert_eq!(thief.merge(&honest, FRESH, &signer(4)), Err(Diverged));
        }
    }

    #[test]
    fn a_rotation_in_the_name_of_another_host_is_not_merged() {
        let mut forged = removal(5, 2);
        forged.latest.change.author = id(3);
        let forged = forged.rotate(FRESH, ids(&[1, 3, 4, 5]), Vec::new(), &signer(4));

        let merged = removal(1, 5).merge(&forged, FRESH, &signer(1));
        assert_eq!(merged, Err(Diverged));
    }

    #[test]
    fn a_removal_overrides_its_targets_rotation_if_that_readmits_nobody() {
        let honest = removal(1, 5);
        let thief = removal(5, 9);

        assert_eq!(honest.merge(&thief, FRESH, &signer(2)).unwrap(), honest);
        assert_eq!(thief.merge(&honest, FRESH, &signer(3)).unwrap(), honest);
    }

    #[test]
    fn an_ancestor_that_the_history_has_lost_does_not_undo_a_removal() {
        let ancestor = removal(2, 9);
        let (origin, key) = (PasswordKey([0; 32]), PasswordKey([6; 32]));
        let trimmed = Keyring::new(
            origin,
            key,
            ids(&[1, 2, 3, 4, 5, 6]),
            Vec::new(),
            &signer(6),
        );
        let removed = removal(1, 6).latest.change.removed;
        let current = trimmed.rotate(FRESH, ids(&[1, 2, 3, 4, 5]), removed, &signer(1));

        assert_eq!(current.merge(&ancestor, FRESH, &signer(1)), Err(Diverged));
        assert_eq!(ancestor.merge(&current, FRESH, &signer(3)), Err(Diverged));
    }

    #[test]
    fn a_changed_keyring_is_not_decoded() {
        let changes: [fn(&mut Encoded); 5] = [
            |keyring| keyring.history.clear(),
            |keyring| keyring.history.push(removal(5, 1).latest),
            |keyring| keyring.latest.change.removed = removal(5, 1).latest.change.removed,
            |keyring| keyring.members = ids(&[1, 2, 3, 4, 5]),
            |keyring| keyring.origin = FRESH,
        ];
        let keyring = removal(1, 5).rotate(FRESH, ids(&[1, 2]), Vec::new(), &signer(2));
        assert!(Keyring::try_from(Encoded::from(keyring.clone())).is_ok());

        for change in changes {
            let mut encoded = Encoded::from(keyring.clone());
            change(&mut encoded);
            assert!(Keyring::try_from(encoded).is_err());
        }
    }

    #[test]
    fn a_full_keyring_has_room_for_a_removal() {
        let filler = RemovedHost {
            id: id(9),
            nickname: "x".repeat(60_000),
            addresses: Vec::new(),
        };
        let mut full = removal(5, 9);
        for _ in 0..40 {
            let members = full.members.clone();
            full = full.rotate(FRESH, members, vec![filler.clone(); 3], &signer(5));
        }

        let removed = removal(1, 5).latest.change.removed;
        let next = full.rotate(PasswordKey([1; 32]), ids(&[1, 2]), removed, &signer(1));
        let received = Keyring::try_from(Encoded::from(next.clone())).unwrap();
        assert_eq!(full.merge(&received, FRESH, &signer(2)).unwrap(), next);
        assert!(next.has_removed(id(5)));
    }
}
