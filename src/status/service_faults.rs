//! Warns about the services that do not run as they should, and about the names that they share.

use std::collections::{BTreeMap, BTreeSet};

use weave_common::nicknames::{Nicknames, short_list};
use weave_common::types::SegmentId;
use weave_common::warnings::{Code, Warning};
use weave_health::{Fault, FaultKind, HealthStatus, ServiceHealth, SwarmFault, SwarmFaultKind};

/// The most services that get a warning of their own.
const MAX_WARNINGS: usize = 8;

/// A name that leads to the services of several projects on one network.
#[derive(Debug)]
pub(crate) struct SharedName<'a> {
    /// The tag of the network's segment.
    pub segment: u32,
    pub name: &'a str,
    pub description: String,
    /// Whether each of the services also has the name on a network without the others.
    pub is_avoidable: bool,
}

/// Returns the warnings about services: outages first, and likely causes before their effects.
pub(super) fn warnings(health: &HealthStatus, names: &Nicknames) -> Vec<Warning> {
    let mut faulty = Vec::new();
    for service in &health.services {
        faulty.extend(describe(service, names).map(|warning| (service, warning)));
    }
    faulty.sort_by_key(|(service, warning)| (!warning.is_outage, rank(service)));

    let rest = faulty.split_off(faulty.len().min(MAX_WARNINGS));
    let mut warnings: Vec<_> = faulty.into_iter().map(|(_, warning)| warning).collect();
    if !rest.is_empty() {
        let services = short_list(rest.iter().map(|(service, _)| service.name.clone()));
        let message = format!("further services have a fault: {services}");
        warnings.push(
            Warning::new(Code::MORE_WARNINGS, message, "see `weave status health`")
                .about("services"),
        );
    }

    for shared in shared_names(health) {
        if !shared.is_avoidable {
            let description = shared.description;
            let message =
                format!("one name leads to the services of several projects: {description}");
            let remedy = "rename the service or its alias, or give each project its own network";
            let warning = Warning::new(Code::SERVICE_NAME_SHARED, message, remedy);
            warnings.push(warning.about(shared.name));
        }
    }
    warnings
}

/// Warns about the avoidable shared names that local containers have `resolved` on the shared network.
///
/// Without such a client they are harmless, as on a network that projects join only for a proxy.
pub(super) fn misled_clients(
    health: &HealthStatus,
    resolved: &[(String, SegmentId)],
) -> Vec<Warning> {
    let resolved = resolved
        .iter()
        .map(|(name, segment)| (name.as_str(), segment.tag()));
    let resolved = BTreeSet::from_iter(resolved);

    let mut warnings = Vec::new();
    for shared in shared_names(health) {
        if shared.is_avoidable && resolved.contains(&(shared.name, shared.segment)) {
            let message = format!(
                "a container has recently resolved a name that leads to the services of several \
                 projects: {}",
                shared.description
            );
            let remedy = format!(
                "make it use {}.NETWORK with its project's own network, or an alias that only one \
                 service has",
                shared.name
            );
            warnings
                .push(Warning::new(Code::SERVICE_NAME_SHARED, message, remedy).about(shared.name));
        }
    }
    warnings
}

/// Returns the warning about a service, if it has a fault.
pub(crate) fn describe(service: &ServiceHealth, names: &Nicknames) -> Option<Warning> {
    match &service.swarm {
        Some(fault) if fault.is_outage() || service.fault().is_none() => {
            Some(of_swarm(&service.name, fault))
        }
        _ => Some(of_container(service, service.fault()?, names)),
    }
}

/// Returns the names that lead to running services of more than one project.
pub(crate) fn shared_names(health: &HealthStatus) -> Vec<SharedName<'_>> {
    let mut holders = BTreeMap::<_, Vec<_>>::new();
    for service in health.services.iter().filter(|one| one.ready() > 0) {
        let Some((project, _)) = service.name.split_once('/') else {
            continue;
        };
        for network in &service.networks {
            for alias in &network.aliases {
                let holder = (project, service, &network.name);
                holders
                    .entry((network.segment, alias))
                    .or_default()
                    .push(holder);
            }
        }
    }

    let is_shared = |segment, name| {
        let holders: &Vec<(&str, _, _)> = &holders[&(segment, name)];
        holders.iter().any(|(project, ..)| *project != holders[0].0)
    };

    let mut shared = Vec::new();
    for (&(segment, name), holders) in &holders {
        if !is_shared(segment, name) {
            continue;
        }

        let is_avoidable = holders.iter().all(|(_, service, _)| {
            let mut networks = service.networks.iter();
            networks.any(|one| one.aliases.contains(name) && !is_shared(one.segment, name))
        });
        let services = short_list(holders.iter().map(|(_, service, _)| &service.name));
        shared.push(SharedName {
            segment,
            name,
            description: format!("{name} on network {} ({services})", holders[0].2),
            is_avoidable,
        });
    }
    shared
}

fn rank(service: &ServiceHealth) -> FaultKind {
    match (&service.swarm, service.fault()) {
        (Some(fault), _) if fault.kind == SwarmFaultKind::MissingTasks => FaultKind::CannotStart,
        (_, Some(fault)) => fault.kind,
        _ => FaultKind::Crashing,
    }
}

fn of_swarm(name: &str, fault: &SwarmFault) -> Warning {
    let SwarmFault {
        kind,
        service,
        running,
        desired,
        error,
    } = fault;
    let subject = subject(name, &format!("{running} of {desired} tasks"), error);
    let remedy = format!(
        "on a manager, see `docker service ps --no-trunc {service}`; fix the cause and run `docker \
         service update --force {service}`, or undo an update with `docker service rollback \
         {service}`"
    );

    let warning = |problem| {
        let message = format!("{problem}: {subject}");
        Warning::new(Code::SERVICE_FAILING, message, &remedy)
    };
    let warning = match kind {
        SwarmFaultKind::MissingTasks => warning("a service lacks tasks"),
        SwarmFaultKind::Crashing => warning("a service keeps crashing"),
        SwarmFaultKind::UpdatePaused => warning("the update of a service has failed"),
        SwarmFaultKind::NoNodes => Warning::new(
            Code::SERVICE_FAILING,
            format!("a global service matches no available node: {name}"),
            format!(
                "on a manager, compare the constraints in `docker service inspect --pretty \
                 {service}` with the nodes, or remove the service"
            ),
        ),
    };
    warning.about(name).outage_if(fault.is_outage())
}

fn of_container(service: &ServiceHealth, fault: &Fault, names: &Nicknames) -> Warning {
    let mut hosts = Vec::new();
    let mut example = String::new();
    for host in &service.hosts {
        if let Some(other) = host.fault.as_ref().filter(|other| other.kind == fault.kind) {
            hosts.push(names.unique(host.peer));
            if other == fault {
                example = names.unique(host.peer);
            }
        }
    }

    let subject = subject(
        &service.name,
        &format!("on {}", short_list(hosts)),
        &fault.cause,
    );
    let (problem, remedy) = advice(fault.kind, &fault.container);
    let message = format!("{problem}: {subject}");
    let remedy = format!("on {example}, {remedy}");
    let warning = Warning::new(Code::SERVICE_FAILING, message, remedy).about(&service.name);
    warning.outage_if(service.has_outage())
}

/// Returns the problem and its remedy for the container `name`.
fn advice(kind: FaultKind, name: &str) -> (&'static str, String) {
    let start = format!(
        "fix the cause, and run `docker start {name}` or recreate it; if it is not needed, run \
         `docker rm {name}`"
    );
    let logs = format!("see `docker logs {name}`");

    match kind {
        FaultKind::DockerStopped => (
            "a service has stopped with Docker",
            "start Docker".to_owned(),
        ),
        FaultKind::CannotStart => (
            "a service cannot start",
            format!("see `docker inspect -f {{{{.State.Error}}}} {name}`, {start}"),
        ),
        FaultKind::Exited => (
            "a service has failed, and has no restart policy",
            format!("{logs}, {start}"),
        ),
        FaultKind::Paused => (
            "a service is paused",
            format!("run `docker unpause {name}`"),
        ),
        FaultKind::GivenUp => (
            "Docker has given up restarting a service",
            format!("{logs}, {start}"),
        ),
        FaultKind::Crashing => (
            "a service keeps crashing",
            format!(
                "{logs}, fix the cause, and run `docker restart {name}`; if it is not needed, run \
                 `docker stop {name}`"
            ),
        ),
        FaultKind::LostNetwork => (
            "a service has lost the network that it shared with another container",
            format!("run `docker restart {name}`, or recreate it if the other was recreated"),
        ),
        FaultKind::NotListening => (
            "a service does not listen behind its published port",
            format!("make {name} listen on 0.0.0.0, or correct its label works.weave.publish"),
        ),
        FaultKind::Unhealthy => (
            "a service fails its health check",
            format!("{logs}, and the check's output in `docker inspect {name}`"),
        ),
    }
}

fn subject(name: &str, extent: &str, cause: &str) -> String {
    if cause.is_empty() {
        return format!("{name} ({extent})");
    }
    format!("{name} ({extent}): {cause}")
}

#[cfg(test)]
mod tests {
    use weave_health::ServiceNetwork;

    use super::*;
    use crate::status::report::examples;

    fn warnings_of(services: impl IntoIterator<Item = ServiceHealth>) -> Vec<Warning> {
        let mut report = examples::report();
        report.health.services = services.into_iter().collect();
        warnings(&report.health, &report.nicknames())
    }

    #[test]
    fn an_unhealthy_replica_is_an_outage_only_if_no_other_is_ready() {
        for (hosts, expected) in [(&[1][..], true), (&[1, 2], false)] {
            let mut service = examples::service("shop/api", hosts);
            service.hosts[0].ready = 0;
            service.hosts[0].fault = Some(Fault::new(FaultKind::Unhealthy, "api", ""));
            assert_eq!(warnings_of([service])[0].is_outage, expected);
        }
    }

    #[test]
    fn many_faults_make_few_warnings() {
        let services = (0..99).map(|number| examples::crashing_service(&number.to_string(), 1));
        assert_eq!(warnings_of(services).len(), MAX_WARNINGS + 1);
    }

    #[test]
    fn a_name_is_shared_only_between_projects_on_one_segment() {
        let database = |name, segment| ServiceHealth {
            networks: vec![ServiceNetwork {
                segment,
                name: "weave".to_owned(),
                aliases: ["db".to_owned()].into(),
            }],
            ..examples::service(name, &[1])
        };

        for (other, segment, expected) in
            [("wiki/sql", 1, 1), ("wiki/db", 2, 0), ("blog/copy", 1, 0)]
        {
            let warnings = warnings_of([database("blog/db", 1), database(other, segment)]);
            assert_eq!(warnings.len(), expected, "{other}");
        }
    }

    #[test]
    fn projects_with_networks_of_their_own_are_reported_only_once_a_client_is_misled() {
        let api = |project: &str| {
            let network = |name: &str| ServiceNetwork {
                segment: SegmentId::of_name(name).tag(),
                name: name.to_owned(),
                aliases: ["api".to_owned()].into(),
            };
            ServiceHealth {
                networks: vec![network(project), network("web")],
                ..examples::service(&format!("{project}/api"), &[1])
            }
        };
        let health = HealthStatus {
            services: vec![api("blog"), api("shop")],
            ..HealthStatus::default()
        };
        assert_eq!(warnings_of(health.services.clone()), []);

        for (network, expected) in [("shop", 0), ("web", 1)] {
            let resolved = [("api".to_owned(), SegmentId::of_name(network))];
            assert_eq!(misled_clients(&health, &resolved).len(), expected);
        }
    }
}
