//! Warns about local networks that have the attachable flag.
//!
//! The flag only has a purpose on swarm networks, but `docker swarm leave` disconnects all
//! containers from every network that has it (moby#42877). Docker cannot clear the flag.

use std::collections::BTreeSet;

use weave_common::text::shell_quote;
use weave_common::warnings::{Code, Warning};

use super::snapshot::Snapshot;

/// Warns if leaving the swarm would disconnect containers from local networks.
pub(super) fn check(snapshot: &Snapshot) -> Vec<Warning> {
    if snapshot.swarm.is_member() != Some(true) {
        return Vec::new();
    }

    let attachments = snapshot.containers.running().flat_map(|c| &c.attachments);
    let in_use: BTreeSet<_> = attachments.map(|a| &a.network_id).collect();
    let affected = snapshot.own_networks().filter(|network| {
        network.attachable && network.scope != "swarm" && in_use.contains(&network.id)
    });

    let mut warnings = Vec::new();
    for network in affected {
        let name = &network.name;
        let message = format!(
            "`docker swarm leave` would disconnect all containers from the attachable local \
             network {name}"
        );
        let remedy = format!("recreate {} without --attachable", shell_quote(name));
        warnings.push(Warning::new(Code::NETWORK_ATTACHABLE, message, remedy).about(name));
    }
    warnings
}
