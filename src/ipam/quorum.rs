//! Explains a missing quorum by the state of the mesh.
//!
//! The allocator only knows how many peers it has heard from. Which ones are missing, and why, is
//! known to the mesh.

use std::collections::BTreeSet;

use super::{Ipam, IpamError};
use crate::mesh::{ConnectionState, Mesh, MeshStatus};

/// Maximum number of missing peers that an error message lists.
const MAX_LISTED: usize = 5;

impl Ipam {
    /// Makes quorum errors name the peers that are missing from this mesh.
    #[must_use]
    pub fn with_mesh(mut self, mesh: Mesh) -> Self {
        self.mesh = Some(mesh);
        self
    }

    /// Adds the missing peers and the remedy to a quorum error. Other errors are unchanged.
    pub(super) fn with_missing_peers(&self, error: IpamError) -> IpamError {
        match (error, &self.mesh) {
            (IpamError::NoQuorum(reason), Some(mesh)) => {
                IpamError::NoQuorum(format!("{reason}; {}", explain(&mesh.status())))
            }
            (error, _) => error,
        }
    }
}

fn explain(mesh: &MeshStatus) -> String {
    let mut missing = missing_peers(mesh);
    if missing.is_empty() {
        return "no configured peer is missing: add peers with `weave connect`, or check that \
                --ipalloc-init matches the hosts that vote"
            .to_owned();
    }
    if missing.len() > MAX_LISTED {
        let more = format!("and {} more", missing.len() - MAX_LISTED);
        missing.truncate(MAX_LISTED);
        missing.push(more);
    }
    format!(
        "missing: {}. See `weave status connections`",
        missing.join("; ")
    )
}

/// Lists each unreachable peer or target as `name (reason)`.
fn missing_peers(mesh: &MeshStatus) -> Vec<String> {
    let mut missing = Vec::new();
    for target in &mesh.targets {
        if let Some(error) = &target.error {
            missing.push(format!("{} ({error})", target.target));
        }
    }

    let (reachable, unreachable): (Vec<_>, Vec<_>) =
        mesh.peers.iter().partition(|peer| peer.reachable);
    let mut covered: BTreeSet<_> = reachable.iter().map(|peer| peer.id).collect();
    for connection in &mesh.connections {
        if connection.state == ConnectionState::Established
            || connection.peer.is_some_and(|peer| !covered.insert(peer))
        {
            continue;
        }
        let reason = match connection.reason.as_str() {
            "" => "no response yet",
            reason => reason,
        };
        missing.push(match &connection.nickname {
            Some(name) => format!("{name} at {} ({reason})", connection.address),
            None => format!("{} ({reason})", connection.address),
        });
    }

    for peer in unreachable {
        if !covered.contains(&peer.id) {
            missing.push(format!("{} (unreachable)", peer.nickname));
        }
    }
    missing
}
