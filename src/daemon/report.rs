//! What the daemon says of itself, gathered from its parts.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use tokio::sync::watch;

use super::last_answer::LastAnswer;
use super::{Daemon, tunnel_status};
use crate::config::Scope;
use crate::control::Warning;
use crate::control::render::Section;
use crate::control::report::{
    AttachmentReport, Capability, NetworkReport, PluginSocket, Report, ScopeReport, SegmentReport,
    no_password,
};
use crate::datapath::tunnel::TunnelStatus;
use crate::datapath::{DatapathError, HostDatapath};
use crate::gather::Gather;
use crate::linux::link::LinkTraffic;
use crate::mesh::{Kind, MeshStatus};
use crate::network::services::ServicesStatus;
use crate::network::{NetworkStatus, RouteStatus};
use crate::task::run_blocking;
use crate::types::{NetworkId, PeerId};

/// The plugin sockets and what keeps them from being served.
#[derive(Debug, Default)]
pub(super) struct Sockets {
    states: watch::Sender<BTreeMap<PathBuf, Option<String>>>,
}

impl Sockets {
    /// Waits until it is known of this many whether they are served.
    pub(super) async fn known(&self, count: usize) {
        let mut states = self.states.subscribe();
        // The sender is here, so this does not fail.
        let _ = states.wait_for(|states| states.len() >= count).await;
    }

    /// Takes note of whether a socket is served; logs it when that is new.
    pub(super) fn note(&self, path: &Path, error: Option<String>) {
        if self.states.borrow().get(path) == Some(&error) {
            return;
        }
        match &error {
            Some(error) => tracing::error!(error, path = %path.display(), "socket not served"),
            None => tracing::info!(path = %path.display(), "socket served"),
        }
        let note = |states: &mut BTreeMap<_, _>| drop(states.insert(path.to_owned(), error));
        self.states.send_modify(note);
    }

    /// Removes a socket that is no longer to be served.
    pub(super) fn forget(&self, path: &Path) {
        let forget = |states: &mut BTreeMap<PathBuf, _>| states.remove(path).is_some();
        if self.states.send_if_modified(forget) {
            tracing::info!(path = %path.display(), "socket closed");
        }
    }

    fn report(&self) -> Vec<PluginSocket> {
        let states = self.states.borrow();
        let report = |(path, error): (&PathBuf, &Option<String>)| PluginSocket {
            path: path.display().to_string(),
            error: error.clone(),
        };
        states.iter().map(report).collect()
    }
}

/// The last answer of each part that has to ask the kernel, for when it answers too late.
#[derive(Debug)]
pub(super) struct Answers {
    services: LastAnswer<ServicesStatus>,
    attachments: LastAnswer<Vec<AttachmentReport>>,
    datapath: LastAnswer<DatapathStatus>,
}

/// The state of the datapath.
#[derive(Debug, Clone, Default)]
struct DatapathStatus {
    tunnel: Option<TunnelStatus>,
    /// How frames reach each peer, with the largest packets that fit.
    transports: Vec<RouteStatus>,
    /// VXLAN traffic, by the tags of segments.
    vxlan: BTreeMap<u32, LinkTraffic>,
    capabilities: Vec<Capability>,
}

impl Default for Answers {
    fn default() -> Self {
        Self {
            services: LastAnswer::of("the part for services"),
            attachments: LastAnswer::of("the part for attachments"),
            datapath: LastAnswer::of("the datapath"),
        }
    }
}

impl Daemon {
    /// Asks the parts for what these sections show. Docker's calls wait for some of them, so that they are asked for lists
    /// of what other hosts have only where a section is such a list.
    pub(super) async fn report(&self, sections: &[Section]) -> Report {
        use Section::{
            Connections, Dns, Endpoints, Ipam, Networks, Peers, Plugin, Services, Targets, Tunnel,
        };
        let front = &self.front;
        let wanted = |of: &[Section]| sections.iter().any(|section| of.contains(section));
        let last = &self.answers;
        // The datapath's answer has names of peers and the ways to them, so whatever needs it needs these, too.
        let of_datapath = [Connections, Peers, Networks, Tunnel, Plugin];
        let needs_datapath = wanted(&of_datapath);
        let needs_networks = needs_datapath || wanted(&[Endpoints]);
        let needs_mesh = needs_datapath || wanted(&[Targets, Services, Dns]);
        let mesh = needs_mesh.then(|| self.mesh.status());
        let network = needs_networks.then(|| self.networks.status());
        let ipam = wanted(&[Ipam]).then(|| self.ipam.status().ok());
        let ((services, a), (attachments, b)) = tokio::join!(
            last.services
                .or(wanted(&[Services]), self.services.status()),
            last.attachments
                .or(wanted(&[Networks]), self.attachments.report())
        );
        let mut network = network.unwrap_or_default();
        let services = services.unwrap_or_default();
        let names = Nicknames::of(mesh.as_ref());
        let mut transports = std::mem::take(&mut network.routes);
        for transport in &mut transports {
            transport.nickname = names.get(transport.peer);
        }
        let datapath = self.datapath_status(transports.clone(), &names);
        let (datapath, c) = last.datapath.or(needs_datapath, datapath).await;
        let datapath = datapath.unwrap_or(DatapathStatus {
            transports,
            ..DatapathStatus::default()
        });
        let mut warnings: Vec<_> = [a, b, c].into_iter().flatten().collect();
        warnings.extend(self.all_warnings(&network, &services));
        let networks = front.docker.network_names();
        let segments = network.segments.iter().map(|segment| {
            let elsewhere = network.endpoints_elsewhere.get(&segment.segment);
            let networks = segment.networks.iter().map(|id| NetworkReport {
                id: id.clone(),
                name: networks.get(id).cloned(),
                subnets: segment.subnets.clone(),
                scope: match segment.segment.is_swarm() {
                    true => Scope::Global,
                    false => Scope::Local,
                },
                encrypted: segment.encrypted,
            });
            SegmentReport {
                id: segment.segment.clone(),
                vni: Some(segment.vni),
                mtu: Some(segment.mtu),
                networks: networks.collect(),
                peers: segment.peers.iter().map(|peer| names.get(*peer)).collect(),
                endpoints_elsewhere: elsewhere.copied().unwrap_or(0),
                vxlan: datapath.vxlan.get(&segment.segment.tag()).copied(),
            }
        });
        let segments = segments.collect();
        let mut endpoints = network.endpoints;
        for endpoint in &mut endpoints {
            let id = endpoint.network.take();
            let id = id.and_then(|id| id.parse::<NetworkId>().ok());
            let name = |id: NetworkId| networks.get(&id).cloned().unwrap_or(id.short().to_owned());
            endpoint.network = id.map(name);
        }
        if wanted(&[Endpoints]) {
            endpoints.extend(run_blocking(|| self.networks.endpoints_elsewhere()));
        }
        let mut services = services.services;
        for service in &mut services {
            service.network_name = networks.get(&service.network).cloned();
            for task in &mut service.backends {
                task.host = names.get(task.peer);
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
        Report {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            uptime_seconds: front.started.elapsed().as_secs(),
            scope: self.scope_report(),
            settings: front.settings.in_force(),
            rejected: front.rejected.clone(),
            warnings,
            mesh,
            ipam: ipam.flatten(),
            dns,
            proxy: self.proxy.status(),
            transports: datapath.transports,
            tunnel: datapath.tunnel,
            segments,
            endpoints,
            attachments: attachments.unwrap_or_default(),
            services,
            capabilities: datapath.capabilities,
            plugin_sockets: front.sockets.report(),
        }
    }

    async fn datapath_status(
        &self,
        mut transports: Vec<RouteStatus>,
        names: &Nicknames,
    ) -> DatapathStatus {
        let tunnel = tunnel_status::tunnel(&self.datapath, names).await;
        tunnel_status::add_mtus(&mut transports, self, tunnel.as_ref()).await;
        let vxlan = self.datapath.vxlan_traffic().await.unwrap_or_default();
        DatapathStatus {
            tunnel,
            transports,
            vxlan,
            capabilities: capabilities(&self.datapath).await,
        }
    }

    fn scope_report(&self) -> Option<ScopeReport> {
        let in_force = (*self.front.scope.subscribe().borrow())?;
        let asked = self.front.settings.scope;
        let reason = match (asked, in_force) {
            (Scope::Auto, Scope::Local) => "this engine was in no swarm at the start",
            (Scope::Auto, _) => "this engine was in a swarm at the start",
            _ => "WEAVE_SCOPE says so",
        };
        Some(ScopeReport {
            asked,
            in_force,
            reason: reason.to_owned(),
        })
    }

    fn all_warnings(&self, network: &NetworkStatus, services: &ServicesStatus) -> Vec<Warning> {
        let front = &self.front;
        let mut warnings = front.warnings.all();
        // In a swarm the nodes were admitted by it, and find each other through it.
        let is_alone = *front.scope.subscribe().borrow() == Some(Scope::Local);
        if front.settings.password.is_none() && is_alone {
            warnings.push(no_password(front.settings.port.control()));
        }
        let plain = |text: &String| Warning::new(text, "");
        warnings.extend(front.scope.warning().iter().map(plain));
        warnings.extend(network.warnings.iter().map(plain));
        warnings.extend(services.problems.iter().map(plain));
        if let Some(reason) = &services.unsupported {
            warnings.push(Warning::new(
                format!("virtual addresses of swarm services do not work on this host: {reason}"),
                "enable it in the kernel, or create services with `--endpoint-mode dnsrr`",
            ));
        }
        if let Some(reason) = &services.no_flows {
            warnings.push(Warning::new(
                format!("datagrams to swarm services may go on to tasks that are gone: {reason}"),
                "enable it in the kernel, or have clients of UDP services take a new port when no \
                 answer comes",
            ));
        }
        warnings
    }
}

/// The nicknames of all peers.
pub(super) struct Nicknames(BTreeMap<PeerId, String>);

impl Nicknames {
    fn of(mesh: Option<&MeshStatus>) -> Self {
        let peers = mesh.into_iter().flat_map(|mesh| &mesh.peers);
        Self(peers.map(|p| (p.id, p.nickname.clone())).gather())
    }

    pub(super) fn get(&self, peer: PeerId) -> String {
        let known = self.0.get(&peer).filter(|name| !name.is_empty());
        known.cloned().unwrap_or_else(|| peer.short())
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
        other => missing("something", other.to_string()),
    });
    limits.collect()
}
