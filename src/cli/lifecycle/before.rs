//! The state of the daemon before a launch.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use weave_common::types::Secret;
use weave_common::warnings::Code;
use weave_docker::engine::Plugin;

use super::peer_report;
use crate::cli::client::Client;
use crate::control::{Command, PasswordCommand};
use crate::daemon::ipam;
use crate::status::mesh_ports;
use crate::status::render::Section;

/// What the running daemon reports. Empty if it does not respond.
#[derive(Default)]
pub(super) struct Before {
    pub(super) version: Option<String>,
    /// The password in use, which differs from the setting once the mesh has replaced it.
    pub(super) password: Option<Secret>,
    pub(super) has_joined: bool,
    /// Whether the daemon has failed to open its journal, which it tries only at its start.
    pub(super) lacks_allocator: bool,
    /// The mesh ports of this host and its reachable peers.
    pub(super) ports: BTreeSet<u16>,
    /// The addresses of this host and its reachable peers, which all have the password in use.
    pub(super) members: BTreeSet<SocketAddr>,
    /// The addresses of the other hosts that the daemon knows of.
    pub(super) outsiders: BTreeSet<SocketAddr>,
}

impl Before {
    pub(super) async fn read(plugin: Option<&Plugin>, client: &Client) -> Self {
        if !plugin.is_some_and(|plugin| plugin.enabled) {
            return Self::default();
        }
        let Ok(report) = client.report(Section::Peers).await else {
            return Self::default();
        };

        let mut members = BTreeSet::new();
        let mut outsiders = BTreeSet::new();
        if let Some(mesh) = &report.mesh {
            outsiders.extend(mesh.dial_outcomes.keys());
            for peer in &mesh.peers {
                if peer.reachable {
                    members.extend(&peer.addresses);
                } else {
                    outsiders.extend(&peer.addresses);
                }
            }
        }

        Self {
            password: password_in_use(client).await,
            has_joined: peer_report::has_joined(&report),
            lacks_allocator: report.own_warnings.iter().any(|warning| {
                warning.key() == (Code::STATE_UNREADABLE.name(), ipam::WARNING_SUBJECT)
            }),
            ports: mesh_ports::all(&report).into_values().collect(),
            outsiders: &outsiders - &members,
            members,
            version: Some(report.version),
        }
    }
}

/// Returns the password with which the daemon authenticates, if it has one.
pub(super) async fn password_in_use(client: &Client) -> Option<Secret> {
    let show = Command::Password(PasswordCommand::Show);
    let response = client.command(&show).await.ok()?;
    Some(Secret::new(response.concat()))
}
