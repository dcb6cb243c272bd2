//! The status report: the data model behind `weave status`, `/status`, `/report` and `/metrics`.
//!
//! The serialised field names are a public interface, which `docs/report.schema.json` describes. A
//! report must never contain a password or a key.

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use weave_attach::AttachmentReport;
use weave_catalog::CatalogStatus;
use weave_common::nicknames::Nicknames;
use weave_common::types::{NetworkId, PeerId, SegmentId, Vni};
use weave_common::warnings::Warning;
use weave_config::{EffectiveSetting, Rejected, Scope};
use weave_dns::DnsStatus;
use weave_gateway::PortStatus;
use weave_health::HealthStatus;
use weave_ipam::IpamStatus;
use weave_linux::link::LinkTraffic;
use weave_mesh::{MeshStatus, PeerStatus};
use weave_network::{EndpointStatus, MulticastStatus, TransportStatus};
use weave_plugin::sockets::SocketStatus;
use weave_policy::{Flow, PolicyStatus};
use weave_proxy::ProxyStatus;
use weave_services::ServiceStatus;
use weave_tunnel::TunnelStatus;

/// A snapshot of the daemon's state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Report {
    /// The version of the daemon.
    pub(crate) version: String,
    /// Time since the daemon started, in seconds.
    pub(crate) uptime_seconds: u64,
    /// The heap memory that the daemon has allocated and not yet freed.
    pub(crate) heap_bytes: usize,
    /// The network scope reported to Docker, or `None` until it has been determined.
    pub(crate) scope: Option<ScopeReport>,
    /// The effective value of every setting.
    pub(crate) settings: Vec<EffectiveSetting>,
    /// Settings that were ignored because they are invalid.
    pub(crate) rejected: Vec<Rejected>,
    /// The problems of all hosts, as `weave status` lists them. Outages come first, and causes precede
    /// their effects. Included with the section `health`.
    pub(crate) warnings: Vec<Warning>,
    /// The problems that this host has found by itself, including mere effects of an outage.
    pub(crate) own_warnings: Vec<Warning>,
    /// The services and faults of all hosts.
    pub(crate) health: HealthStatus,
    /// Peers and connections; `None` until the mesh has started.
    pub(crate) mesh: Option<MeshStatus>,
    /// IP address allocation, or `None` if the allocator is not running.
    pub(crate) ipam: Option<IpamStatus>,
    /// weaveDNS, or `None` if it is disabled.
    pub(crate) dns: Option<DnsStatus>,
    /// The Docker API proxy, or `None` if it is disabled.
    pub(crate) proxy: Option<ProxyStatus>,
    /// The transport that carries frames to each peer.
    pub(crate) transports: Vec<TransportStatus>,
    /// The encrypted tunnel, or `None` if it is unavailable.
    pub(crate) tunnel: Option<TunnelStatus>,
    /// Segments that have local endpoints or that peers advertise.
    pub(crate) segments: Vec<SegmentReport>,
    /// Container endpoints. Remote endpoints are included only on request.
    pub(crate) endpoints: Vec<EndpointStatus>,
    /// The multicast groups and listeners of each segment. Included only on request.
    pub(crate) multicast: Vec<MulticastStatus>,
    /// The protected containers on this host, and violations of their policies.
    pub(crate) policy: PolicyStatus,
    /// The flows that this host has seen. Included only on request.
    pub(crate) flows: Vec<Flow>,
    /// Addresses added by `weave attach` and `weave expose`.
    pub(crate) attachments: Vec<AttachmentReport>,
    /// Virtual IPs of swarm services.
    pub(crate) services: Vec<ServiceStatus>,
    /// The ports that are published on every host.
    pub(crate) ports: Vec<PortStatus>,
    /// The catalogs that this host serves.
    pub(crate) catalog: Vec<CatalogStatus>,
    /// Kernel features that this host lacks.
    pub(crate) missing_features: Vec<MissingFeature>,
    /// The plugin sockets that Docker connects to.
    pub(crate) plugin_sockets: Vec<SocketStatus>,
    /// The plugin's name for `docker plugin` commands, or `None` if `weave launch` has been used or
    /// the daemon is no plugin.
    pub(crate) unlaunched_plugin: Option<String>,
    /// Whether the swarm has a network named `weave`, so that the daemon creates no local one.
    #[serde(default)]
    pub(crate) swarm_has_default_network: bool,
}

/// The network scope and the reason for it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct ScopeReport {
    /// The value of `WEAVE_SCOPE`.
    pub(crate) configured: Scope,
    /// The scope reported to Docker.
    pub(crate) effective: Scope,
    /// Why this scope was chosen.
    pub(crate) reason: String,
}

/// The state of one segment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct SegmentReport {
    /// The segment's identifier.
    pub(crate) id: SegmentId,
    /// The segment's VXLAN network identifier; `None` until the peers have agreed on it.
    pub(crate) vni: Option<Vni>,
    /// The largest IP packet that containers may send, in bytes.
    #[serde(rename = "mtu_bytes")]
    pub(crate) mtu: Option<u16>,
    /// Docker networks of this host that belong to the segment.
    pub(crate) networks: Vec<NetworkReport>,
    /// Nicknames of the participating peers.
    pub(crate) peers: Vec<String>,
    /// Number of endpoints on other hosts.
    pub(crate) remote_endpoints: usize,
    /// Traffic counters of the segment's VXLAN device, if it has one.
    pub(crate) vxlan: Option<LinkTraffic>,
}

/// A Docker network on this host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct NetworkReport {
    /// The network's identifier.
    pub(crate) id: NetworkId,
    /// The network's name, if Docker has reported it.
    pub(crate) name: Option<String>,
    /// The network's subnets.
    #[cfg_attr(test, schemars(with = "Vec<String>"))]
    pub(crate) subnets: Vec<IpNet>,
    /// Global for a swarm network, local for one that this host's engine created.
    pub(crate) scope: Scope,
    /// Whether all of the network's traffic between hosts is encrypted.
    pub(crate) encrypted: bool,
    /// A local network of the same name on another host that is separate from this one, if any.
    pub(crate) namesake: Option<Namesake>,
}

/// A local network on another host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Namesake {
    /// The nickname of the host.
    pub(crate) host: String,
    /// The network's subnets.
    #[cfg_attr(test, schemars(with = "Vec<String>"))]
    pub(crate) subnets: Vec<IpNet>,
}

/// A kernel feature that this host lacks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct MissingFeature {
    /// The name of the feature.
    pub(crate) name: String,
    /// The fallback in use, or the kernel's error.
    pub(crate) detail: String,
}

impl SegmentReport {
    /// Returns the name of the segment's first Docker network, or its ID if there is none.
    pub(crate) fn name(&self) -> String {
        let name = self
            .networks
            .iter()
            .find_map(|network| network.name.clone());
        name.unwrap_or_else(|| self.id.to_string())
    }
}

impl Report {
    /// Returns the effective value of the setting with this name, as status displays it.
    pub(crate) fn setting(&self, name: &str) -> Option<&str> {
        let setting = self.settings.iter().find(|entry| entry.setting == name)?;
        Some(&setting.value)
    }

    /// Returns the name under which the user knows a segment.
    pub(crate) fn network_name(&self, id: &SegmentId) -> String {
        let segment = self.segments.iter().find(|segment| segment.id == *id);
        segment.map_or_else(|| id.to_string(), SegmentReport::name)
    }

    /// Returns the nicknames of the mesh's peers and of the owners of IP ranges.
    pub(crate) fn nicknames(&self) -> Nicknames {
        let peers = self.mesh.iter().flat_map(|mesh| &mesh.peers);
        let peers = peers.map(|peer| (peer.id, peer.nickname.as_str()));

        let subnets = self.ipam.iter().flat_map(|ipam| &ipam.subnets);
        let owners = subnets.flat_map(|status| &status.peers);
        let owners = owners.map(|owner| (owner.peer, owner.nickname.as_str()));

        Nicknames::new(owners.chain(peers))
    }

    /// Returns the warnings that each host has found by itself, starting with this one's.
    pub(super) fn warnings_by_host(&self) -> Vec<(PeerId, &Warning)> {
        let mut warnings = Vec::new();
        if let Some(mesh) = &self.mesh {
            warnings.extend(self.own_warnings.iter().map(|own| (mesh.id, own)));
        }
        for (peer, warning) in &self.health.warnings {
            warnings.push((*peer, warning));
        }
        warnings
    }

    /// Returns the known peers, except those that have left with `weave reset`.
    pub(crate) fn current_peers(&self) -> impl Iterator<Item = &PeerStatus> {
        let peers = self.mesh.iter().flat_map(|mesh| &mesh.peers);
        peers.filter(|peer| !self.health.departed_hosts.contains(&peer.id))
    }
}

#[cfg(test)]
pub(crate) mod examples {
    //! A test report in which every section is populated.

    use std::collections::BTreeMap;
    use std::time::Duration;

    use weave_common::swarm::TaskState;
    use weave_common::types::Mac;
    use weave_common::warnings::Code;
    use weave_config::{ProxyAddress, Settings};
    use weave_dns::{AnswerTimeBucket, AnswerTimes, DnsCounters, DnsEntry};
    use weave_health::{
        AddressUsage, Fault, FaultKind, FaultyPath, FullNetwork, LostHost, ServiceHealth,
        ServiceHost,
    };
    use weave_ipam::{IpamState, PeerShare, SubnetStatus};
    use weave_linux::link::Traffic;
    use weave_mesh::{ConnectionState, ConnectionStatus, MeshCounters, TargetStatus};
    use weave_network::{FloodedHost, GroupStatus, PathFault, SelectedTransport, Transport};
    use weave_policy::{
        EgressStatus, FlowKey, Gap, Guard, Identity, Mode, Protected, Reason, Verdict, Violations,
    };
    use weave_proxy::ListenerStatus;
    use weave_services::{BackendStatus, Certainty};
    use weave_tunnel::TunnelPeerStatus;

    use super::*;
    use crate::status::{all_warnings, own_warnings};

    /// Returns a report whose settings have the password `hunter2`, an invalid MTU and one peer.
    pub(crate) fn report() -> Report {
        let environment = [
            ("WEAVE_PASSWORD", "hunter2"),
            ("WEAVE_MTU", "99"),
            ("WEAVE_PEERS", "node2"),
        ];
        let environment = environment.map(|(name, value)| (name.into(), value.into()));
        let (settings, rejected) = Settings::load(environment, &[]);
        let segment = SegmentId::of_name("web");
        let mut report = Report {
            version: "3.0.0".into(),
            uptime_seconds: 93_784,
            heap_bytes: 2_400_000,
            settings: settings.effective(),
            rejected,
            scope: Some(ScopeReport {
                configured: Scope::Auto,
                effective: Scope::Local,
                reason: "this engine is not part of a swarm".into(),
            }),
            warnings: Vec::new(),
            own_warnings: vec![Warning::new(
                Code::DOCKER_SLOW,
                "docker.sock does not answer",
                "wait, or restart Docker",
            )],
            health: health(),
            mesh: Some(mesh()),
            ipam: Some(ipam()),
            dns: Some(dns()),
            proxy: Some(proxy()),
            transports: vec![TransportStatus {
                peer: PeerId::from_bytes([2; 16]),
                nickname: "node2".into(),
                address: Some([192, 0, 2, 2].into()),
                mtu: Some(1450),
                selected: SelectedTransport {
                    transport: Transport::Vxlan,
                    reason: "nothing is encrypted".into(),
                    fault: None,
                },
            }],
            tunnel: Some(tunnel()),
            segments: vec![SegmentReport {
                id: segment.clone(),
                vni: Vni::try_from(4097).ok(),
                mtu: Some(1450),
                networks: vec![NetworkReport {
                    id: "0123456789abcdef".parse().unwrap(),
                    name: Some("web".into()),
                    subnets: vec!["10.1.0.0/16".parse().unwrap()],
                    scope: Scope::Local,
                    encrypted: false,
                    namesake: None,
                }],
                peers: vec!["node1".into(), "node2".into()],
                remote_endpoints: 0,
                vxlan: Some(LinkTraffic {
                    sent: Traffic {
                        packets: 20,
                        bytes: 3000,
                    },
                    ..LinkTraffic::default()
                }),
            }],
            policy: policy(&segment),
            flows: ["api.1", "api.2"]
                .map(|client| flow(client, &segment))
                .into(),
            multicast: vec![MulticastStatus {
                segment: segment.clone(),
                networks: vec!["web".into()],
                multicast_flooded: None,
                arp_flooded: Some("the network has fewer than 16 hosts".into()),
                groups: vec![GroupStatus {
                    group: [239, 1, 1, 1].into(),
                    hosts: vec!["node1".into(), "node2".into()],
                }],
                flooded_hosts: vec![FloodedHost {
                    host: "node3".into(),
                    reason: "its daemon is not reachable".into(),
                }],
            }],
            endpoints: vec![EndpointStatus {
                endpoint: "fedcba9876543210".parse().unwrap(),
                segment,
                network: Some("web".into()),
                container: Some("shop".into()),
                container_id: None,
                addresses: vec!["10.1.0.2".parse().unwrap()],
                mac: Mac::of_ip([10, 1, 0, 2].into()),
                host: "node1".into(),
                peer: None,
                local: true,
            }],
            attachments: vec![AttachmentReport {
                container: "weave:expose".into(),
                name: String::new(),
                endpoint: "fedcba9876543210".parse().unwrap(),
                interface: "weave".into(),
                address: "10.32.0.1/12".parse().unwrap(),
                mac: Mac::of_ip([10, 32, 0, 1].into()),
                masquerade: true,
            }],
            services: vec![ServiceStatus {
                service: "shop".into(),
                network: "ob5a0kd8tmw1ml0rdmzvnxt7l".parse().unwrap(),
                network_name: Some("front".into()),
                vip: [10, 2, 0, 2].into(),
                backends: vec![
                    task(3, "node1", TaskState::Ready),
                    task(4, "node2", TaskState::Stopping),
                ],
            }],
            catalog: vec![CatalogStatus {
                network: "web".into(),
                socket: "/run/weave/catalog/web/docker.sock".into(),
                container_count: Some(1),
                containers: vec![weave_catalog::ListedStatus {
                    container: "shop".into(),
                    peer: PeerId::from_bytes([2; 16]),
                    address: [10, 40, 0, 3].into(),
                    ports: vec!["80/tcp".into()],
                    health: Some(weave_catalog::Health::Healthy),
                    paused: false,
                }],
            }],
            ports: vec![PortStatus {
                port: "443".parse().unwrap(),
                service: "shop".into(),
                segment: SegmentId::of_name("web"),
                taken_by: None,
                backends: vec![weave_gateway::BackendStatus {
                    container: "shop.1".into(),
                    peer: PeerId::from_bytes([2; 16]),
                    addresses: vec![[10, 1, 0, 2].into()],
                    target: 8443,
                    ready: true,
                    reachable: true,
                }],
                open_on: vec![PeerId::from_bytes([2; 16]), PeerId::from_bytes([1; 16])],
                declined_by: vec![weave_gateway::DeclinedStatus {
                    peers: vec![PeerId::from_bytes([3; 16])],
                    publish_ports: vec!["80".parse().unwrap()],
                }],
                over_limit: 3,
            }],
            missing_features: Vec::new(),
            plugin_sockets: vec![SocketStatus {
                path: "/run/docker/plugins/weave.sock".into(),
                error: None,
            }],
            unlaunched_plugin: None,
            swarm_has_default_network: false,
        };
        report
            .own_warnings
            .extend(own_warnings::of_sections(&report));
        report.warnings = all_warnings::list(&report);
        report
    }

    /// Returns [`report`] with a third host that is lost, and with most other outages.
    pub(crate) fn report_with_outages() -> Report {
        let [one, two, three] = [1, 2, 3].map(|byte| PeerId::from_bytes([byte; 16]));
        let path = |from, to, fault, loss_percent| FaultyPath {
            from,
            to,
            fault,
            loss_percent,
        };
        let mut report = report();

        let peers = &mut report.mesh.as_mut().unwrap().peers;
        peers.push(PeerStatus {
            id: three,
            nickname: "node3".into(),
            reachable: false,
            via: None,
            links: Vec::new(),
            ..peers[1].clone()
        });

        report.health = HealthStatus {
            services: vec![
                service("shop", &[2, 3]),
                service("shop/api", &[3]),
                crashing_service("shop/cache", 1),
                service("shop/db", &[1, 2]),
            ],
            lost_hosts: vec![LostHost {
                peer: three,
                unreachable_seconds: 75,
                stopped: false,
                drained: false,
            }],
            faulty_paths: vec![
                path(one, two, PathFault::Lossy, Some(10)),
                path(two, one, PathFault::Lossy, Some(15)),
                path(two, one, PathFault::Tcp, None),
            ],
            full_networks: vec![FullNetwork {
                network: "web".into(),
                peer: two,
                usable_addresses: 5,
            }],
            ..health()
        };
        report
    }

    /// Returns a service with a container on each of these hosts. Host 3 is unreachable.
    pub(crate) fn service(name: &str, hosts: &[u8]) -> ServiceHealth {
        let host = |&byte| ServiceHost {
            peer: PeerId::from_bytes([byte; 16]),
            reachable: byte != 3,
            containers: 1,
            ready: 1,
            crashing: 0,
            fault: None,
            origin: None,
        };
        ServiceHealth {
            name: name.into(),
            hosts: hosts.iter().map(host).collect(),
            ..ServiceHealth::default()
        }
    }

    /// Returns a service whose only container keeps crashing.
    pub(crate) fn crashing_service(name: &str, host: u8) -> ServiceHealth {
        let mut service = service(name, &[host]);
        service.hosts[0].ready = 0;
        service.hosts[0].crashing = 1;
        service.hosts[0].fault = Some(Fault::new(FaultKind::Crashing, "cache", ""));
        service
    }

    fn health() -> HealthStatus {
        HealthStatus {
            services: vec![service("shop", &[1, 2]), service("shop/db", &[1])],
            addresses: vec![AddressUsage {
                network: "web".into(),
                usable_addresses: 65_533,
                used_addresses: 3,
            }],
            ..HealthStatus::default()
        }
    }

    fn tunnel() -> TunnelStatus {
        let peer = |byte| TunnelPeerStatus {
            peer: PeerId::from_bytes([byte; 16]),
            nickname: format!("node{byte}"),
            path: "relayed".into(),
            address: None,
            via: Some("node2".into()),
            mtu: None,
            settled: false,
            loss_percent: None,
            has_heavy_loss: false,
            cipher: None,
            key_age_seconds: None,
            handshakes: 0,
            handshakes_retransmitted: 0,
            handshakes_refused: 0,
            sent: Traffic::default(),
            received: Traffic::default(),
            relayed: Traffic::default(),
            drops: BTreeMap::from([("replayed".to_owned(), 0)]),
        };
        let traffic = |packets, bytes| Traffic { packets, bytes };
        TunnelStatus {
            listening: "0.0.0.0:6783".parse().ok(),
            offloads: ["udp_segment", "udp_gro"].map(str::to_owned).into(),
            peers: vec![
                TunnelPeerStatus {
                    path: "direct".into(),
                    address: "192.0.2.2:6783".parse().ok(),
                    via: None,
                    mtu: Some(1390),
                    loss_percent: Some(0),
                    cipher: Some("AES-256-GCM".into()),
                    key_age_seconds: Some(75),
                    handshakes: 1,
                    handshakes_retransmitted: 4,
                    sent: traffic(1000, 1_500_000),
                    received: traffic(3, 999),
                    drops: BTreeMap::from([("replayed".to_owned(), 2)]),
                    ..peer(2)
                },
                peer(3),
            ],
            drops: BTreeMap::from([("unknown_session".to_owned(), 1)]),
            congestion_drops: 0,
            problem: None,
        }
    }

    fn task(last: u8, host: &str, state: TaskState) -> BackendStatus {
        BackendStatus {
            address: [10, 2, 0, last].into(),
            peer: PeerId::from_bytes([last; 16]),
            host: host.into(),
            certainty: Certainty::Confirmed,
            state,
            connections: last.into(),
        }
    }

    fn dns() -> DnsStatus {
        let entry = |name: &str, last, peer, reachable| DnsEntry {
            name: format!("{name}.weave.local").parse().unwrap(),
            address: [10, 1, 0, last].into(),
            container: (last == 2).then(|| "shop".to_owned()),
            segment: (last == 2).then(|| SegmentId::of_name("web")),
            peer: PeerId::from_bytes([peer; 16]),
            reachable,
        };
        let outcomes = |all: &[(&str, u64)]| {
            let all = all
                .iter()
                .map(|(outcome, count)| ((*outcome).to_owned(), *count));
            all.collect()
        };
        DnsStatus {
            domain: "weave.local".parse().unwrap(),
            ttl: 1,
            listening: Ok("172.17.0.1:53".parse().unwrap()),
            server_required: true,
            intercepted: 1,
            upstreams: vec!["192.0.2.53:53".parse().unwrap()],
            fallbacks: vec![[192, 0, 2, 53].into()],
            counters: DnsCounters {
                by_type: BTreeMap::from([
                    ("A".to_owned(), outcomes(&[("found", 3), ("unknown", 1)])),
                    ("other".to_owned(), outcomes(&[("forwarded", 2)])),
                ]),
                answer_times: AnswerTimes {
                    buckets: vec![
                        AnswerTimeBucket {
                            bound: Duration::from_micros(5),
                            count: 1,
                        },
                        AnswerTimeBucket {
                            bound: Duration::from_micros(10),
                            count: 4,
                        },
                    ],
                    count: 4,
                    sum: Duration::from_micros(28),
                },
                upstream_failures: BTreeMap::from([("192.0.2.53:53".parse().unwrap(), 1)]),
                last_failure: None,
            },
            tombstones: 5,
            known: 2,
            local: 1,
            unreachable: 1,
            standbys: Vec::new(),
            entries: vec![entry("shop", 2, 1, true), entry("out", 9, 2, false)],
        }
    }

    fn proxy() -> ProxyStatus {
        ProxyStatus {
            listeners: vec![ListenerStatus {
                address: ProxyAddress::default(),
                error: None,
                tls: false,
                stale: None,
            }],
            connections: 2,
            attached: 5,
            skipped: 1,
            refused: 0,
        }
    }

    fn ipam() -> IpamStatus {
        let share = |byte, addresses, active| PeerShare {
            peer: PeerId::from_bytes([byte; 16]),
            nickname: format!("node{byte}"),
            reachable: byte == 1,
            addresses,
            share: 500,
            active,
        };
        IpamStatus {
            state: IpamState::Ready,
            reason: "this host owns 524288 addresses of 10.32.0.0/12".into(),
            range: "10.32.0.0/12".parse().unwrap(),
            default_subnet: "10.32.0.0/12".parse().unwrap(),
            ring: Some("r1".into()),
            subnets: vec![SubnetStatus {
                subnet: "10.32.0.0/12".parse().unwrap(),
                segment: None,
                peers: vec![share(1, 524_288, 3), share(2, 524_288, 0)],
                unreachable: 524_288,
                unaccounted: 0,
            }],
            pending: Default::default(),
            conflicts: vec![],
            warnings: vec![],
        }
    }

    fn mesh() -> MeshStatus {
        let [one, two] = [PeerId::from_bytes([1; 16]), PeerId::from_bytes([2; 16])];
        let peer = |id, nickname: &str, link| PeerStatus {
            id,
            nickname: nickname.into(),
            version: "3.0.0".into(),
            reachable: true,
            via: Some(id),
            addresses: vec!["192.0.2.2:6783".parse().unwrap()],
            port: None,
            links: vec![link],
            records: 3,
            changes: 12,
        };
        MeshStatus {
            rotation: None,
            shut_out: Vec::new(),
            missing: Vec::new(),
            removal: None,
            dial_outcomes: BTreeMap::new(),
            id: one,
            nickname: "node1".into(),
            listening: Ok("0.0.0.0:6783".parse().unwrap()),
            password: true,
            generated: false,
            waiting: Vec::new(),
            swarm: false,
            targets: vec![TargetStatus {
                target: "node2".into(),
                source: "settings".into(),
                addresses: vec!["192.0.2.2:6783".parse().unwrap()],
                error: None,
            }],
            connections: vec![
                ConnectionStatus {
                    address: "192.0.2.2:6783".parse().unwrap(),
                    outbound: true,
                    state: ConnectionState::Established,
                    reason: "target of the settings".into(),
                    peer: Some(two),
                    nickname: Some("node2".into()),
                    rtt: Some(Duration::from_micros(412)),
                    retry_in: None,
                },
                ConnectionStatus {
                    address: "192.0.2.3:6783".parse().unwrap(),
                    outbound: true,
                    state: ConnectionState::Retrying,
                    reason: "connection refused".into(),
                    peer: None,
                    nickname: None,
                    rtt: None,
                    retry_in: Some(Duration::from_secs(75)),
                },
            ],
            peers: vec![peer(one, "node1", two), peer(two, "node2", one)],
            counters: MeshCounters {
                sessions: 4,
                terminations: 3,
                sent_bytes: 1_000,
                received_bytes: 2_000,
            },
            tombstones: 5,
            name_tombstones: 0,
            warnings: vec![Warning::new(
                Code::HOST_REFUSED,
                "192.0.2.9 has another password",
                "",
            )],
        }
    }

    fn policy(segment: &SegmentId) -> PolicyStatus {
        let protected = Protected {
            container: "shop".into(),
            segment: segment.clone(),
            guard: Guard {
                mode: Mode::Enforce,
                label: "backup:5432".parse().ok(),
                option: None,
            },
            missing_sources: vec!["backup".into()],
            has_gaps: true,
        };
        let gap = Gap {
            container: "shop".into(),
            reason: "its published ports are open".into(),
        };
        let violations = Violations {
            segment: segment.clone(),
            service: "db".into(),
            packets: [(Reason::Denied, 6), (Reason::Spoofed, 0)].into(),
        };
        PolicyStatus {
            protected: vec![protected],
            gaps: vec![gap],
            outbound_denials: [("shop/job".to_owned(), 4)].into(),
            egress: vec![EgressStatus {
                container: "job".into(),
                label: "api.example:443".into(),
                gaps: Vec::new(),
            }],
            violations: vec![violations],
            warnings: Vec::new(),
        }
    }

    fn flow(client: &str, segment: &SegmentId) -> Flow {
        let task = |name: &str| Identity {
            name: name.into(),
            project: None,
            service: name.split('.').next().map(Into::into),
        };
        Flow {
            key: FlowKey {
                client: task(client),
                server: task("db.1"),
                port: "5432".parse().unwrap(),
                verdict: Verdict::Denied,
                segment: segment.clone(),
            },
            network: "web".into(),
            packets: 3,
            bytes: 180,
            idle_seconds: 12,
        }
    }
}
