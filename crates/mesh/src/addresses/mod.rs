//! Decides at which address, and by which interfaces, each peer may be sent plaintext.
//!
//! 1. A *chosen network* is the interface that has this host's explicit address, or else the one by
//!    which a target first answered. A host that was given neither *inherits* the network on which
//!    another first chose to reach it.
//! 2. That is stored, and only the operator changes it. Everything else is derived from the current
//!    routes.
//! 3. Each host publishes its addresses on its chosen networks. A peer's address belongs to the
//!    chosen network that is closest to it in the same range, such as 10.0.0.0/8.
//! 4. Plaintext goes only there, and only while the route uses that network's interfaces. Sessions
//!    and the tunnel, which are encrypted, can take a *detour* meanwhile.
//!
//! The rule is sans-IO: the caller supplies the [`Host`], and a function that looks up routes.

mod host;
mod migration;
mod range;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use tracing::debug;
use weave_common::types::PeerId;

pub use self::host::{Host, Interface, Route, RouteLookup};
pub(crate) use self::migration::migrate_paths;
use self::range::distance;
pub use self::range::is_public;
use crate::TargetStatus;
use crate::dial::view::is_same_network;
use crate::gossip::records::{MAX_ADDRESSES, PeerInfo};

/// How long after a start a source of targets may take to list them.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(60);

/// How long after the operator has asked for it a network can be chosen again. It covers two
/// attempts to dial the address.
const CHOOSE_AGAIN_PERIOD: Duration = Duration::from_secs(30);

/// What follows from the chosen networks and the current routes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Choices {
    /// The path to each peer that shares a chosen network with this host.
    pub paths: BTreeMap<PeerId, Path>,
    /// The address that the operator gave this host, if the host has it now.
    pub source: Option<IpAddr>,
}

/// How this host communicates with one peer on a chosen network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Path {
    /// The peer's address on the network.
    pub remote: IpAddr,
    /// This host's address on it.
    pub local: IpAddr,
    /// The only interfaces by which plaintext may leave.
    pub interfaces: BTreeSet<String>,
    /// The source address of the route to `remote`, or `None` unless that uses only `interfaces`.
    pub route_source: Option<IpAddr>,
    /// Whether `remote` has answered on the network before, or the network as a whole has failed.
    pub has_worked: bool,
    /// The address at which the peer has a session, if that is not `remote`.
    pub detour: Option<IpAddr>,
}

/// The networks that the operator has chosen. They are stored, because the routes of a VPN vanish
/// with it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChosenNetworks {
    /// The address that the operator gave this host.
    explicit: Option<IpAddr>,
    networks: Vec<Network>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Network {
    origin: Origin,
    /// Unlike its index, the name of an interface survives a restart of a VPN.
    interfaces: BTreeSet<String>,
    /// The addresses that name the network, each with the latest source address of its route.
    addresses: BTreeMap<IpAddr, IpAddr>,
    /// Whether no route leads to the network at present.
    #[serde(skip)]
    is_down: bool,
    /// Until when the current routes can replace the network, if it stays down.
    #[serde(skip)]
    replaceable_until: Option<Instant>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Origin {
    Explicit,
    Target { source: String, target: String },
    Inherited,
}

/// A completed handshake, which shows that the route to `remote` leads to a peer.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Answer {
    pub(crate) local: IpAddr,
    pub(crate) remote: IpAddr,
}

impl Choices {
    /// Returns the address to which connections to a chosen address `to` must be bound, if any.
    pub fn source_for(&self, to: IpAddr) -> Option<IpAddr> {
        let source = self.source.filter(|ip| ip.is_ipv4() == to.is_ipv4())?;
        let leads_there = |path: &Path| path.remote == to && !path.is_down();
        self.paths.values().any(leads_there).then_some(source)
    }
}

impl Path {
    /// Returns whether no route leads to the peer on the chosen network.
    pub fn is_down(&self) -> bool {
        self.route_source.is_none()
    }
}

/// Applies the rule.
#[derive(Debug)]
pub(crate) struct AddressChooser {
    pub(crate) host: Host,
    pub(crate) chosen: ChosenNetworks,
    /// The targets that the operator listed, except for this host itself.
    listed: Vec<TargetStatus>,
    /// The addresses of the swarm's nodes.
    nodes: BTreeSet<IpAddr>,
    started: Instant,
}

impl AddressChooser {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            host: Host::default(),
            chosen: ChosenNetworks::default(),
            listed: Vec::new(),
            nodes: BTreeSet::new(),
            started: now,
        }
    }

    /// Lets the current routes replace the networks that are down now, for a short while.
    pub(crate) fn choose_again(&mut self, now: Instant) {
        for network in &mut self.chosen.networks {
            network.replaceable_until = Some(now + CHOOSE_AGAIN_PERIOD);
        }
    }

    /// Returns whether [`update`](Self::update) may have work to do although nothing has changed.
    pub(crate) fn is_unsettled(&self) -> bool {
        self.chosen.networks.iter().any(|network| {
            let is_of_target = matches!(network.origin, Origin::Target { .. });
            network.is_down || (is_of_target && self.target_of(network).is_none())
        })
    }

    /// Applies the operator's settings and the current routes to the chosen networks.
    pub(crate) fn update(
        &mut self,
        explicit: Option<IpAddr>,
        targets: &[TargetStatus],
        lookup: RouteLookup<'_>,
        now: Instant,
    ) {
        if self.chosen.explicit != explicit {
            self.chosen.explicit = explicit;
            self.chosen.networks.clear();
        }
        self.set_targets(targets, now);
        self.choose_explicit(now);

        let mut networks = self.chosen.networks.clone();
        for network in &mut networks {
            network.is_down = !self.refresh(network, lookup);
            network.replaceable_until.take_if(|_| !network.is_down);
        }
        self.chosen.networks = networks;
    }

    /// Chooses the network by which a peer has answered, if the operator named that address.
    /// `theirs` are the peer's own chosen addresses. Returns whether it did.
    pub(crate) fn learn(
        &mut self,
        answer: Answer,
        theirs: &[IpAddr],
        lookup: RouteLookup<'_>,
        now: Instant,
    ) -> bool {
        let Answer { local, remote } = answer;
        let is_offered = match theirs {
            [] => self.nodes.contains(&remote),
            _ => theirs.contains(&remote),
        };
        let Some((origin, route)) = self.candidate(remote, is_offered, lookup, now) else {
            return false;
        };

        // A session outlives the route by which it was established.
        let is_witness = local == route.source
            || Some(local) == self.chosen.explicit
            || self.host.internal.contains(&local)
            || self.host.has_on(&route.interfaces, local);
        if !is_witness {
            return false;
        }

        let network = Network {
            origin,
            interfaces: self.host.interfaces_beside(&route),
            addresses: BTreeMap::from([(remote, route.source)]),
            is_down: false,
            replaceable_until: None,
        };
        debug!(?network, "chose a network");
        self.chosen.networks.retain(|old| {
            let is_other_range = old.origin == Origin::Inherited && old.distance(remote).is_none();
            old.origin != network.origin || (is_other_range && !old.is_replaceable(now))
        });
        self.chosen.networks.push(network);
        true
    }

    /// Returns whether an answer from `remote`, a target or a peer's chosen address, would count.
    pub(crate) fn awaits_answer(
        &self,
        remote: IpAddr,
        lookup: RouteLookup<'_>,
        now: Instant,
    ) -> bool {
        let Some((_, route)) = self.candidate(remote, true, lookup, now) else {
            return false;
        };
        self.closest(remote)
            .is_none_or(|(_, network)| !self.carries(network, &route))
    }

    /// Returns the value of [`PeerInfo::chosen`] for this host.
    pub(crate) fn published(&self) -> Vec<IpAddr> {
        if let Some(explicit) = self.chosen.explicit {
            return vec![explicit];
        }

        let mut all = Vec::new();
        for network in &self.chosen.networks {
            for &source in network.addresses.values() {
                all.push(source);

                // The source of a packet can be on any of the interfaces.
                for name in &network.interfaces {
                    let own = self.host.interfaces.get(name).map(|own| &own.addresses);
                    let mut own = own.into_iter().flatten().map(|net| net.addr());
                    all.extend(own.find(|ip| distance(*ip, source).is_some()));
                }
            }
        }
        all.sort_by_key(|ip| is_public(*ip));
        unique(all).take(MAX_ADDRESSES).collect()
    }

    /// Returns the addresses of a host that listens on all of them, in order of preference.
    pub(crate) fn advertised(&self, session_ips: BTreeSet<IpAddr>) -> Vec<IpAddr> {
        let mut all = self.published();
        all.extend(&self.host.default_sources);
        all.extend(session_ips);
        all.retain(|ip| !ip.is_loopback() && !ip.is_unspecified());
        unique(all).collect()
    }

    /// Returns the path to a peer, or `None` if it shares no chosen network with this host. `seen`
    /// are the addresses at which it has been found.
    pub(crate) fn choose_path(
        &self,
        info: &PeerInfo,
        seen: &[IpAddr],
        lookup: RouteLookup<'_>,
    ) -> Option<Path> {
        // Clouds translate a host's public address, so that it does not know it.
        let is_translated = |ip: &&IpAddr| {
            is_public(**ip)
                && !info.addresses.iter().any(|own| own.ip() == **ip)
                && matches!(self.closest(**ip), Some((0, _)))
        };
        let theirs = info.chosen.iter();

        // An address that has answered beats one that is merely close, as in another site's range.
        let (remote, distance, network) = theirs
            .chain(seen.iter().filter(is_translated))
            .filter(|ip| !self.host.has(**ip))
            .filter_map(|&ip| self.closest(ip).map(|(far, network)| (ip, far, network)))
            .min_by_key(|&(ip, distance, _)| (distance != 0, is_public(ip), distance))?;

        let route = lookup(remote).filter(|route| self.carries(network, route));
        let mut sources = network.addresses.values().copied();
        let source = sources.find(|ip| ip.is_ipv4() == remote.is_ipv4());
        Some(Path {
            remote,
            local: self.chosen.explicit.or(source)?,
            interfaces: self.host.with_masters(&network.interfaces),
            has_worked: distance == 0 || (route.is_none() && network.is_down),
            route_source: route.map(|route| route.source),
            detour: None,
        })
    }

    /// Sorts the targets, and drops the networks that the operator no longer names.
    fn set_targets(&mut self, targets: &[TargetStatus], now: Instant) {
        self.listed.clear();
        self.nodes.clear();
        for target in targets {
            let mut addresses = target.addresses.iter().map(SocketAddr::ip);
            if target.source == TargetStatus::SWARM {
                self.nodes.extend(addresses);
            } else if !addresses.any(|ip| ip.is_loopback() || self.host.has(ip)) {
                // A name with both kinds of address chooses only the private network.
                let mut target = target.clone();
                if !target.addresses.iter().all(|at| is_public(at.ip())) {
                    target.addresses.retain(|at| !is_public(at.ip()));
                }
                self.listed.push(target);
            }
        }

        let is_starting = now < self.started + SOURCE_TIMEOUT;
        self.chosen.networks.retain(|network| {
            let Origin::Target { source, target } = &network.origin else {
                return true;
            };
            let mut listed = targets
                .iter()
                .filter(|one| one.source == *source)
                .peekable();
            (is_starting && listed.peek().is_none()) || listed.any(|one| one.target == *target)
        });

        let mut networks = self.chosen.networks.clone();
        networks.retain(|network| {
            let mut addresses = network.addresses.keys();
            network.origin != Origin::Inherited
                || addresses.all(|ip| self.may_inherit(*ip, &network.interfaces))
        });
        self.chosen.networks = networks;
    }

    /// Chooses the interface that has the explicit address, unless that is an internal one.
    fn choose_explicit(&mut self, now: Instant) {
        let Some(source) = self.chosen.explicit else {
            return;
        };
        let old = self.network_of(&Origin::Explicit);
        let is_free =
            self.chosen.networks.is_empty() || old.is_some_and(|old| old.is_replaceable(now));
        if !is_free || self.host.internal.contains(&source) {
            return;
        }

        let holders = self.host.interfaces.iter();
        let holders = holders.filter(|(_, interface)| interface.has(source));
        let interfaces: BTreeSet<_> = holders.map(|(name, _)| name.clone()).collect();
        if !interfaces.is_empty() {
            let network = Network {
                origin: Origin::Explicit,
                interfaces: self.host.interfaces_beside(&Route { source, interfaces }),
                addresses: BTreeMap::from([(source, source)]),
                is_down: false,
                replaceable_until: None,
            };
            debug!(?network, "chose a network");
            self.chosen.networks = vec![network];
        }
    }

    /// Follows new addresses on a network's own interfaces. Returns whether a route leads to it.
    fn refresh(&self, network: &mut Network, lookup: RouteLookup<'_>) -> bool {
        let mut named: Vec<_> = network.addresses.keys().copied().collect();
        if network.origin == Origin::Explicit {
            let interfaces = self.host.with_masters(&network.interfaces);
            return named.iter().all(|ip| self.host.has_on(&interfaces, *ip));
        }
        if let Some(target) = self.target_of(network).filter(|t| !t.addresses.is_empty()) {
            named = target.addresses.iter().map(SocketAddr::ip).collect();
        }

        let mut routed = BTreeMap::new();
        for &address in &named {
            if let Some(route) = lookup(address).filter(|route| self.carries(network, route)) {
                routed.insert(address, route.source);
            }
        }

        // While a VPN is down, a name may resolve to a public address instead.
        if routed.is_empty() {
            return false;
        }
        network.addresses.retain(|ip, _| named.contains(ip));
        network.addresses.extend(routed);
        true
    }

    /// Returns the origin and the route of the network that an answer from `remote` would choose.
    /// `is_offered` tells whether the peer or the swarm has chosen that address.
    fn candidate(
        &self,
        remote: IpAddr,
        is_offered: bool,
        lookup: RouteLookup<'_>,
        now: Instant,
    ) -> Option<(Origin, Route)> {
        if self.awaits_explicit() || remote.is_loopback() || self.host.has(remote) {
            return None;
        }
        let closest = self.closest(remote).map(|(_, network)| network);

        let has_remote = |one: &&TargetStatus| one.addresses.iter().any(|at| at.ip() == remote);
        let Some(target) = self.listed.iter().find(has_remote) else {
            let is_free = closest
                .is_none_or(|old| old.origin == Origin::Inherited && old.is_replaceable(now));
            let route = (is_offered && is_free).then(|| lookup(remote))??;
            let may_inherit = self.may_inherit(remote, &route.interfaces)
                && self.agrees_with_inherited(remote, &route, now);
            return may_inherit.then_some((Origin::Inherited, route));
        };

        let origin = Origin::Target {
            source: target.source.clone(),
            target: target.target.clone(),
        };
        if self
            .network_of(&origin)
            .is_some_and(|old| !old.is_replaceable(now))
        {
            return None;
        }

        // The explicit address overrules the targets, and a route that merely stands in for a
        // network that is down chooses nothing.
        let route = lookup(remote)?;
        let stood_in_for = closest.filter(|old| old.is_down && !old.is_replaceable(now));
        let mut limits = self
            .network_of(&Origin::Explicit)
            .into_iter()
            .chain(stood_in_for);
        let is_allowed = limits.all(|limit| self.carries(limit, &route));
        is_allowed.then_some((origin, route))
    }

    /// Returns whether a peer's choice of `address` may become this host's. If the operator has
    /// chosen for this host too, it can only add a private range on the same interfaces.
    fn may_inherit(&self, address: IpAddr, interfaces: &BTreeSet<String>) -> bool {
        let mut has_choice = self
            .listed
            .iter()
            .any(|one| one.source != TargetStatus::COMMAND);
        let mut chosen = BTreeSet::new();
        for network in &self.chosen.networks {
            match &network.origin {
                Origin::Inherited => continue,
                Origin::Explicit => has_choice = true,
                Origin::Target { source, .. } => has_choice |= source != TargetStatus::COMMAND,
            }
            chosen.extend(self.host.with_masters(&network.interfaces));
        }
        !has_choice || (!is_public(address) && interfaces.is_subset(&chosen))
    }

    /// Returns whether a network may be inherited in addition to those that already are. The first
    /// counts as the operator's choice, unless there is an explicit address.
    fn agrees_with_inherited(&self, address: IpAddr, route: &Route, now: Instant) -> bool {
        let mut networks = self.chosen.networks.iter();
        let is_first = networks
            .clone()
            .all(|old| old.origin != Origin::Inherited || old.is_replaceable(now));
        let is_beside = !is_public(address) && networks.any(|old| self.carries(old, route));
        is_first || is_beside || self.chosen.explicit.is_some()
    }

    /// Returns whether the explicit address is on a network that has never been up. A public one
    /// that no interface has is a cloud's translation instead.
    fn awaits_explicit(&self) -> bool {
        let is_missing = |ip| !is_public(ip) && !self.host.has(ip);
        self.chosen.networks.is_empty() && self.chosen.explicit.is_some_and(is_missing)
    }

    /// Returns the network that an address belongs to, and its [`distance`] from that.
    fn closest(&self, address: IpAddr) -> Option<(u32, &Network)> {
        let networks = self.chosen.networks.iter();
        networks
            .filter_map(|network| Some((network.distance(address)?, network)))
            .min_by_key(|(distance, _)| *distance)
    }

    fn carries(&self, network: &Network, route: &Route) -> bool {
        let interfaces = self.host.with_masters(&network.interfaces);
        route.interfaces.is_subset(&interfaces)
    }

    fn network_of(&self, origin: &Origin) -> Option<&Network> {
        let mut networks = self.chosen.networks.iter();
        networks.find(|network| network.origin == *origin)
    }

    fn target_of(&self, network: &Network) -> Option<&TargetStatus> {
        let Origin::Target { source, target } = &network.origin else {
            return None;
        };
        let mut listed = self.listed.iter();
        listed.find(|one| one.source == *source && one.target == *target)
    }
}

impl Network {
    fn is_replaceable(&self, now: Instant) -> bool {
        self.is_down && self.replaceable_until.is_some_and(|until| now < until)
    }

    fn distance(&self, address: IpAddr) -> Option<u32> {
        let addresses = self.addresses.keys();
        addresses.filter_map(|ip| distance(*ip, address)).min()
    }
}

fn unique(addresses: Vec<IpAddr>) -> impl Iterator<Item = IpAddr> {
    let mut seen = BTreeSet::new();
    addresses.into_iter().filter(move |ip| seen.insert(*ip))
}

/// Returns the address of a peer without a session, if it has no path. In order of preference:
///
/// 1. the `previous` address, if the peer still advertises it;
/// 2. an advertised address in one of this host's subnets, given its addresses `own`;
/// 3. the previous address, if it is still `known` (typically a NAT address);
/// 4. the first advertised address.
pub(crate) fn guess(
    advertised: &[SocketAddr],
    previous: Option<IpAddr>,
    own: &[SocketAddr],
    known: &[SocketAddr],
) -> Option<IpAddr> {
    let is_previous = |address: &SocketAddr| Some(address.ip()) == previous;
    if advertised.iter().any(is_previous) {
        return previous;
    }

    for address in advertised.iter().map(SocketAddr::ip) {
        if own.iter().any(|own| is_same_network(own.ip(), address)) {
            return Some(address);
        }
    }

    if known.iter().any(is_previous) {
        return previous;
    }
    advertised.first().map(SocketAddr::ip)
}
