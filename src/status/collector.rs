//! Assembles the status report from the daemon's subsystems.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use weave_attach::AttachmentReport;
use weave_common::nicknames::Nicknames;
use weave_common::store::Store;
use weave_common::task::{blocking, run_blocking};
use weave_common::tick;
use weave_common::types::{EndpointId, NetworkId, SegmentId};
use weave_common::warnings::{Code, Warning, summarise};
use weave_config::Scope;
use weave_datapath::{DatapathError, HostDatapath};
use weave_dns::{Dns, DnsStatus, ListenError};
use weave_health::warnings::WarningPublisher;
use weave_health::{HealthStatus, LostHost};
use weave_ipam::IpamStatus;
use weave_linux::link::LinkTraffic;
use weave_linux::{listeners, memory};
use weave_mesh::{Kind, MeshStatus, Records};
use weave_network::{
    EndpointStatus, MulticastStatus, NetworkDirectory, NetworkStatus, TransportStatus,
};
use weave_plugin::default_network::NameInSwarm;
use weave_policy::{Flow, NetworkView, PolicyStatus};
use weave_services::{ServiceStatus, ServicesStatus};
use weave_tunnel::TunnelStatus;

use super::cache::StatusCache;
use super::outage_log::OutageLog;
use super::render::Section;
use super::report::{MissingFeature, Namesake, NetworkReport, Report, ScopeReport, SegmentReport};
use super::service_faults::misled_clients;
use super::source::ReportSource;
use super::unlaunched::UnlaunchedPlugin;
use super::{all_warnings, egress, own_warnings, transports, vip_conflicts};
use crate::subsystems::Subsystems;

/// The time between two collections of this host's warnings. From 200 hosts on, it grows with the
/// mesh, so that neither their share of the CPU nor the rate of the resulting gossip does.
const MIN_SHARING_INTERVAL: Duration = Duration::from_secs(4);
const SHARING_INTERVAL_PER_HOST: Duration = Duration::from_millis(20);

/// The time between two probes for kernel features. A missing one makes the kernel run modprobe.
const FEATURES_INTERVAL: Duration = Duration::from_secs(60);

/// The names of this host's Docker networks.
type NetworkNames = BTreeMap<NetworkId, String>;

/// Builds status reports by querying the subsystems.
#[derive(Debug)]
pub(crate) struct Collector {
    pub(crate) daemon: Arc<Subsystems>,
    pub(crate) caches: StatusCaches,
    pub(crate) unlaunched: UnlaunchedPlugin,
}

/// Status caches for the subsystems that query the kernel and can therefore be slow.
#[derive(Debug)]
pub(crate) struct StatusCaches {
    services: StatusCache<ServicesStatus>,
    attachments: StatusCache<Vec<AttachmentReport>>,
    datapath: StatusCache<DatapathStatus>,
    policy: StatusCache<PolicyStatus>,
}

/// The state of the datapath.
#[derive(Debug, Clone, Default)]
struct DatapathStatus {
    tunnel: Option<TunnelStatus>,
    /// The transport to each peer, with its MTU.
    transports: Vec<TransportStatus>,
    /// VXLAN traffic by segment tag.
    vxlan: BTreeMap<u32, LinkTraffic>,
    missing_features: Vec<MissingFeature>,
}

impl Default for StatusCaches {
    fn default() -> Self {
        Self {
            services: StatusCache::new("the service load balancer"),
            attachments: StatusCache::new("the attachment manager"),
            datapath: StatusCache::new("the datapath"),
            policy: StatusCache::new("network policy"),
        }
    }
}

/// What a report is built for.
#[derive(Debug, Clone, Copy)]
enum Wanted<'a> {
    Sections(&'a [Section]),
    /// Only this host's warnings. They are collected periodically, and so without any counters.
    OwnWarnings,
}

impl Wanted<'_> {
    fn has(self, section: Section) -> bool {
        match self {
            Self::Sections(sections) => sections.contains(&section),
            Self::OwnWarnings => matches!(section, Section::Ipam | Section::Policy),
        }
    }

    fn has_any(self, sections: &[Section]) -> bool {
        sections.iter().any(|section| self.has(*section))
    }

    fn needs_datapath(self) -> bool {
        use Section::{Connections, Health, Hosts, Networks, Peers, Plugin};
        self.has_any(&[Health, Hosts, Connections, Peers, Networks, Plugin])
    }

    /// The datapath's status builds on the transports, which the networks select.
    fn needs_networks(self) -> bool {
        use Section::{Endpoints, Flows, Policy};
        self.needs_datapath() || self.has_any(&[Endpoints, Policy, Flows])
    }

    /// Most sections need the mesh only for the nicknames of peers.
    fn needs_mesh(self) -> bool {
        use Section::{Catalog, Dns, Endpoints, Ipam, Policy, Ports, Services, Targets};
        self.needs_datapath()
            || self.has_any(&[
                Targets, Services, Dns, Policy, Endpoints, Ipam, Ports, Catalog,
            ])
    }
}

impl ReportSource for Collector {
    /// Builds a report, querying only the subsystems that `sections` need.
    ///
    /// Docker's requests contend with these queries, so cluster-wide lists are built only for the
    /// sections that display them.
    async fn report(&self, sections: &[Section]) -> Report {
        self.collect(Wanted::Sections(sections)).await
    }
}

impl Collector {
    /// Keeps the other hosts informed of this host's warnings, and logs the outages of all hosts,
    /// until shutdown.
    pub(crate) async fn share_warnings(self: Arc<Self>, store: Store) {
        let mut log = OutageLog::resume(&store);
        let mut publisher = WarningPublisher::default();
        let mut interval = MIN_SHARING_INTERVAL;
        let mut features = Vec::new();
        let mut features_due = Instant::now();

        loop {
            tick::sleep(interval).await;
            if Instant::now() >= features_due {
                features = missing_features(&self.daemon.datapath).await;
                features_due = Instant::now() + FEATURES_INTERVAL;
            }

            let mut report = self.collect(Wanted::OwnWarnings).await;
            let revision = self.daemon.health.revision();
            log.check(&mut report, revision, |report| self.add_health(report));

            let hosts = u32::try_from(report.current_peers().count()).unwrap_or(u32::MAX);
            interval = MIN_SHARING_INTERVAL.max(SHARING_INTERVAL_PER_HOST * hosts);

            let mut warnings = report.own_warnings;
            warnings.extend(features.iter().map(own_warnings::of_missing_feature));
            if let Some(records) = publisher.update(&warnings, Instant::now()) {
                self.daemon.mesh.set_records(Kind::WARNINGS, &records);
            }
        }
    }

    async fn collect(&self, wanted: Wanted<'_>) -> Report {
        // These subsystems answer from memory.
        let mesh = self.mesh_status(wanted);
        let mut network = self.network_status(wanted);
        let ipam = self.ipam_status(wanted);
        let nicknames = mesh.as_ref().map(MeshStatus::nicknames).unwrap_or_default();

        // These query the kernel. One that is slow yields its cached status and a warning.
        let ((services, services_warning), (attachments, attachments_warning)) = tokio::join!(
            self.caches
                .services
                .get_or_stale(wanted.has(Section::Services), self.daemon.services.status()),
            self.caches.attachments.get_or_stale(
                wanted.has(Section::Networks),
                self.daemon.attachments.report()
            ),
        );
        let services = match wanted {
            Wanted::Sections(_) => services.unwrap_or_default(),
            Wanted::OwnWarnings => self.daemon.services.status_without_connections(),
        };
        let transports = std::mem::take(&mut network.transports);
        let (datapath, datapath_warning) =
            self.datapath_status(wanted, transports, &nicknames).await;

        let mut warnings = Vec::new();
        warnings.extend(services_warning);
        warnings.extend(attachments_warning);
        warnings.extend(datapath_warning);
        warnings.extend(self.subsystem_warnings(&network, &services));

        // The subsystems know only IDs. Everything below adds the names that users know.
        let network_names = self.daemon.docker.network_names();
        let segments = segment_reports(
            &network,
            &datapath,
            &network_names,
            &nicknames,
            self.daemon.networks.directory(),
        );

        let views = network_views(&network, &segments, &nicknames);
        let mut policy = self.policy_status(wanted, views).await;
        warnings.append(&mut policy.warnings);

        let mut endpoints = network.endpoints;
        self.describe_local_endpoints(&mut endpoints, &network_names);
        if wanted.has(Section::Endpoints) {
            endpoints.extend(self.remote_endpoints(&segments));
        }
        self.disambiguate_hosts(&mut endpoints, &nicknames);

        warnings.extend(self.daemon.catalog.warnings(&nicknames));
        if let Some(dns) = &self.daemon.dns {
            warnings.extend(self.standby_warnings(dns));
            let resolved = dns.shared_lookups();
            if !resolved.is_empty() {
                warnings.extend(misled_clients(&self.daemon.health.status(), &resolved));
            }
        }

        let loaded = self.daemon.loaded.borrow().clone();
        let mut report = Report {
            version: crate::VERSION.to_owned(),
            uptime_seconds: self.daemon.started.elapsed().as_secs(),
            heap_bytes: memory::allocated(),
            scope: self.scope_report(),
            settings: loaded.settings.effective(),
            rejected: loaded.rejected.clone(),
            warnings: Vec::new(),
            own_warnings: warnings,
            dns: self.dns_status(wanted, mesh.as_ref()),
            mesh,
            ipam,
            proxy: self.daemon.proxy.status(),
            transports: datapath.transports,
            tunnel: datapath.tunnel,
            segments,
            endpoints,
            multicast: self.multicast_status(wanted, &network_names),
            attachments: attachments.unwrap_or_default(),
            services: name_services(services.services, &network_names, &nicknames),
            missing_features: datapath.missing_features,
            plugin_sockets: self.daemon.sockets.report(),
            policy,
            flows: Vec::new(),
            ports: Vec::new(),
            catalog: self.daemon.catalog.status(wanted.has(Section::Catalog)),
            health: HealthStatus::default(),
            unlaunched_plugin: self.unlaunched.reference(&self.daemon),
            swarm_has_default_network: *self.daemon.default_name.borrow() == NameInSwarm::Taken,
        };
        report
            .own_warnings
            .extend(own_warnings::of_sections(&report));
        report.own_warnings.extend(self.dns_warning(&report));
        report.own_warnings = summarise(report.own_warnings);

        if wanted.has_any(&[Section::Ports, Section::Health]) {
            report.ports = self.daemon.gateways.status();
        }
        if wanted.has_any(&[Section::Health, Section::Hosts, Section::Peers]) {
            self.add_health(&mut report);
        }
        if wanted.has(Section::Flows) {
            report.flows = self.flows(&report).await;
        }
        report
    }

    /// Adds the services and the problems of all hosts.
    fn add_health(&self, report: &mut Report) {
        report.health = self.health_status(report);
        report.warnings = all_warnings::list(report);
    }

    fn health_status(&self, report: &Report) -> HealthStatus {
        let mut health = self.daemon.health.status();
        for &peer in report.mesh.iter().flat_map(|mesh| &mesh.missing) {
            health.lost_hosts.push(LostHost {
                peer,
                unreachable_seconds: report.uptime_seconds,
                stopped: false,
                drained: false,
            });
        }
        health
    }

    fn dns_warning(&self, report: &Report) -> Option<Warning> {
        let dns = self.daemon.dns.as_ref()?;
        let error = dns.listening().err()?;

        // The clients of another server, such as a Pi-hole, name the same address.
        if let ListenError::Unused(address) | ListenError::Yielded(address) = error
            && dns.has_clients_at(address.ip())
            && !listeners::has_udp_socket(address)
        {
            return Some(own_warnings::of_unserved_clients(address));
        }
        own_warnings::of_dns(&error, report.dns.as_ref()?.server_required)
    }

    fn mesh_status(&self, wanted: Wanted<'_>) -> Option<MeshStatus> {
        if !wanted.needs_mesh() {
            return None;
        }
        Some(self.daemon.mesh.status())
    }

    fn network_status(&self, wanted: Wanted<'_>) -> NetworkStatus {
        if !wanted.needs_networks() {
            return NetworkStatus::default();
        }
        self.daemon.networks.status()
    }

    fn ipam_status(&self, wanted: Wanted<'_>) -> Option<IpamStatus> {
        if !wanted.has(Section::Ipam) {
            return None;
        }
        self.daemon.ipam.status().ok()
    }

    /// Returns the status of the datapath, and a warning if it is stale.
    async fn datapath_status(
        &self,
        wanted: Wanted<'_>,
        mut transports: Vec<TransportStatus>,
        nicknames: &Nicknames,
    ) -> (DatapathStatus, Option<Warning>) {
        for transport in &mut transports {
            transport.nickname = nicknames.get(transport.peer);
        }

        let query = self.query_datapath(wanted, transports.clone(), nicknames);
        let cache = &self.caches.datapath;
        let (status, warning) = cache.get_or_stale(wanted.needs_datapath(), query).await;

        // Without the datapath, the transports are still known. Only their MTUs are missing.
        let fallback = DatapathStatus {
            transports,
            ..DatapathStatus::default()
        };
        (status.unwrap_or(fallback), warning)
    }

    async fn query_datapath(
        &self,
        wanted: Wanted<'_>,
        mut transports: Vec<TransportStatus>,
        nicknames: &Nicknames,
    ) -> DatapathStatus {
        let tunnel = transports::tunnel(&self.daemon.datapath, nicknames).await;
        transports::add_mtus(
            &mut transports,
            &self.daemon.path_mtus,
            &self.daemon.datapath,
            tunnel.as_ref(),
        )
        .await;

        // Reading these counters lists the ports of all containers.
        let mut vxlan = BTreeMap::new();
        if wanted.has(Section::Networks) {
            vxlan = self
                .daemon
                .datapath
                .vxlan_traffic()
                .await
                .unwrap_or_default();
        }

        DatapathStatus {
            tunnel,
            transports,
            vxlan,
            missing_features: missing_features(&self.daemon.datapath).await,
        }
    }

    /// Returns the status of network policy. If it is stale, its warnings say so.
    async fn policy_status(&self, wanted: Wanted<'_>, views: Vec<NetworkView>) -> PolicyStatus {
        let read_counters = matches!(wanted, Wanted::Sections(_));
        let query = self.daemon.policy.status(views, read_counters);
        let cache = &self.caches.policy;
        let (status, warning) = cache.get_or_stale(wanted.has(Section::Policy), query).await;

        let mut status = status.unwrap_or_default();
        status.warnings.extend(warning);
        if wanted.has(Section::Policy) {
            let (restricted, warnings) = egress::status(&self.daemon);
            status.egress = restricted;
            status.outbound_denials = self.daemon.egress.denials();
            status.warnings.extend(warnings);
        }
        status
    }

    /// Returns the flows, with their networks named as in `report`.
    async fn flows(&self, report: &Report) -> Vec<Flow> {
        let mut flows = self.daemon.policy.flows().await;
        let egress = self.daemon.egress.clone();
        flows.extend(blocking(move || egress.flows()).await);

        for flow in &mut flows {
            flow.network = report.network_name(&flow.key.segment);
        }
        flows
    }

    fn standby_warnings(&self, dns: &Dns) -> Vec<Warning> {
        // A name's last owner may have been removed.
        let mesh = &self.daemon.mesh;
        dns.standby_warnings(|| {
            let (peers, removals) = (mesh.status().peers, mesh.removals());
            let current = peers.iter().map(|peer| (peer.id, peer.nickname.as_str()));
            let removed = removals.iter().map(|one| (one.id, one.nickname.as_str()));
            Nicknames::new(current.chain(removed))
        })
    }

    fn dns_status(&self, wanted: Wanted<'_>, mesh: Option<&MeshStatus>) -> Option<DnsStatus> {
        let dns = self.daemon.dns.as_ref()?;

        let mut status = dns.status();
        if wanted.has(Section::Dns) {
            status.entries = run_blocking(|| dns.entries());
        }

        // Names are records of the mesh, which therefore keeps their tombstones.
        status.tombstones = mesh.map_or(0, |mesh| mesh.name_tombstones);
        Some(status)
    }

    /// Adds the IDs of containers, and replaces the IDs of networks with their names.
    fn describe_local_endpoints(&self, endpoints: &mut [EndpointStatus], names: &NetworkNames) {
        let mut container_ids = self.container_ids();
        for endpoint in endpoints {
            endpoint.container_id = container_ids.remove(&endpoint.endpoint);
            let network_id = endpoint.network.take();
            endpoint.network = network_id.and_then(|id| network_name(names, &id));
        }
    }

    /// Returns the endpoints of other hosts, each under the local name of its segment.
    fn remote_endpoints(&self, segments: &[SegmentReport]) -> Vec<EndpointStatus> {
        let segment_names: BTreeMap<&SegmentId, String> = segments
            .iter()
            .map(|segment| (&segment.id, segment.name()))
            .collect();

        let mut endpoints = run_blocking(|| self.daemon.networks.remote_endpoints());
        for endpoint in &mut endpoints {
            endpoint.network = segment_names.get(&endpoint.segment).cloned();
        }
        endpoints
    }

    /// Adds the peer's ID to each host name that several peers have.
    fn disambiguate_hosts(&self, endpoints: &mut [EndpointStatus], nicknames: &Nicknames) {
        for endpoint in endpoints {
            if nicknames.is_shared(&endpoint.host) {
                let peer = endpoint.peer.unwrap_or(self.daemon.mesh.id());
                endpoint.host = nicknames.unique(peer);
            }
        }
    }

    /// Returns the ID of the container behind each local endpoint.
    fn container_ids(&self) -> BTreeMap<EndpointId, String> {
        let mut ids = BTreeMap::new();
        for (id, local) in self
            .daemon
            .locals
            .borrow()
            .iter()
            .flat_map(|all| all.iter())
        {
            ids.extend(
                local
                    .endpoints
                    .keys()
                    .map(|endpoint| (endpoint.clone(), id.clone())),
            );
        }
        for (endpoint, attachment) in self.daemon.attachments.endpoints().borrow().iter() {
            ids.insert(endpoint.clone(), attachment.owner().to_owned());
        }
        ids
    }

    fn multicast_status(&self, wanted: Wanted<'_>, names: &NetworkNames) -> Vec<MulticastStatus> {
        if !wanted.has(Section::Multicast) {
            return Vec::new();
        }

        let limits = self.daemon.datapath.pruning_limits();
        let mut segments = run_blocking(|| self.daemon.networks.multicast_status());
        for segment in &mut segments {
            let ids = segment.networks.iter();
            segment.networks = ids.filter_map(|id| network_name(names, id)).collect();

            // The kernel's limits are reported only if the segment has no reason of its own.
            if let Some(error) = &limits.multicast {
                let reason = format!("pruning over VXLAN needs Linux 6.4 or later: {error}");
                segment.multicast_flooded.get_or_insert(reason);
            }
            if let Some(error) = &limits.resolution {
                let reason = format!("pruning needs nftables for bridges: {error}");
                segment.arp_flooded.get_or_insert(reason);
            }
        }
        segments
    }

    fn scope_report(&self) -> Option<ScopeReport> {
        let effective = (*self.daemon.scope.subscribe().borrow())?;
        let configured = self.daemon.loaded.borrow().settings.scope;
        let reason = match (configured, effective) {
            (Scope::Auto, Scope::Local) => "the engine was not in a swarm at startup",
            (Scope::Auto, _) => "the engine was in a swarm at startup",
            _ => "set by WEAVE_SCOPE",
        };

        Some(ScopeReport {
            configured,
            effective,
            reason: reason.to_owned(),
        })
    }

    fn subsystem_warnings(
        &self,
        network: &NetworkStatus,
        services: &ServicesStatus,
    ) -> Vec<Warning> {
        let mut warnings = self.daemon.warnings.all();
        warnings.extend(self.daemon.store.warnings());
        warnings.extend(self.daemon.mesh.incompatible_hosts(can_read_records));

        warnings.extend(self.daemon.scope.warning());
        warnings.extend_from_slice(&network.warnings);
        warnings.extend_from_slice(&services.problems);
        warnings.extend(vip_conflicts::find(&network.endpoints, &services.services));

        if let Some(reason) = &services.unsupported {
            let message =
                format!("virtual IPs of swarm services do not work on this host: {reason}");
            let remedy = "enable it in the kernel and restart the daemon; until then, create \
                          services with `--endpoint-mode dnsrr`";
            let warning = Warning::new(Code::VIRTUAL_IP_FAILED, message, remedy).about("kernel");
            warnings.push(warning.outage_if(!services.services.is_empty()));
        }
        if let Some(reason) = &services.no_flows {
            let message =
                format!("UDP flows to swarm services may stay pinned to removed tasks: {reason}");
            let remedy = "enable it in the kernel and restart the daemon; until then, make UDP \
                          clients switch to a new source port after a timeout";
            warnings.push(Warning::new(Code::KERNEL_FEATURE, message, remedy).about("conntrack"));
        }
        warnings
    }
}

/// Returns whether this version can use the records that another has published.
fn can_read_records(kind: Kind, records: &Records) -> bool {
    match kind {
        Kind::NAME => weave_dns::can_read_records(records),
        Kind::RING => weave_ipam::can_read_records(records),
        Kind::GATEWAY => weave_gateway::can_read_records(records),
        _ => true,
    }
}

/// Returns the name of the network with this ID, or the short ID if Docker has not reported one.
fn network_name(names: &NetworkNames, id: &str) -> Option<String> {
    let id: NetworkId = id.parse().ok()?;
    match names.get(&id) {
        Some(name) => Some(name.clone()),
        None => Some(id.short().to_owned()),
    }
}

/// Returns one report for each of `network.segments`, in the same order.
fn segment_reports(
    network: &NetworkStatus,
    datapath: &DatapathStatus,
    names: &NetworkNames,
    nicknames: &Nicknames,
    directory: &NetworkDirectory,
) -> Vec<SegmentReport> {
    let mut reports = Vec::new();
    for status in &network.segments {
        let scope = if status.segment.is_swarm() {
            Scope::Global
        } else {
            Scope::Local
        };
        let namesake = |id| {
            let other = directory.find(names.get(id)?, |other| other.segment != status.segment)?;
            Some(Namesake {
                host: other.host,
                subnets: other.subnets,
            })
        };
        let networks = status.networks.iter().map(|id| NetworkReport {
            id: id.clone(),
            name: names.get(id).cloned(),
            subnets: status.subnets.clone(),
            scope,
            encrypted: status.encrypted,
            namesake: namesake(id),
        });
        let peers = status.peers.iter().map(|peer| nicknames.unique(*peer));
        let remote_endpoints = network.remote_endpoint_counts.get(&status.segment);

        reports.push(SegmentReport {
            id: status.segment.clone(),
            vni: Some(status.vni),
            mtu: Some(status.mtu),
            networks: networks.collect(),
            peers: peers.collect(),
            remote_endpoints: remote_endpoints.copied().unwrap_or(0),
            vxlan: datapath.vxlan.get(&status.segment.tag()).copied(),
        });
    }
    reports
}

/// Returns the names that network policy needs for its warnings.
fn network_views(
    network: &NetworkStatus,
    reports: &[SegmentReport],
    nicknames: &Nicknames,
) -> Vec<NetworkView> {
    debug_assert_eq!(network.segments.len(), reports.len());

    let mut views = Vec::new();
    for (status, report) in network.segments.iter().zip(reports) {
        let peers = status.peers.iter();
        views.push(NetworkView {
            segment: report.id.clone(),
            name: report.name(),
            hosts: peers.map(|peer| (*peer, nicknames.unique(*peer))).collect(),
        });
    }
    views
}

/// Fills in the names of the services' networks and of their tasks' hosts.
fn name_services(
    mut services: Vec<ServiceStatus>,
    names: &NetworkNames,
    nicknames: &Nicknames,
) -> Vec<ServiceStatus> {
    for service in &mut services {
        service.network_name = names.get(&service.network).cloned();
        for task in &mut service.backends {
            task.host = nicknames.unique(task.peer);
        }
    }
    services
}

/// Returns the kernel features that the datapath lacks.
async fn missing_features(datapath: &HostDatapath) -> Vec<MissingFeature> {
    let limitations = match datapath.limitations().await {
        Ok(limitations) => limitations,
        Err(error) => vec![error],
    };

    let mut missing_features = Vec::new();
    for limitation in limitations {
        let (name, detail) = match limitation {
            DatapathError::Unsupported { what, reason } => (what, reason),
            other => ("a required feature", other.to_string()),
        };
        missing_features.push(MissingFeature {
            name: name.to_owned(),
            detail,
        });
    }
    missing_features
}
