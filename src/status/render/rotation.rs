//! The output of `weave remove` and `weave password --change`.

use std::collections::BTreeSet;

use weave_common::nicknames::{Nicknames, short_list};
use weave_mesh::{MeshStatus, PeerStatus};

use super::Style;
use super::text::{State, Text, cell, list, state_cell, yes_or_no};

/// Lists the hosts that are about to be removed, and those that will get the new password.
pub(crate) fn plan(keep: &[&PeerStatus], remove: &[&PeerStatus], style: Style) -> String {
    let mut text = Text::new(style);
    if !remove.is_empty() {
        text.add_line(format!("Removing permanently: {}", names(remove)));
    }

    let nicknames = Nicknames::new(keep.iter().map(|host| (host.id, host.nickname.as_str())));
    let mut sorted = keep.to_vec();
    sorted.sort_by_key(|host| &host.nickname);

    text.add_line("Only these hosts get the new password:");
    text.start_table("HOST  ID  REACHABLE  ADDRESSES  NOTE");
    for host in sorted {
        text.add_row([
            cell(&host.nickname),
            cell(host.id.short()),
            yes_or_no(host.reachable),
            cell(list(&host.addresses)),
            state_cell(suspicion(host, remove, &nicknames), State::Bad),
        ]);
    }

    text.add_line("");
    text.add_line(
        "Whoever knew the password could add hosts. If one of these is not yours, remove it too.",
    );
    text.finish()
}

/// Says which members have the new password, given the state of the mesh afterwards.
pub(crate) fn spread(mesh: &MeshStatus, style: Style) -> String {
    let mut text = Text::new(style);
    let pending = pending(mesh);
    if pending.is_empty() {
        text.add_line("All hosts have the current password.");
    } else {
        text.add_line(format!(
            "These hosts do not have the current password yet, and admit removed hosts until then: {}",
            short_list(pending)
        ));
    }
    text.finish()
}

/// Returns the names of the members that do not have the current password yet.
pub(crate) fn pending(mesh: &MeshStatus) -> Vec<String> {
    let nicknames = mesh.nicknames();
    let pending = mesh.rotation.iter().flat_map(|rotation| &rotation.pending);
    pending.map(|peer| nicknames.unique(*peer)).collect()
}

/// Returns why `host` could be another identity of a removed host, or an empty string.
fn suspicion(host: &PeerStatus, remove: &[&PeerStatus], nicknames: &Nicknames) -> &'static str {
    let removed_ips: BTreeSet<_> = remove
        .iter()
        .flat_map(|removed| &removed.addresses)
        .map(|address| address.ip())
        .collect();
    let is_removed = |peer| remove.iter().any(|removed| removed.id == peer);

    if host
        .addresses
        .iter()
        .any(|address| removed_ips.contains(&address.ip()))
    {
        "shares an address with a removed host"
    } else if host.via.is_some_and(is_removed) {
        "reached through a removed host"
    } else if nicknames.is_shared(&host.nickname) {
        "another host has the same name"
    } else {
        ""
    }
}

/// Returns a list of the hosts' nicknames and IDs. A host chooses its nickname, so control
/// characters are escaped.
pub(crate) fn names(hosts: &[&PeerStatus]) -> String {
    let mut names = Vec::new();
    for host in hosts {
        names.push(host.id.called(&host.nickname.escape_debug().to_string()));
    }
    names.join(", ")
}

#[cfg(test)]
mod tests {
    use weave_common::types::PeerId;

    use super::*;

    fn host(number: u8, nickname: &str, address: u8) -> PeerStatus {
        let id = PeerId::from_bytes([number; 16]);
        PeerStatus {
            id,
            nickname: nickname.to_owned(),
            version: String::new(),
            reachable: true,
            via: Some(id),
            addresses: vec![([192, 0, 2, address], 6783).into()],
            port: None,
            links: Vec::new(),
            records: 0,
            changes: 0,
        }
    }

    #[test]
    fn the_plan_marks_possible_identities_of_the_removed_host() {
        let laptop = host(1, "laptop", 1);
        let hidden = PeerStatus {
            via: Some(laptop.id),
            ..host(4, "hidden\u{1b}[2K", 4)
        };
        let keep = [
            &host(2, "cloud", 2),
            &host(3, "twin", 1),
            &hidden,
            &host(5, "web", 5),
            &host(6, "web", 6),
        ];

        let plan = plan(&keep, &[&laptop], Style::Plain);
        let rows = plan.lines().skip(4).take(keep.len());
        let notes: Vec<_> = rows
            .map(|row| row.split(":6783").last().unwrap().trim())
            .collect();
        assert_eq!(
            notes,
            [
                "",
                "reached through a removed host",
                "shares an address with a removed host",
                "another host has the same name",
                "another host has the same name",
            ]
        );
        assert!(!plan.contains('\u{1b}'));
    }
}
