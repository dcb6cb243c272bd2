//! Executes `weave dns-add` and `weave dns-remove`.

use std::collections::BTreeMap;
use std::net::IpAddr;

use weave_common::lookup;
use weave_common::nicknames::short_list;
use weave_dns::{Dns, DnsError, Move, MoveError, NameRequest, Target};

use super::command::{ControlError, DnsEntryArgs};
use crate::subsystems::Subsystems;

/// Adds or moves names. Returns a line for each service or container that has got names from another,
/// or from afar.
pub(super) fn add(
    daemon: &Subsystems,
    dns: &Dns,
    args: DnsEntryArgs,
) -> Result<Vec<String>, ControlError> {
    let request = request(args)?;
    let moves = match dns.add(request.clone()) {
        Err(DnsError::UnknownContainer(text)) if request.addresses.is_empty() => {
            dns.move_to(&target(daemon, &text)?, request.name.as_ref())
        }
        result => result,
    };

    let moves = moves.map_err(|error| explain(daemon, error))?;
    Ok(describe(daemon, moves, ["gave", "to"]))
}

/// Removes or frees names. Returns a line for each service or container whose names are free now.
pub(super) fn remove(
    daemon: &Subsystems,
    dns: &Dns,
    args: DnsEntryArgs,
) -> Result<Vec<String>, ControlError> {
    let request = request(args)?;
    let freed = match dns.remove(request.clone()) {
        Err(DnsError::UnknownContainer(text)) if request.addresses.is_empty() => {
            dns.free(&target(daemon, &text)?, request.name.as_ref())
        }
        result => result,
    };
    let freed = freed.map_err(|error| explain(daemon, error))?;
    Ok(describe(daemon, freed, ["took", "from"]))
}

/// Converts an error, and adds the choices of hosts by their nicknames.
fn explain(daemon: &Subsystems, error: DnsError) -> ControlError {
    let DnsError::Move(MoveError::SeveralHosts { name, hosts }) = &error else {
        return dns_error(error);
    };
    let nicknames = daemon.mesh.status().nicknames();
    let hosts = hosts.iter().map(|host| nicknames.argument(*host));
    let choices = short_list(hosts.map(|host| format!("{name}@{host}")));
    ControlError::Refused(format!("{error}: {choices}"))
}

/// Reads `SERVICE` or `SERVICE@HOST`, where the host is a nickname or an ID.
pub(super) fn target(daemon: &Subsystems, text: &str) -> Result<Target, ControlError> {
    let Some((name, host)) = text.split_once('@') else {
        let name = text.to_owned();
        return Ok(Target { name, host: None });
    };

    if name.is_empty() || host.is_empty() {
        let reason = format!("expected SERVICE@HOST or CONTAINER@HOST, got {text}");
        return Err(ControlError::Refused(reason));
    }

    let peers = daemon.mesh.status().peers;
    let ids = Vec::from_iter(peers.iter().map(|peer| peer.id.to_string()));
    let known = ids.iter().zip(&peers);
    let known = known.map(|(id, peer)| (id.as_str(), peer.nickname.as_str()));
    let found = lookup::resolve(host, known);
    let found = found.map_err(|error| ControlError::Refused(error.to_string()))?;

    let Some(position) = ids.iter().position(|id| Some(id.as_str()) == found) else {
        let reason = format!("no host is called {host}; to list them, run `weave status hosts`");
        return Err(ControlError::Refused(reason));
    };
    Ok(Target {
        name: name.to_owned(),
        host: Some(peers[position].id),
    })
}

fn describe(daemon: &Subsystems, moves: Vec<Move>, [verb, preposition]: [&str; 2]) -> Vec<String> {
    let mut names = BTreeMap::<_, Vec<_>>::new();
    for Move { holder, host, name } in moves {
        names.entry((holder, host)).or_default().push(name);
    }

    let nicknames = daemon.mesh.status().nicknames();
    let mut lines = Vec::new();
    for ((holder, host), names) in names {
        let mut owner = if holder.is_empty() {
            "the addresses".to_owned()
        } else {
            holder
        };
        if let Some(host) = host {
            owner += &format!(" on {}", nicknames.unique(host));
        }
        lines.push(format!("{verb} {} {preposition} {owner}", names.join(", ")));
    }
    lines
}

/// Splits the arguments into IP addresses and a container.
fn request(args: DnsEntryArgs) -> Result<NameRequest, ControlError> {
    let mut request = NameRequest {
        name: args.name,
        ..NameRequest::default()
    };

    for arg in args.what {
        if let Ok(address) = arg.parse::<IpAddr>() {
            request.addresses.insert(address);
        } else if let Some(first) = request.container.replace(arg.clone()) {
            let reason = format!("expected one container, got {first} and {arg}");
            return Err(ControlError::Refused(reason));
        }
    }
    Ok(request)
}

pub(super) fn dns_error(error: DnsError) -> ControlError {
    match error {
        DnsError::Store(error) => ControlError::Store(error.to_string()),
        error => ControlError::Refused(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_are_split_into_addresses_and_container() {
        let args = |what: &[&str]| DnsEntryArgs {
            what: what.iter().map(|arg| (*arg).to_owned()).collect(),
            name: None,
        };
        let parsed = request(args(&["10.1.0.1", "shop", "fd00::1"])).unwrap();
        assert_eq!(parsed.container.as_deref(), Some("shop"));
        assert_eq!(parsed.addresses.len(), 2);
        assert!(request(args(&["shop", "store"])).is_err());
    }
}
