//! Finds out whether a launch would cut this host off from the others.

use std::collections::BTreeSet;
use std::path::Path;

use weave_common::nicknames::short_list;
use weave_common::warnings::Code;

use super::previous::{Previous, is_early};
use super::{Harm, Kind, Upgrade};
use crate::cli::lifecycle::install;

/// Checks the versions of the connected hosts.
pub(super) fn incompatible(previous: &Previous) -> Option<Harm> {
    let peers = previous.mesh.peers.iter();
    let others = peers.filter(|peer| peer.reachable && peer.id != previous.mesh.id);
    let early = Vec::from_iter(
        others
            .filter(|peer| is_early(&peer.version))
            .map(|peer| peer.id),
    );
    if early.is_empty() {
        return None;
    }

    let hosts = previous.nicknames().list(early);
    let message = format!(
        "this version does not work with that of {hosts}, so this host would be cut off from \
         their addresses, names or traffic until they are upgraded too"
    );
    let remedy = "upgrade all hosts together, in a maintenance window";
    Some(Harm::new(Kind::HostCutOff, "version", message, remedy))
}

/// Checks a host whose daemon cannot describe the mesh. Only that daemon knows the other hosts'
/// versions and names, which matter if its state is from an early version.
pub(super) fn unknown(upgrade: &Upgrade<'_>, cause: &str) -> Option<Harm> {
    let peers = weave_mesh::peers_before_pairing(upgrade.store);
    if peers.is_empty() {
        return None;
    }

    let name = install::name(upgrade.plugin);
    let hosts = short_list(peers);
    let remedy = match upgrade.plugin {
        Some(plugin) if plugin.enabled => "try again once `weave status` works".to_owned(),
        Some(_) => format!("run `docker plugin enable {name}`, and try again"),
        None => "launch the previous version, and try again".to_owned(),
    };
    let message = format!(
        "cannot check whether this host would be cut off from {hosts}, or its containers would \
         lose names to them: {cause}"
    );
    Some(Harm::new(Kind::Unchecked, name, message, remedy))
}

/// Checks the `port` of a connected host, given those that it and its peers use now.
pub(in crate::cli) fn port(port: u16, in_use: &BTreeSet<u16>) -> Option<Harm> {
    if in_use.contains(&port) {
        return None;
    }

    let message = format!(
        "no connected host uses the port {port}, so this host's containers would be cut off"
    );
    let remedy = "to change it on all hosts, run `weave stop` before `weave launch` on each";
    Some(Harm::new(Kind::HostCutOff, "port", message, remedy))
}

/// Returns the harm of a password that no other host has. `edited` is the user's own file with it.
pub(in crate::cli) fn password(edited: Option<&Path>) -> Harm {
    let mut remedy = "to change the password on all hosts, run `weave password --change --stdin`, \
                      and to move this host to another mesh, run `weave stop` first"
        .to_owned();
    if let Some(file) = edited {
        remedy += &format!(
            "; if you have edited {}, put the previous password back",
            file.display()
        );
    }

    let message = "no other host has the new password, so it would shut this host out of the mesh";
    Harm::new(Kind::HostCutOff, "password", message, remedy)
}

/// Returns the harm of giving up the password of a connected host.
pub(in crate::cli) fn no_password() -> Harm {
    let message = "without its password, this host would be cut off from the hosts that have one";
    let remedy = "do this on all nodes together, in a maintenance window";
    Harm::new(Kind::HostCutOff, "password", message, remedy)
}

/// Checks a host that has relied on VXLAN, which the hosts of a swarm now use only if they trust it.
pub(super) fn without_tunnel(previous: &Previous, trusts_a_subnet: bool) -> Option<Harm> {
    let mut warnings = previous.own_warnings.iter();
    let failure = warnings.find(|one| one.code == Code::TUNNEL_FAILED.name() && !one.is_outage)?;
    if trusts_a_subnet {
        return None;
    }

    let message = format!(
        "this version encrypts all traffic, so this host's containers would be cut off: {}",
        failure.message
    );
    let remedy = "follow the remedy in `weave status`, or give all hosts --trusted-subnets";
    Some(Harm::new(Kind::HostCutOff, "tunnel", message, remedy))
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use weave_common::types::PeerId;

    use super::*;

    #[test]
    fn only_a_host_that_has_done_without_its_tunnel_is_cut_off() {
        for (is_outage, trusts_a_subnet, is_harmed) in [
            (false, false, true),
            (false, true, false),
            (true, false, false),
        ] {
            let warning = weave_common::warnings::Warning::new(Code::TUNNEL_FAILED, "no", "fix");
            let report = json!({
                "version": "3.0.0+f0543944",
                "mesh": {"id": PeerId::from_bytes([1; 16]), "peers": []},
                "own_warnings": [warning.outage_if(is_outage)],
            });
            let previous = serde_json::from_value(report).unwrap();
            let harm = without_tunnel(&previous, trusts_a_subnet);
            assert_eq!(harm.is_some(), is_harmed);
        }
    }

    #[test]
    fn only_a_connected_host_of_an_early_version_is_incompatible() {
        let [me, other] = [1, 2].map(|byte| PeerId::from_bytes([byte; 16]));
        for (version, reachable, is_harmed) in [
            ("3.0.0", true, true),
            ("3.0.0", false, false),
            ("3.0.0+f0543944", true, false),
        ] {
            let peers = json!([
                {"id": me, "nickname": "me", "version": "3.0.0", "reachable": true},
                {"id": other, "nickname": "other", "version": version, "reachable": reachable},
            ]);
            let report = json!({"version": "3.0.0", "mesh": {"id": me, "peers": peers}});
            let previous = serde_json::from_value(report).unwrap();
            assert_eq!(incompatible(&previous).is_some(), is_harmed, "{version}");
        }
    }
}
