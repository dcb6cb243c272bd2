//! The I/O shell around [`PathSelector`].
//!
//! Runs the tunnel, the VXLAN probes and the TCP fallback connections, feeds their events to the
//! selector, and executes its actions.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use tokio::net::TcpStream;
use tokio::sync::{mpsc, watch};
use tokio::task::{AbortHandle, JoinSet, spawn_blocking};
use tokio::time::{sleep_until, timeout};
use tracing::{debug, error, info};
use weave_common::task::run_blocking;
use weave_common::tick;
use weave_common::types::PeerId;
use weave_common::warnings::{Code, Warning, WarningSource, Warnings};
use weave_datapath::{DatapathError, HostDatapath};
use weave_firewall::vxlan_filter;
use weave_mesh::addresses::Choices;
use weave_mesh::datagrams::{self, ConnectionLimiter};
use weave_mesh::{Kind, Mesh, MeshEvent, MeshEvents, PathCondition};
use weave_network::record::Record;
use weave_network::{EncryptionSettings, Networks, SharedPeers, Transport};
use weave_tunnel::io::stream::DatagramStream;
use weave_tunnel::{Output, StreamAddresses, TunnelConfig, TunnelError, Usage};

use super::choice::{Choice, Reason};
use super::heartbeat::{Heartbeat, Heartbeats};
use super::probe_schedule::{self, ActivePeers};
use super::selector::{Action, PathSelector};
use super::vxlan_probe::{Report, Target, VxlanProbes};
use super::vxlan_rules::VxlanRules;
use super::{Config, vxlan_senders};

/// Interval between attempts to start the tunnel while it is not running.
const TUNNEL_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Timeout for opening a TCP fallback connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Runs transport selection until shutdown. Returns immediately if there is no datapath.
pub async fn run(
    config: Config,
    settings: watch::Receiver<EncryptionSettings>,
    mesh: Mesh,
    networks: Networks,
    datapath: Arc<HostDatapath>,
    warnings: Warnings,
    failed_filter: WarningSource,
) {
    if !datapath.is_available() {
        return;
    }

    publish_trust(&mesh, &config.encryption.trusted);

    // Segments may have been restored already, so treat the current value as news.
    let mut shared = networks.shared();
    shared.mark_changed();
    let events = mesh.subscribe_to(&[Kind::PEER, Kind::TRUST, Kind::MAPPING, Kind::TUNNEL]);
    let accepted = mesh.datagram_streams();
    let (updates_tx, updates) = mpsc::unbounded_channel();

    let mut choices = mesh.choices();
    choices.mark_changed();

    let shell = Shell {
        choices,
        vxlan_rules: VxlanRules::new(config.vxlan_port),
        selector: PathSelector::new(mesh.id(), config),
        heartbeats: Heartbeats::default(),
        mesh,
        networks,
        datapath,
        failed_filter,
        failed_tunnel: warnings.source("tunnel"),
        failed_probes: warnings.source("vxlan"),
        faulty_paths: warnings.source(""),
        updates_tx,
        probes: None,
        streams: StreamAddresses::default(),
        connected: BTreeMap::new(),
        accepted: JoinSet::new(),
        limiter: ConnectionLimiter::default(),
    };
    shell.run(events, settings, shared, accepted, updates).await;
}

/// An event from one of the threads or tasks that the shell has started.
enum Update {
    Tunnel(Output),
    Vxlan(PeerId, Report),
    Disconnected(PeerId),
}

struct Shell {
    selector: PathSelector,
    heartbeats: Heartbeats,
    vxlan_rules: VxlanRules,
    choices: watch::Receiver<Choices>,
    mesh: Mesh,
    networks: Networks,
    datapath: Arc<HostDatapath>,
    failed_filter: WarningSource,
    failed_tunnel: WarningSource,
    failed_probes: WarningSource,
    faulty_paths: WarningSource,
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
        mut settings: watch::Receiver<EncryptionSettings>,
        mut shared: watch::Receiver<SharedPeers>,
        mut accepted: mpsc::Receiver<TcpStream>,
        mut updates: mpsc::UnboundedReceiver<Update>,
    ) {
        let mut tunnel_retry = tick::interval(TUNNEL_RETRY_INTERVAL);
        let mut probe_round = tick::interval(probe_schedule::PROBE_INTERVAL);

        // Start the tunnel first: container traffic is waiting for it, and probing takes time.
        self.ensure_tunnel().await;

        loop {
            self.run_actions().await;
            let deadline = self.selector.poll_timeout();

            // Replies that are waiting here must not count as missing.
            if updates.is_empty() {
                self.run_heartbeats();
            }
            let heartbeat_at = self.heartbeats.poll_timeout(Instant::now());

            // Both channels are drained, so that the selector recomputes once for each burst.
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
                    let shared = shared.borrow_and_update().clone();
                    let peers = shared.keys().copied().collect();
                    self.heartbeats.handle_shared(&peers, Instant::now());
                    self.selector.handle_shared(shared);
                }
                Ok(()) = settings.changed() => {
                    let encryption = settings.borrow_and_update().clone();
                    self.update_trust(encryption).await;
                }
                Ok(()) = self.choices.changed() => self.choices.mark_changed(),
                Some(stream) = accepted.recv() => self.accept(stream),
                Some(_) = self.accepted.join_next() => {}
                _ = tunnel_retry.tick() => self.ensure_tunnel().await,
                _ = probe_round.tick() => {
                    self.vxlan_rules.retry(self.selector.senders()).await;
                    self.send_probes().await;
                    self.faulty_paths.replace(self.selector.warnings(Instant::now()));
                }
                () = wait_for(deadline) => self.selector.handle_timeout(Instant::now()),
                () = wait_for(heartbeat_at) => {}
            }
        }
    }

    /// Applies `encryption`, if it has changed.
    async fn update_trust(&mut self, mut encryption: EncryptionSettings) {
        if encryption == self.selector.config.encryption {
            return;
        }
        debug!(?encryption, "the encryption settings have changed");

        // The filter must be in place before the networks create VXLAN devices.
        let rules = &self.vxlan_rules;
        let known = self.selector.senders().clone();
        let senders =
            vxlan_senders::restore_filter(&mut encryption, rules, known, &self.failed_filter).await;

        publish_trust(&self.mesh, &encryption.trusted);
        run_blocking(|| self.mesh.set_trusted(encryption.trusted.clone()));
        self.networks.set_encryption(encryption.clone());
        self.selector
            .handle_encryption(encryption, senders, Instant::now());
    }

    /// Sends the heartbeats that are due, and tells the mesh which paths have changed.
    fn run_heartbeats(&mut self) {
        let now = Instant::now();
        for Heartbeat {
            peer,
            transport,
            seq,
        } in self.heartbeats.poll_transmit(now)
        {
            match (transport, &self.probes) {
                (Transport::Vxlan, Some(probes)) => probes.send_heartbeat(peer, seq),
                _ => self
                    .datapath
                    .with_tunnel(|tunnel| tunnel.send_heartbeat(peer, seq)),
            }
        }
        for (peer, path) in self.heartbeats.poll_paths(now) {
            self.mesh.set_path(peer, path);
        }
    }

    fn handle_mesh_event(&mut self, event: MeshEvent) {
        let now = Instant::now();
        match event {
            MeshEvent::Reachable { peer, .. } => {
                self.heartbeats.handle_reachability(peer, true, now);
                self.datapath
                    .with_tunnel(|tunnel| tunnel.reset_downtime(peer));
            }
            MeshEvent::Unreachable { peer } => {
                self.heartbeats.handle_reachability(peer, false, now)
            }
            MeshEvent::Forgotten { peer } | MeshEvent::Excluded { peer } => {
                self.heartbeats.handle_removal(peer);
                self.mesh.set_path(peer, PathCondition::Works);
            }
            _ => {}
        }

        match event {
            MeshEvent::Message {
                from,
                kind: Kind::TUNNEL,
                payload,
            } => self
                .datapath
                .with_tunnel(|tunnel| tunnel.handle_mesh_message(from, payload)),
            event => self.selector.handle_mesh_event(event, now),
        }
    }

    fn handle_update(&mut self, update: Update) {
        let now = Instant::now();
        match update {
            Update::Tunnel(output) => self.handle_tunnel_output(output, now),
            Update::Vxlan(peer, Report::Result(result)) => {
                self.selector.handle_vxlan_result(peer, result, now)
            }
            Update::Vxlan(peer, Report::HeartbeatReply(seq)) => {
                self.heartbeats.handle_reply(peer, seq, now)
            }
            Update::Disconnected(peer) => {
                self.connected.remove(&peer);
                self.selector.handle_disconnected(peer, now);
            }
        }
    }

    fn handle_tunnel_output(&mut self, output: Output, now: Instant) {
        match output {
            Output::Message(to, payload) => {
                if let Err(error) = self.mesh.send(to, Kind::TUNNEL, payload) {
                    error!(%error, "failed to send a tunnel handshake message");
                }
            }
            Output::Path(peer, path) => self.selector.handle_path(peer, path, now),
            Output::HeartbeatReply(peer, seq) => self.heartbeats.handle_reply(peer, seq, now),
            Output::ProbeMissed(peer) => self.heartbeats.monitor(peer, now),
            Output::RelayRequested(peer) => self.selector.handle_relay_request(peer, now),
            Output::ObservedAddress(peer, address) => {
                self.selector.handle_observed_address(peer, address);
            }
        }
    }

    /// Executes all pending actions of the selector.
    async fn run_actions(&mut self) {
        // A peer's address must be confined before the filter allows VXLAN to it.
        if self.choices.has_changed().unwrap_or(false) {
            let choices = self.choices.borrow_and_update().clone();
            self.selector.handle_choices(choices);
        }

        while let Some(action) = self.selector.poll_action(Instant::now()) {
            match action {
                Action::QueryTopology => self.selector.handle_mesh_status(self.mesh.status()),
                Action::SetPeer(peer, paths) => {
                    self.datapath
                        .with_tunnel(|tunnel| tunnel.set_peer(peer, paths));
                }
                Action::RemovePeer(peer) => {
                    self.datapath.with_tunnel(|tunnel| tunnel.remove_peer(peer));
                }
                Action::AllowSenders(senders) => self.vxlan_rules.allow(&senders).await,
                Action::Confine(confinement) => {
                    self.vxlan_rules
                        .confine(confinement, self.selector.senders())
                        .await;
                }
                Action::Probe(peers) => self.set_probe_targets(peers).await,
                Action::Connect(peer, to) => self.connect(peer, to),
                Action::Disconnect(peer) => {
                    if let Some(connection) = self.connected.remove(&peer) {
                        connection.abort();
                    }
                }
                Action::PublishMapping(mapping) => {
                    let record = mapping.map(|mapping| ("udp", mapping.encode()));
                    self.mesh
                        .set_records(Kind::MAPPING, &record.into_iter().collect());
                }
                Action::SetTransport(peer, choice) => self.set_transport(peer, choice).await,
            }
        }
    }

    /// Makes the networks use a newly chosen transport to a peer.
    async fn set_transport(&mut self, peer: PeerId, choice: Choice) {
        // Looking up the NIC takes a netlink request, and only this reason mentions it.
        let nic = match choice.reason {
            Reason::VxlanCorrupted => self.nic_to(peer).await,
            _ => None,
        };
        let selected = self.selector.describe(choice, nic.as_deref());

        info!(
            peer = self.selector.name(peer),
            transport = %selected.transport,
            reason = selected.reason,
            "transport chosen"
        );
        let is_blocked = choice.reason == Reason::Unreachable;
        self.heartbeats
            .handle_transport(peer, selected.transport, is_blocked, Instant::now());
        self.networks.set_transport(peer, selected);
    }

    /// Returns the name of the interface that leads to a peer, for use in messages.
    async fn nic_to(&self, peer: PeerId) -> Option<String> {
        let address = self.selector.peers.get(&peer)?.address?;
        self.datapath.nic_towards(address).await
    }

    /// Sends one round of probes.
    async fn send_probes(&mut self) {
        let vxlan = match self.probes {
            Some(_) => spawn_blocking(vxlan_filter::used)
                .await
                .ok()
                .and_then(Result::ok),
            // Without VXLAN probes, it does not matter where VXLAN traffic goes.
            None => Some(BTreeSet::new()),
        };
        let tunnel = match self.datapath.tunnel() {
            Some(tunnel) => tunnel.take_usage(),
            None => Usage::default(),
        };
        let used = ActivePeers { tunnel, vxlan };
        for peer in self.selector.needing_heartbeats(&used) {
            self.heartbeats.monitor(peer, Instant::now());
        }

        // Both transports probe the same peers, so that their results can be compared.
        let peers = self.selector.next_probe_round(&used, Instant::now());
        if let Some(probes) = &self.probes {
            probes.verify(peers.clone());
        }
        self.datapath.with_tunnel(|tunnel| tunnel.verify(peers));
    }

    /// Starts the tunnel unless it is already running.
    async fn ensure_tunnel(&mut self) {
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
            workers: None,
        };
        let updates_tx = self.updates_tx.clone();
        let output = move |output| {
            // Sending fails only during shutdown.
            let _ = updates_tx.send(Update::Tunnel(output));
        };

        let datapath = Arc::clone(&self.datapath);
        let started = spawn_blocking(move || datapath.start_tunnel(config, output))
            .await
            .unwrap_or_else(|error| Err(TunnelError::Thread(error.into())));

        match started {
            Ok(()) => {
                self.failed_tunnel.clear();
                self.selector.handle_tunnel_started(Instant::now());
            }
            Err(error) => {
                let code = match error {
                    TunnelError::Listen { .. } => Code::LISTEN_FAILED,
                    _ => Code::TUNNEL_FAILED,
                };
                let warning = Warning::new(code, error.to_string(), error.remedy());
                self.failed_tunnel.set(warning.outage());
            }
        }
    }

    /// Replaces the VXLAN probe targets, and raises a warning if that fails.
    async fn set_probe_targets(&mut self, targets: BTreeMap<PeerId, Target>) {
        let result = self.try_set_probe_targets(targets).await;
        self.selector
            .handle_probe_setup(result.is_ok(), Instant::now());

        match result {
            Ok(()) => self.failed_probes.clear(),
            Err(error) => {
                let remedy = "all traffic uses the tunnel until a retry succeeds";
                self.failed_probes
                    .set(Warning::new(Code::VXLAN_FAILED, error.to_string(), remedy));
            }
        }
    }

    async fn try_set_probe_targets(
        &mut self,
        targets: BTreeMap<PeerId, Target>,
    ) -> Result<(), DatapathError> {
        // The kernel must know where to send the probes before the thread sends any.
        let addresses = targets.iter().map(|(id, target)| (*id, target.address));
        self.datapath.set_probed(addresses.collect()).await?;

        // A host that never uses VXLAN does not need the thread.
        if self.probes.is_none() && !targets.is_empty() {
            self.probes = Some(self.start_probes()?);
        }
        if let Some(probes) = &self.probes {
            probes.set(targets);
        }
        Ok(())
    }

    fn start_probes(&self) -> Result<VxlanProbes, DatapathError> {
        let sockets = self.datapath.probe_sockets(self.mesh.id())?;
        let updates_tx = self.updates_tx.clone();
        let output = move |peer, report| {
            // Sending fails only during shutdown.
            let _ = updates_tx.send(Update::Vxlan(peer, report));
        };

        VxlanProbes::start(sockets, output).map_err(|error| DatapathError::Unsupported {
            what: "the VXLAN probe thread",
            reason: error.to_string(),
        })
    }

    /// Opens a TCP connection to carry tunnel datagrams to a peer.
    fn connect(&mut self, peer: PeerId, to: SocketAddr) {
        let Config { address, port, .. } = self.selector.config;
        let datapath = Arc::clone(&self.datapath);
        let streams = self.streams.clone();
        let source = self.mesh.source_for(to.ip());
        let carry = async move {
            let stream = timeout(CONNECT_TIMEOUT, datagrams::connect(source, to)).await??;
            let datagrams = DatagramStream::new(stream, address, port, streams).await?;
            datapath.with_tunnel(|tunnel| tunnel.set_stream(peer, datagrams.address()));

            // Only inbound connections are limited.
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

    /// Carries tunnel datagrams over a connection that a peer has opened. The tunnel learns which
    /// peer it is from the first packet.
    fn accept(&mut self, stream: TcpStream) {
        let remote = stream.peer_addr().ok();
        let Some(mut permit) = remote.and_then(|remote| self.limiter.try_acquire(remote.ip()))
        else {
            debug!("rejected a tunnel TCP connection: too many unauthenticated connections");
            return;
        };

        let Config { address, port, .. } = self.selector.config;
        let streams = self.streams.clone();
        self.accepted.spawn(async move {
            // The connecting side logs errors and reconnects if necessary.
            if let Ok(datagrams) = DatagramStream::new(stream, address, port, streams).await {
                let _ = datagrams.run(|| permit.authenticate()).await;
            }
        });
    }
}

/// Sleeps until `deadline`, or forever if there is none.
async fn wait_for(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline.into()).await,
        None => std::future::pending().await,
    }
}

/// Advertises the trusted subnets. Peers send plaintext only if this host trusts their subnet too.
fn publish_trust(mesh: &Mesh, trusted: &[IpNet]) {
    let record = (!trusted.is_empty()).then(|| ("subnets", trusted.to_vec().encode()));
    mesh.set_records(Kind::TRUST, &record.into_iter().collect());
}
