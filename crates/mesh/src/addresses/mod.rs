//! Chooses the addresses between which this host and each peer communicate.
//!
//! 1. An address that the operator chose wins: `--host`, the swarm's data path address, its
//!    advertised address, or else the networks by which the targets are reached. Each host
//!    publishes its choice, which binds both ends of a path. Hosts that were given no addresses
//!    *inherit* the networks by which others chose to reach them.
//! 2. Plaintext leaves only through the interface of that network. Sessions and the tunnel, which
//!    are encrypted, can take a *detour* while it is down.
//! 3. The chosen address stays the peer's address meanwhile, and is retried until it works.
//! 4. If neither host has a choice, the peer's address is whichever was discovered.
//!
//! The routes of a VPN vanish with it, so the choices are remembered, even across reboots. The
//! rule is sans-IO: the caller supplies the [`Host`], and a function that looks up routes.

pub(crate) mod host;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use weave_common::types::PeerId;

pub use self::host::{Host, Network, NetworkKind, is_public};
use crate::TargetStatus;
use crate::dial::view::is_same_network;
use crate::gossip::records::{MAX_ADDRESSES, PeerInfo};

/// How long after a start a source of targets may take to list them. The swarm's have to wait for
/// the Engine.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the source address of the route to an address, if there is one.
pub type RouteLookup<'a> = &'a dyn Fn(IpAddr) -> Option<IpAddr>;

/// What follows from the operator's choices.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Choices {
    /// The path to each peer to which a choice applies.
    pub paths: BTreeMap<PeerId, Path>,
    /// The address that the operator gave this host, if the host has it now.
    #[serde(skip)]
    pub source: Option<IpAddr>,
    /// The network on which that address was last seen.
    explicit: Option<Network>,
    /// The network by which each target is reached, by source and target.
    targets: BTreeMap<String, BTreeMap<String, Network>>,
}

/// How this host communicates with one peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Path {
    /// The peer's address.
    pub remote: IpAddr,
    /// Whether traffic must return to `remote`. Otherwise that was only discovered.
    pub is_chosen: bool,
    /// Where plaintext to the peer may leave this host.
    pub egress: Egress,
    /// The source address of the current route, unless that leaves the chosen network.
    pub route_source: Option<IpAddr>,
    /// The address at which the peer has a session, if that is not `remote`.
    #[serde(skip)]
    pub detour: Option<IpAddr>,
}

/// Where plaintext to a peer may leave this host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Egress {
    /// Through any interface.
    Anywhere,
    /// Only into this network.
    Through(Network),
    /// Nowhere, because the two hosts share no chosen network.
    Nowhere,
}

impl Choices {
    /// Returns the address to which connections to a chosen address `to` must be bound, if any.
    pub fn source_for(&self, to: IpAddr) -> Option<IpAddr> {
        let source = self.source.filter(|ip| ip.is_ipv4() == to.is_ipv4())?;
        let leads_there = |path: &Path| path.remote == to && path.route_source.is_some();
        self.paths.values().any(leads_there).then_some(source)
    }
}

impl Path {
    /// Returns the network to which plaintext is confined.
    pub fn network(&self) -> Option<&Network> {
        match &self.egress {
            Egress::Through(network) => Some(network),
            Egress::Anywhere | Egress::Nowhere => None,
        }
    }

    /// Returns whether plaintext must not follow every route.
    pub fn is_confined(&self) -> bool {
        self.egress != Egress::Anywhere
    }

    /// Returns whether the peer belongs on a private network or a VPN.
    pub fn is_separate(&self) -> bool {
        self.egress == Egress::Nowhere || self.network().is_some_and(Network::is_separate)
    }

    /// Returns whether the peer belongs on such a network, but no route leads to it there.
    pub fn is_down(&self) -> bool {
        self.is_separate() && self.route_source.is_none()
    }
}

/// What the rule can find out about the underlay.
pub(crate) struct Underlay<'a> {
    pub(crate) lookup: RouteLookup<'a>,
    /// The local and the remote address of each session.
    pub(crate) sessions: Vec<(IpAddr, IpAddr)>,
}

impl Underlay<'_> {
    /// Returns whether `network` evidently leads to `remote`. A default route proves nothing,
    /// because it also covers the addresses of a VPN that is down.
    fn confirms(&self, network: &Network, remote: IpAddr) -> bool {
        let is_witness = |&(from, to): &_| from == network.ip() && is_same_network(to, remote);
        // The network may have got the default route since its kind was determined.
        let is_default = |to: &IpAddr| (self.lookup)(*to) == Some(network.ip());

        network.kind == NetworkKind::Vpn
            || network.address.contains(&remote)
            || (network.is_separate() && !host::ANYWHERE.iter().any(is_default))
            || self.sessions.iter().any(is_witness)
    }
}

/// Applies the rule.
#[derive(Debug)]
pub(crate) struct AddressChooser {
    pub(crate) host: Host,
    pub(crate) choices: Choices,
    /// The networks that the operator chose for this host, or `None` if any will do. The list is
    /// empty if the chosen address has never been seen.
    own: Option<Vec<Network>>,
    /// The addresses of the targets.
    named: BTreeSet<IpAddr>,
    started: Instant,
}

impl AddressChooser {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            host: Host::default(),
            choices: Choices::default(),
            own: None,
            named: BTreeSet::new(),
            started: now,
        }
    }

    /// Determines this host's networks, from its `explicit` address or else from the targets.
    /// Returns whether the paths to all peers must be chosen again.
    pub(crate) fn choose_own(
        &mut self,
        explicit: Option<IpAddr>,
        targets: &[TargetStatus],
        underlay: &Underlay<'_>,
        now: Instant,
    ) -> bool {
        self.choices.source = explicit.filter(|ip| self.host.network_with(*ip).is_some());
        self.choices
            .explicit
            .take_if(|network| Some(network.ip()) != explicit);
        self.forget_former_targets(targets, now);

        let own = match explicit {
            Some(address) => self.explicit_networks(address),
            None => self.target_networks(targets, underlay),
        };
        let addresses = targets.iter().flat_map(|target| &target.addresses);
        let named = addresses.map(SocketAddr::ip).collect();

        let has_changed = own != self.own || named != self.named;
        self.own = own;
        self.named = named;
        has_changed
    }

    /// Returns the value of [`PeerInfo::chosen`] for this host.
    pub(crate) fn published(&self, explicit: Option<IpAddr>) -> Vec<IpAddr> {
        match self.own.as_deref() {
            Some([]) => Vec::from_iter(explicit),
            Some(own) if own.iter().any(Network::is_separate) => {
                own.iter().map(Network::ip).collect()
            }
            _ => Vec::new(),
        }
    }

    /// Returns the addresses of a host that listens on all of them, in order of preference.
    pub(crate) fn advertised(
        &self,
        explicit: Option<IpAddr>,
        session_ips: BTreeSet<IpAddr>,
    ) -> Vec<IpAddr> {
        // A peer that has chosen a network needs this host's address there.
        let mut in_use = session_ips;
        in_use.extend(self.separate_addresses());

        let mut all = Vec::from_iter(explicit);
        all.extend(self.published(explicit));
        all.extend(self.inherited());
        all.extend(&self.host.default_sources);
        all.extend(in_use);

        let mut seen = BTreeSet::new();
        all.retain(|ip| !ip.is_loopback() && !ip.is_unspecified() && seen.insert(*ip));
        all
    }

    /// Returns this host's addresses on the networks that it inherits. They may repeat.
    pub(crate) fn inherited(&self) -> impl Iterator<Item = IpAddr> {
        let inherits =
            self.own.is_none() && self.named.is_empty() && self.choices.targets.is_empty();
        self.separate_addresses().take_while(move |_| inherits)
    }

    /// Returns the path to a peer, or `None` if no choice applies to it.
    pub(crate) fn choose_path(
        &self,
        peer: PeerId,
        info: Option<&PeerInfo>,
        discovered: Option<IpAddr>,
        underlay: &Underlay<'_>,
    ) -> Option<Path> {
        let previous = self.choices.paths.get(&peer);
        if info.is_none() && previous.is_some() {
            return previous.cloned();
        }

        let advertised = info.iter().flat_map(|info| &info.addresses);
        let advertised: Vec<_> = advertised.take(MAX_ADDRESSES).map(SocketAddr::ip).collect();
        let mut theirs = info.map(|info| info.chosen.clone()).unwrap_or_default();
        let peer_is_separate = !theirs.is_empty();
        if let Some(explicit) = info.and_then(|info| info.data_path) {
            theirs = vec![explicit];
        }
        if theirs.is_empty() && self.own.is_none() {
            let named = self.named_path(&advertised, discovered, underlay);
            return named
                .or_else(|| self.lost_named_path(previous?, discovered, underlay))
                .or_else(|| self.inherited_path(*advertised.first()?, previous, underlay));
        }

        // A peer without a choice may withdraw its address while the network is down.
        let previous = previous.and_then(|path| Some((path.remote, path.network()?)));
        let mut candidates = theirs.clone();
        if theirs.is_empty() {
            let remembered = previous.filter(|(_, network)| network.is_separate());
            candidates.extend(discovered);
            candidates.extend(advertised);
            candidates.extend(remembered.map(|(remote, _)| remote));
        }

        let mut usable = Vec::new();
        for &remote in &candidates {
            let current = self
                .network_towards(remote, underlay)
                .filter(|network| self.allows(network))
                .filter(|network| !peer_is_separate || underlay.confirms(network, remote));

            if let Some((before, network)) = previous
                && before == remote
                && self.allows(network)
            {
                let current = current.filter(|now| !self.host.is_fallback(network, now, remote));
                usable.push((remote, network.followed_by(current)));
            } else if let Some(network) = current {
                usable.push((remote, network.clone()));
            }
        }
        let best = usable
            .into_iter()
            .min_by_key(|(remote, network)| (!self.named.contains(remote), Reverse(network.kind)));

        let is_confined = peer_is_separate || self.own.is_some();
        let (remote, egress) = match best {
            Some((remote, network))
                if is_confined
                    || (network.is_separate() && !self.leads_to_internet(&network, remote)) =>
            {
                (remote, Egress::Through(network))
            }
            _ if is_confined => (*candidates.first()?, Egress::Nowhere),
            _ => (*candidates.first()?, Egress::Anywhere),
        };

        let mut path = self.path(remote, egress, underlay);
        path.is_chosen = !theirs.is_empty() || path.network().is_some_and(Network::is_separate);
        Some(path)
    }

    /// Returns the path to a peer that is a target on the default network, if either host has
    /// another network.
    fn named_path(
        &self,
        advertised: &[IpAddr],
        discovered: Option<IpAddr>,
        underlay: &Underlay<'_>,
    ) -> Option<Path> {
        let has_alternative = self.host.has_separate_network();
        if advertised.len() < 2 && !has_alternative {
            return None;
        }

        let is_reached = |remote: &&IpAddr| {
            self.network_towards(**remote, underlay)
                .is_some_and(|network| underlay.confirms(network, **remote))
        };
        let named = advertised.iter().filter(|ip| self.named.contains(ip));
        let remote = named
            .filter(is_reached)
            .min_by_key(|ip| Some(**ip) != discovered)?;

        // The default network may be the private one, with a backup route through the other.
        let egress = match self.network_towards(*remote, underlay) {
            Some(network) if has_alternative && network.address.contains(remote) => {
                Egress::Through(Network {
                    kind: NetworkKind::Private,
                    ..network.clone()
                })
            }
            _ => Egress::Anywhere,
        };
        Some(self.path(*remote, egress, underlay))
    }

    /// Keeps a named path whose network is down, unless the peer has a new address on that.
    fn lost_named_path(
        &self,
        previous: &Path,
        discovered: Option<IpAddr>,
        underlay: &Underlay<'_>,
    ) -> Option<Path> {
        let network = previous.network()?;
        let subnet = network.address;
        let has_moved = discovered.is_some_and(|ip| ip != previous.remote && subnet.contains(&ip));
        let awaits_targets = self.named.is_empty() && !self.choices.targets.is_empty();
        if has_moved || !(awaits_targets || self.named.contains(&previous.remote)) {
            return None;
        }

        // The address may have moved to another interface, such as a new bridge.
        let network = network.followed_by(self.host.network_with(network.ip()));
        Some(self.path(previous.remote, Egress::Through(network), underlay))
    }

    /// Returns the path to a peer that inherits the same network, and so advertises `remote` first.
    fn inherited_path(
        &self,
        remote: IpAddr,
        previous: Option<&Path>,
        underlay: &Underlay<'_>,
    ) -> Option<Path> {
        self.inherited().next()?;

        let current = self.network_towards(remote, underlay).filter(|network| {
            !self.leads_to_internet(network, remote)
                && self.inherited().any(|ip| ip == network.ip())
        });
        let previous = previous.filter(|path| path.remote == remote && path.is_separate());
        let network = current.or(previous.and_then(Path::network))?;
        Some(self.path(remote, Egress::Through(network.clone()), underlay))
    }

    /// Returns this host's address for each path over a private network or a VPN.
    fn separate_addresses(&self) -> impl Iterator<Item = IpAddr> {
        let networks = self.choices.paths.values().filter_map(Path::network);
        networks.filter(|own| own.is_separate()).map(Network::ip)
    }

    /// Returns whether `network` is a VPN that `remote` is not on, but that carries all traffic.
    fn leads_to_internet(&self, network: &Network, remote: IpAddr) -> bool {
        network.is_separate() && self.host.has_default_route(network) && is_public(remote)
    }

    fn path(&self, remote: IpAddr, egress: Egress, underlay: &Underlay<'_>) -> Path {
        let route = self.network_towards(remote, underlay);
        let route = route.filter(|route| match &egress {
            Egress::Anywhere => true,
            Egress::Through(network) => network.interface == route.interface,
            Egress::Nowhere => false,
        });

        Path {
            remote,
            is_chosen: true,
            egress,
            route_source: route.map(Network::ip),
            detour: None,
        }
    }

    fn explicit_networks(&mut self, address: IpAddr) -> Option<Vec<Network>> {
        let current = self.host.network_with(address);
        self.choices.explicit = match &self.choices.explicit {
            Some(before) => Some(before.followed_by(current)),
            None => current.cloned(),
        };

        match &self.choices.explicit {
            Some(network) if network.is_internal() => None,
            Some(network) => Some(vec![network.clone()]),
            // Clouds translate a host's public address, so that no interface has it.
            None if is_public(address) => None,
            None => Some(Vec::new()),
        }
    }

    /// Returns the networks by which the targets are reached, unless all are default ones.
    fn target_networks(
        &mut self,
        targets: &[TargetStatus],
        underlay: &Underlay<'_>,
    ) -> Option<Vec<Network>> {
        if !self.host.has_separate_network() && self.choices.targets.is_empty() {
            return None;
        }

        for target in targets {
            if let Some(current) = self.network_of_target(target, underlay).cloned() {
                let source = self.choices.targets.entry(target.source.clone());
                source
                    .or_default()
                    .entry(target.target.clone())
                    .and_modify(|before| *before = before.followed_by(Some(&current)))
                    .or_insert(current);
            }
        }

        let mut networks = Vec::new();
        for network in self.choices.targets.values().flat_map(BTreeMap::values) {
            if !networks.contains(network) {
                networks.push(network.clone());
            }
        }
        networks.sort_by_key(|network| Reverse(network.kind));
        networks.first()?.is_separate().then_some(networks)
    }

    fn network_of_target(
        &self,
        target: &TargetStatus,
        underlay: &Underlay<'_>,
    ) -> Option<&Network> {
        let remembered = self.choices.targets.get(&target.source);
        let before = remembered.and_then(|networks| networks.get(&target.target));

        let mut networks = Vec::new();
        for remote in target.addresses.iter().map(SocketAddr::ip) {
            // A host's own name often resolves to its public address, whatever the others' do.
            let is_own = remote.is_loopback() || self.host.network_with(remote).is_some();
            if let Some(network) = self.network_towards(remote, underlay)
                && underlay.confirms(network, remote)
                && (network.is_separate() || !is_own)
                && !self.leads_to_internet(network, remote)
                && !before.is_some_and(|before| self.host.is_fallback(before, network, remote))
            {
                networks.push(network);
            }
        }
        networks.into_iter().min_by_key(|own| Reverse(own.kind))
    }

    fn forget_former_targets(&mut self, targets: &[TargetStatus], now: Instant) {
        let is_starting = now < self.started + SOURCE_TIMEOUT;
        self.choices.targets.retain(|source, networks| {
            let listed = targets.iter().filter(|target| target.source == *source);
            let listed: BTreeSet<_> = listed.map(|target| &target.target).collect();
            if !is_starting || !listed.is_empty() {
                networks.retain(|target, _| listed.contains(target));
            }
            !networks.is_empty()
        });
    }

    fn network_towards(&self, remote: IpAddr, underlay: &Underlay<'_>) -> Option<&Network> {
        self.host.network_with((underlay.lookup)(remote)?)
    }

    /// Returns whether this host's own choice includes `network`.
    fn allows(&self, network: &Network) -> bool {
        let is_same = |own: &Network| own.interface == network.interface;
        self.own.as_ref().is_none_or(|own| own.iter().any(is_same))
    }
}

/// Returns the address of a peer without a session, if no choice applies. In order of preference:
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
