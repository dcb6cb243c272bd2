//! Assembles the status report from the daemon's subsystems.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use tokio::sync::Mutex;

use super::cache::StatusCache;
use super::render::Section;
use super::report::{Capability, NetworkReport, Report, ScopeReport, SegmentReport, no_password};
use super::source::ReportSource;
use super::{transports, vip_conflicts};
use crate::attach::{AttachmentReport, Attachments};
use crate::common::nicknames::Nicknames;
use crate::common::task::run_blocking;
use crate::common::types::{EndpointId, NetworkId};
use crate::common::warnings::{Warning, Warnings};
use crate::config::{Rejected, Scope, Settings};
use crate::datapath::{DatapathError, HostDatapath};
use crate::dns::Dns;
use crate::docker::mirror::Mirror;
use crate::ipam::Ipam;
use crate::linux::link::LinkTraffic;
use crate::linux::tap;
use crate::mesh::{Kind, Mesh, MeshStatus};
use crate::network::{MulticastStatus, NetworkStatus, Networks, TransportStatus};
use crate::plugin::scope::ScopeSelector;
use crate::plugin::sockets::Sockets;
use crate::policy::{Enforcer, NetworkView, PolicyStatus};
use crate::proxy::Proxy;
use crate::services::{Services, ServicesStatus};
use crate::transport::path_mtu::PathMtus;
use crate::tunnel::TunnelStatus;

/// Builds status reports by querying the subsystems.
#[derive(Debug)]
pub struct Collector {
    pub(crate) started: Instant,
    pub(crate) settings: Settings,
    pub(crate) rejected: Vec<Rejected>,
    pub(crate) warnings: Warnings,
    pub(crate) docker: Mirror,
    pub(crate) scope: ScopeSelector,
    pub(crate) sockets: Arc<Sockets>,
    pub(crate) mesh: Mesh,
    pub(crate) datapath: Arc<HostDatapath>,
    pub(crate) path_mtus: Arc<Mutex<PathMtus>>,
    pub(crate) networks: Networks,
    pub(crate) policy: Enforcer,
    pub(crate) services: Services,
    pub(crate) ipam: Ipam,
    /// The weaveDNS server, if enabled.
    pub(crate) dns: Option<Dns>,
    pub(crate) proxy: Proxy,
    pub(crate) attachments: Attachments,
    pub(crate) caches: StatusCaches,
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
    capabilities: Vec<Capability>,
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

impl ReportSource for Collector {
    /// Builds a report, querying only the subsystems that `sections` need.
    ///
    /// Docker's requests contend with these queries, so cluster-wide lists are built only for the
    /// sections that display them.
    async fn report(&self, sections: &[Section]) -> Report {
        use Section::{
            Connections, Dns, Endpoints, Flows, Ipam, Multicast, Networks, Peers, Plugin, Policy,
            Services, Targets, Tunnel,
        };
        let wanted = |of: &[Section]| sections.iter().any(|section| of.contains(section));
        let caches = &self.caches;
        // The datapath status includes nicknames and routes, so it needs the mesh and the networks.
        let datapath_sections = [Connections, Peers, Networks, Tunnel, Plugin];
        let needs_datapath = wanted(&datapath_sections);
        let needs_networks = needs_datapath || wanted(&[Endpoints, Policy, Flows]);
        let needs_mesh =
            needs_datapath || wanted(&[Targets, Services, Dns, Policy, Endpoints, Ipam]);
        let mesh = needs_mesh.then(|| self.mesh.status());
        let network = needs_networks.then(|| self.networks.status());
        let ipam = wanted(&[Ipam]).then(|| self.ipam.status().ok());
        let ((services, services_warning), (attachments, attachments_warning)) = tokio::join!(
            caches
                .services
                .get_or_stale(wanted(&[Services]), self.services.status()),
            caches
                .attachments
                .get_or_stale(wanted(&[Networks]), self.attachments.report())
        );
        let mut network = network.unwrap_or_default();
        let services = services.unwrap_or_default();
        let names = mesh.as_ref().map(MeshStatus::nicknames).unwrap_or_default();
        let mut transports = std::mem::take(&mut network.transports);
        for transport in &mut transports {
            transport.nickname = names.get(transport.peer);
        }
        let datapath = self.datapath_status(transports.clone(), &names);
        let (datapath, datapath_warning) =
            caches.datapath.get_or_stale(needs_datapath, datapath).await;
        let datapath = datapath.unwrap_or(DatapathStatus {
            transports,
            ..DatapathStatus::default()
        });
        let mut warnings: Vec<_> = [services_warning, attachments_warning, datapath_warning]
            .into_iter()
            .flatten()
            .collect();
        warnings.extend(self.all_warnings(&network, &services));
        let networks = self.docker.network_names();
        let segments = network.segments.iter().map(|segment| {
            let remote = network.remote_endpoint_counts.get(&segment.segment);
            let networks = segment.networks.iter().map(|id| NetworkReport {
                id: id.clone(),
                name: networks.get(id).cloned(),
                subnets: segment.subnets.clone(),
                scope: if segment.segment.is_swarm() {
                    Scope::Global
                } else {
                    Scope::Local
                },
                encrypted: segment.encrypted,
            });
            SegmentReport {
                id: segment.segment.clone(),
                vni: Some(segment.vni),
                mtu: Some(segment.mtu),
                networks: networks.collect(),
                peers: segment
                    .peers
                    .iter()
                    .map(|peer| names.unique(*peer))
                    .collect(),
                remote_endpoints: remote.copied().unwrap_or(0),
                vxlan: datapath.vxlan.get(&segment.segment.tag()).copied(),
            }
        });
        let segments: Vec<_> = segments.collect();
        let views = network
            .segments
            .iter()
            .zip(&segments)
            .map(|(status, report)| NetworkView {
                segment: report.id.clone(),
                name: report.name(),
                hosts: status
                    .peers
                    .iter()
                    .map(|peer| (*peer, names.unique(*peer)))
                    .collect(),
            });
        let policy = self.policy.status(views.collect());
        let (policy, policy_warning) = caches.policy.get_or_stale(wanted(&[Policy]), policy).await;
        let mut policy = policy.unwrap_or_default();
        warnings.extend(policy.warnings.drain(..).chain(policy_warning));
        let mut endpoints = network.endpoints;
        let network_name = |id: &str| {
            let id: NetworkId = id.parse().ok()?;
            Some(networks.get(&id).cloned().unwrap_or(id.short().to_owned()))
        };
        let mut container_ids = self.container_ids();
        for endpoint in &mut endpoints {
            endpoint.container_id = container_ids.remove(&endpoint.endpoint);
            endpoint.network = endpoint.network.as_deref().and_then(network_name);
        }
        let multicast = wanted(&[Multicast]).then(|| self.multicast_status(network_name));
        if wanted(&[Endpoints]) {
            endpoints.extend(run_blocking(|| self.networks.remote_endpoints()));
        }
        for endpoint in &mut endpoints {
            if names.is_shared(&endpoint.host) {
                endpoint.host = names.unique(endpoint.peer.unwrap_or(self.mesh.id()));
            }
        }
        let mut services = services.services;
        for service in &mut services {
            service.network_name = networks.get(&service.network).cloned();
            for task in &mut service.backends {
                task.host = names.unique(task.peer);
            }
        }
        let dns = self.dns.as_ref().map(|dns| {
            let mut status = dns.status();
            if wanted(&[Dns]) {
                status.entries = run_blocking(|| dns.entries());
            }
            let tombstones = mesh
                .as_ref()
                .and_then(|mesh| mesh.tombstones.get(&Kind::NAME.0));
            status.tombstones = tombstones.copied().unwrap_or(0);
            status
        });
        warnings.extend(self.tap_warning());
        let mut report = Report {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            uptime_seconds: self.started.elapsed().as_secs(),
            scope: self.scope_report(),
            settings: self.settings.effective(),
            rejected: self.rejected.clone(),
            warnings,
            mesh,
            ipam: ipam.flatten(),
            dns,
            proxy: self.proxy.status(),
            transports: datapath.transports,
            tunnel: datapath.tunnel,
            segments,
            endpoints,
            multicast: multicast.unwrap_or_default(),
            attachments: attachments.unwrap_or_default(),
            services,
            capabilities: datapath.capabilities,
            plugin_sockets: self.sockets.report(),
            policy,
            flows: Vec::new(),
        };
        let segment_names: BTreeMap<_, _> = report
            .segments
            .iter()
            .map(|segment| (segment.id.clone(), segment.name()))
            .collect();
        for endpoint in &mut report.endpoints {
            if !endpoint.local {
                endpoint.network = segment_names.get(&endpoint.segment).cloned();
            }
        }
        if wanted(&[Flows]) {
            for mut flow in self.policy.flows().await {
                flow.network = report.network_name(&flow.key.segment);
                report.flows.push(flow);
            }
        }
        report
    }
}

impl Collector {
    async fn datapath_status(
        &self,
        mut transports: Vec<TransportStatus>,
        names: &Nicknames,
    ) -> DatapathStatus {
        let tunnel = transports::tunnel(&self.datapath, names).await;
        transports::add_mtus(
            &mut transports,
            &self.path_mtus,
            &self.datapath,
            tunnel.as_ref(),
        )
        .await;
        let vxlan = self.datapath.vxlan_traffic().await.unwrap_or_default();
        DatapathStatus {
            tunnel,
            transports,
            vxlan,
            capabilities: capabilities(&self.datapath).await,
        }
    }

    /// Warns if all traffic must be encrypted but none can be. The datapath would notice only when
    /// the first container needs the tunnel.
    fn tap_warning(&self) -> Option<Warning> {
        self.settings.password.as_ref()?;
        let error = tap::check_support().err()?;

        let message = format!("{}{error}", crate::datapath::WARNING_PREFIX);
        let remedy = "encrypted traffic needs this device; if Docker runs in a container or a \
                      restricted service, give it access";
        Some(Warning::new(message, remedy))
    }

    /// Returns the ID of the container behind each local endpoint.
    fn container_ids(&self) -> BTreeMap<EndpointId, String> {
        let mut ids = BTreeMap::new();
        for container in self.docker.containers.borrow().running() {
            for (endpoint, _) in container.endpoints() {
                ids.insert(endpoint, container.id.clone());
            }
        }
        for (endpoint, attachment) in self.attachments.endpoints().borrow().iter() {
            ids.insert(endpoint.clone(), attachment.owner().to_owned());
        }
        ids
    }

    fn multicast_status(&self, name: impl Fn(&str) -> Option<String>) -> Vec<MulticastStatus> {
        let limits = self.datapath.pruning_limits();
        let mut segments = run_blocking(|| self.networks.multicast_status());
        for segment in &mut segments {
            segment.networks = segment.networks.iter().filter_map(|id| name(id)).collect();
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
        let effective = (*self.scope.subscribe().borrow())?;
        let configured = self.settings.scope;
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

    fn all_warnings(&self, network: &NetworkStatus, services: &ServicesStatus) -> Vec<Warning> {
        let mut warnings = self.warnings.all();
        // A swarm authenticates its nodes, so it needs no password.
        let is_standalone = *self.scope.subscribe().borrow() == Some(Scope::Local);
        if self.settings.password.is_none() && is_standalone {
            warnings.push(no_password(self.settings.port.control()));
        }
        let plain = |text: &String| Warning::new(text, "");
        warnings.extend(self.scope.warning().iter().map(plain));
        warnings.extend(network.warnings.iter().map(plain));
        warnings.extend(services.problems.iter().map(plain));
        warnings.extend(vip_conflicts::find(&network.endpoints, &services.services));
        if let Some(reason) = &services.unsupported {
            warnings.push(Warning::new(
                format!("virtual IPs of swarm services do not work on this host: {reason}"),
                "enable it in the kernel, or create services with `--endpoint-mode dnsrr`",
            ));
        }
        if let Some(reason) = &services.no_flows {
            warnings.push(Warning::new(
                format!("UDP flows to swarm services may stay pinned to removed tasks: {reason}"),
                "enable it in the kernel, or make UDP clients switch to a new source port after a \
                 timeout",
            ));
        }
        warnings
    }
}

async fn capabilities(datapath: &HostDatapath) -> Vec<Capability> {
    let missing = |name: &str, detail: String| Capability {
        name: name.to_owned(),
        available: false,
        detail,
    };
    let limits = datapath
        .limitations()
        .await
        .unwrap_or_else(|error| vec![error]);
    let limits = limits.into_iter().map(|limit| match limit {
        DatapathError::Unsupported { what, reason } => missing(what, reason),
        other => missing("a required feature", other.to_string()),
    });
    limits.collect()
}
