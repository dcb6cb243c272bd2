//! Decides at which address each peer is reached, and by which interfaces it may be sent plaintext.
//!
//! **Invariant:** plaintext goes only from a trusted address to a trusted address, and leaves only by
//! interfaces that have a trusted address. Nothing is learned or stored, so the settings and the
//! current routes decide alone.
//!
//! Each host publishes the addresses that it prefers. Sessions and the tunnel, which are encrypted,
//! can take a *detour* while such an address does not answer, and return to it afterwards.
//!
//! The rule is sans-IO: the caller supplies the [`Host`], and a function that looks up routes.

mod host;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use weave_common::subnet::is_within;
use weave_common::types::PeerId;

pub use self::host::{Host, Interface, Route, RouteLookup};
use crate::TargetStatus;
use crate::dial::view::is_same_network;
use crate::gossip::records::{MAX_ADDRESSES, PeerInfo};

/// What follows from the settings and the current routes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Choices {
    /// The path to each peer that has a preferred address.
    pub paths: BTreeMap<PeerId, Path>,
    /// The address that the operator gave this host, if the host has it now.
    pub source: Option<IpAddr>,
}

/// How this host communicates with one peer at its preferred address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Path {
    /// The peer's address.
    pub remote: IpAddr,
    /// This host's address, unless it was given none and has no route.
    pub local: Option<IpAddr>,
    /// The only interfaces by which plaintext may leave. If there are none, all traffic is encrypted.
    pub exits: BTreeSet<String>,
    /// The source address of the route to `remote`, or `None` unless that leads through `local`.
    pub route_source: Option<IpAddr>,
    /// Whether the operator has listed `remote`, and the peer has been found there.
    pub is_listed: bool,
    /// The address at which the peer has a session, if that is not `remote`.
    pub detour: Option<IpAddr>,
}

impl Choices {
    /// Returns the address to which connections to a preferred address `to` must be bound, if any.
    pub fn source_for(&self, to: IpAddr) -> Option<IpAddr> {
        let source = self.source.filter(|ip| ip.is_ipv4() == to.is_ipv4())?;
        let leads_there = |path: &Path| path.remote == to && !path.is_down();
        self.paths.values().any(leads_there).then_some(source)
    }
}

impl Path {
    /// Returns whether no route leads to the peer from this host's own address.
    pub fn is_down(&self) -> bool {
        self.route_source.is_none()
    }
}

/// Applies the rule.
#[derive(Debug, Default)]
pub(crate) struct AddressChooser {
    pub(crate) host: Host,
    /// The address that the operator gave this host.
    pub(crate) explicit: Option<IpAddr>,
    pub(crate) trusted: Vec<IpNet>,
    /// The addresses that the operator listed, except for those of this host.
    listed: BTreeSet<SocketAddr>,
    /// The addresses at which this host prefers to be reached.
    preferred: Vec<IpAddr>,
}

impl AddressChooser {
    /// Applies the operator's settings and the current routes.
    pub(crate) fn update(&mut self, targets: &[TargetStatus], lookup: RouteLookup<'_>) {
        let listed = targets
            .iter()
            .filter(|target| target.source != TargetStatus::SWARM)
            .flat_map(|target| target.addresses.iter().copied());
        let listed = listed.filter(|at| !at.ip().is_loopback());
        let (own, others): (BTreeSet<_>, _) = listed.partition(|at| self.host.has(at.ip()));
        self.listed = others;

        // While the listed network is down, no route shows that this host belongs there.
        let mut preferred = self.find_preferred(lookup);
        if self.explicit.is_none() {
            let own = own.iter().map(SocketAddr::ip);
            preferred.extend(own.filter(|ip| !self.host.internal.contains(ip)));
        }
        self.preferred = unique(preferred).take(MAX_ADDRESSES).collect();
    }

    /// Returns the value of [`PeerInfo::preferred`] for this host.
    pub(crate) fn preferred(&self) -> &[IpAddr] {
        &self.preferred
    }

    /// Returns the listed addresses that have this IP address.
    pub(crate) fn listed_with(&self, ip: IpAddr) -> impl Iterator<Item = SocketAddr> {
        self.listed.iter().copied().filter(move |at| at.ip() == ip)
    }

    /// Returns the addresses of a host that listens on all of them, in order of preference.
    pub(crate) fn advertised(&self, session_ips: BTreeSet<IpAddr>) -> Vec<IpAddr> {
        let mut all = self.preferred.clone();
        all.extend(&self.host.default_sources);
        all.extend(session_ips);
        all.retain(|ip| !ip.is_loopback() && !ip.is_unspecified());
        unique(all).collect()
    }

    /// Returns the path to a peer, or `None` if none of its addresses is preferred. `known` are the
    /// addresses at which it may be listening, and `session` is the one at which it has a session.
    pub(crate) fn choose_path(
        &self,
        info: &PeerInfo,
        known: &[SocketAddr],
        session: Option<IpAddr>,
        lookup: RouteLookup<'_>,
    ) -> Option<Path> {
        let listed = known.iter().filter(|at| self.listed.contains(at));
        let listed = Vec::from_iter(listed.map(SocketAddr::ip));
        let is_advertised = |ip| info.addresses.iter().any(|own| own.ip() == ip);
        let is_behind_nat = session.is_some_and(|ip| !is_advertised(ip));

        let mut paths = Vec::new();
        for remote in unique([&info.preferred[..], &listed[..]].concat()) {
            let path = Path {
                is_listed: listed.contains(&remote),
                detour: session.filter(|ip| *ip != remote),
                ..self.path_to(remote, lookup)
            };
            let is_plausible = path.is_listed || !path.exits.is_empty() || !is_behind_nat;
            if is_plausible && !self.host.has(remote) {
                paths.push(path);
            }
        }

        paths.into_iter().min_by_key(|path| {
            // A listed address yields to a trusted one if the peer has lost it, as with its cable, or
            // sends from another. VXLAN is accepted only from the address to which it is sent.
            let is_lost = path.detour.is_some() && !is_advertised(path.remote);
            let is_one_way = !path.exits.is_empty() && !info.preferred.contains(&path.remote);
            let yields = !is_behind_nat && (is_lost || is_one_way);
            let is_chosen = path.is_listed && !yields;
            let is_encrypted = path.exits.is_empty() || yields;

            // The default route leads to every address, so another route is better evidence.
            let defaults = &self.host.default_sources;
            let is_default = path.route_source.is_none_or(|ip| defaults.contains(&ip));
            (!is_chosen, is_encrypted, !path.is_listed, is_default)
        })
    }

    /// Returns the explicit address, or else those from which the listed hosts are reached, or else
    /// the trusted ones.
    fn find_preferred(&self, lookup: RouteLookup<'_>) -> Vec<IpAddr> {
        if let Some(explicit) = self.explicit {
            return vec![explicit];
        }

        let routes = BTreeSet::from_iter(self.listed.iter().filter_map(|at| lookup(at.ip())));
        let mut all = Vec::from_iter(routes.iter().map(|route| route.source));
        for route in &routes {
            // The source of a packet can be on any of the interfaces.
            for name in self.host.interfaces_beside(route) {
                let mut own = self.host.addresses_on(&name);
                all.extend(own.find(|ip| ip.is_ipv4() == route.source.is_ipv4()));
            }
        }

        if all.is_empty() {
            let names = self.host.interfaces.keys();
            all.extend(names.flat_map(|name| self.host.addresses_on(name)));
            all.retain(|ip| self.trusts(*ip));
        }
        all.sort_by_key(|ip| !self.trusts(*ip));
        all
    }

    fn path_to(&self, remote: IpAddr, lookup: RouteLookup<'_>) -> Path {
        let route = lookup(remote);
        let local = self.explicit.or(route.as_ref().map(|route| route.source));
        let mut path = Path {
            remote,
            local,
            exits: BTreeSet::new(),
            route_source: None,
            is_listed: false,
            detour: None,
        };

        if let (Some(route), Some(local)) = (route, local)
            && self.host.leads_through(&route, local)
        {
            path.route_source = Some(route.source);
            if self.trusts(local) && self.trusts(remote) {
                path.exits = self.exits(&route);
            }
        }
        path
    }

    /// Returns the interfaces that may carry plaintext along a route between trusted addresses.
    fn exits(&self, route: &Route) -> BTreeSet<String> {
        let mut names = self.host.interfaces_beside(route);
        names.retain(|name| self.host.addresses_on(name).any(|ip| self.trusts(ip)));
        if !route.interfaces.is_subset(&names) {
            names.clear();
        }
        names
    }

    fn trusts(&self, address: IpAddr) -> bool {
        is_within(&self.trusted, address)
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
