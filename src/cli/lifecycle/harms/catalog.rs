//! Finds the containers that a catalog lists now, but would withhold after the upgrade.

use std::collections::BTreeSet;
use std::fs;
use std::net::Ipv4Addr;
use std::sync::Arc;

use weave_catalog::{Entry, Listed, first_clashes};
use weave_common::labels::{COMPOSE_PROJECT, COMPOSE_SERVICE};
use weave_common::paths::Paths;
use weave_common::types::PeerId;
use weave_docker::engine::{Container, Engine};

use super::previous::{Previous, is_early};
use super::{Harm, Kind};
use crate::cli::error::CommandError;

/// Reads each catalog as Traefik does, and applies this version's rule to it.
pub(super) async fn find(paths: &Paths, previous: &Previous) -> Result<Vec<Harm>, CommandError> {
    let mut harms = Vec::new();
    if !is_early(&previous.version) {
        return Ok(harms);
    }

    for directory in fs::read_dir(paths.catalogs()).into_iter().flatten() {
        let directory = directory?;
        let socket = directory.path().join(weave_catalog::SOCKET_NAME);
        if socket.exists() {
            let containers = Engine::new(socket).containers().await?;
            let network = directory.file_name().display().to_string();
            harms.extend(clashes(&network, &containers, previous.mesh.id));
        }
    }
    Ok(harms)
}

/// The catalog lists the newest container first, and does not say on which host it is.
fn clashes(network: &str, containers: &[Container], owner: PeerId) -> Vec<Harm> {
    let listed = containers.iter().rev().map(|container| {
        Arc::new(Listed {
            owner,
            address: Ipv4Addr::UNSPECIFIED,
            entry: entry(container),
        })
    });

    let mut harms = Vec::new();
    let mut named = BTreeSet::new();
    for clash in first_clashes(&Vec::from_iter(listed)) {
        let name = &clash.withheld.entry.name;
        if let Some(first) = &clash.first
            && named.insert(name.clone())
        {
            let message = format!(
                "the catalog of network {network} would withhold container {name}, because {} \
                 already defines traefik.{}",
                first.entry.name, clash.name
            );
            let remedy = "give its routers, services and middlewares names of their own";
            harms.push(Harm::new(Kind::ClientsLost, name, message, remedy));
        }
    }
    harms
}

fn entry(container: &Container) -> Entry {
    let labels = &container.labels;
    let value = |key: &str| labels.any(key).map(str::to_owned);

    // Only the name of a task, STACK_SERVICE.SLOT.ID, tells its stack.
    let name = container.name();
    let service = name.split_once('.').map(|(service, _)| service);
    let stack = service.and_then(|service| service.rsplit_once('_'));

    Entry {
        id: container.id.clone(),
        name: name.to_owned(),
        labels: labels
            .keys()
            .filter_map(|key| Some((key.clone(), value(key)?)))
            .collect(),
        compose: value(COMPOSE_PROJECT).zip(value(COMPOSE_SERVICE)),
        group: stack
            .map(|(stack, service)| format!("{stack}/{service}"))
            .unwrap_or_default(),
        ..Entry::default()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_newer_of_two_projects_with_one_router_is_named() {
        let container = |name: &str| {
            let labels = json!({"traefik.http.routers.web.rule": "Host(`shop.example`)"});
            let listed = json!({"Id": name, "Names": [format!("/{name}")], "Labels": labels});
            serde_json::from_value(listed).unwrap()
        };
        let newest_first = ["staging_web.1.c", "shop_web.2.b", "shop_web.1.a"].map(container);

        let harms = clashes("web", &newest_first, PeerId::from_bytes([1; 16]));
        let subjects = Vec::from_iter(harms.iter().map(|harm| &harm.subject));
        assert_eq!(subjects, ["staging_web.1.c"]);
    }
}
