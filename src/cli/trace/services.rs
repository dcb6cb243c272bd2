//! Explains a destination with what the hosts report about their services.

use std::collections::BTreeSet;

use weave_common::nicknames::short_list;
use weave_health::ServiceHealth;

use crate::cli::error::CommandError;
use crate::status::{Report, service_faults};

/// The services of all hosts, as a source sees them.
pub(super) struct Services<'a> {
    pub report: &'a Report,
    /// The tags of the source's segments; `None` for a client outside the mesh.
    pub segments: Option<BTreeSet<u32>>,
}

impl Services<'_> {
    /// Returns the error for a destination whose service has a fault, or runs on no reachable host.
    pub(super) fn outage(&self, name: &str) -> Option<CommandError> {
        let nicknames = self.report.nicknames();

        for service in self.meant_by(name) {
            if !service.hosts.is_empty() && service.hosts.iter().all(|host| !host.reachable) {
                return Some(CommandError::Unreachable(format!(
                    "{name} is only on unreachable hosts: {}; see `weave status`",
                    self.hosts(service)
                )));
            }
            if let Some(warning) = service_faults::describe(service, &nicknames) {
                return Some(CommandError::Unreachable(warning.to_string()));
            }
        }
        None
    }

    /// Returns the error for a service on the source's networks whose name does not resolve.
    pub(super) fn unresolvable(&self, name: &str) -> Option<CommandError> {
        let hostname = name.trim_end_matches('.').to_lowercase();

        for service in self
            .report
            .health
            .services
            .iter()
            .filter(|s| self.is_near(s))
        {
            let reason = if service.hostnames.contains(&hostname) {
                format!(
                    "a hostname with dots resolves only on its own host; add the network alias \
                     {hostname}"
                )
            } else if !is_named(&service.name, name) {
                continue;
            } else if service.ready() == 0 {
                "is restarting or not ready".to_owned()
            } else {
                "has no address of its own; if it shares the network of another container, use \
                 that one's name"
                    .to_owned()
            };

            let text = format!(
                "{} runs on {}, but {reason}",
                service.name,
                self.hosts(service)
            );
            return Some(CommandError::Unreachable(text));
        }
        None
    }

    /// Says where the services with this name run, on whichever network and in whichever project.
    pub(super) fn namesakes(&self, name: &str) -> Vec<String> {
        let mut namesakes = Vec::new();
        for service in &self.report.health.services {
            if is_named(&service.name, name) && service.ready() > 0 {
                namesakes.push(format!("{} runs on {}", service.name, self.hosts(service)));
            }
        }
        namesakes
    }

    /// Describes the services of several projects that `name` leads to on this segment.
    pub(super) fn shared_name(&self, name: &str, segment: u32) -> Option<String> {
        let mut shared = service_faults::shared_names(&self.report.health).into_iter();
        let found = shared.find(|one| one.segment == segment && self.spells(name, one.name))?;
        Some(found.description)
    }

    /// Returns the services that the source can mean by `name`.
    fn meant_by(&self, name: &str) -> Vec<&ServiceHealth> {
        let mut services = Vec::new();
        for service in &self.report.health.services {
            let mut faults = service.hosts.iter().filter_map(|host| host.fault.as_ref());
            let has_name = is_named(&service.name, name) || faults.any(|f| f.container == name);

            let near = service
                .networks
                .iter()
                .filter(|one| self.is_on(one.segment));
            let mut aliases = near.flat_map(|network| &network.aliases);

            // The networks of a container are unknown once they have been removed.
            if (name.contains('/') && service.name == name)
                || (has_name && (self.is_near(service) || service.networks.is_empty()))
                || aliases.any(|alias| self.spells(name, alias))
            {
                services.push(service);
            }
        }
        services
    }

    /// Returns whether `name` is `alias`, alone or followed by a network or the domain.
    fn spells(&self, name: &str, alias: &str) -> bool {
        let name = name.trim_end_matches('.').to_lowercase();
        let Some(suffix) = name.strip_prefix(&format!("{alias}.")) else {
            return name == alias;
        };

        let mut networks = self.report.segments.iter().flat_map(|one| &one.networks);
        let dns = self.report.dns.as_ref();
        networks.any(|network| network.name.as_deref() == Some(suffix))
            || dns.is_some_and(|dns| dns.domain.as_str() == suffix)
    }

    fn is_near(&self, service: &ServiceHealth) -> bool {
        service
            .networks
            .iter()
            .any(|network| self.is_on(network.segment))
    }

    fn is_on(&self, segment: u32) -> bool {
        self.segments
            .as_ref()
            .is_none_or(|own| own.contains(&segment))
    }

    fn hosts(&self, service: &ServiceHealth) -> String {
        let nicknames = self.report.nicknames();
        let hosts = service.hosts.iter().map(|host| nicknames.unique(host.peer));
        short_list(hosts)
    }
}

/// Returns whether `name` is `PROJECT/SERVICE`, `SERVICE` or, as in a swarm, `PROJECT_SERVICE`.
pub(super) fn is_named(service: &str, name: &str) -> bool {
    service == name || service.rsplit('/').next() == Some(name) || service.replace('/', "_") == name
}
