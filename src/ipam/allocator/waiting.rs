//! Requests that wait: for space from another peer, for the ring, for a takeover.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use ipnet::IpNet;

use crate::ipam::allocator::Core;
use crate::ipam::holder::Holder;
use crate::ipam::range::{Range, address, number};
use crate::ipam::ring::Part;
use crate::ipam::state::{Entry, Place};
use crate::ipam::wire::{Need, Refusal};
use crate::ipam::{AddressSpace, Answer, Granted, IpamError};
use crate::types::PeerId;

/// How long a request waits for other peers' space before it says why there is none: less than
/// two seconds with the way to Docker and back.
const DONATION_WAIT: Duration = Duration::from_millis(1900);

/// How long after its arrival a request still waits for a peer that can be reached but has not answered, as on a host
/// whose processors or disk are busy; or for a majority, where the others may have taken this peer for dead. It is longer
/// than the mesh takes to notice that a link is cut, and leaves time within a call's limit (`CALL_DEADLINE` of
/// `docker/plugin/calls.rs`).
const SLOW_PEER_WAIT: Duration = Duration::from_secs(6);

/// How often there is a look whether a slow peer can still be reached.
const SLOW_PEER_LOOK: Duration = Duration::from_millis(200);

/// How long a request for an address waits for the ring's birth, before it waits for space of the
/// ring. Docker waits with it.
const BIRTH_WAIT: Duration = Duration::from_secs(5);

/// How long an operator waits for the ring's birth, for a takeover, or for what was given away to
/// arrive.
const OPERATOR_WAIT: Duration = Duration::from_secs(8);

/// The most requests that may wait at the same time.
const MAX_PENDING: usize = 4096;

/// A request that cannot be answered yet.
#[derive(Debug)]
pub(crate) struct Pending {
    pub(crate) wish: Wish,
    pub(crate) deadline: Instant,
    arrived: Instant,
}

/// What a request waits for.
#[derive(Debug, Clone)]
pub(crate) enum Wish {
    /// Any address of one of the sources: of the first that has one on this host, if any has.
    Any {
        sources: Vec<Source>,
        holder: Holder,
    },
    /// The request waits for a certain address.
    Exact(Claim),
    /// The request waits for the ring.
    Ready,
    /// The request waits until a peer's ranges are taken over.
    Removal(PeerId),
    /// The request waits until the peers have received this host's ranges.
    Departure,
}

/// A certain address for a holder.
#[derive(Debug, Clone)]
pub(crate) struct Claim {
    pub(crate) place: Place,
    pub(crate) holder: Holder,
    pub(crate) prefix: u8,
    /// Whether the container has the address already.
    pub(crate) running: bool,
}

/// Addresses of one subnet to choose from.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Source {
    pub(crate) universe: IpNet,
    pub(crate) hosts: Range,
    /// The length of the subnet's prefix.
    pub(crate) prefix: u8,
}

impl Source {
    fn has(&self, address: IpAddr) -> bool {
        let number = number(address);
        self.universe.contains(&address) && (self.hosts.first..=self.hosts.last).contains(&number)
    }
}

impl Wish {
    /// What other peers' space would fulfil it.
    pub(crate) fn needs(&self) -> Vec<Need> {
        match self {
            Self::Any { sources, holder } => {
                let space = holder.space();
                let sources = sources.iter();
                sources.map(|s| (s.universe, s.hosts, space)).collect()
            }
            Self::Exact(claim) => vec![claim.need()],
            Self::Ready | Self::Removal(_) | Self::Departure => Vec::new(),
        }
    }
}

impl Claim {
    fn need(&self) -> Need {
        let (universe, number) = self.place;
        (universe, Range::new(number, number), self.holder.space())
    }
}

impl Core {
    /// Answers at once if that is possible, else waits.
    pub(crate) fn wish(&mut self, id: u64, wish: Wish) {
        if let Some(answer) = self.grant(&wish) {
            return self.reply(id, answer);
        }
        if self.pending.len() >= MAX_PENDING {
            let error = format!("{MAX_PENDING} requests are waiting already");
            return self.reply(id, Err(IpamError::Waiting(error)));
        }
        let time_limit = match wish {
            Wish::Ready | Wish::Removal(_) | Wish::Departure => OPERATOR_WAIT,
            _ if self.state.born.is_none() => BIRTH_WAIT,
            _ => DONATION_WAIT,
        };
        let pending = Pending {
            wish,
            deadline: self.now + time_limit,
            arrived: self.now,
        };
        self.pending.insert(id, pending);
        self.dirty = true;
    }

    /// Lets requests that waited for the ring wait for its space now, as long as any other request does.
    pub(crate) fn wait_for_space(&mut self) {
        let deadline = self.now + DONATION_WAIT;
        let waiting = self.pending.values_mut();
        for pending in waiting.filter(|pending| !pending.wish.needs().is_empty()) {
            pending.deadline = deadline;
        }
    }

    fn grant(&mut self, wish: &Wish) -> Option<Answer> {
        match wish {
            Wish::Any { sources, holder } => {
                // Somebody may have asked for the same container before, and gone away.
                if let Holder::Container(container, _) = holder
                    && let Some(net) = { self.lookup(container).into_iter() }
                        .find(|net| sources.iter().any(|source| source.has(net.addr())))
                {
                    return Some(Ok(Some(Granted { net, undo: None })));
                }
                let mut sources = sources.iter();
                sources.find_map(|source| self.grant_any(*source, holder))
            }
            Wish::Exact(claim) => self.grant_exact(claim),
            Wish::Ready => self.state.born.is_some().then_some(Ok(None)),
            Wish::Removal(peer) => {
                let done = self.view.of(*peer).is_none();
                done.then_some(Ok(None))
            }
            Wish::Departure => {
                // A takeover may have been under way, or the others may have yet to hear of one.
                if self.has_more_to_give() {
                    self.give_everything();
                }
                let done = self.state.gifts.is_empty() && !self.has_more_to_give();
                done.then_some(Ok(None))
            }
        }
    }

    /// Whether this peer, which leaves, owns addresses that another one can still get.
    fn has_more_to_give(&self) -> bool {
        let owns = !self.state.owned(&self.state.range).is_empty();
        let is_heir = |peer: &PeerId| {
            let part = self.view.of(*peer);
            part.is_none_or(|part| Some(part.lineage) == self.lineage())
        };
        owns && !self.is_fenced() && self.reachable.iter().any(is_heir)
    }

    fn grant_any(&mut self, source: Source, holder: &Holder) -> Option<Answer> {
        let Source {
            universe,
            hosts,
            prefix,
        } = source;
        self.state.born.as_ref()?;
        if self.is_fenced() {
            return None;
        }
        let cursor = self.state.cursors.get(&(universe, hosts)).copied();
        let cursor = cursor.unwrap_or(hosts.first);
        let free = self.next_free(universe, hosts, cursor, holder.space())?;
        let place = (universe, free);
        self.persist(Entry::Allocate(place, hosts, holder.clone()));
        let undo = Entry::Release(place, holder.clone());
        Some(answer(address(&universe, free), prefix, Some(undo)))
    }

    /// The next free address that no network on another host has reserved, and no task of the swarm
    /// has: their manager may have lost what it knew.
    fn next_free(
        &self,
        universe: IpNet,
        hosts: Range,
        cursor: u128,
        space: AddressSpace,
    ) -> Option<u128> {
        let first = self.state.next_free(&universe, hosts, cursor)?;
        let mut next = first;
        loop {
            let place = (universe, next);
            let is_taken = |part: &Part| {
                // Only the swarm's manager hands out addresses beside those of its tasks.
                let of_task = || part.borrowed.binary_search(&place).is_ok();
                part.gateways.contains(&place) || space != AddressSpace::Local && of_task()
            };
            let mut parts = self.members().map(|(_, part)| part);
            if !self.state.borrowed.contains(&place) && !parts.any(is_taken) {
                return Some(next);
            }
            next = self
                .state
                .next_free(&universe, hosts, next.saturating_add(1))?;
            if next == first {
                return None;
            }
        }
    }

    fn grant_exact(&mut self, claim: &Claim) -> Option<Answer> {
        let Claim {
            place,
            ref holder,
            prefix,
            running,
        } = *claim;
        let wanted = address(&place.0, place.1);
        let holders = self.state.holders(&place);
        let (again, global) = (holders.contains(holder), holder.is_global());
        let idle = holders.is_empty();
        let by_swarm = !idle && holders.iter().any(Holder::is_global);
        let named = matches!(holder, Holder::Container(..));
        if again && (global || named || by_swarm) || self.state.borrowed.contains(&place) {
            return Some(answer(wanted, prefix, None));
        }
        if !(idle || by_swarm || global && holders.iter().all(Holder::is_gateway)) {
            let holder = holders.first().map(ToString::to_string);
            return Some(Err(IpamError::InUse {
                address: wanted,
                holder: format!(
                    "{} on this host",
                    holder.unwrap_or_else(|| "nobody".to_owned())
                ),
            }));
        }
        if self.state.owns(&place) || !idle {
            // A fenced peer may hand out nothing; what runs already runs.
            if self.is_fenced() && idle && !running {
                return None;
            }
            let undo = self.hold(place, holder).filter(|_| !running);
            return Some(answer(wanted, prefix, undo));
        }
        if global {
            // The swarm's managers have agreed on it; the owner hands it over when it hears.
            self.hold(place, holder);
            return Some(answer(wanted, prefix, None));
        }
        let need = claim.need();
        let mut answers = self.asks.get(&need)?.answers.values().flatten();
        let answer = answers.find(|answer| !matches!(answer, Refusal::Nothing(_)));
        let answer = answer?.clone();
        self.asks.remove(&need);
        Some(match answer {
            Refusal::InUse(holder) => Err(IpamError::InUse {
                address: wanted,
                holder,
            }),
            Refusal::SwarmOwned | Refusal::Nothing(_) => self.borrow(place, prefix),
        })
    }

    /// Notes who has an address, and returns what undoes that.
    pub(crate) fn hold(&mut self, place: Place, holder: &Holder) -> Option<Entry> {
        if self.state.holders(&place).contains(holder) {
            return None;
        }
        self.persist(Entry::Hold(place, holder.clone()));
        Some(Entry::Release(place, holder.clone()))
    }

    /// Notes that a container here has the address of a swarm service.
    fn borrow(&mut self, place: Place, prefix: u8) -> Answer {
        self.persist(Entry::Borrow(place, true));
        let undo = Entry::Borrow(place, false);
        answer(address(&place.0, place.1), prefix, Some(undo))
    }

    /// Answers those who wait, asks on behalf of the others, and lets nobody wait for ever.
    pub(crate) fn settle_pending(&mut self) {
        let is_fenced = self.is_fenced();
        let mut needs: BTreeSet<Need> = BTreeSet::new();
        let waiting: Vec<(u64, Wish)> = self
            .pending
            .iter()
            .map(|(id, pending)| (*id, pending.wish.clone()))
            .collect();
        for (id, wish) in waiting {
            if let Some(answer) = self.grant(&wish) {
                self.pending.remove(&id);
                self.reply(id, answer);
                continue;
            }
            // More space would not help a peer that may hand out nothing.
            if !(is_fenced && matches!(wish, Wish::Any { .. })) {
                needs.extend(wish.needs());
            }
        }
        self.asks.retain(|need, _| needs.contains(need));
        for need in needs {
            self.ask_for(need);
        }
        let now = self.now;
        let late = self.pending.iter().filter(|(_, p)| p.deadline <= now);
        let late: Vec<u64> = late.map(|(id, _)| *id).collect();
        for id in late {
            let Some(mut pending) = self.pending.remove(&id) else {
                continue;
            };
            let answer = self.too_late(&pending.wish);
            let is_patient = now < pending.arrived + SLOW_PEER_WAIT;
            // After a power cut the others may be about to start as well.
            let may_help = is_fenced || self.waits_for_slow_peer(&pending.wish);
            if answer.is_err() && is_patient && may_help {
                pending.deadline = now + SLOW_PEER_LOOK;
                self.pending.insert(id, pending);
            } else {
                self.reply(id, answer);
            }
        }
    }

    fn waits_for_slow_peer(&self, wish: &Wish) -> bool {
        let needs = wish.needs();
        let asks = needs.iter().filter_map(|need| self.asks.get(need));
        let mut answers = asks.flat_map(|ask| &ask.answers);
        answers.any(|(peer, answer)| answer.is_none() && self.reachable.contains(peer))
    }

    fn too_late(&mut self, wish: &Wish) -> Answer {
        match wish {
            Wish::Exact(claim) => {
                let wanted = address(&claim.place.0, claim.place.1);
                if claim.running {
                    self.hold(claim.place, &claim.holder);
                    return answer(wanted, claim.prefix, None);
                }
                if self.is_of_swarm(wanted) && claim.holder.space() == AddressSpace::Local {
                    return self.borrow(claim.place, claim.prefix);
                }
                Err(self.nothing(wish, &wanted.to_string()))
            }
            Wish::Any { sources, .. } => {
                let ends = sources.iter().map(|source| {
                    let end = |number| address(&source.universe, number);
                    format!("{} to {}", end(source.hosts.first), end(source.hosts.last))
                });
                let ends: Vec<_> = ends.collect();
                Err(self.nothing(wish, &ends.join(" or ")))
            }
            Wish::Ready => Err(IpamError::NoQuorum(self.why_unborn())),
            Wish::Removal(peer) => Err(IpamError::Waiting(self.why_not_removed(*peer))),
            // Nobody is there who takes part in the ring.
            Wish::Departure if self.state.gifts.is_empty() && !self.is_frozen() => {
                Ok(None)
            }
            Wish::Departure if self.state.gifts.is_empty() => Err(IpamError::Waiting(
                "this host can give its addresses away once the takeover of another host's is over: try again"
                    .to_owned(),
            )),
            Wish::Departure => Err(IpamError::Waiting(
                "the space of this host was given away; the receiver has not said yet that it has \
                 it"
                .to_owned(),
            )),
        }
    }

    /// Whether the address lies in the subnet of a swarm's network.
    pub(crate) fn is_of_swarm(&self, address: IpAddr) -> bool {
        let theirs = self.members().flat_map(|(_, part)| &part.swarm_pools);
        let mut pools = self.state.swarm_pools.iter().chain(theirs);
        pools.any(|pool| pool.contains(&address))
    }

    fn nothing(&self, wish: &Wish, pool: &str) -> IpamError {
        if self.state.born.is_none() {
            return IpamError::NoQuorum(self.why_unborn());
        }
        if self.is_fenced() {
            return IpamError::NoQuorum(self.why_fenced());
        }
        let mut reasons = Vec::new();
        let needs = wish.needs();
        for ask in needs.iter().filter_map(|need| self.asks.get(need)) {
            let asked = ask.asked.map(|(peer, _)| peer);
            let answers = ask.answers.iter();
            let answers = answers.filter(|(peer, _)| Some(**peer) != asked);
            reasons.extend(answers.map(|(peer, answer)| {
                let silent = || "did not answer".to_owned();
                let answer = answer.as_ref().map_or_else(silent, ToString::to_string);
                format!("{} {answer}", self.name(*peer))
            }));
            reasons.extend(asked.map(|peer| format!("{} has not answered yet", self.name(peer))));
        }
        if let Some(lineage) = self.lineage() {
            let owners = |(universe, range, _): &Need| self.view.owners(lineage, universe, *range);
            for (peer, _) in needs.iter().flat_map(owners) {
                if !self.reachable.contains(&peer) && peer != self.config.me {
                    let name = self.name(peer);
                    reasons.push(format!(
                        "{name} cannot be reached (if it is gone for good: `weave rmpeer {peer}`)"
                    ));
                }
            }
        }
        // Peers may say the same of several subnets.
        let mut said = BTreeSet::new();
        reasons.retain(|reason| said.insert(reason.clone()));
        if reasons.is_empty() {
            let known = |(universe, range, _): &Need| self.owners_known(universe, *range);
            reasons.push(match needs.iter().all(known) {
                false => self.owners_missing(),
                true => "this host has none left, and no other peer is known to".to_owned(),
            });
        }
        IpamError::Exhausted {
            pool: pool.to_owned(),
            reason: reasons.join(", "),
        }
    }

    /// Why nobody is known to own what was asked for. After this host has lost its state, any other member may
    /// know who does.
    fn owners_missing(&self) -> String {
        let missing =
            "this host has none left, and has not heard yet of the peers that own the rest";
        let silent = self
            .members()
            .filter(|(peer, _)| !self.reachable.contains(peer));
        let silent: Vec<_> = silent.map(|(_, part)| part.nickname.as_ref()).collect();
        match silent.is_empty() {
            true => missing.to_owned(),
            false => format!("{missing}: {} cannot be reached", silent.join(", ")),
        }
    }

    fn owners_known(&self, universe: &IpNet, range: Range) -> bool {
        let mut owned = self.state.owned(universe).into_owned();
        for (_, part) in self.members() {
            owned.extend(part.owned(universe).iter());
        }
        owned.covers(range)
    }

    pub(crate) fn name(&self, peer: PeerId) -> String {
        match self.view.of(peer) {
            Some(part) => part.nickname.to_string(),
            None => peer.short(),
        }
    }

    fn why_not_removed(&self, peer: PeerId) -> String {
        let silent: Vec<String> = self
            .view
            .lives(peer)
            .flat_map(|(life, _)| self.required(*life))
            .filter(|peer| !self.reachable.contains(peer))
            .map(|peer| format!("{} ({peer})", self.name(peer)))
            .collect();
        let name = self.name(peer);
        if silent.is_empty() {
            return format!("the space of {name} is being taken over: it goes on by itself");
        }
        format!(
            "the space of {name} is taken over once {} can be reached, who may have got some of \
             it last; if they are gone as well, remove them too",
            silent.join(", ")
        )
    }

    pub(crate) fn pending_counts(&self) -> BTreeMap<String, usize> {
        let mut counts = BTreeMap::new();
        for pending in self.pending.values() {
            let kind = match pending.wish {
                Wish::Any { .. } => "allocate",
                Wish::Exact(_) => "claim",
                Wish::Ready => "prime",
                Wish::Removal(_) => "rmpeer",
                Wish::Departure => "reset",
            };
            *counts.entry(kind.to_owned()).or_default() += 1;
        }
        counts
    }
}

pub(crate) fn answer(address: IpAddr, prefix: u8, undo: Option<Entry>) -> Answer {
    IpNet::new(address, prefix)
        .map(|net| Some(Granted { net, undo }))
        .map_err(|_| IpamError::Invalid(format!("{prefix} is no prefix length for {address}")))
}
