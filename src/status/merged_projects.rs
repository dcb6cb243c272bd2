//! Finds unrelated Compose projects that have become one, because their folders have the same name.

use std::collections::{BTreeMap, BTreeSet};

use weave_common::nicknames::Nicknames;
use weave_common::types::PeerId;
use weave_common::warnings::{Code, Warning};
use weave_health::{HealthStatus, ServiceHealth};

/// Returns a warning for each such project.
///
/// It takes two hosts that have a common service in different directories, and that either define it
/// differently, or each have a service of their own.
pub(super) fn warnings(health: &HealthStatus, names: &Nicknames) -> Vec<Warning> {
    let mut projects = BTreeMap::<_, Vec<_>>::new();
    for service in &health.services {
        if let Some((project, _)) = service.name.split_once('/') {
            projects.entry(project).or_default().push(service);
        }
    }

    let mut warnings = Vec::new();
    for (project, services) in projects {
        if let Some((service, hosts)) = find_merged(&services) {
            let message = format!(
                "the projects called {project} on {} seem to be unrelated, but share one network, so \
                 clients of {service} reach both",
                names.list(hosts)
            );
            let remedy = "give each Compose file a `name` of its own; if they are one project, keep it \
                          in the same directory on all hosts";
            warnings.push(Warning::new(Code::NETWORK_MERGED, message, remedy).about(project));
        }
    }
    warnings
}

/// Returns a service of one project, and two of its hosts that seem to run unrelated projects.
fn find_merged<'a>(services: &[&'a ServiceHealth]) -> Option<(&'a str, [PeerId; 2])> {
    let runs_on =
        |service: &ServiceHealth, peer| service.hosts.iter().any(|host| host.peer == peer);
    let has_own = |one, other| {
        services
            .iter()
            .any(|s| runs_on(s, one) && !runs_on(s, other))
    };

    for service in services.iter().filter(|one| is_on_one_segment(one)) {
        let Some((first, others)) = service.hosts.split_first() else {
            continue;
        };

        for other in others {
            let (Some(ours), Some(theirs)) = (first.origin, other.origin) else {
                continue;
            };
            if ours.directory == theirs.directory {
                continue;
            }

            if ours.definition != theirs.definition
                || (has_own(first.peer, other.peer) && has_own(other.peer, first.peer))
            {
                return Some((&service.name, [first.peer, other.peer]));
            }
        }
    }
    None
}

/// Returns whether each of a service's networks is the same on all of its hosts.
fn is_on_one_segment(service: &ServiceHealth) -> bool {
    let names = BTreeSet::from_iter(service.networks.iter().map(|network| &network.name));
    names.len() == service.networks.len()
}

#[cfg(test)]
mod tests {
    use weave_health::Origin;

    use super::*;
    use crate::status::report::examples::service;

    /// Returns a service, given the directory and the definition that each of its hosts has.
    fn of_shop(name: &str, hosts: &[(u8, u32, u32)]) -> ServiceHealth {
        let peers = Vec::from_iter(hosts.iter().map(|(peer, ..)| *peer));
        let mut service = service(&format!("shop/{name}"), &peers);
        for (host, &(_, directory, definition)) in service.hosts.iter_mut().zip(hosts) {
            host.origin = Some(Origin {
                directory,
                definition,
            });
        }
        service
    }

    #[test]
    fn only_projects_that_differ_in_directory_and_contents_are_unrelated() {
        let is_merged =
            |services: &[ServiceHealth]| find_merged(&Vec::from_iter(services)).is_some();
        let replicas = of_shop("redis", &[(1, 1, 1), (2, 2, 1)]);
        let (here, there) = (of_shop("wiki", &[(1, 1, 3)]), of_shop("web", &[(2, 2, 4)]));

        assert!(!is_merged(&[of_shop("redis", &[(1, 1, 1), (2, 1, 2)])]));
        assert!(is_merged(&[of_shop("redis", &[(1, 1, 1), (2, 2, 2)])]));
        assert!(!is_merged(&[replicas.clone(), here.clone()]));
        assert!(is_merged(&[replicas, here, there]));
    }
}
