//! Keeps the invitations up to date, and applies the result of [pairing](crate::password::pairing).

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Instant;

use tracing::info;
use weave_common::types::PeerId;

use super::{Action, CloseCause, ConnId, MeshState};
use crate::password::pairing::{Invitations, Offer, Pairing, PairingInfo};
use crate::password::{Keyring, Passwords};
use crate::waiting::MAX_WAITING;
use crate::{DialOutcome, Refusal, TargetStatus, WaitingHost};

/// A host that has answered at an address of a target, or that the target names by its ID.
struct Contact {
    target: String,
    peer: PeerId,
    address: Option<SocketAddr>,
    /// The target's other addresses, at which other hosts may answer.
    others: Vec<SocketAddr>,
}

impl Contact {
    fn record(&self, pairing: &mut Pairing) {
        pairing.add_contact(&self.target, self.peer, &self.others);
        if let Some(address) = self.address {
            pairing.add_further_contact(&self.target, address, self.peer);
        }
    }
}

impl MeshState {
    /// Sets the pairing state from disk. Call this before the first session.
    pub fn handle_pairing(&mut self, pairing: Pairing) {
        self.pairing = Some(pairing);
    }

    /// Stops making first contacts, because the operator meant this host to have a password.
    pub(crate) fn handle_password_refused(&mut self) {
        self.lacks_password = true;
    }

    /// Returns what a handshake needs in order to pair, or `None` if this host does not pair now.
    pub fn invitations(&self) -> Option<Invitations> {
        let Some(pairing) = self.active_pairing() else {
            return self.invitations_with_password();
        };
        let passwords = self.members.roster.passwords();

        // Until the keyring arrives, this host cannot tell which hosts the key is meant to exclude.
        let lacks_keyring = pairing.key().is_rotated() != passwords.keyring.is_some();
        if lacks_keyring || self.closed_membership().is_some() {
            return None;
        }

        let trusts_lists = passwords.configured.is_none() && !self.lacks_password;
        let own = self.own_invitations(|target| trusts_lists || pairing.is_admission(target));
        let mut peers = pairing.members() | &own;
        for info in self.pairing_records() {
            peers.extend(&info.invited);
        }
        let offer = Offer {
            key: pairing.key().clone(),
            is_shared: !pairing.members().is_empty() || passwords.configured.is_some(),
        };
        Some(Invitations {
            peers,
            offer,
            has_password: false,
        })
    }

    /// Invites the members that a paired mesh has kept since it chose a password.
    fn invitations_with_password(&self) -> Option<Invitations> {
        let keyring = self.members.roster.keyring()?;
        let key = keyring.replaced_generated_key()?.clone();

        let mut peers = self.pairing.as_ref()?.members().clone();
        peers.retain(|peer| keyring.lists(*peer));
        Some(Invitations {
            peers,
            offer: Offer {
                key,
                is_shared: true,
            },
            has_password: true,
        })
    }

    /// Handles a handshake that ended without a session after `peer` had proved its identity.
    pub fn handle_handshake_failed(
        &mut self,
        conn: ConnId,
        remote: SocketAddr,
        peer: PeerId,
        refusal: &Refusal,
        now: Instant,
    ) {
        // The source address of an inbound connection does not show who listens there.
        let was_dialled = self.dialer.is_attempt(conn);
        self.handle_dial_failed(conn, remote, refusal, now);
        let is_first_contact = was_dialled && self.add_contact(remote, peer, now);

        match refusal {
            Refusal::Paired(theirs) => {
                self.handle_offer(peer, theirs, now);
                if was_dialled {
                    self.dialer.dial_afresh(remote, now);
                }
            }
            // This handshake began before the invitation.
            Refusal::WaitingThere { .. } | Refusal::Stranger if is_first_contact => {
                self.dialer.dial_afresh(remote, now);
            }
            Refusal::WaitingThere { nickname } => {
                let host = WaitingHost {
                    id: peer,
                    nickname: nickname.clone(),
                    address: remote.ip(),
                };
                self.waiting.insert(host, now);
                self.dial_early(now);
                self.handle_refusal(peer, refusal, now);
            }
            _ => self.handle_refusal(peer, refusal, now),
        }
    }

    /// Invites the next host that answers at `target`, whichever has answered there before.
    pub fn trust_again(&mut self, target: &str, now: Instant) {
        self.edit_pairing(|pairing| pairing.admit(target));
        self.update_pairing(now);

        let found = self
            .listed_targets()
            .find(|listed| listed.target == target)
            .cloned();
        for address in found.into_iter().flat_map(|target| target.addresses) {
            self.dialer.dial_afresh(address, now);
        }
    }

    /// Returns the hosts that are waiting at any member, starting with those at this one.
    pub(super) fn waiting_hosts(&self, now: Instant) -> Vec<WaitingHost> {
        let Some(invitations) = self.invitations() else {
            return Vec::new();
        };

        let mut seen = invitations.peers;
        let elsewhere = self.pairing_records().flat_map(|info| &info.waiting);
        let all = self.waiting.list(now).chain(elsewhere);
        all.filter(|host| seen.insert(host.id))
            .take(MAX_WAITING)
            .cloned()
            .collect()
    }

    /// Notes a session, which shows that the current key is that of a mesh.
    pub(super) fn handle_key_confirmed(&mut self, now: Instant) {
        if let Some(key) = self.members.roster.passwords().current().cloned() {
            self.edit_pairing(|pairing| pairing.join(&key));
        }
        self.update_pairing(now);
    }

    /// Continues with the key of a rotation, which only the members that it lists may be given.
    pub(super) fn handle_rotated(&mut self, keyring: &Keyring) {
        let is_listed = keyring.lists(self.config.id);
        self.edit_pairing(|pairing| {
            // A host that was admitted after the rotation may bring members of its own.
            if is_listed || pairing.key() != keyring.key() {
                pairing.retain_members(|peer| keyring.lists(*peer));
            }
            pairing.replace_key(keyring.key().clone());
        });
    }

    /// Applies another host's [`Kind::PAIRING`](crate::Kind::PAIRING) record, or its deletion.
    pub(super) fn handle_pairing_record(&mut self, owner: PeerId, value: Option<&[u8]>) {
        match value.and_then(PairingInfo::decode) {
            Some(info) => self.pairing_records.insert(owner, info),
            None => self.pairing_records.remove(&owner),
        };
    }

    /// Records the current members and the targets that lead to them, and publishes the rest.
    pub(super) fn update_pairing(&mut self, now: Instant) {
        let mut connected = BTreeSet::from_iter(self.peers.reachable().keys().copied());
        connected.extend(self.sessions.active().keys());
        connected.retain(|peer| self.members.admits(*peer));

        // A target that is never dialled must not stay open for the next machine at its address.
        let outcomes = self.dialer.outcomes(|peer| connected.contains(&peer));
        let mut contacts = Vec::new();
        for target in self.listed_targets() {
            for address in self.unanswered(target) {
                if let Some(DialOutcome::Reachable(peer)) = outcomes.get(&address) {
                    contacts.push(self.contact(target, Some(address), *peer));
                }
            }
            if let Ok(peer) = target.target.parse() {
                contacts.push(self.contact(target, None, peer));
            }
        }

        let is_active = self.active_pairing().is_some();
        self.edit_pairing(|pairing| {
            if is_active {
                pairing.add_members(connected);
            }
            for contact in contacts {
                contact.record(pairing);
            }
        });
        self.publish_pairing(now);
    }

    /// Changes the pairing state, and has it stored if that makes a difference.
    pub(super) fn edit_pairing(&mut self, edit: impl FnOnce(&mut Pairing)) {
        let Some(pairing) = &mut self.pairing else {
            return;
        };
        let before = pairing.clone();
        edit(pairing);
        if *pairing != before {
            self.actions.push(Action::Pairing(pairing.clone()));
        }
    }

    /// Returns the pairing state if its key is a generated one, and in use.
    fn active_pairing(&self) -> Option<&Pairing> {
        let current = self.members.roster.passwords().current()?;
        let pairing = self.pairing.as_ref()?;
        (pairing.key() == current && current.is_generated()).then_some(pairing)
    }

    /// Returns the targets that the operator has named.
    fn listed_targets(&self) -> impl Iterator<Item = &TargetStatus> {
        let targets = self.dialer.targets().iter();
        targets.filter(|target| target.source != TargetStatus::SWARM)
    }

    /// Returns the hosts that this one has invited at the `selected` targets, and that are not
    /// members yet.
    fn own_invitations(&self, selected: impl Fn(&str) -> bool) -> BTreeSet<PeerId> {
        let Some(pairing) = &self.pairing else {
            return BTreeSet::new();
        };
        let targets = self
            .listed_targets()
            .filter(|target| selected(&target.target));
        targets
            .flat_map(|target| pairing.invited_at(&target.target))
            .collect()
    }

    /// Returns the records of the reachable members. Those of others may have been withdrawn.
    fn pairing_records(&self) -> impl Iterator<Item = &PairingInfo> {
        let records = self.pairing_records.iter();
        records
            .filter(|(owner, _)| {
                self.members.admits(**owner) && self.peers.reachable().contains_key(*owner)
            })
            .map(|(_, info)| info)
    }

    /// Returns the addresses of a target at which the next host to answer is a first contact.
    fn unanswered(&self, target: &TargetStatus) -> Vec<SocketAddr> {
        let mut addresses = target.addresses.clone();
        addresses.retain(|address| {
            let pairing = self.pairing.as_ref();
            pairing.is_some_and(|pairing| pairing.awaits_answer(&target.target, *address))
        });
        addresses
    }

    fn contact(&self, target: &TargetStatus, address: Option<SocketAddr>, peer: PeerId) -> Contact {
        // An address of the other IP version is the same host's, and may never answer.
        let mut others = target.addresses.clone();
        others.retain(|other| {
            address.is_some_and(|at| at != *other && at.is_ipv4() == other.is_ipv4())
                && !self.has_address(other.ip())
        });

        Contact {
            target: target.target.clone(),
            peer,
            address,
            others,
        }
    }

    /// Notes that `peer` has answered at `address`. Returns whether that invites it.
    fn add_contact(&mut self, address: SocketAddr, peer: PeerId, now: Instant) -> bool {
        let Some(pairing) = &self.pairing else {
            return false;
        };

        // This host may have met the previous machine at the address without having listed it.
        let mut members = pairing.members().iter().copied();
        let predecessor = members.find(|member| self.dialer.addresses(*member).contains(&address));

        let mut contacts = Vec::new();
        for target in self.listed_targets() {
            if self.unanswered(target).contains(&address) && peer != self.config.id {
                let first = match predecessor {
                    Some(member) if !pairing.is_admission(&target.target) => member,
                    _ => peer,
                };
                contacts.push(self.contact(target, Some(address), first));
            }
        }
        if contacts.is_empty() {
            return false;
        }

        let is_invited = contacts.iter().any(|contact| contact.peer == peer);
        self.edit_pairing(|pairing| {
            for contact in contacts {
                contact.record(pairing);
            }
        });
        self.publish_pairing(now);
        is_invited
    }

    /// Skips the backoff of the targets that have not answered, since a caller may be one of them.
    fn dial_early(&mut self, now: Instant) {
        let targets = self.listed_targets();
        let addresses = Vec::from_iter(targets.flat_map(|target| self.unanswered(target)));
        if !addresses.is_empty() && self.early_dials.try_acquire(now) {
            for address in addresses {
                self.dialer.dial_now(address, now);
            }
        }
    }

    /// Makes `peer` a member, and takes its key if that is the senior one.
    fn handle_offer(&mut self, peer: PeerId, theirs: &Offer, now: Instant) {
        // The invitation may have been withdrawn during the handshake.
        let Some(ours) = self.invitations().filter(|ours| ours.peers.contains(&peer)) else {
            return;
        };
        let yields = !ours.has_password && ours.offer.yields_to(theirs);
        info!(%peer, takes_key = yields, "paired with a host");

        self.update_pairing(now);
        self.edit_pairing(|pairing| pairing.add_members([peer]));
        if yields {
            let roster = &mut self.members.roster;
            roster.set_passwords(Passwords {
                stored: Some(theirs.key.clone()),
                ..roster.passwords().clone()
            });
            self.edit_pairing(|pairing| pairing.replace_key(theirs.key.clone()));

            // Each neighbour gets the key when it pairs again.
            let sessions: Vec<_> = self.sessions.iter().map(|(conn, _)| conn).collect();
            for conn in sessions {
                let reason = "this host has taken the key of another mesh";
                self.disconnect(conn, reason, CloseCause::Deliberate, now);
            }
            self.dialer.reset_backoff(now);
        }
        self.publish_pairing(now);
    }

    fn publish_pairing(&mut self, now: Instant) {
        let mut info = PairingInfo::default();
        if let Some(pairing) = self.active_pairing() {
            info.invited = self.own_invitations(|target| pairing.is_admission(target));
            info.waiting.extend(self.waiting.list(now).cloned());
            info.waiting
                .retain(|host| !pairing.members().contains(&host.id));
        }

        let value = (info != PairingInfo::default()).then(|| info.encode());
        self.publish_own(PairingInfo::key(), value, now);
    }
}
