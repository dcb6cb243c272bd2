//! Explains a missing quorum by the state of the mesh.
//!
//! The allocator only knows how many peers it has heard from. Which ones are missing, and why, is
//! known to the mesh.

use std::collections::BTreeSet;

use weave_mesh::{ConnectionState, Mesh, MeshStatus};

use super::{Ipam, IpamError};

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
        return "no configured host is missing: add hosts with `weave connect`, or check that \
                --ipalloc-init matches the hosts that vote"
            .to_owned();
    }

    if missing.len() > MAX_LISTED {
        let omitted = missing.len() - MAX_LISTED;
        missing.truncate(MAX_LISTED);
        missing.push(format!("and {omitted} more"));
    }

    let list = missing.join("; ");
    format!("missing: {list}. See `weave status hosts`")
}

/// Lists each unreachable peer or target as `name (reason)`.
fn missing_peers(mesh: &MeshStatus) -> Vec<String> {
    let mut missing = Vec::new();
    for target in &mesh.targets {
        if let Some(error) = &target.error {
            missing.push(format!("{} ({error})", target.target));
        }
    }

    // A peer is listed at most once, and not at all if it is reachable through another one.
    let reachable = mesh.peers.iter().filter(|peer| peer.reachable);
    let mut accounted_for: BTreeSet<_> = reachable.map(|peer| peer.id).collect();

    for connection in &mesh.connections {
        if connection.state == ConnectionState::Established {
            continue;
        }
        if let Some(peer) = connection.peer
            && !accounted_for.insert(peer)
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

    // For the remaining peers, there is no connection attempt that could give a reason.
    for peer in &mesh.peers {
        if !accounted_for.contains(&peer.id) {
            missing.push(format!("{} (unreachable)", peer.nickname));
        }
    }
    missing
}
