//! What the daemon says of itself: the one model behind `status`, `/status` and `/report`.
//!
//! Parts of the daemon hand in plain values; no password or key has a place here.

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::Warning;
use crate::config::{InForce, Rejected, Scope};
use crate::datapath::tunnel::TunnelStatus;
use crate::dns::DnsStatus;
use crate::docker::proxy::ProxyStatus;
use crate::ipam::IpamStatus;
use crate::linux::link::LinkTraffic;
use crate::mesh::{ConnectionState, ConnectionStatus, MeshStatus};
use crate::network::services::ServiceStatus;
use crate::network::{EndpointStatus, RouteStatus};
use crate::types::{EndpointId, Mac, NetworkId, SegmentId, Vni};

/// The state of the daemon at one moment.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The version of the daemon.
    pub version: String,
    /// How long it has been running, in seconds.
    pub uptime_seconds: u64,
    /// What the Engine is told of the networks' scope; unknown until it was decided.
    pub scope: Option<ScopeReport>,
    /// All settings as they are in force.
    pub settings: Vec<InForce>,
    /// Settings that are not obeyed.
    pub rejected: Vec<Rejected>,
    /// Problems that an operator should know, with remedies.
    pub warnings: Vec<Warning>,
    /// Peers and connections; `None` until the mesh has started.
    pub mesh: Option<MeshStatus>,
    /// Address allocation; `None` where it does not run.
    pub ipam: Option<IpamStatus>,
    /// Names of containers; `None` where they are not served.
    pub dns: Option<DnsStatus>,
    /// The Docker API proxy; `None` where it is off.
    #[serde(default)]
    pub proxy: Option<ProxyStatus>,
    /// How frames reach each peer.
    pub transports: Vec<RouteStatus>,
    /// The encrypted tunnel; `None` where there is none.
    pub tunnel: Option<TunnelStatus>,
    /// The segments with endpoints here, or that are known from peers.
    pub segments: Vec<SegmentReport>,
    /// Containers' endpoints; those of other hosts only where they are asked for.
    pub endpoints: Vec<EndpointStatus>,
    /// What operators attached to networks of ours: containers, and this host.
    #[serde(default)]
    pub attachments: Vec<AttachmentReport>,
    /// The virtual addresses of swarm's services.
    pub services: Vec<ServiceStatus>,
    /// What this host's kernel lacks.
    pub capabilities: Vec<Capability>,
    /// The sockets where the Engine finds us.
    pub plugin_sockets: Vec<PluginSocket>,
}

/// The scope of networks and how it came about.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScopeReport {
    /// The scope that the settings ask for.
    pub asked: Scope,
    /// The scope that Docker is told.
    pub in_force: Scope,
    /// Why Docker is told this scope.
    pub reason: String,
}

/// The state of one segment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SegmentReport {
    /// The segment's identifier.
    pub id: SegmentId,
    /// The segment's VXLAN network identifier; `None` until the peers have agreed on it.
    pub vni: Option<Vni>,
    /// The largest IP packet that containers may send, in bytes.
    pub mtu: Option<u16>,
    /// Docker networks of this host that belong to the segment.
    pub networks: Vec<NetworkReport>,
    /// Nicknames of the peers that take part.
    pub peers: Vec<String>,
    /// How many endpoints other hosts have on it.
    #[serde(default)]
    pub endpoints_elsewhere: usize,
    /// What VXLAN carried of it; `None` where it has no such device.
    #[serde(default)]
    pub vxlan: Option<LinkTraffic>,
}

/// A Docker network of this host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkReport {
    /// The network's identifier.
    pub id: NetworkId,
    /// What the user called it, where Docker could be asked.
    pub name: Option<String>,
    /// The network's subnets.
    pub subnets: Vec<IpNet>,
    /// Whether swarm's managers or this host's engine defined it.
    pub scope: Scope,
    /// Whether all traffic of the network between hosts is encrypted.
    pub encrypted: bool,
}

/// An address that an operator gave a container or this host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttachmentReport {
    /// The container's identifier; `weave:expose` for this host.
    pub container: String,
    /// The container's name.
    pub name: String,
    /// The container's endpoint.
    pub endpoint: EndpointId,
    /// The name of the interface that has the address.
    pub interface: String,
    /// The address with its subnet's prefix length.
    pub address: IpNet,
    /// The endpoint's MAC address.
    pub mac: Mac,
    /// For this host: whether traffic between the subnet and the world gets the host's address.
    pub masquerade: bool,
}

/// Something that this host's kernel lacks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Capability {
    /// The name of the kernel's feature.
    pub name: String,
    /// Always false: what the kernel has is not listed.
    pub available: bool,
    /// What is done without it, or what the kernel said.
    pub detail: String,
}

/// A socket where the Engine finds us.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PluginSocket {
    /// The path of the socket on the host.
    pub path: String,
    /// The reason why the socket is not served, if it is not.
    pub error: Option<String>,
}

/// What follows from having no password; to be said where nothing else keeps strangers out.
pub fn no_password(port: u16) -> Warning {
    let what = format!(
        "no password is set: every host that reaches TCP port {port} of this one can join the mesh, and \
         containers' traffic between hosts is not encrypted"
    );
    Warning::new(what, "set the same WEAVE_PASSWORD on all hosts")
}

impl Report {
    /// Returns the effective value of the setting with this name, as status displays it.
    pub fn setting(&self, name: &str) -> Option<&str> {
        let setting = self.settings.iter().find(|entry| entry.setting == name)?;
        Some(&setting.value)
    }

    /// How many endpoints other hosts have on the segments of this one.
    pub fn endpoints_elsewhere(&self) -> usize {
        self.segments.iter().map(|s| s.endpoints_elsewhere).sum()
    }

    /// Everything that is not as it should be, wherever it was noticed: the most pressing first.
    pub fn problems(&self) -> Vec<Warning> {
        let mut all = self.warnings.clone();
        let remedy = |text: &str| text.to_owned();
        if let Some(mesh) = &self.mesh {
            if let Err(reason) = &mesh.listening {
                all.push(Warning::new(
                    format!("peers cannot connect to this host: {reason}"),
                    remedy("free the port or set WEAVE_PORT; it is tried again until it works"),
                ));
            }
            all.extend(alone(&mesh.connections));
            all.extend(mesh.warnings.iter().map(|text| Warning::new(text, "")));
        }
        all.extend(self.ipam.iter().flat_map(address_problems));
        if let Some(dns) = &self.dns
            && let Err(reason) = &dns.listening
        {
            all.push(Warning::new(
                format!("names are not served: {reason}"),
                remedy("free the address or set WEAVE_DNS_LISTEN_ADDRESS; it is tried again"),
            ));
        }
        for listener in self.proxy.iter().flat_map(|proxy| &proxy.listeners) {
            let address = &listener.address;
            all.extend(listener.error.as_ref().map(|error| {
                Warning::new(
                    format!("the proxy is not served at {address}: {error}"),
                    "free the address, make the files right, or launch with others; it is tried \
                     again",
                )
            }));
            all.extend(listener.stale.as_ref().map(|error| {
                Warning::new(
                    format!("the proxy at {address} goes on with former certificates: {error}"),
                    "make the files right; they are read again when they change",
                )
            }));
        }
        all.extend(self.plugin_sockets.iter().filter_map(|socket| {
            let error = socket.error.as_ref()?;
            Some(Warning::new(
                format!("Docker cannot reach {}: {error}", socket.path),
                "stop what else serves this socket",
            ))
        }));
        all.extend(
            self.rejected
                .iter()
                .map(|rejected| Warning::new(rejected.to_string(), "")),
        );
        all.extend(self.capabilities.iter().map(|capability| {
            Warning::new(
                format!("this host lacks {}: {}", capability.name, capability.detail),
                "",
            )
        }));
        all
    }
}

/// What to say when this host is connected to none of those that it knows. One that has only just begun to dial does not
/// know yet.
fn alone(connections: &[ConnectionStatus]) -> Option<Warning> {
    let is_up = |c: &ConnectionStatus| c.state == ConnectionState::Established;
    if connections.iter().any(is_up) {
        return None;
    }
    // It is told during the next attempts as well.
    let failed = connections.iter().find(|c| !c.reason.is_empty())?;
    let what = format!(
        "all known peers are out of reach, so containers here reach no container on another host; {}: {}",
        failed.address, failed.reason
    );
    let remedy = "`weave status connections` tells the reason for each; it is tried again";
    Some(Warning::new(what, remedy))
}

fn address_problems(ipam: &IpamStatus) -> Vec<Warning> {
    let mut problems = Vec::new();
    let remedy = match ipam.state.as_str() {
        "awaiting consensus" => Some(
            "start the missing peers, or set --ipalloc-init=consensus=N with the number of peers \
             that there are (in the plugin's settings: EXTRA_ARGS=--ipalloc-init=consensus=N)",
        ),
        "cut off" => Some("see `weave status connections` for why the other peers are not reached"),
        "no space on the disk" => Some("free space below /var/lib/weave; it is tried again"),
        _ => None,
    };
    if let Some(remedy) = remedy {
        let what = format!("no new addresses: {}", ipam.reason);
        problems.push(Warning::new(what, remedy));
    }
    // What to do about it is part of each.
    let conflicts = ipam.conflicts.iter();
    problems.extend(conflicts.map(|conflict| Warning::new(conflict, "")));
    problems
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_that_reaches_none_of_its_peers_says_so() {
        use ConnectionState::{Connecting, Established, Refused, Retrying};
        let warns = |states: &[(ConnectionState, &str)]| {
            let mut report = examples::report();
            let mesh = report.mesh.as_mut().unwrap();
            let like = mesh.connections[0].clone();
            let connection = |(state, reason): &(ConnectionState, &str)| ConnectionStatus {
                state: *state,
                reason: (*reason).to_owned(),
                ..like.clone()
            };
            mesh.connections = states.iter().map(connection).collect();
            let problems = report.problems();
            problems.iter().any(|p| p.what.contains("out of reach"))
        };
        assert!(warns(&[(Connecting, ""), (Retrying, "timed out")]));
        assert!(warns(&[(Refused, "wrong password")]));
        assert!(warns(&[(Connecting, "timed out")]));
        assert!(!warns(&[]) && !warns(&[(Connecting, "")]));
        assert!(!warns(&[(Retrying, "timed out"), (Established, "")]));
    }
}

#[cfg(test)]
pub(crate) mod examples {
    //! A report with something of everything, for tests.

    use std::collections::BTreeMap;
    use std::time::Duration;

    use super::*;
    use crate::config::{Paths, ProxyAddress, Settings};
    use crate::datapath::tunnel::TunnelPeerStatus;
    use crate::dns::{AnswerTimes, DnsCounters, DnsEntry};
    use crate::docker::proxy::ListenerStatus;
    use crate::ipam::{PeerShare, SpaceStatus};
    use crate::linux::link::Traffic;
    use crate::mesh::{MeshCounters, PeerStatus, TargetStatus};
    use crate::network::services::{BackendStatus, Certainty, TaskState};
    use crate::network::transport::{Route, Transport};
    use crate::types::PeerId;

    /// The settings say the password `hunter2`, an MTU that is none, and a peer.
    pub(crate) fn report() -> Report {
        let environment = [
            ("WEAVE_PASSWORD", "hunter2"),
            ("WEAVE_MTU", "99"),
            ("WEAVE_PEERS", "node2"),
        ];
        let environment = environment.map(|(name, value)| (name.into(), value.into()));
        let (settings, rejected) = Settings::load(environment, &[], &Paths::of_host());
        let segment = SegmentId::of_name("web");
        Report {
            version: env!("CARGO_PKG_VERSION").into(),
            uptime_seconds: 93_784,
            settings: settings.in_force(),
            rejected,
            scope: Some(ScopeReport {
                asked: Scope::Auto,
                in_force: Scope::Local,
                reason: "this engine is not part of a swarm".into(),
            }),
            warnings: vec![Warning::new(
                "docker.sock does not answer",
                "wait, or restart Docker",
            )],
            mesh: Some(mesh()),
            ipam: Some(ipam()),
            dns: Some(dns()),
            proxy: Some(proxy()),
            transports: vec![RouteStatus {
                peer: PeerId::from_bytes([2; 16]),
                nickname: "node2".into(),
                address: Some([192, 0, 2, 2].into()),
                mtu: Some(1450),
                route: Route {
                    transport: Transport::Vxlan,
                    reason: "nothing is encrypted".into(),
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
                }],
                peers: vec!["node1".into(), "node2".into()],
                endpoints_elsewhere: 0,
                vxlan: Some(LinkTraffic {
                    sent: Traffic {
                        packets: 20,
                        bytes: 3000,
                    },
                    ..LinkTraffic::default()
                }),
            }],
            endpoints: vec![EndpointStatus {
                endpoint: "fedcba9876543210".parse().unwrap(),
                segment,
                network: Some("web".into()),
                container: Some("shop".into()),
                addresses: vec!["10.1.0.2".parse().unwrap()],
                mac: Mac::of_ip([10, 1, 0, 2].into()),
                host: "node1".into(),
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
            capabilities: Vec::new(),
            plugin_sockets: vec![PluginSocket {
                path: "/run/docker/plugins/weave.sock".into(),
                error: None,
            }],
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
            upstreams: vec!["192.0.2.53:53".parse().unwrap()],
            fallbacks: vec![[192, 0, 2, 53].into()],
            counters: DnsCounters {
                by_type: BTreeMap::from([
                    ("A".to_owned(), outcomes(&[("found", 3), ("unknown", 1)])),
                    ("other".to_owned(), outcomes(&[("forwarded", 2)])),
                ]),
                answer_times: AnswerTimes {
                    within: vec![
                        (Duration::from_micros(5), 1),
                        (Duration::from_micros(10), 4),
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
            placed: 5,
            left_alone: 1,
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
            state: "ready".into(),
            reason: "524288 addresses of 10.32.0.0/12 are this host's".into(),
            range: "10.32.0.0/12".parse().unwrap(),
            default_subnet: "10.32.0.0/12".parse().unwrap(),
            ring: Some("r1".into()),
            spaces: vec![SpaceStatus {
                subnet: "10.32.0.0/12".parse().unwrap(),
                peers: vec![share(1, 524_288, 3), share(2, 524_288, 0)],
                unreachable: 524_288,
                unaccounted: 0,
            }],
            pending: Default::default(),
            conflicts: vec![],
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
            links: vec![link],
            records: 3,
            changes: 12,
        };
        MeshStatus {
            dial_outcomes: BTreeMap::new(),
            id: one,
            nickname: "node1".into(),
            listening: Ok("0.0.0.0:6783".parse().unwrap()),
            password: true,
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
            tombstones: BTreeMap::from([(5, 5)]),
            warnings: vec!["192.0.2.9 has another password".into()],
        }
    }
}
