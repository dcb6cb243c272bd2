//! Reports the outcome of connecting to each peer that `weave launch` was given.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use tokio::time::{Instant, sleep};
use weave_common::nicknames::short_list;
use weave_common::peer_address::PeerAddress;
use weave_common::types::PeerId;
use weave_common::warnings::{Code, Warning};
use weave_docker::engine::{Engine, EngineError};
use weave_docker::mirror::Swarm;
use weave_mesh::{ConnectionState, DialOutcome, MeshStatus, TargetStatus};
use weave_network::Transport;

use super::joining::{Expectation, Progress};
use crate::cli::client::Client;
use crate::cli::error::CommandError;
use crate::status::Report;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long a host that has named this one may take to dial it in return.
const PAIRING_TIMEOUT: Duration = Duration::from_secs(3);

/// The state of the connection to one peer.
#[derive(Debug)]
pub(super) struct PeerLine {
    /// The peer and its state, with the remedy if it is not connected.
    pub(super) text: String,
    /// Whether the peer could not be resolved or reached, or has refused this host.
    has_failed: bool,
    /// Whether the outcome is known, so that waiting longer is pointless.
    is_settled: bool,
    /// Whether the peer has rejected this host's password.
    is_rejected: bool,
}

impl PeerLine {
    fn new(peer: &str, state: &str, has_failed: bool, is_settled: bool) -> Self {
        Self {
            text: format!("{peer}: {state}"),
            has_failed,
            is_settled,
            is_rejected: false,
        }
    }

    fn pending(peer: &str) -> Self {
        let state = "still connecting; see `weave status hosts`";
        Self::new(peer, state, false, false)
    }

    /// Describes a peer whose name has not been resolved, either because of `cause` or not yet.
    fn unresolved(peer: &str, cause: &str) -> Self {
        let has_failed = cause != TargetStatus::RESOLVING;
        let reason = if has_failed {
            // The resolver's message starts with the name, which this line already has.
            cause.split_once(": ").map_or(cause, |(_, reason)| reason)
        } else {
            // An unsettled line is printed only after the timeout.
            "the lookup timed out"
        };

        let state = format!("name does not resolve: {reason}; check it, or use an IP address");
        Self::new(peer, &state, true, has_failed)
    }

    /// Returns whether `warning` only repeats this line.
    pub(super) fn covers(&self, warning: &Warning) -> bool {
        let codes = [
            Code::HOSTNAME_UNRESOLVED,
            Code::HOST_ISOLATED,
            Code::HOST_REFUSED,
        ];
        self.has_failed && codes.into_iter().any(|code| warning.is(code))
    }
}

/// Waits until it is clear whether the host meets the `expectation`. Returns the daemon's last
/// report and one line per peer.
pub(super) async fn wait(
    client: &Client,
    engine: &Engine,
    peers: &[PeerAddress],
    expectation: Expectation,
) -> Result<(Report, Vec<PeerLine>), CommandError> {
    let expects_targets = peers.is_empty() && has_other_nodes(engine).await?;
    let start = Instant::now();

    loop {
        let elapsed = start.elapsed();
        match client.overview().await {
            Ok(report) => {
                let lines: Vec<_> = peers.iter().map(|peer| line(peer, &report)).collect();
                let mut progress = progress(&report, &lines);

                // The daemon serves before the Engine has told it about the swarm's nodes.
                let has_targets = report.mesh.iter().any(|mesh| !mesh.targets.is_empty());
                if expects_targets && !has_targets {
                    progress.is_settled = false;
                }

                if elapsed < PAIRING_TIMEOUT && report.mesh.as_ref().and_then(waits_at).is_some() {
                    progress.is_settled = false;
                }

                if expectation.is_decided(progress, elapsed) {
                    return Ok((report, lines));
                }
            }
            Err(error) if expectation.is_decided(Progress::default(), elapsed) => {
                return Err(error);
            }
            // The daemon may be restarting.
            Err(_) => {}
        }

        sleep(POLL_INTERVAL).await;
    }
}

/// Summarises the result of [`wait`].
pub(super) fn progress(report: &Report, lines: &[PeerLine]) -> Progress {
    let mut progress = Progress {
        is_replaced: false,
        has_joined: has_joined(report),
        is_rejected: lines.iter().any(|line| line.is_rejected),
        is_settled: lines.iter().all(|line| line.is_settled),
    };
    let Some(mesh) = &report.mesh else {
        return progress;
    };

    let outcomes = || mesh.dial_outcomes.values();
    progress.is_replaced = outcomes().any(|one| matches!(one, DialOutcome::PasswordReplaced(_)));

    // A host without a list depends on those that it has discovered, such as its swarm's managers.
    if lines.is_empty() {
        let mut addresses = mesh.targets.iter().flat_map(|target| &target.addresses);
        progress.is_settled =
            addresses.all(|address| mesh.dial_outcomes.get(address).is_some_and(is_final));
        progress.is_rejected =
            outcomes().any(|one| matches!(one, DialOutcome::PasswordRejected(_)));
    }
    progress
}

/// Names the hosts that this one has joined, for a launch without a list of hosts.
pub(super) fn discovered(report: &Report) -> Option<String> {
    let mesh = report.mesh.as_ref().filter(|_| has_joined(report))?;
    let nicknames = report.nicknames();

    let peers = mesh.peers.iter();
    let others = peers.filter(|peer| peer.reachable && peer.id != mesh.id);
    let names = BTreeSet::from_iter(others.map(|peer| nicknames.unique(peer.id)));
    Some(format!("connected to {}", short_list(names)))
}

/// Says how to admit this host, if it is waiting for that.
pub(super) fn ways_in(report: &Report) -> Option<String> {
    let mesh = report.mesh.as_ref()?;
    let member = waits_at(mesh)?;

    let mut text =
        "This host joins as soon as you run one of these on any host of that mesh:\n".to_owned();
    if let Some(address) = own_address(mesh, member) {
        text += &format!("  weave connect {address}\n");
    }
    text += &format!(
        "  weave connect {}    (also works behind NAT)\n\
         Or launch it with the key that `weave password` prints there:\n  \
         WEAVE_PASSWORD=KEY weave launch\n",
        mesh.id
    );
    Some(text)
}

/// Returns the address of a host whose mesh has not admitted this one yet.
fn waits_at(mesh: &MeshStatus) -> Option<SocketAddr> {
    let mut outcomes = mesh.dial_outcomes.iter();
    let (address, _) = outcomes.find(|(_, outcome)| **outcome == DialOutcome::Waiting)?;
    Some(*address)
}

/// Returns the address at which `member` can reach this host, unless a NAT is in between.
fn own_address(mesh: &MeshStatus, member: SocketAddr) -> Option<String> {
    let mut own = mesh.listening.clone().ok()?;
    if own.ip().is_unspecified() {
        let any: IpAddr = match member {
            SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };

        // Connecting a UDP socket selects its source address, and sends nothing.
        let socket = UdpSocket::bind((any, 0)).ok()?;
        socket.connect(member).ok()?;
        own.set_ip(socket.local_addr().ok()?.ip());
    }

    if own.port() == member.port() {
        return Some(own.ip().to_string());
    }
    Some(own.to_string())
}

/// Returns whether the host is connected to another one.
pub(super) fn has_joined(report: &Report) -> bool {
    let Some(mesh) = &report.mesh else {
        return false;
    };

    // Reachability alone lags behind a closed session, and a session alone may yet be refused.
    let mut connections = mesh.connections.iter();
    let mut peers = mesh.peers.iter();
    connections.any(|connection| connection.state == ConnectionState::Established)
        && peers.any(|peer| peer.reachable && peer.id != mesh.id)
}

/// Returns whether the Engine is in a swarm with nodes that the daemon will dial.
async fn has_other_nodes(engine: &Engine) -> Result<bool, EngineError> {
    let mut swarm = Swarm {
        info: engine.info().await?.swarm,
        ..Swarm::default()
    };

    // Listing the nodes stalls without a quorum, which the only manager always has.
    if swarm.info.control_available && swarm.others().is_empty() {
        swarm.nodes = engine.nodes().await.ok();
    }
    Ok(!swarm.others().is_empty())
}

/// Returns whether another attempt is unlikely to end differently. A host that has seen several
/// wrong passwords closes most connections without a reason, whatever the password is now.
fn is_final(outcome: &DialOutcome) -> bool {
    !matches!(outcome, DialOutcome::Rejected(_))
}

/// Describes the state of the connection to `peer`.
fn line(peer: &PeerAddress, report: &Report) -> PeerLine {
    let name = peer.to_string();
    let Some(mesh) = &report.mesh else {
        return PeerLine::pending(&name);
    };
    let Some(target) = mesh.targets.iter().find(|target| target.target == name) else {
        return PeerLine::pending(&name);
    };
    if let Some(cause) = &target.error {
        return PeerLine::unresolved(&name, cause);
    }

    if name.parse::<PeerId>().is_ok() {
        return PeerLine::new(&name, "admitted when it connects", false, true);
    }

    // A name may have several addresses, and one that works is enough. Outcomes sort best first.
    let outcomes: Vec<_> = target
        .addresses
        .iter()
        .filter_map(|address| Some((mesh.dial_outcomes.get(address)?, address.port())))
        .collect();
    let has_tried_all = outcomes.len() == target.addresses.len();
    let Some((best, port)) = outcomes.into_iter().min() else {
        return PeerLine::pending(&name);
    };

    match best {
        DialOutcome::Reachable(id) => {
            let (state, is_settled) = connected(*id, mesh, report);
            PeerLine::new(&name, &state, false, is_settled)
        }
        DialOutcome::Local => PeerLine::new(&name, "this host", false, true),
        DialOutcome::Removed => PeerLine::new(&name, "its host was removed", false, true),
        DialOutcome::PasswordRejected(cause) | DialOutcome::PasswordReplaced(cause) => {
            let state = format!("password rejected: {cause}");
            PeerLine {
                is_rejected: true,
                ..PeerLine::new(&name, &state, true, true)
            }
        }
        DialOutcome::Waiting => PeerLine::new(&name, "waiting to be admitted", true, true),
        DialOutcome::Stranger(cause) => {
            PeerLine::new(&name, &format!("not connected: {cause}"), true, true)
        }
        DialOutcome::Rejected(cause) => {
            let state = format!("not connected: {cause}");
            PeerLine::new(&name, &state, true, is_final(best))
        }
        DialOutcome::Unreachable(cause) => {
            let state = unreachable(cause, port);
            PeerLine::new(&name, &state, true, has_tried_all)
        }
    }
}

/// Describes a reachable peer, and returns whether its transport has been selected.
fn connected(id: PeerId, mesh: &MeshStatus, report: &Report) -> (String, bool) {
    let peer = mesh.peers.iter().find(|peer| peer.id == id);
    let nickname = peer.map_or_else(|| id.short(), |peer| peer.nickname.clone());

    let status = report.transports.iter().find(|status| status.peer == id);
    let selected = status.map(|status| &status.selected);
    let Some(selected) = selected.filter(|selected| selected.transport != Transport::None) else {
        let state = format!("connected to {nickname} (no transport yet; see `weave status hosts`)");
        return (state, false);
    };

    let security = match selected.transport {
        Transport::Tunnel => "encrypted",
        Transport::Vxlan | Transport::None => "not encrypted",
    };
    let state = format!(
        "connected to {nickname} ({}, {security})",
        selected.transport
    );
    (state, true)
}

fn unreachable(cause: &str, port: u16) -> String {
    // `cause` is the text of an `io::Error`, or the mesh's own message for a timeout.
    if crate::status::is_port_closed(cause) {
        return format!(
            "connection refused; run `weave launch` on that host, or check that it uses port \
             {port} (retrying in the background)"
        );
    }

    let prefix = if cause.contains("(os error") {
        "unreachable: "
    } else {
        ""
    };
    format!(
        "{prefix}{cause}; check that the host is up and that firewalls allow TCP port {port} \
         (retrying in the background)"
    )
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;
    use crate::status::report::examples;

    /// Describes the target `node2`, whose addresses have these outcomes.
    fn describe(outcomes: &[Option<DialOutcome>]) -> PeerLine {
        let mut report = examples::report();
        let mesh = report.mesh.as_mut().unwrap();
        mesh.targets[0].addresses.clear();
        for (host, outcome) in (1..).zip(outcomes) {
            let address = ([192, 0, 2, host], 6783).into();
            mesh.targets[0].addresses.push(address);
            mesh.dial_outcomes
                .extend(outcome.clone().map(|outcome| (address, outcome)));
        }
        line(&"node2".parse().unwrap(), &report)
    }

    #[test]
    fn the_best_outcome_among_the_addresses_is_reported() {
        let failed = |errno| {
            let cause = io::Error::from_raw_os_error(errno).to_string();
            Some(DialOutcome::Unreachable(cause))
        };
        let refused = || failed(libc::ECONNREFUSED);
        let reachable = Some(DialOutcome::Reachable(PeerId::from_bytes([2; 16])));
        let password = Some(DialOutcome::PasswordRejected("they differ".into()));
        let timeout = Some(DialOutcome::Unreachable("timed out after 3 s".into()));
        let closed = Some(DialOutcome::Rejected("closed".into()));
        for (outcomes, expected, is_settled) in [
            (vec![None], "still connecting", false),
            (
                vec![refused(), None],
                "connection refused; run `weave launch`",
                false,
            ),
            (vec![refused()], "connection refused", true),
            (vec![failed(libc::EHOSTUNREACH)], "unreachable: ", true),
            (vec![timeout], "timed out after 3 s; check", true),
            (vec![refused(), password], "password rejected", true),
            (
                vec![refused(), reachable, None],
                "connected to node2 (vxlan, not encrypted)",
                true,
            ),
            (vec![Some(DialOutcome::Local)], "this host", true),
            (vec![closed], "not connected: closed", false),
        ] {
            let line = describe(&outcomes);
            assert!(
                line.text.starts_with(&format!("node2: {expected}")),
                "{line:?}"
            );
            assert_eq!(line.is_settled, is_settled, "{line:?}");
        }
    }
}
