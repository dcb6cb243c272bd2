//! Warns when the host's firewall or routes keep containers from reaching the weaveDNS server.

use super::snapshot::Snapshot;
use crate::common::warnings::Warning;

pub(super) fn route(snapshot: &Snapshot) -> Vec<Warning> {
    Vec::from_iter(snapshot.dns_obstacles.detour.clone())
}

/// Checks any firewall but firewalld.
pub(super) fn firewall(snapshot: &Snapshot) -> Vec<Warning> {
    let blocked = snapshot.dns_obstacles.blocked.iter();
    blocked
        .filter(|b| !b.by_firewalld)
        .map(|b| b.warning.clone())
        .collect()
}

/// Checks firewalld, which also blocks queries while it reloads.
pub(super) fn firewalld(snapshot: &Snapshot) -> Vec<Warning> {
    let blocked = snapshot.dns_obstacles.blocked.iter();
    blocked
        .filter(|b| b.by_firewalld)
        .map(|b| b.warning.clone())
        .collect()
}
