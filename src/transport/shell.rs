//! The I/O shell around [`PathSelector`].
//!
//! Runs the tunnel, the VXLAN probes and the TCP fallback connections, feeds their events to the
//! selector, and executes its actions.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::net::TcpStream;
use tokio::sync::{mpsc, watch};
use tokio::task::{AbortHandle, JoinSet, spawn_blocking};
use tokio::time::timeout;
use tracing::{debug, error, info};

use super::Config;
use super::choice::Reason;
use super::probe_schedule::{self, ActivePeers};
use super::selector::{Action, PathSelector};
use super::vxlan_probe::{ProbeResult, Target, VxlanProbes};
use crate::common::tick;
use crate::common::types::PeerId;
use crate::common::warnings::{Warning, Warnings};
use crate::datapath::{DatapathError, HostDatapath};
use crate::firewall::vxlan_filter;
use crate::mesh::datagrams::{self, ConnectionLimiter};
use crate::mesh::{Key, Kind, Mesh, MeshEvent, MeshEvents};
use crate::network::record::Record;
use crate::network::{Networks, SelectedTransport, SharedPeers};
use crate::tunnel::io::stream::{DatagramStream, StreamAddresses};
use crate::tunnel::{Output, TunnelConfig, TunnelError};

/// Interval between attempts to start the tunnel while it is not running.
const TUNNEL_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Timeout for opening a TCP fallback connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Runs transport selection until shutdown. Returns immediately if there is no datapath.
pub async fn run(
    config: Config,
    mesh: Mesh,
    networks: Networks,
    datapath: Arc<HostDatapath>,
    warnings: Warnings,
) {
    if !datapath.is_available() {
        return;
    }
    let trusted = Some(&config.encryption.trusted).filter(|subnets| !subnets.is_empty());
    publish(&mesh, Key::new(Kind::TRUST, "subnets"), trusted);
    let (updates_tx, updates) = mpsc::unbounded_channel();
    let mut shared = networks.shared();
    shared.mark_changed();
    let events = mesh.subscribe_to(&[Kind::TRUST, Kind::MAPPING, Kind::TUNNEL]);
    let accepted = mesh.datagram_streams();
    let shell = Shell {
        selector: PathSelector::new(mesh.id(), config),
        mesh,
        networks,
        datapath,
        warnings,
        updates_tx,
        probes: None,
        streams: StreamAddresses::default(),
        connected: BTreeMap::new(),
        accepted: JoinSet::new(),
        limiter: ConnectionLimiter::default(),
    };
    shell.run(events, shared, accepted, updates).await;
}

/// An event from one of the threads or tasks that the shell has started.
enum Update {
    Tunnel(Output),
    Vxlan(PeerId, ProbeResult),
    Disconnected(PeerId),
}

struct Shell {
    selector: PathSelector,
    mesh: Mesh,
    networks: Networks,
    datapath: Arc<HostDatapath>,
    warnings: Warnings,
    updates_tx: mpsc::UnboundedSender<Update>,
    probes: Option<VxlanProbes>,
    streams: StreamAddresses,
    /// Outbound TCP fallback connections.
    connected: BTreeMap<PeerId, AbortHandle>,
    /// Inbound TCP fallback connections.
    accepted: JoinSet<()>,
    /// Limits the number of inbound connections.
    limiter: ConnectionLimiter,
}

impl Shell {
    async fn run(
        mut self,
        mut events: MeshEvents,
        mut shared: watch::Receiver<SharedPeers>,
        mut accepted: mpsc::Receiver<TcpStream>,
        mut updates: mpsc::UnboundedReceiver<Update>,
    ) {
        let mut check = tick::interval(TUNNEL_RETRY_INTERVAL);
        let mut probe_round = tick::interval(probe_schedule::PROBE_INTERVAL);
        // Start the tunnel first: container traffic is waiting for it, and probing takes time.
        self.check_tunnel().await;
        loop {
            self.run_actions().await;
            let timeout = self.selector.poll_timeout();
            let wake = async {
                match timeout {
                    Some(at) => tokio::time::sleep_until(at.into()).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                event = events.recv() => {
                    let Some(event) = event else { return };
                    self.handle_mesh_event(event);
                    while let Ok(event) = events.try_recv() {
                        self.handle_mesh_event(event);
                    }
                }
                Some(update) = updates.recv() => {
                    self.handle_update(update);
                    while let Ok(update) = updates.try_recv() {
                        self.handle_update(update);
                    }
                }
                changed = shared.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    self.selector.handle_shared(shared.borrow_and_update().clone());
                }
                Some(stream) = accepted.recv() => self.accept(stream),
                Some(_) = self.accepted.join_next() => {}
                _ = check.tick() => self.check_tunnel().await,
                _ = probe_round.tick() => self.send_probes().await,
                () = wake => self.selector.handle_timeout(Instant::now()),
            }
        }
    }

    fn handle_mesh_event(&mut self, event: MeshEvent) {
        match event {
            MeshEvent::Message {
                from,
                kind: Kind::TUNNEL,
                payload,
            } => self
                .datapath
                .with_tunnel(|tunnel| tunnel.handle_mesh_message(from, payload)),
            event => self.selector.handle_mesh_event(event, Instant::now()),
        }
    }

    fn handle_update(&mut self, update: Update) {
        let now = Instant::now();
        match update {
            Update::Tunnel(Output::Message(to, payload)) => {
                if let Err(error) = self.mesh.send(to, Kind::TUNNEL, payload) {
                    error!(%error, "failed to send a tunnel handshake message");
                }
            }
            Update::Tunnel(Output::Path(peer, path)) => self.selector.handle_path(peer, path, now),
            Update::Tunnel(Output::Unrouted(peer)) => self.selector.handle_unrouted(peer),
            Update::Tunnel(Output::ObservedAddress(peer, at)) => {
                self.selector.handle_seen(peer, at)
            }
            Update::Vxlan(peer, finding) => self.selector.handle_finding(peer, finding, now),
            Update::Disconnected(peer) => {
                self.connected.remove(&peer);
                self.selector.handle_disconnected(peer, now);
            }
        }
    }

    /// Executes all pending actions of the selector.
    async fn run_actions(&mut self) {
        while let Some(action) = self.selector.poll_action(Instant::now()) {
            match action {
                Action::QueryTopology => self.selector.handle_mesh_status(self.mesh.status()),
                Action::Route(peer, route) => {
                    self.datapath
                        .with_tunnel(|tunnel| tunnel.set_peer(peer, route));
                }
                Action::Unroute(peer) => {
                    self.datapath.with_tunnel(|tunnel| tunnel.remove_peer(peer));
                }
                Action::AllowSenders(senders) => self.allow_senders(senders).await,
                Action::Probe(peers) => self.set_probed(peers).await,
                Action::Connect(peer, to) => self.connect(peer, to),
                Action::Disconnect(peer) => {
                    if let Some(connection) = self.connected.remove(&peer) {
                        connection.abort();
                    }
                }
                Action::PublishMapping(mapping) => {
                    publish(&self.mesh, Key::new(Kind::MAPPING, "udp"), mapping.as_ref());
                }
                Action::SetTransport(peer, choice) => {
                    let nic = match choice.reason {
                        Reason::VxlanCorrupted => self.nic_to(peer).await,
                        _ => None,
                    };
                    let selected = self.selector.describe(choice, nic.as_deref());
                    let SelectedTransport { transport, reason } = &selected;
                    let name = self.selector.name(peer);
                    info!(peer = name, %transport, reason, "transport chosen");
                    self.networks.set_transport(peer, selected);
                }
            }
        }
    }

    /// Returns the name of the interface that leads to a peer, for use in messages.
    async fn nic_to(&self, peer: PeerId) -> Option<String> {
        let address = self.selector.peers.get(&peer)?.address?;
        self.datapath.nic_towards(address).await
    }

    /// Sends one round of probes.
    async fn send_probes(&mut self) {
        let vxlan = match self.probes {
            Some(_) => spawn_blocking(vxlan_filter::used).await,
            None => Ok(Ok(BTreeSet::new())),
        };
        let tunnel = self.datapath.tunnel();
        let used = ActivePeers {
            tunnel: tunnel.map(|tunnel| tunnel.take_used()).unwrap_or_default(),
            vxlan: vxlan.ok().and_then(Result::ok),
        };
        let peers = self.selector.next_probe_round(&used, Instant::now());
        if let Some(probes) = &self.probes {
            probes.verify(peers.clone());
        }
        self.datapath.with_tunnel(|tunnel| tunnel.verify(peers));
    }

    /// Starts the tunnel unless it is already running.
    async fn check_tunnel(&mut self) {
        if self.datapath.tunnel().is_some() {
            return;
        }
        let keys = self.mesh.tunnel_keys();
        let config = TunnelConfig {
            peer: keys.peer,
            static_key: keys.static_key,
            address: self.selector.config.address,
            port: self.selector.config.port,
            streams: self.streams.clone(),
            workers: self.selector.config.tunnel_workers,
        };
        let (updates_tx, datapath) = (self.updates_tx.clone(), Arc::clone(&self.datapath));
        let output = move |output| {
            // Sending fails only during shutdown.
            let _ = updates_tx.send(Update::Tunnel(output));
        };
        let started = spawn_blocking(move || datapath.start_tunnel(config, output)).await;
        match started.unwrap_or_else(|error| Err(TunnelError::Thread(error.into()))) {
            Ok(()) => {
                self.warnings.clear("tunnel");
                self.selector.handle_tunnel(Instant::now());
            }
            Err(error) => {
                let warning = Warning::new(error.to_string(), error.remedy());
                self.warnings.set("tunnel", warning);
            }
        }
    }

    /// Replaces the VXLAN probe targets, and raises a warning if that fails.
    async fn set_probed(&mut self, wanted: BTreeMap<PeerId, Target>) {
        let set = self.try_to_probe(wanted).await;
        self.selector.handle_probed(set.is_ok(), Instant::now());
        match set {
            Ok(()) => self.warnings.clear("vxlan"),
            Err(problem) => {
                let remedy = "all traffic uses the tunnel until a retry succeeds";
                self.warnings
                    .set("vxlan", Warning::new(problem.to_string(), remedy));
            }
        }
    }

    async fn try_to_probe(
        &mut self,
        wanted: BTreeMap<PeerId, Target>,
    ) -> Result<(), DatapathError> {
        let addresses = wanted.iter().map(|(id, target)| (*id, target.address));
        self.datapath.set_probed(addresses.collect()).await?;
        if self.probes.is_none() && !wanted.is_empty() {
            let wire = self.datapath.probe_sockets(self.mesh.id())?;
            let updates_tx = self.updates_tx.clone();
            let output = move |peer, finding| {
                let _ = updates_tx.send(Update::Vxlan(peer, finding));
            };
            let probes = VxlanProbes::start(wire, output);
            self.probes = Some(probes.map_err(|error| DatapathError::Unsupported {
                what: "the VXLAN probe thread",
                reason: error.to_string(),
            })?);
        }
        if let Some(probes) = &self.probes {
            probes.set(wanted);
        }
        Ok(())
    }

    /// Replaces the set of addresses that the VXLAN filter allows.
    async fn allow_senders(&mut self, wanted: BTreeSet<IpAddr>) {
        let port = self.selector.config.vxlan_port;
        let set = spawn_blocking(move || vxlan_filter::allow(port, &wanted)).await;
        if let Ok(Err(problem)) = set {
            error!(%problem, "failed to update the VXLAN filter; retrying every second");
        }
    }

    /// Opens a TCP connection to carry tunnel datagrams to a peer.
    fn connect(&mut self, peer: PeerId, to: SocketAddr) {
        let (datapath, streams) = (Arc::clone(&self.datapath), self.streams.clone());
        let (address, port) = (self.selector.config.address, self.selector.config.port);
        let carry = async move {
            let stream = timeout(CONNECT_TIMEOUT, datagrams::connect(to)).await??;
            let datagrams = DatagramStream::new(stream, address, port, streams).await?;
            datapath.with_tunnel(|tunnel| tunnel.set_stream(peer, datagrams.address()));
            datagrams.run(|| true).await
        };
        let updates_tx = self.updates_tx.clone();
        let connection = tokio::spawn(async move {
            if let Err(error) = carry.await {
                debug!(peer = %peer.short(), %to, %error, "the tunnel's TCP connection failed");
            }
            let _ = updates_tx.send(Update::Disconnected(peer));
        });
        self.connected.insert(peer, connection.abort_handle());
    }

    fn accept(&mut self, stream: TcpStream) {
        let remote = stream.peer_addr().ok();
        let Some(mut permit) = remote.and_then(|remote| self.limiter.try_acquire(remote.ip()))
        else {
            debug!("rejected a tunnel TCP connection: too many unauthenticated connections");
            return;
        };
        let (address, port) = (self.selector.config.address, self.selector.config.port);
        let streams = self.streams.clone();
        self.accepted.spawn(async move {
            // The connecting side logs errors and reconnects if necessary.
            if let Ok(datagrams) = DatagramStream::new(stream, address, port, streams).await {
                let _ = datagrams.run(|| permit.authenticate()).await;
            }
        });
    }
}

/// Publishes a record about how to reach this host, or withdraws it if `value` is `None`.
fn publish(mesh: &Mesh, key: Key, value: Option<&impl Record>) {
    if let Err(error) = mesh.publish(key, value.map(Record::encode)) {
        error!(%error, "failed to advertise this host's trusted subnets or NAT mapping");
    }
}
