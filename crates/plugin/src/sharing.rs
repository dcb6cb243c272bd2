//! Decides which networks on other hosts share the segment of a local-scope network.
//!
//! Networks are one only if the user gave them the same name option, or the same name and subnets.
//! Every Engine chooses the same subnets in the same order, so an equal choice would join unrelated
//! networks. A network with such a subnet is therefore confined to its host.
//!
//! Docker tells a network driver neither the network's name nor who chose its subnets, and its API
//! lists a network only after the driver has created it. A network without the name option therefore
//! starts as [`Sharing::Undecided`], and its definition decides later.

use std::time::Duration;

use ipnet::IpNet;
use weave_common::subnet::overlap;
use weave_common::types::{NetworkId, SegmentId};
use weave_docker::address_pools::{self, BUILTIN_IPAM_DRIVER};
use weave_docker::engine::{Engine, EngineError, Network};
use weave_ipam::pools::{DEFAULT_NETWORK, NAME_OPTION, subnet_v6};
use weave_ipam::{Ipam, SubnetOrigin};
use weave_network::{NetworkError, NetworkSpec, Networks, Sharing, VNI_OPTION};
use weave_policy::Enforcer;

use super::default_network::is_automatic;
use super::error::CallError;
use super::{first_use, network_spec, wire};

/// The address space of local networks in Docker's built-in IPAM driver.
const BUILTIN_ADDRESS_SPACE: &str = "LocalDefault";

/// A label that Compose sets on its networks.
const COMPOSE_NETWORK: &str = "com.docker.compose.network";

/// Timeout for a query to Docker. Two of them fit into the 10 s that a plugin call may take.
const QUERY_TIMEOUT: Duration = Duration::from_secs(4);

/// Decides the sharing of networks from what Docker and the allocator know about them.
#[derive(Debug, Clone, Copy)]
pub struct SharingResolver<'a> {
    /// The client for Docker.
    pub engine: &'a Engine,
    /// The address allocator.
    pub ipam: &'a Ipam,
    /// The networks on this host.
    pub networks: &'a Networks,
}

impl SharingResolver<'_> {
    /// Returns the sharing of a network that Docker is creating. `origins` are those of the
    /// subnets that came from our IPAM driver.
    ///
    /// # Errors
    /// Fails if the segment's name is invalid, or if its subnets would differ between the hosts.
    pub(super) async fn of_new_network(
        self,
        spec: &NetworkSpec,
        request: &wire::NetworkRequest,
        origins: &[SubnetOrigin],
    ) -> Result<Sharing, CallError> {
        if let Some(name) = &spec.options.segment
            && origins.contains(&SubnetOrigin::Chosen)
        {
            return Err(CallError::UnnamedPool(name.clone()));
        }
        if has_explicit_segment(spec) {
            return Ok(Sharing::default());
        }
        if let Some(SubnetOrigin::Named(name)) = origins.first() {
            return Ok(Sharing::ByName(network_spec::parse_segment(name)?));
        }

        // Narrow the subnets down to those that an IPAM driver may have chosen.
        let subnets = spec.pools.iter().map(|pool| pool.subnet).collect();
        let mut choosable = only_of_their_family(subnets);
        if uses_builtin_ipam(request) {
            match self.engine().info().await {
                Ok(info) => choosable.retain(|subnet| address_pools::could_choose(&info, subnet)),
                Err(error) => {
                    tracing::debug!(%error, "failed to query Docker's address pools");
                    return Ok(Sharing::Undecided {
                        network: spec.id.clone(),
                        choosable: None,
                    });
                }
            }
        } else if !self.may_have_chosen(&choosable, origins) {
            choosable.clear();
        }

        if spec.pools.is_empty() {
            return Ok(Sharing::BySubnets);
        }
        Ok(Sharing::Undecided {
            network: spec.id.clone(),
            choosable: Some(choosable),
        })
    }

    /// Decides the sharing of a network that is about to get an endpoint, and checks a new one.
    ///
    /// # Errors
    /// Fails if the network must not be used, or if Docker does not respond. A network that has had an
    /// endpoint is never refused.
    pub(super) async fn prepare_for_use(
        self,
        id: &NetworkId,
        policy: &Enforcer,
    ) -> Result<(), CallError> {
        self.decide_before_use(id).await?;
        first_use::check(&self.engine(), self.networks, policy, id).await
    }

    /// Decides the sharing of a network that is about to get an endpoint, if that is still open.
    ///
    /// # Errors
    /// Fails if Docker does not respond, or if the network would be confined to this host although
    /// another host has one of the same name. A network that has had an endpoint is never refused.
    async fn decide_before_use(self, id: &NetworkId) -> Result<(), CallError> {
        let sharing = self.networks.spec(id).map(|spec| spec.options.sharing);
        let Some(Sharing::Undecided { choosable, .. }) = sharing else {
            return Ok(());
        };

        let failed = |source| CallError::Undecided {
            network: id.clone(),
            source,
        };
        let engine = self.engine();
        let network = match engine.network(id.as_str()).await {
            Ok(network) => network,
            // Another program than Docker is calling the driver, so the network has no name.
            Err(EngineError::Unreachable { .. } | EngineError::Refused { status: 404, .. })
                if choosable.as_ref().is_some_and(Vec::is_empty) =>
            {
                return Ok(self.networks.decide(id, Sharing::BySubnets).await?);
            }
            Err(error) => return Err(failed(error)),
        };

        // Prefer the address pools as they were when the network was created, if they are known.
        let mut candidates = possibly_chosen(&network);
        if let Some(choosable) = choosable {
            candidates.retain(|subnet| choosable.contains(&subnet.trunc()));
        } else {
            let info = engine.info().await.map_err(failed)?;
            candidates.retain(|subnet| address_pools::could_choose(&info, subnet));
        }
        let sharing = self.of_definition(&network, id, !candidates.is_empty());

        // Equal names suggest that the user expects one network, which this would silently split.
        if matches!(sharing, Sharing::HostOnly(_))
            && let Some(other) = self.networks.directory().find(&network.name, |_| true)
        {
            return Err(CallError::SplitNetwork {
                remedy: self.remedy(&network),
                network: network.name,
                host: other.host,
            });
        }

        tracing::debug!(?sharing, "decided which hosts share the network");
        Ok(self.networks.decide(id, sharing).await?)
    }

    /// Returns the spec of a network that is about to get an endpoint without Docker's involvement,
    /// or `None` if the network has another driver.
    ///
    /// # Errors
    /// Fails if Docker does not respond, or if the network would be confined to this host although
    /// another host has one of the same name.
    pub async fn spec_for_use(
        self,
        network: &Network,
        policy: &Enforcer,
    ) -> Result<Option<NetworkSpec>, CallError> {
        // The driver has a swarm network only while a local container is on it.
        if network.options.contains_key(VNI_OPTION) {
            return Ok(Some(network_spec::from_definition(network)?));
        }

        let id = network_spec::network_id(&network.id)?;
        self.prepare_for_use(&id, policy).await?;
        Ok(self.networks.spec(&id))
    }

    /// Decides the sharing of a network as soon as its definition shows that it spans hosts, so
    /// that `weave attach` and `weave status` need not wait for its first container.
    pub async fn decide_if_shared(self, network: &Network) -> Result<(), NetworkError> {
        let id = network_spec::network_id(&network.id)?;
        let sharing = self.networks.spec(&id).map(|spec| spec.options.sharing);
        let Some(Sharing::Undecided { choosable, .. }) = sharing else {
            return Ok(());
        };

        let mut candidates = possibly_chosen(network);
        if let Some(choosable) = choosable {
            candidates.retain(|subnet| choosable.contains(&subnet.trunc()));
        }
        match self.of_definition(network, &id, !candidates.is_empty()) {
            Sharing::HostOnly(_) => Ok(()),
            shared => self.networks.decide(&id, shared).await,
        }
    }

    /// Recreates a network that the daemon has lost from Docker's definition.
    pub async fn restore(self, network: &Network) -> Result<(), CallError> {
        let mut spec = network_spec::from_definition(network)?;

        if !has_explicit_segment(&spec) {
            let subnets = possibly_chosen(network);
            let could_be_chosen = if network.ipam.driver == BUILTIN_IPAM_DRIVER {
                let info = self.engine().info().await?;
                subnets
                    .iter()
                    .any(|s| address_pools::could_choose(&info, s))
            } else {
                self.could_choose_any(&subnets) && !self.is_shared_elsewhere(network)
            };
            spec.options.sharing = self.of_definition(network, &spec.id, could_be_chosen);
        }

        tracing::warn!(network = %spec.id, "restoring an unknown network from Docker's definition");
        Ok(self.networks.create(spec).await?)
    }

    /// Explains how to make `network` one with the networks of its name, or keep them apart.
    ///
    /// The lines specify the subnets, because Compose 2.0 to 5.1 drops `ipam.options`
    /// (docker/compose#13785). They depend only on the name and on the other networks of the
    /// mesh, so all hosts print the same ones.
    pub fn remedy(self, network: &Network) -> String {
        let driver = &network.driver;
        let name = network_spec::to_segment_name(&network.name);

        let mut flags = Vec::new();
        let mut config = Vec::new();
        for subnet in self.suggest_subnets(&name, network) {
            flags.push(format!("--subnet {subnet}"));
            config.push(format!("{{subnet: '{subnet}'}}"));
        }

        let is_of_compose = network.labels.contains_key(COMPOSE_NETWORK);
        let lacks_options = network.ipam.driver == *driver && network.ipam.options.is_empty();
        let hint = if is_of_compose && lacks_options {
            "; Compose 2.0 to 5.1 needs these lines, because it ignores `ipam.options`"
        } else {
            ""
        };

        format!(
            "if the networks are unrelated, give them different names; to make them one network, \
             remove it on every host and create it again with the flags \
             `-o {NAME_OPTION}={name} --ipam-driver {driver} {}`, or run `docker compose down` \
             and use the lines `driver_opts: {{{NAME_OPTION}: '{name}'}}` and \
             `ipam: {{driver: '{driver}', config: [{}]}}` below its `driver:`{hint}",
            flags.join(" "),
            config.join(", "),
        )
    }

    /// Returns the subnets that every host derives from the segment name `name`.
    fn suggest_subnets(self, name: &str, network: &Network) -> Vec<IpNet> {
        let mut subnets = Vec::new();
        if let Ok(pool) = self.ipam.subnet_pool() {
            let mut candidates = pool.subnets_for(name);
            if let Some(free) = candidates.find(|subnet| !self.is_used_by_another(subnet, network))
            {
                subnets.push(free);
            }
        }

        if network.subnets().any(|subnet| subnet.addr().is_ipv6()) {
            subnets.push(subnet_v6(name));
        }
        subnets
    }

    /// Returns the sharing that follows from Docker's definition of a network.
    fn of_definition(self, network: &Network, id: &NetworkId, could_be_chosen: bool) -> Sharing {
        let name = name_in_ipam_options(network);
        if let Some(name) = name
            && name != DEFAULT_NETWORK
        {
            return Sharing::ByName(name.to_owned());
        }

        // The segment of the default network has no name.
        if could_be_chosen {
            Sharing::HostOnly(id.clone())
        } else if name == Some(DEFAULT_NETWORK) || self.belongs_to_bare_subnets(network) {
            Sharing::BySubnets
        } else {
            Sharing::Segment(SegmentId::of_network(&network.name, network.subnets()))
        }
    }

    /// Returns whether a network belongs on the segment that its subnets select without a name.
    ///
    /// That is the segment of `WEAVE_CIDR` and `weave attach`, and of the networks that were created
    /// before names counted.
    fn belongs_to_bare_subnets(self, network: &Network) -> bool {
        if is_automatic(network) || network.subnets().next().is_none() {
            return true;
        }

        let bare = SegmentId::of_subnets(network.subnets());
        let named = SegmentId::of_network(&network.name, network.subnets());
        let directory = self.networks.directory();
        let remote = directory.filter(|other| other.segment == bare);
        if remote.iter().any(|(name, _)| *name == network.name) {
            return true;
        }
        if !remote.is_empty()
            || directory
                .find(&network.name, |one| one.segment == named)
                .is_some()
        {
            return false;
        }

        // Addresses that were attached before any network had the subnet are meant for this one.
        let mut local = self.networks.specs();
        local.retain(|spec| spec.segment() == bare);
        if local.is_empty() {
            return self.networks.status().remote_segments.contains(&bare);
        }
        local.iter().all(|spec| spec.options.for_attachments)
    }

    /// Returns whether another host shares a network of this name by the same subnets, which shows
    /// that the user specified them.
    fn is_shared_elsewhere(self, network: &Network) -> bool {
        let segments = [
            SegmentId::of_subnets(network.subnets()),
            SegmentId::of_network(&network.name, network.subnets()),
        ];
        let directory = self.networks.directory();
        directory
            .find(&network.name, |other| segments.contains(&other.segment))
            .is_some()
    }

    /// Returns whether a network with another name overlaps `subnet`, on any host.
    fn is_used_by_another(self, subnet: &IpNet, network: &Network) -> bool {
        let remote = self.networks.directory().overlapping(subnet);
        if remote.iter().any(|(name, _)| *name != network.name) {
            return true;
        }

        for segment in self.networks.status().segments {
            let is_own = segment.networks.iter().any(|id| id.as_str() == network.id);
            if !is_own && segment.subnets.iter().any(|other| overlap(other, subnet)) {
                return true;
            }
        }
        false
    }

    /// Returns whether our IPAM driver chose one of a new network's subnets, as far as is known.
    fn may_have_chosen(self, subnets: &[IpNet], origins: &[SubnetOrigin]) -> bool {
        // There are no origins if the daemon has restarted since Docker requested the pools.
        if origins.is_empty() {
            return self.could_choose_any(subnets);
        }
        origins.contains(&SubnetOrigin::Chosen)
    }

    /// Returns whether our IPAM driver could have chosen one of these subnets.
    fn could_choose_any(self, subnets: &[IpNet]) -> bool {
        let pool = self.ipam.subnet_pool();
        pool.is_ok_and(|pool| subnets.iter().any(|subnet| pool.offers(subnet)))
    }

    fn engine(self) -> Engine {
        self.engine.clone().with_timeout(QUERY_TIMEOUT)
    }
}

fn uses_builtin_ipam(request: &wire::NetworkRequest) -> bool {
    let mut pools = request.ipv4_data.iter().chain(&request.ipv6_data);
    pools.any(|pool| pool.address_space == BUILTIN_ADDRESS_SPACE)
}

fn has_explicit_segment(spec: &NetworkSpec) -> bool {
    spec.options.vni.is_some() || spec.options.segment.is_some()
}

/// Returns the name option of a network's IPAM driver, unless that is Docker's own, which ignores it.
fn name_in_ipam_options(network: &Network) -> Option<&str> {
    let name = network.ipam.options.get(NAME_OPTION)?;
    if name.is_empty() || network.ipam.driver == BUILTIN_IPAM_DRIVER {
        return None;
    }
    Some(name)
}

/// Returns the subnets that nothing in a network's definition shows to be the user's.
fn possibly_chosen(network: &Network) -> Vec<IpNet> {
    let mut subnets = only_of_their_family(network.subnets().collect());

    // Docker accepts these settings only together with `--subnet`.
    for config in &network.ipam.config {
        let is_given = !config.ip_range.is_empty() || !config.auxiliary_addresses.is_empty();
        if is_given && let Ok(given) = config.subnet.parse::<IpNet>() {
            subnets.retain(|subnet| subnet.trunc() != given.trunc());
        }
    }
    subnets
}

/// Drops the subnets of an address family that has several, because Docker chooses at most one.
fn only_of_their_family(subnets: Vec<IpNet>) -> Vec<IpNet> {
    let (v4, v6): (Vec<_>, Vec<_>) = subnets.into_iter().partition(|s| s.addr().is_ipv4());
    [v4, v6]
        .into_iter()
        .filter(|family| family.len() == 1)
        .flatten()
        .collect()
}
